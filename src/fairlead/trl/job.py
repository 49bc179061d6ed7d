"""Describes what a trainer should do as the recipe and the Python objects of a Fairlead run."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fairlead.config.resolve import ResolvedRecipe, flatten
from fairlead.data.batching.pack import best_fit
from fairlead.data.rendering.trees import GivenSplit, count_tokens
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import ConfigError
from fairlead.images.locations import use_image_settings
from fairlead.images.processor import SIZE_KEY
from fairlead.models.architecture import get_max_positions
from fairlead.results.tracking import RunDirectory
from fairlead.run.arguments import read_arguments
from fairlead.run.inputs.data import PythonInputs, store_images_for
from fairlead.run.inputs.in_memory import UnfinishedRun
from fairlead.trl.configs import OnlineConfig, SFTConfig
from fairlead.trl.launch import convert_sharding
from fairlead.trl.metrics import convert_best_metric
from fairlead.trl.rows import encode_turns, is_conversational
from fairlead.trl.settings import convert_fields, count_interval, find_first_evaluation, list_changed_fields
from fairlead.trl.splits import SplitReader, list_set_names
from fairlead.trl.tokenized import compute_own_metrics


def build_job(
    trainer: Any, datasets: Mapping[str, Any], folder: Path, start: UnfinishedRun | None = None, *, trains: bool = True
) -> tuple[ResolvedRecipe, PythonInputs]:
    """``datasets`` has the splits `train` and `eval`. The model is the present one, or that at ``start``."""
    args = trainer.args
    changed = list_changed_fields(args, trainer.config_class)
    settings, notes = convert_fields(trainer.algorithm, args, changed)
    settings |= {"run.directory": str(folder.parent), "run.name": folder.name}
    if not hasattr(trainer.model, "peft_config"):
        settings["model.adapter"] = None
    if image_size := (args.fairlead_settings or {}).get("data.image_size"):
        trainer.processing_class.init_kwargs[SIZE_KEY] = image_size

    image_folder = (args.fairlead_settings or {}).get("data.image_folder")
    job = _Job(trainer, settings, notes)
    with store_images_for(image_size), use_image_settings(image_folder):
        if args.fairlead_auto or trainer.episodes.get("environment_factory"):
            job.pass_rows(datasets)
        else:
            job.read_splits(datasets, trains=trains)

    batch_size = settings.get("train.batch_size", args.per_device_train_batch_size)
    epoch_steps = max(1, math.ceil(job.num_rows / batch_size)) * getattr(args, "num_iterations", 1)
    settings |= _convert_intervals(args, changed, settings, epoch_steps)
    if args.metric_for_best_model:
        settings["train.best_metric"] = convert_best_metric(args, trainer.algorithm, job.eval_sets)
    settings |= _choose_sharding(trainer, RunDirectory(folder), notes)
    settings |= args.fairlead_settings or {}

    resolved, inputs = read_arguments(
        job.recipe,
        settings,
        job.sources,
        trainer.rewards or None,
        None,
        (),
        trainer.episodes,
        keeps_adapter=True,
        start=start,
    )
    inputs = replace(inputs, splits=job.splits, eval_sets=job.eval_sets, is_trl_script=True)
    if not args.fairlead_auto:
        inputs = replace(inputs, first_best_step=find_first_evaluation(args, epoch_steps))
    if trainer.compute_metrics is not None and datasets["eval"] is not None and not args.prediction_loss_only:
        inputs = replace(inputs, compute_metrics=partial(compute_own_metrics, trainer, datasets["eval"]))
    notes += _describe_model(trainer, resolved)
    return replace(resolved, warnings=(*resolved.warnings, *notes)), inputs


def _choose_sharding(trainer: Any, run: RunDirectory, notes: list[str]) -> dict[str, Any]:
    """Follow the launch configuration. A resumed run keeps its own settings, however it is launched."""
    if run.manifest.is_file():
        stored = run.read_recipe()
        keys = {"train.shard", "train.offload_shards", "train.compact_checkpoints"} - flatten(
            stored.get("auto", {})
        ).keys()
        return {key: value for key, value in flatten(stored).items() if key in keys}

    settings = convert_sharding(trainer.args, has_adapter=hasattr(trainer.model, "peft_config"))
    if settings.get("train.shard", "none") != "none":
        place = ", in host memory" if settings["train.offload_shards"] else ""
        notes.append(f"as the FSDP or DeepSpeed configuration asks, FSDP2 shards the model{place}")
        if trainer.args.save_total_limit or trainer.args.load_best_model_at_end:  # The script counts on them.
            settings["train.compact_checkpoints"] = False
    return settings


class _Job:
    """Collects the data of a job, and adds what depends on them to ``settings`` and ``notes``."""

    def __init__(self, trainer: Any, settings: dict[str, Any], notes: list[str]) -> None:
        self._trainer = trainer
        self._settings = settings
        self._notes = notes
        self.recipe: Any = trainer.algorithm if trainer.args.fairlead_auto else {"algorithm": trainer.algorithm}
        self.sources = {"model": trainer.model, "tokenizer": trainer.processing_class}
        self.splits: dict[str, GivenSplit] = {}
        self.eval_sets: dict[str, GivenSplit] = {}
        self.num_rows = 0

    def pass_rows(self, datasets: Mapping[str, Any]) -> None:
        """Leave it to the run to parse and render the rows."""
        if list_set_names(datasets["eval"]):
            raise ConfigError(
                "with fairlead_auto or an environment, eval_dataset cannot be several sets", hint="pass one of them"
            )
        rows = {
            split: SplitReader(self._trainer, data, split).list_rows()
            for split, data in datasets.items()
            if data is not None
        }
        self.sources |= {"data": rows.get("train"), "eval_data": rows.get("eval")}
        self.num_rows = len(rows.get("train", ()))
        if self.recipe == "sft":
            field = self._trainer.args.dataset_text_field
            if field in rows["train"][0] and not is_conversational(rows["train"][0]):
                self.recipe = "pretrain"
                self._settings["data.columns.text"] = field

    def read_splits(self, datasets: Mapping[str, Any], *, trains: bool) -> None:
        """Render the rows as TRL does. The first of several held-out sets is the one that the verdict reads."""
        trainer = self._trainer
        settings = self._settings
        heldout = datasets["eval"]
        sets = heldout if isinstance(heldout, Mapping) else {"": heldout}
        readers = {
            str(name): SplitReader(self._trainer, each, "eval") for name, each in sets.items() if each is not None
        }
        named = {name: reader.read() for name, reader in readers.items()}
        if named:
            self.splits["eval"] = next(iter(named.values()))
        if isinstance(heldout, Mapping):
            self.eval_sets = named

        reader = SplitReader(self._trainer, datasets["train"], "train") if trains else next(iter(readers.values()))
        training = self.splits["train"] = reader.read() if trains else self.splits["eval"]
        self.num_rows = training.epoch_size or len(training.records)
        self._notes += [*sorted(reader.tokenizer.notes), *reader.describe_columns(), *_describe_overlap(self.splits)]
        has_template = is_conversational(reader.first_row) and trainer.processing_class.chat_template
        settings["data.template"] = "chat" if has_template else "plain"
        self._choose_lengths([training, *named.values()])

        if trainer.algorithm == "reward" and "margin" in reader.first_row:
            settings["reward.margin_coef"] = 1.0
        if isinstance(trainer.args, OnlineConfig) and named and (trainer.args.eval_strategy != "no" or not trains):
            settings[f"{trainer.algorithm}.num_eval_prompts"] = max(len(each.records) for each in named.values())
        if isinstance(trainer.args, SFTConfig) and trainer.args.max_length and reader.packing not in (None, "wrapped"):
            sizes = count_tokens(training.trees)
            rows_per_step = settings["train.batch_size"] * len(sizes) / len(best_fit(sizes, trainer.args.max_length))
            # A stream has been read only as far as needed, so rounding up would repeat its first rows.
            size = settings["train.batch_size"] = int(rows_per_step) if reader.is_stream else round(rows_per_step)
            self._notes.append(f"packing: each step has {size} rows, which is the mean of TRL's steps")

    def _choose_lengths(self, splits: Sequence[GivenSplit]) -> None:
        """Set limits at which Fairlead drops nothing. Raises ConfigError for a row that the model cannot read."""
        trainer = self._trainer
        args = trainer.args
        if isinstance(trainer.args, OnlineConfig):
            lengths = [_count_prompt_tokens(trainer, record.prompt) for split in splits for record in split.records]
            longest = min(max(lengths), args.max_prompt_length or max(lengths))
            if num_long := sum(length > longest for length in lengths):
                self._settings |= {"data.max_prompt_length": longest, "data.truncate_prompts": True}
                self._notes.append(f"warning: {num_long:,} prompts lose their beginning to max_prompt_length={longest}")
            needed = longest + self._settings[f"{trainer.algorithm}.max_new_tokens"]
            wanted = needed + longest // 8  # Fairlead tokenises turns separately, which can take a few more tokens.
        else:
            needed = max(tree.length for split in splits for tree in split.trees)
            wanted = max(args.max_length or 0, needed)

        positions = get_max_positions(trainer.model.config) or 2**30
        if needed > positions:
            raise ConfigError(
                f"the longest row needs {needed} tokens, but the model supports at most {positions}",
                hint="lower max_length or max_completion_length",
            )
        self._settings["data.max_length"] = min(wanted, positions)


def _count_prompt_tokens(trainer: Any, prompt: Any) -> int:
    tokenizer = trainer.processing_class
    if isinstance(prompt, str):
        return len(tokenizer.encode(prompt, verbose=False))
    options = {"tools": trainer.episodes.get("tools"), "add_generation_prompt": True}
    return len(encode_turns(tokenizer, prompt, **options | (trainer.args.chat_template_kwargs or {})))


def _describe_model(trainer: Any, resolved: ResolvedRecipe) -> list[str]:
    args = trainer.args
    notes: list[str] = []
    adapter = resolved.recipe.model.adapter
    if isinstance(args, OnlineConfig) and adapter is not None and adapter.dropout and not args.disable_dropout:
        notes.append("lora_dropout has no effect, because online algorithms train without dropout")
    has_coefficient = getattr(trainer.model.config.get_text_config(), "router_aux_loss_coef", 0)
    if has_coefficient and args.router_aux_loss_coef is None and not trainer.aux_loss_enabled:
        notes.append("unlike in TRL, the experts' balancing loss is added only with model.config.output_router_logits")
    if args.router_aux_loss_coef == 0 and trainer.aux_loss_enabled:
        notes.append("warning: router_aux_loss_coef=0 has no effect; set model.config.output_router_logits=False")
    return notes


def _describe_overlap(splits: Mapping[str, GivenSplit]) -> list[str]:
    heldout = set(map(prompt_key, splits["eval"].records)) if "eval" in splits else set[str]()
    if shared := heldout.intersection(map(prompt_key, splits["train"].records)):
        return [f"warning: {len(shared)} prompts of eval_dataset are also trained on, so a gain is no evidence"]
    return []


def _convert_intervals(
    args: Any, changed: Mapping[str, Any], settings: Mapping[str, Any], epoch_steps: int
) -> dict[str, Any]:
    """Express the length of the run, and the intervals of evaluations and checkpoints, in steps."""
    num_steps = settings.get("train.steps") or math.ceil(args.num_train_epochs * epoch_steps)
    intervals: dict[str, Any] = {}
    if args.num_train_epochs % 1 and not args.fairlead_auto:  # A run would round to the nearest step.
        intervals["train.steps"] = num_steps
    if "eval_strategy" in changed:
        intervals["train.eval_every"] = count_interval(args, "eval", epoch_steps, num_steps)
    if changed.keys() & {"save_strategy", "save_steps"}:
        interval = count_interval(args, "save", epoch_steps, num_steps)
        intervals["train.save_every"] = interval or "never"
        intervals["train.keep_checkpoints"] = args.save_total_limit or math.ceil(num_steps / (interval or num_steps))
    return intervals
