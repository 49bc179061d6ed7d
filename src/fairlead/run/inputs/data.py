"""Loads the training and held-out records of a run, from the recipe's `data` section or from Python objects."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, compress
from typing import TYPE_CHECKING, Any

import numpy as np

from fairlead.config import Recipe
from fairlead.config.automatic import fill_pending, is_pending
from fairlead.config.schema import DataSection
from fairlead.data.filtering.disputes import DISPUTED, MAX_RECORDS, find_disputed, find_disputed_among
from fairlead.data.filtering.filters import apply_filters
from fairlead.data.reading.agent_rows import load_agent_rows
from fairlead.data.reading.convert import PLURALS, convert_distinct, get_target_types
from fairlead.data.reading.record_sources import has_heldout
from fairlead.data.reading.records import RecordType, load_records
from fairlead.data.rendering.trees import GivenSplit
from fairlead.data.sources import Counts, has_revisions, pin_revision
from fairlead.data.sources.rows import Disputed, Feedback
from fairlead.data.splitting.conversations import find_openers
from fairlead.data.splitting.heldout import (
    find_heldout_fraction,
    note_split,
    problem_key,
    prompt_key,
    restore_split,
    split_records,
)
from fairlead.data.splitting.history import History, read_history
from fairlead.data.splitting.variants import identify_prompts
from fairlead.data.storage.cache import find_data_cache
from fairlead.data.storage.lazy import select
from fairlead.data.storage.mapped import MappedStore
from fairlead.data.storage.parsed import load_once
from fairlead.errors import ConfigError, DataError
from fairlead.images.codec import REDUCED_SIZE
from fairlead.images.locations import use_image_settings
from fairlead.images.store import reduce_images
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.run.inputs.environment_rows import (
    ENVIRONMENT_ROWS,
    MIN_PROBLEMS,
    mark_empty_prompt,
    remove_mark,
    split_problems,
)
from fairlead.run.settings.defaults import choose_heldout_size
from fairlead.types import (
    Demonstration,
    Labelled,
    Message,
    Preference,
    Prompt,
    Ranking,
    ShowProgress,
    no_progress,
)

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

    from fairlead.models.lora.given import GivenAdapter

READ_TYPES: dict[str, RecordType] = {"preference": Preference, "ranking": Ranking, "labelled": Labelled}
"""The values of `data.read_as`."""
INTERPRETING_SETTINGS = (
    *("format", "read_as", "columns", "labels", "ignore_columns"),
    *("min_score", "drop_disputed", "filter", "weights"),
)
"""The settings of the section `data` that need to know what the columns mean."""

Splits = tuple[Recipe, Sequence[Any], Sequence[Any], dict[str, Counts]]
SplitCache = dict[tuple[RecordType, str], Splits]
"""Lets the stages of a dry run share the split of a file, as they do in the real run, without reading it again."""
_LATER_SETTINGS = {
    *("max_length", "max_prompt_length", "cut_conversations", "truncate_prompts"),
    *("drop_disputed", "loss_on", "train_on_empty_reasoning", "packing"),
}
"""The settings of `data` that apply only after the split."""


@dataclass(frozen=True, slots=True)
class LaterStage:
    """A training stage that follows the run in a plan of `align`. The estimate of the time includes it."""

    name: str
    recipe: Recipe
    has_same_inputs: bool
    """Whether it reads the run's data, and trains a model of the same size."""


@dataclass(frozen=True, slots=True)
class PythonInputs:
    """The objects that were passed from Python instead of paths. A field is None if the recipe gives its path."""

    model: PreTrainedModel | None = None
    tokenizer: PreTrainedTokenizerBase | None = None
    data: Iterable[Mapping[str, Any]] | None = None
    eval_data: Iterable[Mapping[str, Any]] | None = None
    objects: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Objects that replace settings of the algorithm, by the setting's name, such as a function for `reward`."""
    revisions: Mapping[str, str] = field(default_factory=dict[str, str])
    """For each data set that can change under its name, the revision that the run started with."""
    audits_labels: bool = True
    """Whether to refuse labels whose meaning is unclear. A manifest may switch that off."""
    divides_conversations: bool = False
    """Whether the rows of one conversation may be in both splits. A manifest may say that they are."""
    guards_heldout: bool = True
    """Whether variants of a prompt, and the prompts of earlier runs, affect the split. A manifest may say otherwise."""
    interleaves_labels: bool = True
    """Whether `data.limit` takes rows from both of the folders pos and neg. A manifest may say otherwise."""
    heldout_hashes: Collection[str] | None = None
    """The prompts that the run has held out since its start. If this is None, they are chosen by the seed."""
    callbacks: Sequence[Any] = ()
    model_sha256: str | None = None
    """The hash of `model` before an interrupted call changed it."""
    peft_model: PeftModel | None = None
    """The user's wrapper around `model`, which gets the trained adapter."""
    start_adapter: Any = None
    """A `StartAdapter` to continue on `model`."""
    splits: Mapping[str, GivenSplit] = field(default_factory=dict[str, GivenSplit])
    """The splits `train` and `eval`, if they have been read already. They replace `data` and `eval_data`."""
    adapter: GivenAdapter | None = None
    """The adapter that `peft_model` has at the start of the run."""
    resets_model: bool = False
    """Whether `model` first goes back to its state before an unfinished run."""
    eval_sets: Mapping[str, GivenSplit] = field(default_factory=dict[str, GivenSplit])
    """Held-out sets whose metrics are logged under their names. The verdict reads only the split `eval`."""
    compute_metrics: Callable[[], Mapping[str, float]] | None = None
    """Returns further `eval/` metrics of `model` at each evaluation."""
    is_trl_script: bool = False
    first_best_step: int = 0
    """Earlier steps cannot have the best checkpoint."""
    later_stages: Sequence[LaterStage] = ()
    was_estimated: bool = False
    """Whether the estimate of an earlier stage has included this run."""
    is_provisional: bool = False
    """See `RunContext.is_provisional`."""
    num_compared: int = 0
    """The number of stages in the run's pipeline that are kept only if their responses are better."""
    judged_by: str | None = None
    """See `Feedback.judged_by`."""
    split_cache: SplitCache | None = None


def follow_manifest(inputs: PythonInputs, manifest: Mapping[str, Any]) -> PythonInputs:
    """Return inputs with which the data are split as the run first split them. A new run has an empty manifest."""
    return replace(
        inputs,
        audits_labels=manifest.get("audits_labels", True),
        divides_conversations=manifest.get("divides_conversations", False),
        guards_heldout=inputs.guards_heldout and manifest.get("guards_heldout", not manifest),
        interleaves_labels=manifest.get("interleaves_labels", not manifest),
        heldout_hashes=manifest.get("heldout_prompts", inputs.heldout_hashes),
        num_compared=manifest.get("num_compared", 0) if manifest else inputs.num_compared,
        judged_by=manifest.get("judged_by") if manifest else inputs.judged_by,
    )


def store_images_for(image_size: int | None) -> AbstractContextManager[None]:
    """Return a context that reduces large images, unless the run reads them at a higher `data.image_size`."""
    return reduce_images((image_size or 0) <= REDUCED_SIZE)


def load_data(
    recipe: Recipe, record: RecordType, given: PythonInputs, progress: ShowProgress = no_progress
) -> tuple[list[Any], list[Any], dict[str, Counts]]:
    """Return the training records, the held-out records, and the row counts of each split that has its own source."""
    _, records, heldout, counts = load_splits(recipe, record, given, progress)
    return list(records), list(heldout), counts


def load_splits(
    recipe: Recipe, record: RecordType, given: PythonInputs, progress: ShowProgress = no_progress
) -> Splits:
    """Return the recipe with a value for an automatic `data.eval_fraction`, followed by the result of `load_data`.

    The records of a large data set are not lists, but are mapped from files in `data.cache`.
    """
    if given.splits:
        sizes = {name: Counts(read=len(each.records), kept=len(each.records)) for name, each in given.splits.items()}
        return recipe, given.splits["train"].records, given.splits.get("eval", GivenSplit(())).records, sizes
    read_type = READ_TYPES.get(recipe.data.read_as or "", record)
    if read_type is not record and record not in get_target_types(read_type):
        raise ConfigError(
            f"data.read_as={recipe.data.read_as} gives {PLURALS[read_type]}, but the run needs {PLURALS[record]}",
            hint="remove data.read_as",
        )

    recipe, records, heldout, counts = _read_splits_once(recipe, read_type, given, progress)
    # The user's metric takes the place of the likeness, so the held-out prompts are not sampled for both.
    if given.num_compared and recipe.train.metric is None and read_type in (Preference, Labelled):
        counts["train"].feedback = Feedback(records, heldout[:MAX_RECORDS], given.num_compared, given.judged_by)
    if read_type is record:
        return recipe, records, heldout, counts

    if recipe.data.drop_disputed and can_drop_disputed(recipe, record):
        records = _drop_disputed(records, heldout, counts["train"])

    store = MappedStore[Any](find_data_cache(recipe.data.cache))
    records = store.collect(convert_distinct(records, record, counts["train"]))
    heldout = store.collect(convert_distinct(heldout, record, counts.get("eval", counts["train"])))
    if not records:
        raise DataError(f"no {PLURALS[record]} are left: dropped {dict(counts['train'].dropped)}", "add more rows")
    return recipe, records, heldout, counts


def can_drop_disputed(recipe: Recipe, record: RecordType) -> bool:
    return record is Demonstration and recipe.data.read_as in ("preference", "labelled")


def _drop_disputed(records: Sequence[Any], heldout: Sequence[Any], counts: Counts) -> Sequence[Any]:
    """Return the other training records. The held-out ones are only noted, so that every test still reads them."""
    is_disputed = find_disputed(records)
    counts.disputed = Disputed(
        select(records, np.flatnonzero(is_disputed).astype(np.int32)),
        frozenset(map(prompt_key, compress(heldout, find_disputed_among(heldout, records)))),
    )
    if num_disputed := len(counts.disputed.training):
        counts.kept -= num_disputed
        counts.dropped[DISPUTED] += num_disputed
    return select(records, np.flatnonzero(~is_disputed).astype(np.int32))


def _read_splits_once(recipe: Recipe, record: RecordType, given: PythonInputs, progress: ShowProgress) -> Splits:
    if given.split_cache is None:
        return _read_splits(recipe, record, given, progress)

    unread = _LATER_SETTINGS if record in (Demonstration, Labelled) else {*_LATER_SETTINGS, "min_score"}
    key = (record, recipe.data.model_dump_json(exclude=unread))
    if key not in given.split_cache:
        given.split_cache[key] = _read_splits(recipe, record, given, progress)
    first, records, heldout, counts = given.split_cache[key]
    recipe = fill_pending(recipe, {"data.eval_fraction": first.data.eval_fraction})
    return recipe, records, heldout, deepcopy(counts)


def _read_splits(recipe: Recipe, record: RecordType, given: PythonInputs, progress: ShowProgress) -> Splits:
    data = prepare_data(recipe, given).data
    source = _pin_revisions(data.path, given) if given.data is None else given.data
    if has_agent(recipe, given):
        return _read_agent_splits(recipe, source, given)
    has_environment = "environment_factory" in given.objects or bool(recipe.common.environment_factory)
    if source is None and not has_environment:
        raise ConfigError("no data: data.path is not given", hint="for example data.path=pairs.jsonl")
    load = partial(_load_source, data, given, progress)

    if source is None:
        records: Sequence[Any] = [Prompt((Message(role="user", content=""),))] * ENVIRONMENT_ROWS
        counts = Counts(read=ENVIRONMENT_ROWS, kept=ENVIRONMENT_ROWS)
    elif has_environment and given.data is not None:
        records, counts = load(map(mark_empty_prompt, given.data), record, limit=data.limit, weights=data.weights)
        records = [remove_mark(each) for each in apply_filters(records, data.filter, counts)]
    else:
        records, counts = load(source, record, limit=data.limit, weights=data.weights)
        records = apply_filters(records, data.filter, counts)
    heldout: Sequence[Any] = []
    eval_counts: Counts | None = None
    eval_source = _pin_revisions(data.eval_path, given) if given.eval_data is None else given.eval_data
    paths = [data.path] if isinstance(data.path, str) else data.path or ()
    prepared = [path for path in paths if given.data is None and has_heldout(path, record)]
    if has_environment and eval_source is None and not prepared:
        return *_split_problems(recipe, records, counts, given), {"train": counts}

    may_split = eval_source is None and (recipe.data.eval_fraction or is_pending(recipe, "data.eval_fraction"))
    is_split_by_conversation = may_split and given.heldout_hashes is None and not given.divides_conversations
    openers = find_openers(records, joins_variants=given.guards_heldout) if is_split_by_conversation else records
    if is_pending(recipe, "data.eval_fraction"):
        fraction = 0.0
        if eval_source is None and not prepared and not recipe.common.eval_prompts:
            fraction = find_heldout_fraction(map(prompt_key, openers), choose_heldout_size, recipe.seed)
        recipe = fill_pending(recipe, {"data.eval_fraction": fraction})
    if eval_source is not None:
        heldout, eval_counts = load(eval_source, record, heldout=True)
    elif recipe.data.eval_fraction:
        if given.heldout_hashes is None:
            history = _read_history(recipe, given)
            records, heldout = split_records(records, recipe.data.eval_fraction, recipe.seed, openers, history)
        else:
            records, heldout = restore_split(records, given.heldout_hashes)
        note_split(counts, map(prompt_key, heldout), given.heldout_hashes)
    elif prepared:
        heldout, eval_counts = load(prepared, record, heldout=True)
    if eval_counts and not has_environment:
        _refuse_leakage(records, heldout, prompt_key)
        heldout = _remove_seen(recipe, given, records, heldout, prompt_key, counts)
    elif eval_counts and given.guards_heldout and len(set(map(problem_key, records))) >= MIN_PROBLEMS:
        _refuse_leakage(records, heldout, problem_key)
        heldout = _remove_seen(recipe, given, records, heldout, problem_key, counts)
    return recipe, records, heldout, {"train": counts} | ({"eval": eval_counts} if eval_counts else {})


def has_agent(recipe: Recipe, inputs: PythonInputs) -> bool:
    return "agent" in inputs.objects or bool(recipe.common.agent)


def _read_agent_splits(recipe: Recipe, source: Any, inputs: PythonInputs) -> Splits:
    data = recipe.data
    if source is None:
        raise ConfigError("the agent has no rows: data.path is not given", hint="for example data.path=tasks.jsonl")
    for name in INTERPRETING_SETTINGS:
        if getattr(data, name) != getattr(DataSection(), name):
            raise ConfigError(f"data.{name} has no effect: an agent gets its rows as they are", hint="remove it")

    load = partial(load_agent_rows, cache=find_data_cache(data.cache))
    records, counts = load(source, limit=data.limit)
    eval_source = _pin_revisions(data.eval_path, inputs) if inputs.eval_data is None else inputs.eval_data
    if eval_source is None:
        return *_split_problems(recipe, records, counts, inputs), {"train": counts}
    heldout, eval_counts = load(eval_source, heldout=True)
    if inputs.guards_heldout:
        _refuse_leakage(records, heldout, problem_key)
        heldout = _remove_seen(recipe, inputs, records, heldout, problem_key, counts)
    return fill_pending(recipe, {"data.eval_fraction": 0.0}), records, heldout, {"train": counts, "eval": eval_counts}


def _split_problems(
    recipe: Recipe, rows: Sequence[Prompt], counts: Counts, inputs: PythonInputs
) -> tuple[Recipe, list[Prompt], list[Prompt]]:
    return split_problems(recipe, list(rows), counts, inputs.heldout_hashes, _read_history(recipe, inputs))


def _read_history(recipe: Recipe, inputs: PythonInputs) -> History | None:
    return read_history(recipe.model.path) if inputs.guards_heldout else None


def _load_source(
    data: DataSection, given: PythonInputs, progress: ShowProgress, source: Any, record: RecordType, **selection: Any
) -> tuple[Sequence[Any], Counts]:
    min_score = data.min_score if record in (Demonstration, Labelled) else None  # The other records do not use it.
    options = {"audited": given.audits_labels, "min_score": min_score, **data.reading_options, **selection}
    options["interleaves_labels"] = given.interleaves_labels
    cache = find_data_cache(data.cache)

    def load() -> tuple[Sequence[Any], Counts]:
        with (
            store_images_for(data.image_size),
            use_image_settings(data.image_folder, data.skip_broken_images),
        ):
            return load_records(source, record, progress=progress, cache=cache, **options)

    if selection.get("weights"):  # A repeated record is recognised by its identity, which a file cannot keep.
        return load()
    return load_once(source, (record, options, data.image_folder), cache, load)


def prepare_data(recipe: Recipe, inputs: PythonInputs) -> Recipe:
    """Apply `data.prepare`, and return a recipe whose `data.path` names the converted data."""
    kind = recipe.data.prepare
    paths = _pin_revisions(recipe.data.path, inputs)
    if kind is None or paths is None or inputs.data is not None:
        return recipe
    from fairlead.data.reading.prepared import prepare_in_cache

    folders = [prepare_in_cache(kind, path) for path in ([paths] if isinstance(paths, str) else paths)]
    path = folders[0] if isinstance(paths, str) else tuple(folders)
    return recipe.model_copy(update={"data": recipe.data.model_copy(update={"path": path, "prepare": None})})


def require_model_and_data(recipe: Recipe, given: PythonInputs) -> None:
    """Raise ConfigError if a run lacks its model or its data, before the other one is downloaded."""
    has_environment = "environment_factory" in given.objects or bool(recipe.common.environment_factory)
    examples: dict[str, str] = {}
    if given.model is None and recipe.model.path is None and recipe.model.scratch is None:
        examples["model.path"] = "a run, a folder or a Hub ID"
    if given.data is None and recipe.data.path is None and not (given.splits or has_environment):
        examples["data.path"] = "a file, a folder or a Hub ID"
    if examples:
        raise ConfigError(
            f"{' and '.join(examples)} {'are' if len(examples) > 1 else 'is'} required, but not given",
            hint="; ".join(f"set {key} to {example}" for key, example in examples.items()),
        )
    if given.data is None and isinstance(recipe.data.path, str):
        _require_prepared(recipe.data.path)


def _require_prepared(path: str) -> None:
    """Raise DataError if the folder `data/KIND` of the recipes is missing, so that it is not taken for a Hub ID."""
    from fairlead.data.prepare import KINDS

    kinds = [kind for kind in KINDS if path in (f"data/{kind}", f"data/{kind.removesuffix('-rlhf')}")]
    if kinds and not os.path.exists(path):
        raise DataError(
            f"{path} does not exist", hint=f"run `fairlead prepare {kinds[0]} --out {path}`, or set data.path"
        )


def _pin_revisions(paths: str | Sequence[str] | None, inputs: PythonInputs) -> str | list[str] | None:
    """Pin Hub data sets and studio labels to the revisions that the run started with."""
    if paths is None or isinstance(paths, str):
        revision = inputs.revisions.get(paths or "")
        return pin_revision(paths, revision) if paths and revision else paths
    return [str(_pin_revisions(path, inputs)) for path in paths]


def describe_unpinned(recipe: Recipe, inputs: PythonInputs) -> list[str]:
    """Return a warning for each Hub data set whose revision is unknown."""
    sources = ((recipe.data.path, inputs.data), (recipe.data.eval_path, inputs.eval_data))
    paths = [path for path, rows in sources if path and rows is None]
    names = [name for path in paths for name in ([path] if isinstance(path, str) else path)]
    return [
        f"the Hub did not report the revision of {name}, so a resumed run may read a newer one"
        for name in names
        if has_revisions(name) and name not in inputs.revisions
    ]


def _refuse_leakage(records: Sequence[Any], heldout: Sequence[Any], get_key: Callable[[Any], str]) -> None:
    shared_prompts = set(map(get_key, heldout)).intersection(map(get_key, records))
    leaked = [record for record in heldout if get_key(record) in shared_prompts]
    if leaked:
        raise ConfigError(
            f"{len(leaked)} of {len(heldout)} held-out prompts are also in the training data, the first is "
            f"{get_key(leaked[0])[:80]!r}",
            hint="use data.eval_fraction, which splits by prompt, or remove them from data.eval_path",
        )


def _remove_seen(
    recipe: Recipe,
    inputs: PythonInputs,
    records: Sequence[Any],
    heldout: Sequence[Any],
    get_key: Callable[[Any], str],
    counts: Counts,
) -> Sequence[Any]:
    """Return the given held-out records without variants of training prompts, and without those of earlier runs."""
    if (history := _read_history(recipe, inputs)) is None:
        return heldout
    trained, held = np.split(identify_prompts(map(get_key, chain(records, heldout))), [len(records)])
    is_unseen = ~np.isin(held, np.concatenate([trained, history.trained]))

    # If too few would remain, all still serve the curves and the check for damage, and the verdict discounts them.
    if is_unseen.all() or len(np.unique(held[is_unseen])) < MIN_PROMPTS:
        return heldout
    counts.warnings.append(
        f"warning: {np.count_nonzero(~is_unseen)} of {len(heldout)} held-out rows are left out, because this run or an "
        "earlier one trains on their prompt, apart from spacing, case and punctuation"
    )
    return select(heldout, np.flatnonzero(is_unseen).astype(np.int32))
