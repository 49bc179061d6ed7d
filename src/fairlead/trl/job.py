"""Describes what a trainer should do as the recipe and the Python objects of a Fairlead run."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.heldout import prompt_key
from fairlead.data.pack import best_fit
from fairlead.data.rendering.trees import GivenSplit, count_tokens
from fairlead.errors import ConfigError, DataError
from fairlead.images.processor import SIZE_KEY
from fairlead.images.rows import leave_undecoded, make_portable
from fairlead.models.architecture import get_max_positions
from fairlead.run.arguments import as_rows, read_arguments
from fairlead.run.data import PythonInputs, follow_manifest, store_images_for
from fairlead.run.manifest import read_manifest
from fairlead.trl.configs import OnlineConfig
from fairlead.trl.rows import Row, RowTokenizer, encode_turns, inline_images, is_conversational, read_prompts
from fairlead.trl.settings import convert_fields, count_interval, list_changed_fields


def build_job(trainer: Any, datasets: Mapping[str, Any], folder: Path) -> tuple[ResolvedRecipe, PythonInputs]:
    """``datasets`` has the splits `train` and `eval`. This removes the model's adapter, which the run adds again."""
    args = trainer.args
    changed = list_changed_fields(args, trainer.config_class)
    settings, notes = convert_fields(trainer.algorithm, args, changed)
    size = (args.fairlead_settings or {}).get("data.image_size")
    with store_images_for(follow_manifest(PythonInputs(), read_manifest(folder)), size):
        rows = {split: _list_rows(trainer, data, split) for split, data in datasets.items() if data is not None}
    first = rows["train"][0] if "train" in rows else {"prompt": []}
    settings |= {"run.directory": str(folder.parent), "run.name": folder.name}
    if not hasattr(trainer.model, "unload"):
        settings["model.adapter"] = None
    sources = {"model": trainer.model, "tokenizer": trainer.processing_class}
    if size:
        trainer.processing_class.init_kwargs[SIZE_KEY] = size
    splits: dict[str, GivenSplit] = {}
    recipe: Any = trainer.algorithm if args.fairlead_auto else {"algorithm": trainer.algorithm}
    if args.fairlead_auto or trainer.episodes.get("environment_factory"):
        sources |= {"data": rows.get("train"), "eval_data": rows.get("eval")}
        if recipe == "sft" and args.dataset_text_field in first and not is_conversational(first):
            recipe = "pretrain"
            settings["data.columns.text"] = args.dataset_text_field
    else:
        splits = {split: _read_split(trainer, each) for split, each in rows.items()}
        settings["data.template"] = "chat" if is_conversational(first) else "plain"
        settings["data.max_length"] = _choose_max_length(trainer, splits)
        notes += _describe_overlap(splits)
        if trainer.algorithm == "reward" and "margin" in first:
            settings["reward.margin_coef"] = 1.0
        if changed.get("packing"):
            sizes = count_tokens(splits["train"].trees)
            settings["train.batch_size"] = round(
                settings["train.batch_size"] * len(sizes) / len(best_fit(sizes, args.max_length))
            )
            notes.append(
                f"packing: each step has {settings['train.batch_size']} rows, which is the mean of TRL's steps"
            )
    num_rows = len(splits["train"].records if splits else rows.get("train", ()))
    settings |= _convert_intervals(args, changed, settings, num_rows)
    settings |= args.fairlead_settings or {}
    reward = trainer.rewards or None
    resolved, inputs = read_arguments(recipe, settings, sources, reward, None, (), trainer.episodes, keeps_adapter=True)
    adapter = resolved.recipe.model.adapter
    if isinstance(args, OnlineConfig) and adapter is not None and adapter.dropout and not args.disable_dropout:
        notes.append("lora_dropout has no effect, because online algorithms train without dropout")
    return replace(resolved, warnings=(*resolved.warnings, *notes)), replace(inputs, splits=splits)


def _list_rows(trainer: Any, dataset: Any, split: str) -> list[Row]:
    args = trainer.args
    limit = None
    if split == "train" and not hasattr(dataset, "__len__"):
        if args.max_steps < 1:
            raise ConfigError("train_dataset has no length", hint="set max_steps")
        limit = args.max_steps * args.per_device_train_batch_size * args.gradient_accumulation_steps * args.world_size
    # Each row is converted as it is read, so that only one row's images are in memory at a time.
    unread = islice(leave_undecoded(as_rows(dataset, f"{split}_dataset")), limit)
    rows = [_convert_row(trainer, row, f"row {index}") for index, row in enumerate(unread)]
    if not rows:
        raise DataError(f"{split}_dataset is empty", hint="check the filters that were applied to it")
    return rows


def _convert_row(trainer: Any, row: Row, place: str) -> Row:
    if trainer.formatting_func is None:
        return make_portable(row, place) if trainer.args.fairlead_auto else inline_images(row, place)
    if images := {"image", "images"} & row.keys():
        raise DataError(f"formatting_func would drop the column {min(images)}", hint="remove one or the other")
    if not isinstance(text := trainer.formatting_func(row), str):
        raise DataError("formatting_func did not return a string", hint="it receives one row, and returns its text")
    return {trainer.args.dataset_text_field: text}


def _read_split(trainer: Any, rows: Sequence[Row]) -> GivenSplit:
    if isinstance(trainer.args, OnlineConfig):
        return read_prompts(rows)
    tokenizer = trainer.processing_class
    return RowTokenizer(trainer.algorithm, trainer.args, tokenizer, tokenizer.pad_token_id).read(rows)


def _choose_max_length(trainer: Any, splits: Mapping[str, GivenSplit]) -> int:
    """Return a limit at which Fairlead drops nothing. Raises ConfigError for prompts that TRL would have truncated."""
    args = trainer.args
    tokenizer = trainer.processing_class
    positions = get_max_positions(trainer.model.config) or 2**30
    if isinstance(args, OnlineConfig):
        template_options: Any = args.chat_template_kwargs or {}
        options: dict[str, Any] = {
            "tools": trainer.episodes.get("tools"),
            "add_generation_prompt": True,
            **template_options,
        }
        prompts = (record.prompt for split in splits.values() for record in split.records)
        longest_prompt = max(
            len(
                tokenizer.encode(each, verbose=False)
                if isinstance(each, str)
                else encode_turns(tokenizer, each, **options)
            )
            for each in prompts
        )
        needed = longest_prompt + args.max_completion_length
        wanted = needed + longest_prompt // 8  # Fairlead tokenises turns separately, which can take a few more tokens.
    else:
        trees = [tree for split in splits.values() for tree in split.trees]
        longest_prompt = max(len(tree.prompt) for tree in trees)
        needed = max(len(tree.prompt) + max(map(len, tree.responses)) for tree in trees)
        wanted = args.max_length or needed
    if longest_prompt > (getattr(args, "max_prompt_length", None) or longest_prompt):
        raise ConfigError(
            f"max_prompt_length={args.max_prompt_length}, but a prompt has {longest_prompt} tokens",
            hint="prompts are never truncated: remove max_prompt_length, or filter the data set",
        )
    if needed > positions:
        raise ConfigError(
            f"the longest row needs {needed} tokens, but the model supports at most {positions}",
            hint="lower max_length or max_completion_length",
        )
    return min(wanted, positions)


def _describe_overlap(splits: Mapping[str, GivenSplit]) -> list[str]:
    heldout = set(map(prompt_key, splits["eval"].records)) if "eval" in splits else set[str]()
    if shared := heldout.intersection(map(prompt_key, splits["train"].records)):
        return [f"warning: {len(shared)} prompts of eval_dataset are also trained on, so the verdict is too optimistic"]
    return []


def _convert_intervals(
    args: Any, changed: Mapping[str, Any], settings: Mapping[str, Any], num_rows: int
) -> dict[str, Any]:
    """Express the intervals of evaluations and checkpoints in steps."""
    batch_size = settings.get("train.batch_size", args.per_device_train_batch_size)
    epoch_steps = max(1, math.ceil(num_rows / batch_size)) * getattr(args, "num_iterations", 1)
    num_steps = settings.get("train.steps") or math.ceil(args.num_train_epochs * epoch_steps)
    intervals: dict[str, Any] = {}
    if "eval_strategy" in changed:
        intervals["train.eval_every"] = count_interval(args, "eval", epoch_steps, num_steps)
    if changed.keys() & {"save_strategy", "save_steps"}:
        interval = count_interval(args, "save", epoch_steps, num_steps)
        intervals["train.save_every"] = interval or "never"
        intervals["train.keep_checkpoints"] = args.save_total_limit or math.ceil(num_steps / (interval or num_steps))
    return intervals
