"""Converts a trainer's configuration to a recipe. Each field is honoured, reported as having no effect, or refused."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import fields
from enum import Enum
from typing import Any

from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError
from fairlead.migration.arguments_keys import IGNORED
from fairlead.migration.trl import import_trl
from fairlead.trl import configs

READ_BY_TRAINER = """
    fairlead_auto fairlead_settings model_init_kwargs chat_template_path eos_token pad_token
    dataset_text_field max_seq_length max_prompt_length packing completion_only_loss assistant_only_loss data_seed
    train_sampling_strategy shuffle_dataset reward_weights output_dir run_name resume_from_checkpoint use_cpu
    push_to_hub hub_model_id hub_token hub_private_repo hub_revision logging_steps logging_strategy logging_first_step
    save_strategy save_steps eval_strategy eval_steps eval_on_start metric_for_best_model greater_is_better project
    disable_tqdm max_tool_calling_iterations do_train do_eval local_rank disable_dropout dataset_kwargs
""".split()  # noqa: SIM905
WITHOUT_EFFECT = """
    padding_free pad_to_multiple_of padding_value eval_packing precompute_ref_log_probs precompute_ref_batch_size
    log_completions log_unique_prompts num_completions_to_print vllm_gpu_memory_utilization vllm_enable_sleep_mode
    use_transformers_continuous_batching save_only_model dataset_num_proc
""".split()  # noqa: SIM905
"""In addition to those that the importer ignores."""
REFUSED = {
    "trust_remote_code": "Fairlead never runs code from a model's repository",
    "dataloader_drop_last": "every row is trained on",
    "parallelism_config": "only data parallelism and FSDP are supported",
    "optim_target_modules": "one optimizer trains all weights",
    "packing_strategy": "rows are packed whole",
}
RESOLVED_DIFFERENCES = ("prompts", "completion_only_loss", "max_length")
"""The importer's notes on these do not apply here, because the rows are rendered as in TRL."""


def list_changed_fields(args: Any, config_class: type[configs.Config]) -> dict[str, Any]:
    """Return the fields that differ from TRL's defaults. Those of the user's own subclass are the script's business."""
    ours = config_class(use_cpu=args.use_cpu)
    changed: dict[str, Any] = {}
    for each in fields(config_class):
        value = getattr(args, each.name)
        if each.init and value != getattr(ours, each.name):
            changed[each.name] = value.value if isinstance(value, Enum) else value
    return changed


def convert_fields(algorithm: str, args: Any, changed: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return the settings by dotted key, and notes for the user. Raises ConfigError for what cannot be honoured."""
    source = {name: value for name, value in changed.items() if name not in READ_BY_TRAINER}
    unused = [name for name in source if name in IGNORED or name in WITHOUT_EFFECT]
    source = {name: value for name, value in source.items() if name not in unused}
    common = {"num_processes": args.world_size, "seed": args.seed}
    if "lr_scheduler_kwargs" in source:
        source["learning_rate"] = args.learning_rate
    imported = import_trl(source | common, trainer=algorithm)
    problems = [
        f"{name}={changed[name]!r}: {reason}" for name, reason in _list_refusals(args).items() if name in changed
    ]
    problems += [f"{note.what}: {note.text}" for note in imported.notes if note.kind.startswith("not ")]
    if problems:
        raise ConfigError(
            f"{type(args).__name__} has values that Fairlead cannot honour:\n  " + "\n  ".join(problems),
            hint="remove them, or use TRL for this run",
        )
    differences = [note for note in imported.notes if note.kind == "differs"]
    notes = [str(note) for note in differences if note.what.partition("=")[0] not in RESOLVED_DIFFERENCES]
    if unused:
        notes.append(f"these fields do not change the result, and have no effect here: {', '.join(unused)}")
    settings = flatten(imported.recipe)
    if args.fairlead_auto:
        defaults = flatten(import_trl(common, trainer=algorithm).recipe)
        settings = {key: value for key, value in settings.items() if value != defaults.get(key) or key == "seed"}
    if not changed.get("gradient_checkpointing", changed.get("activation_checkpointing")):
        settings.pop("model.gradient_checkpointing", None)  # The memory plan enables it where it is needed.
    return settings | _convert_others(algorithm, args, changed), notes


def _list_refusals(args: Any) -> dict[str, str]:
    reasons = dict(REFUSED)
    is_free_order = isinstance(args, configs.OfflineConfig) and not args.fairlead_auto
    if not is_free_order:
        reasons |= dict.fromkeys(("shuffle_dataset", "data_seed"), "the rows are always shuffled with `seed`")
    if not is_free_order or args.train_sampling_strategy not in ("random", "sequential"):
        reasons["train_sampling_strategy"] = "this order is not supported"
    if isinstance(args, configs.OfflineConfig):
        reasons["disable_dropout"] = "responses are always compared without dropout"
    if any((getattr(args, "dataset_kwargs", None) or {}).values()):
        reasons["dataset_kwargs"] = "rows with `input_ids` are used as they are, and all others are prepared"
    return reasons


def _convert_others(algorithm: str, args: Any, changed: Mapping[str, Any]) -> dict[str, Any]:
    settings: dict[str, Any] = {"train.log_every": 1, "tracking.console": not changed.get("disable_tqdm")}
    if args.use_cpu:
        settings["model.device"] = "cpu"
    if "project" in changed:
        settings["tracking.project"] = args.project
    if "max_tool_calling_iterations" in changed:
        settings[f"{algorithm}.max_turns"] = args.max_tool_calling_iterations + 1
    if args.metric_for_best_model:
        name = args.metric_for_best_model.removeprefix("eval_")
        sign = "" if args.greater_is_better else "-"
        settings["train.best_metric"] = f"{sign}eval/{'score' if name == 'reward' else name}"
    if args.fairlead_auto:
        if changed.get("assistant_only_loss") or "completion_only_loss" in changed:
            if args.completion_only_loss:
                settings["data.loss_on"] = "response"
            elif args.assistant_only_loss:
                settings["data.loss_on"] = "assistant"
            else:
                settings["data.loss_on"] = "all"
    else:
        settings["train.num_samples"] = 0
    return settings


def count_interval(args: Any, name: str, epoch_steps: float, num_steps: int) -> int | None:
    """Return the steps between two events of one kind, which is `logging`, `eval` or `save`. None means never."""
    strategy = getattr(args, f"{name}_strategy")
    if strategy == "epoch":
        return math.ceil(epoch_steps)
    if strategy != "steps":
        return None
    steps = getattr(args, f"{name}_steps")
    return math.ceil(steps * num_steps if steps < 1 else steps)
