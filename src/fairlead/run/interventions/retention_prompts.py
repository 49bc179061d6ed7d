"""Chooses the prompts outside a run's data on which `retention` keeps the starting model's responses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import resources
from itertools import chain

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.reading.records import load_records
from fairlead.data.sources import clip
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import ConfigError, DataError
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.monitoring.other_prompts import add_system_prompts
from fairlead.types import Prompt
from fairlead.utils import messages

MAX_PROMPTS = 1024


def load_retention_prompts(stage: RunContext) -> list[Prompt]:
    """Return the user's prompts or the built-in ones. Raise ConfigError or DataError if there is nothing to retain."""
    train = stage.recipe.train
    if not stage.trains_responses:
        raise ConfigError(
            f"retention keeps a model's responses to prompts, which does not apply to {stage.recipe.algorithm}",
            hint="set train.retention=false, and leave retention out of train.interventions",
        )

    prompts = _read_prompts(train.retention_prompts, stage.recipe.data.columns)
    if train.retention_prompts is None:
        prompts = add_system_prompts(stage, prompts)
    prompts = _remove_unusable(stage, prompts)
    if not prompts:
        raise DataError(
            f"none of {train.retention_prompts or 'the built-in prompts'} is left for retention: each prompt is in "
            f"the run's data, or leaves no room for {train.retention_tokens} tokens",
            hint="set train.retention_prompts to a file of other prompts, or raise data.max_length",
        )

    if len(prompts) > MAX_PROMPTS:
        stage.notes.append(f"retention uses {MAX_PROMPTS:,} random prompts of the {len(prompts):,}")
        prompts = select_round_prompts(prompts, MAX_PROMPTS, 0, stage.recipe.seed)
    return prompts


def _read_prompts(path: str | None, columns: Mapping[str, str]) -> Sequence[Prompt]:
    if path is None:
        text = resources.files("fairlead.run.interventions").joinpath("retained.txt").read_text("utf-8")
        return list(map(Prompt, text.splitlines()))
    try:
        return load_records(path, Prompt)[0]
    except DataError as error:
        with suppress(DataError):  # The file may have the same column names as the run's data.
            return load_records(path, Prompt, columns={"prompt": columns.get("prompt", "prompt")})[0]
        general = 'give a file with rows such as {"prompt": "..."}, or remove the setting to use the built-in prompts'
        hint = f"{error.hint}; or {general}" if error.hint and "data.columns" not in error.hint else general
        raise DataError(f"train.retention_prompts: {error.message}", hint=hint) from error


def _remove_unusable(stage: RunContext, prompts: Sequence[Prompt]) -> list[Prompt]:
    """Leave out the prompts on which the run should change the model, and those that leave no room for a response."""
    by_key = {prompt_key(prompt).strip(): prompt for prompt in prompts}
    data_keys = (prompt_key(record).strip() for record in chain(stage.records, stage.eval_records))
    in_data = by_key.keys() & data_keys

    room = stage.renderer.max_length - stage.recipe.train.retention_tokens
    rendered = stage.renderer.prompt_ids(list(by_key.values()))
    stage.models.prepare_images(rendered)
    too_long = {key for key, ids in zip(by_key, rendered, strict=True) if len(ids) > room}

    for keys, reason in ((in_data, "are also in the run's data"), (too_long, "are too long for data.max_length")):
        if keys:
            names = ", ".join(map(clip, sorted(keys)[:5])) + (", ..." if len(keys) > 5 else "")
            note = f"warning: {len(keys):,} of the retention prompts {reason}, and are left out: {names}"
            stage.notes.append(messages.WarningText(note))
    return [prompt for key, prompt in by_key.items() if key not in in_data and key not in too_long]
