"""Converts a trainer's configuration to a recipe. Each field is honoured, reported as having no effect, or refused."""

from __future__ import annotations

import copy
import math
import os
from collections.abc import Mapping
from dataclasses import fields
from enum import Enum
from typing import Any

import transformers

from fairlead.apps.migration.arguments_keys import IGNORED
from fairlead.apps.migration.draft import split_list
from fairlead.apps.migration.trl import import_trl
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError
from fairlead.trl import configs
from fairlead.trl.launch import read_deepspeed_options
from fairlead.trl.older import list_older_fields
from fairlead.utils import devices

READ_BY_TRAINER = """
    fairlead_auto fairlead_settings model_init_kwargs chat_template_path eos_token pad_token dataset_text_field
    max_prompt_length packing packing_strategy eval_packing truncation_mode completion_only_loss assistant_only_loss
    data_seed train_sampling_strategy shuffle_dataset dataloader_drop_last reward_weights output_dir run_name use_cpu
    push_to_hub hub_model_id hub_token hub_private_repo hub_revision hub_strategy logging_steps logging_strategy
    logging_first_step save_strategy save_steps eval_strategy eval_steps eval_on_start eval_delay metric_for_best_model
    greater_is_better project disable_tqdm max_tool_calling_iterations dataset_kwargs generation_kwargs
    include_for_metrics prediction_loss_only ref_model_init_kwargs model_adapter_name ref_adapter_name
    vllm_importance_sampling_correction fsdp deepspeed ddp_timeout
""".split()  # noqa: SIM905
READ_BY_SCRIPTS = ("do_train", "do_eval", "do_predict", "resume_from_checkpoint", "local_rank")
"""The Trainer of transformers does not read these either."""
WITHOUT_EFFECT = """
    padding_free pad_to_multiple_of precompute_ref_log_probs precompute_ref_batch_size save_only_model dataset_num_proc
    trust_remote_code disable_dropout log_completions log_unique_prompts log_multimodal num_completions_to_print
    use_transformers_continuous_batching transformers_continuous_batching_config use_transformers_paged
    cache_implementation ds3_gather_for_generation cast_lm_head_to_fp32 vllm_gpu_memory_utilization
    vllm_enable_sleep_mode vllm_model_impl vllm_tensor_parallel_size vllm_server_base_url vllm_server_host
    vllm_server_port vllm_server_timeout vllm_group_port entropy_coef_min entropy_coef_max entropy_coef_delta
    entropy_target sapo_temperature_neg sapo_temperature_pos vespo_k_pos vespo_lambda_pos vespo_k_neg vespo_lambda_neg
""".split()  # noqa: SIM905
"""In addition to those that the importer ignores. Some only tune a mode that is refused."""
REFUSED = {
    "parallelism_config": "only data parallelism and FSDP are supported",
    "optim_target_modules": "one optimizer trains all weights",
    "vllm_structured_outputs_regex": "training needs samples from the policy's own distribution",
    "vllm_importance_sampling_clip_min": "importance weights have only an upper limit",
}
SUPPORTED_VALUES = {
    "packing_strategy": ("bfd", "ffd", "bfd_split", "wrapped"),
    "truncation_mode": ("keep_start", "keep_end"),
    "train_sampling_strategy": ("random", "sequential", "group_by_length"),
    "vllm_importance_sampling_mode": ("token_truncate",),
}
SAMPLING_OPTIONS = {"temperature": "temperature", "top_p": "top_p", "top_k": "top_k"}
SAMPLING_OPTIONS |= dict.fromkeys(("max_new_tokens", "max_tokens"), "max_completion_length")
"""The field that each of the supported `generation_kwargs` overrides."""
DATASET_OPTIONS = ("add_special_tokens", "append_concat_token", "skip_prepare_dataset")
RESOLVED_DIFFERENCES = ("prompts", "completion_only_loss", "max_length")
"""The importer's notes on these do not apply here, because the rows are rendered as in TRL."""


def build_config(algorithm: str, config_class: type[configs.Config], args: Any, moved: Mapping[str, Any]) -> Any:
    """Return a trainer's configuration from its ``args``, and from the arguments that later became fields."""
    if isinstance(args, config_class):
        config: Any = copy.copy(args) if moved else args
    elif isinstance(args, transformers.TrainingArguments) and not _is_trainer_config(args):
        config = config_class(
            **{each.name: getattr(args, each.name) for each in fields(transformers.TrainingArguments) if each.init}
        )
        for name in vars(args).keys() - vars(config).keys():  # The user's callbacks may read the fields of a subclass.
            setattr(config, name, getattr(args, name))
    else:
        raise ConfigError(
            f"args is a {type(args).__module__}.{type(args).__name__}",
            hint=f"import {config_class.__name__} from fairlead.trl",
        )
    if config is not args and isinstance(args, configs.TrainingArguments):
        vars(config).update({name: getattr(args, name) for name in list_older_fields(configs.TrainingArguments)})

    for name, value in moved.items():
        setattr(config, name, value)
    if moved:
        config.moved_arguments = frozenset(moved)
    if algorithm == "sft" and moved and config.packing and not config.fairlead_auto:
        config.packing_strategy = "wrapped"  # Those versions had no other.
    return config


def _is_trainer_config(args: Any) -> bool:
    return isinstance(args, configs.Config) or any(each.__module__.startswith("trl.") for each in type(args).__mro__)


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
    unused = _list_without_effect(args, changed)
    source = _select_for_importer(args, {name: value for name, value in changed.items() if name not in unused})
    common = {"num_processes": args.world_size, "seed": args.seed}
    imported = import_trl(source | common, trainer=algorithm)

    problems = [f"{name}={changed[name]!r}: {why}" for name, why in _list_refusals(args).items() if name in changed]
    problems += _list_refused_options(args)
    problems += [f"{note.what}: {note.text}" for note in imported.notes if note.kind.startswith("not ")]
    if problems:
        raise ConfigError(
            f"{type(args).__name__} has values that Fairlead cannot honour:\n  " + "\n  ".join(problems),
            hint="remove them, or use TRL for this run",
        )
    differences = [note for note in imported.notes if note.kind == "differs"]
    notes = [str(note) for note in differences if note.what.partition("=")[0] not in RESOLVED_DIFFERENCES]
    notes += _describe_readings(args, changed)
    if unused:
        notes.append(f"these fields do not change the result, and have no effect here: {', '.join(unused)}")
    settings = flatten(imported.recipe)
    if args.fairlead_auto:
        defaults = flatten(import_trl(common, trainer=algorithm).recipe)
        settings = {key: value for key, value in settings.items() if value != defaults.get(key) or key == "seed"}
    if not changed.get("gradient_checkpointing", changed.get("activation_checkpointing")):
        settings.pop("model.gradient_checkpointing", None)  # The memory plan enables it where it is needed.
    return settings | _convert_others(algorithm, args, changed), notes


def _list_without_effect(args: Any, changed: Mapping[str, Any]) -> list[str]:
    names = {*IGNORED, *WITHOUT_EFFECT} - {*READ_BY_TRAINER, *READ_BY_SCRIPTS}
    for name, older in list_older_fields(type(args)).items():
        if older.renamed or older.is_read:
            names.discard(name)
        else:
            names.add(name)

    if not args.fairlead_auto:  # The limit follows from the longest prompt.
        names.add("vllm_max_model_length")

    # TRL ignores these too, given the other fields.
    if args.lr_scheduler_type == "constant":
        names |= {"warmup_steps", "warmup_ratio"}
    if not getattr(args, "sync_ref_model", False):
        names |= {"ref_model_mixup_alpha", "ref_model_sync_steps"}
    if not getattr(args, "use_vllm", False):
        names.add("vllm_mode")
    if getattr(args, "f_divergence_type", None) != "alpha_divergence":
        names.add("f_alpha_divergence_coef")
    if isinstance(args, configs.OnlineConfig):
        names.add("dataloader_drop_last")
    if isinstance(args, configs.KTOConfig | configs.ORPOConfig):
        names.add("max_completion_length")  # It is for encoder-decoder models.
    if isinstance(args, configs.ORPOConfig):  # It has no reference model.
        names |= {"ref_model_init_kwargs", "model_adapter_name", "ref_adapter_name"}
    return [name for name in changed if name in names]


def _select_for_importer(args: Any, changed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that `import_trl` converts, in the form that TRL 1.20 has."""
    renamed = [name for name, older in list_older_fields(type(args)).items() if older.renamed]
    handled = {*READ_BY_TRAINER, *READ_BY_SCRIPTS, *renamed}
    if isinstance(args, configs.PreferenceConfig):
        handled.add("max_completion_length")
    if _smooths_sigmoid(args):
        handled.add("label_smoothing")
    source = {name: value for name, value in changed.items() if name not in handled}

    if "lr_scheduler_kwargs" in source or args.lr_scheduler_type == "polynomial":
        source["learning_rate"] = args.learning_rate
    for name, value in (changed.get("generation_kwargs") or {}).items():
        if name in SAMPLING_OPTIONS:
            source[SAMPLING_OPTIONS[name]] = value
    if source.get("top_k") == -1:  # This is how vLLM switches it off.
        del source["top_k"]
    if source.get("optim") in ("paged_adamw_8bit", "paged_lion_8bit") and not devices.has_cuda_kernels(args.device):
        source["optim"] = source["optim"].removeprefix("paged_")  # Paging only moves the state off a GPU.
    if isinstance(args, configs.GRPOConfig) and _counts_prompts(args):
        source["per_device_train_batch_size"] = args.per_device_train_batch_size * args.num_generations
    return source


def _smooths_sigmoid(args: Any) -> bool:
    return bool(getattr(args, "label_smoothing", 0)) and split_list(args.loss_type) == ["sigmoid"]


def _counts_prompts(args: Any) -> bool:
    """Since version 0.15, TRL counts responses, and refuses a batch that is not made of whole groups."""
    if not isinstance(args, configs.GRPOConfig) or args.generation_batch_size or args.steps_per_generation:
        return False
    return count_step_rows(args) % args.num_generations > 0


def count_step_rows(args: Any) -> int:
    return args.per_device_train_batch_size * args.gradient_accumulation_steps * args.world_size


def _describe_readings(args: Any, changed: Mapping[str, Any]) -> list[str]:
    """Return notes on the fields whose meaning depends on the version of TRL, or that are honoured only in part."""
    notes: list[str] = []
    if _smooths_sigmoid(args):
        notes.append("label_smoothing gives conservative DPO, as up to TRL 0.28; later versions ignore it")
    notes += _warn_of_changed_defaults(args, changed)
    if _counts_prompts(args):
        notes.append("num_generations does not divide the batch, so the batch size counts prompts, as in TRL 0.14")
    if args.push_to_hub and changed.get("hub_strategy") in ("checkpoint", "all_checkpoints"):
        notes.append("warning: hub_strategy uploads each saved model, but not the state that resuming needs")
    if "all" in (args.report_to or ()):
        notes.append("report_to='all' starts no tracker; name the ones that you want")
    if isinstance(args, configs.OnlineConfig) and args.metric_for_best_model in ("loss", "eval_loss"):
        notes.append("metric_for_best_model is eval_reward, because the loss of a policy gradient ranks no models")
    return notes


def _warn_of_changed_defaults(args: Any, changed: Mapping[str, Any]) -> list[str]:
    """A removed field shows that a script was written for an older TRL, but not for which one."""
    own_fields = list_older_fields(type(args)).keys() - list_older_fields(configs.TrainingArguments).keys()
    removed = [name for name in changed if name in own_fields] + sorted(getattr(args, "moved_arguments", ()))
    names = ["max_completion_length" if isinstance(args, configs.OnlineConfig) else "max_length"]
    names += ["beta"] if isinstance(args, configs.GRPOConfig) else []
    defaults = [f"{name}={getattr(args, name)}" for name in names if name not in (*changed, *removed)]
    if not removed or not defaults or args.fairlead_auto:
        return []
    return [
        f"warning: {removed[0]} is from an older TRL, whose defaults may have differed. This run uses TRL 1.20's "
        f"{' and '.join(defaults)}; if the script relied on other values, set them"
    ]


def _list_refusals(args: Any) -> dict[str, str]:
    """Return the reason for each field that cannot be honoured, if it differs from its default."""
    reasons = dict(REFUSED)
    for name, older in list_older_fields(type(args)).items():
        if older.refusal and getattr(args, name):
            reasons[name] = older.refusal
    for name, values in SUPPORTED_VALUES.items():
        if getattr(args, name, None) not in values:
            reasons[name] = f"choose from {', '.join(values)}"

    if args.fairlead_auto:
        order = ("shuffle_dataset", "data_seed", "train_sampling_strategy", "dataloader_drop_last")
        reasons |= dict.fromkeys(order, "with fairlead_auto, all rows are shuffled with `seed`")
        rendering = ("truncation_mode", "packing_strategy")
        reasons |= dict.fromkeys(rendering, "with fairlead_auto, rows are truncated at the end and packed whole")
    if isinstance(args, configs.OnlineConfig):
        reasons |= dict.fromkeys(("data_seed", "train_sampling_strategy"), "`seed` and shuffle_dataset order prompts")
    else:
        reasons["disable_dropout"] = "responses are always compared without dropout"
    if isinstance(args, configs.RewardConfig):
        reasons["truncation_mode"] = "pairs that are too long are dropped"
    if args.world_size > 1:
        reasons["average_tokens_across_devices"] = "every token has the same weight, whichever device computes it"
    if (args.metric_for_best_model or "").endswith(("loss", "perplexity")) and args.greater_is_better:
        reasons["greater_is_better"] = f"a lower {args.metric_for_best_model} is better, so set it to False"
    return reasons


def _list_refused_options(args: Any) -> list[str]:
    """Describe the options inside a field that would change the result, and that nothing reads."""
    dataset = getattr(args, "dataset_kwargs", None) or {}
    names = [f"dataset_kwargs.{name}" for name in dataset if name not in DATASET_OPTIONS]

    for name, value in (getattr(args, "generation_kwargs", None) or {}).items():
        is_implied = name in ("use_cache", "pad_token_id") or (name, value) == ("do_sample", True)
        if name not in SAMPLING_OPTIONS and not is_implied:
            names.append(f"generation_kwargs.{name}")

    accelerator = args.accelerator_config
    if accelerator.split_batches and args.world_size > 1:
        names.append("accelerator_config.split_batches")
    if "num_steps" in (accelerator.gradient_accumulation_kwargs or {}):
        names.append("accelerator_config.gradient_accumulation_kwargs.num_steps")

    # With "auto", DeepSpeed takes a value from the other fields.
    for key, value in read_deepspeed_options(args).items():
        if key.startswith(("optimizer.params.", "scheduler.", "gradient_clipping")) and value != "auto":
            names.append(f"deepspeed.{key}")
    return [f"{name}: this option is not supported" for name in names]


def _convert_others(algorithm: str, args: Any, changed: Mapping[str, Any]) -> dict[str, Any]:
    settings: dict[str, Any] = {"train.log_every": 1, "tracking.console": not changed.get("disable_tqdm")}
    if args.use_cpu:
        settings["model.device"] = "cpu"
    if args.world_size > 1:  # Its default is longer than Fairlead's.
        settings["train.timeout"] = f"{args.ddp_timeout}s"
    if "project" in changed:
        settings["tracking.project"] = args.project
    for tracker, variable in (("wandb", "WANDB_PROJECT"), ("mlflow", "MLFLOW_EXPERIMENT_NAME")):
        if tracker in (args.report_to or ()) and os.environ.get(variable):
            settings.setdefault("tracking.project", os.environ[variable])
    if "max_tool_calling_iterations" in changed:
        settings[f"{algorithm}.max_turns"] = args.max_tool_calling_iterations + 1
    if _smooths_sigmoid(args):
        settings["dpo.label_smoothing"] = args.label_smoothing
    if "vllm_importance_sampling_correction" in changed:
        settings["grpo.importance_sampling_clip_max"] = None
    if args.fairlead_auto and changed.get("max_prompt_length"):
        settings["data.max_prompt_length"] = args.max_prompt_length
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
    return math.ceil(steps * num_steps if steps < 1 else steps) or None


def find_first_evaluation(args: Any, epoch_steps: float) -> int:
    """Return the first step at which `eval_delay` allows an evaluation."""
    unit = epoch_steps if args.eval_strategy == "epoch" else 1
    return max(1, math.ceil((args.eval_delay or 0) * unit))
