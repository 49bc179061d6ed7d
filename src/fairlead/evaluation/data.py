"""Loads the evaluation data: the data that the user passes, or else a run's own held-out records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from os import PathLike
from typing import Any

from fairlead.algorithms import find
from fairlead.data.reading.agent_rows import load_agent_rows
from fairlead.data.reading.convert import convert
from fairlead.data.reading.records import load_tagged
from fairlead.data.sources import Dropped, Row
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import ConfigError
from fairlead.evaluation.prompting import Prompting
from fairlead.evaluation.reading import choose_reading, complete_columns
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.images.locations import use_image_settings
from fairlead.results.tracking.results import resolve_recipe_path
from fairlead.run.arguments import as_rows, convert_paths, is_path_list
from fairlead.run.ending.metric import add_columns
from fairlead.run.inputs.data import follow_manifest, load_splits, store_images_for
from fairlead.run.inputs.rendering import restore_rendered_prompts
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
    columns: Mapping[str, Mapping[str, Any]] = field(default_factory=dict[str, Mapping[str, Any]])
    """For each prompt, the columns that the run's metric gets. Pairs and demonstrations do not keep them."""


Data = str | PathLike[str] | Iterable[Any] | HeldOut
"""A file, a folder written by `fairlead prepare` (its held-out split), a Hub ID, a list of these, rows in a list, a
DataFrame or a Dataset, or a run's held-out records.
"""


def as_source(data: Data, name: str) -> Any:
    """Return paths or rows that can be read more than once."""
    source = convert_paths(data)
    if isinstance(source, str):
        return [source]
    if isinstance(source, HeldOut) or is_path_list(source) or hasattr(source, "features"):
        return source
    return [row if isinstance(row, Mapping) else {"prompt": row} for row in as_rows(source, name)]


@dataclass(frozen=True, slots=True)
class DataSources:
    """The data of an evaluation, before it is read."""

    prompts: Data | None = None
    pairs: Data | None = None
    demonstrations: Data | None = None

    @classmethod
    def from_held_out(
        cls, runs: Sequence[EvaluatedRun], say: Callable[[str], None], *, with_columns: bool
    ) -> DataSources:
        """Use a policy's held-out records as the prompts, and a reward model's as the pairs."""
        by_role: dict[str, HeldOut] = {}
        for role in ("policy", "reward"):
            if group := [run for run in runs if run.role == role]:
                data = by_role[role] = load_held_out(group, with_columns=with_columns and role == "policy")
                say(f"no data given: evaluating on the {len(data.records):,} held-out records of {data.run}")
        return cls(by_role.get("policy"), by_role.get("reward"))

    def load(
        self, runs: Sequence[EvaluatedRun], reference: EvaluatedRun | None, max_new_tokens: int, num_prompts: int
    ) -> dict[str, Any]:
        """Read what the runs need, and return the plan's fields that contain the records and their counts."""
        counts: dict[str, dict[str, Any]] = {}
        policies = [run for run in runs if run.role == "policy"]
        samplers = policies if reference is None else [*policies, reference]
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
    return HeldOut("", load_agent_rows(as_source(data, "prompts"), limit=limit, heldout=True)[0], are_problems=True)


def load_held_out(runs: Sequence[EvaluatedRun], *, with_columns: bool = False) -> HeldOut:
    """Return the held-out records of the first run that has any. Raises ConfigError if none has.

    ``with_columns`` reads the data a second time, for the columns that a reward may need.
    """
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
            located |= {"image_folder": run.prompting.data.image_folder}
            recipe = run.recipe.model_copy(update={"data": data.model_copy(update=located)})
            inputs = PythonInputs(  # Read the data exactly as the run did, so that the same records are held out.
                objects=dict.fromkeys(players),
                revisions=get_revisions(manifest.get("inputs") or {}),
            )
            kind = find(recipe.algorithm).record(recipe.settings)
            inputs = follow_manifest(inputs, manifest)
            if records := list(load_splits(recipe, kind, inputs)[2]):
                if "split" in manifest.get("upgrade", {}).get("unchecked", ()):
                    messages.warn(
                        f"warning: {run.name} did not store which prompts it held out. If its rows have images or come "
                        "from an annotation tool, it may have been trained on some of these."
                    )
                if not with_columns or players or kind is Text:
                    return HeldOut(run.name, records, bool(players))
                prompts = add_columns(recipe, inputs, records)
                return HeldOut(run.name, records, columns={prompt_key(each): each.columns for each in prompts})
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

    The rows are read as the ``runs`` read theirs.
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
        records = [item for item in converted if not isinstance(item, Dropped)][:limit]
        if record is Prompt and data.columns:
            records = [replace(each, columns=data.columns.get(prompt_key(each), {})) for each in records]
        return [(each, "") for each in restore_prompts(records, runs)]

    source = as_source(data, name)
    promptings = [run.prompting for run in runs]
    reading = choose_reading(promptings, source, record, heldout=True)

    def describe_row(index: int, row: Row) -> tuple[str, Row]:
        named = row.data.get("source")
        if not isinstance(named, str) or not named:
            named = source[index] if is_path_list(source) else ""
        return named, replace(row, data={key: row.data[key] for key in reading.ignore_columns if key in row.data})

    with use_image_settings(reading.image_folder, reading.skip_broken_images), store_images_for(reading.image_size):
        records, tags, read = load_tagged(
            source, record, describe_row, limit=limit, heldout=True, **reading.reading_options
        )
    counts[name] = {"read": read.read, "kept": read.kept, "cut": 0, "dropped": dict(read.dropped)}

    if record is Prompt:
        tested = next((each for each in promptings if each.metric is not None), next(iter(promptings), Prompting()))
        records = [complete_columns(each, row, tested) for each, (_, row) in zip(records, tags, strict=True)]
    return [(each, origin) for each, (origin, _) in zip(restore_prompts(records, runs), tags, strict=True)]


def restore_prompts(records: Sequence[Any], runs: Sequence[EvaluatedRun]) -> Sequence[Any]:
    """Prompts that are already in a run's chat template do not get it a second time, as in training."""
    run = next((run for run in runs if run.is_run and run.template == "chat"), None)
    return records if run is None else restore_rendered_prompts(run.recipe, run.tokenizer, records)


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
