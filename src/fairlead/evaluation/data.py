"""Loads the evaluation data: the data that the user passes, or else a run's own held-out records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fairlead.algorithms import find
from fairlead.data.agent_rows import load_agent_rows
from fairlead.data.convert import convert
from fairlead.data.records import load_tagged
from fairlead.data.sources import Dropped, Row
from fairlead.errors import ConfigError
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.images.locations import use_image_settings
from fairlead.results.tracking.results import resolve_recipe_path
from fairlead.run.inputs.data import follow_manifest, load_splits
from fairlead.run.loading.build import PythonInputs
from fairlead.run.loading.manifest import get_revisions
from fairlead.types import Demonstration, Preference, Prompt, Record, Text
from fairlead.utils import messages

READ_FACTOR = 16
"""This many times the requested number of prompts are read, because some may be too long."""


@dataclass(frozen=True, slots=True)
class HeldOut:
    """The records that a run was not trained on."""

    run: str
    records: Sequence[Record]
    are_problems: bool = False
    """Whether they are the rows of an environment or an agent, whose prompts may be empty or equal."""


Data = str | Path | Sequence[str | Path] | Sequence[Mapping[str, Any]] | HeldOut
"""A file, a folder written by `fairlead prepare` (its held-out split), a Hub ID, a list of these, a list of rows, or
a run's held-out records.
"""


@dataclass(frozen=True, slots=True)
class DataSources:
    """The data of an evaluation, before it is read."""

    prompts: Data | None = None
    pairs: Data | None = None
    demonstrations: Data | None = None

    @classmethod
    def from_held_out(cls, runs: Sequence[EvaluatedRun], say: Callable[[str], None]) -> DataSources:
        """Use a policy's held-out records as the prompts, and a reward model's as the pairs."""
        by_role: dict[str, HeldOut] = {}
        for role in ("policy", "reward"):
            if group := [run for run in runs if run.role == role]:
                data = by_role[role] = load_held_out(group)
                say(f"no data given: evaluating on the {len(data.records):,} held-out records of {data.run}")
        return cls(by_role.get("policy"), by_role.get("reward"))

    def load(
        self, runs: Sequence[EvaluatedRun], reference: EvaluatedRun | None, max_new_tokens: int, num_prompts: int
    ) -> dict[str, Any]:
        """Read what the runs need, and return the plan's fields that contain the records and their counts."""
        counts: dict[str, dict[str, Any]] = {}
        policies = [run for run in runs if run.role == "policy"]
        samplers = policies if reference is None else [reference, *policies]
        prompts = load_prompts(self.prompts, samplers, max_new_tokens, num_prompts, counts) if policies else []
        pairs = load(self.pairs, Preference, "pairs", counts, runs=runs)
        demonstrations = []
        if policies or not pairs:
            demonstrations = load_demonstrations(self.demonstrations, self.prompts, prompts, num_prompts, counts, runs)
        return {"prompts": prompts, "pairs": pairs, "demonstrations": demonstrations, "counts": counts}


def read_agent_rows(data: Data | None, limit: int) -> HeldOut | None:
    """Read the rows that the user has given for an agent, with all their columns."""
    if data is None or isinstance(data, HeldOut):
        return data
    parts: Any = [data] if isinstance(data, str | Path) else data
    source = [str(part) if isinstance(part, Path) else part for part in parts]
    return HeldOut("", load_agent_rows(source, limit=limit, heldout=True)[0], are_problems=True)


def load_held_out(runs: Sequence[EvaluatedRun]) -> HeldOut:
    """Return the held-out records of the first run that has any. Raises ConfigError if none has."""
    for run in runs:
        data = run.recipe.data
        manifest = run.directory.read_manifest() if run.is_run else {}
        players = [
            name
            for name in ("environment_factory", "agent")
            if getattr(run.recipe.common, name) or name in manifest.get("inputs", {})
        ]
        has_environment = "environment_factory" in players
        if run.is_run and (data.path is not None or (has_environment and "data" not in manifest["inputs"])):
            paths = [data.path] if isinstance(data.path, str) else data.path
            located = {"path": paths and tuple(resolve_recipe_path(run.place, path) for path in paths)}
            located |= {"eval_path": data.eval_path and resolve_recipe_path(run.place, data.eval_path)}
            located |= {"image_folder": _locate_image_folder(run)}
            recipe = run.recipe.model_copy(update={"data": data.model_copy(update=located)})
            inputs = PythonInputs(  # Read the data exactly as the run did, so that the same records are held out.
                objects=dict.fromkeys(players),
                revisions=get_revisions(manifest.get("inputs") or {}),
            )
            kind = find(recipe.algorithm).record(recipe.settings)
            if records := list(load_splits(recipe, kind, follow_manifest(inputs, manifest))[2]):
                if "split" in manifest.get("upgrade", {}).get("unchecked", ()):
                    messages.warn(
                        f"warning: {run.name} did not store which prompts it held out. If its rows have images or come "
                        "from an annotation tool, it may have been trained on some of these."
                    )
                return HeldOut(run.name, records, bool(players))
    names = ", ".join(run.name for run in runs)
    raise ConfigError(
        f"no data to evaluate {names} on: none was given, and no run has held-out data",
        hint="pass prompts (or pairs, for a reward model) that were not used in training",
    )


def load(
    data: Data | None,
    record: Any,
    name: str,
    counts: dict[str, Any],
    limit: int | None = None,
    runs: Sequence[EvaluatedRun] = (),
) -> list[tuple[Any, str]]:
    """Return the records, each with its source: the row's ``source`` column, or else the path that it was read from.

    The `data.labels` and `data.ignore_columns` of the ``runs`` apply, since held-out data usually has their layout.
    """
    if data is None:
        return []
    if isinstance(data, HeldOut):
        converted = data.records if data.are_problems else convert(data.records, record)
        dropped = Counter(item.reason for item in converted if isinstance(item, Dropped))
        counts[name] = {
            "read": len(converted),
            "kept": len(converted) - dropped.total(),
            "cut": 0,
            "dropped": dict(dropped),
        }
        return [(item, "") for item in converted if not isinstance(item, Dropped)][:limit]
    parts: Any = [data] if isinstance(data, str | Path) else data
    source = [str(part) if isinstance(part, Path) else part for part in parts]

    def get_source(index: int, row: Row) -> str:
        named = row.data.get("source")
        if isinstance(named, str) and named:
            return named
        path = source[index]
        return path if isinstance(path, str) else ""

    mappings = [run.recipe.data.labels for run in runs if run.recipe.data.labels]
    labels = mappings[0] if mappings and mappings.count(mappings[0]) == len(mappings) else None  # Unless they conflict.
    ignored = [column for run in runs for column in run.recipe.data.ignore_columns]
    folder = next(filter(None, map(_locate_image_folder, runs)), None)
    with use_image_settings(folder, any(run.recipe.data.skip_broken_images for run in runs)):
        records, origins, read = load_tagged(
            source, record, get_source, limit=limit, heldout=True, labels=labels, ignore_columns=ignored
        )
    counts[name] = {"read": read.read, "kept": read.kept, "cut": 0, "dropped": dict(read.dropped)}
    return list(zip(records, origins, strict=True))


def load_prompts(
    data: Data | None, runs: Sequence[EvaluatedRun], new_tokens: int, number: int, counts: dict[str, Any]
) -> list[Prompt]:
    """Return the first ``number`` prompts that fit the context of every run."""
    prompts: list[Prompt] = [prompt for prompt, _ in load(data, Prompt, "prompts", counts, READ_FACTOR * number, runs)]
    for run in runs if prompts else ():
        fitting, lengths = run.renderer(new_tokens).prompts(prompts)
        prompts = [prompt for prompt, _ in fitting]
        dropped = Counter(counts["prompts"]["dropped"]) + lengths.dropped
        counts["prompts"] |= {"kept": len(prompts), "dropped": dict(dropped)}
    return prompts[:number]


def load_demonstrations(
    data: Data | None,
    prompts: Data | None,
    fitting: Sequence[Prompt],
    number: int,
    counts: dict[str, Any],
    runs: Sequence[EvaluatedRun] = (),
) -> list[Demonstration | Text]:
    """Return the data for perplexity: ``data``, or else a run's held-out texts and the prompts' reference responses."""
    if data is not None:
        return [record for record, _ in load(data, Demonstration, "demonstrations", counts, runs=runs)]
    texts = [item for item in prompts.records if isinstance(item, Text)] if isinstance(prompts, HeldOut) else []
    responses = [Demonstration(item.prompt, item.answer, item.tools) for item in fitting if item.answer is not None]
    demonstrations = [*texts[:number], *responses]
    if demonstrations:
        counts["demonstrations"] = {"read": len(demonstrations), "kept": len(demonstrations), "cut": 0, "dropped": {}}
    return demonstrations


def _locate_image_folder(run: EvaluatedRun) -> str | None:
    folder = run.recipe.data.image_folder
    return folder and resolve_recipe_path(run.place, folder)
