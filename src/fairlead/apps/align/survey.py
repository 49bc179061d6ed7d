"""Finds out what a file can teach, and whether it is large enough. No model is needed for that."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import chain, islice
from typing import Any

from fairlead.apps.align.answers import AnswerColumn, list_cells
from fairlead.apps.align.ratings import RatingColumn, divide_ratings, find_outliers
from fairlead.apps.align.request import Request
from fairlead.apps.inspection.records import detect_record_kind
from fairlead.config import Recipe
from fairlead.data.columns.usage import ColumnUse
from fairlead.data.filtering.filters import NUM_DETECTION_ROWS, get_responses
from fairlead.data.formats import Notes, RecordType, match_format
from fairlead.data.formats.attributes import is_rated
from fairlead.data.formats.base import is_list_of
from fairlead.data.formats.open_webui import expand_chats
from fairlead.data.formats.scores import find_score_column, read_score
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.reading.record_sources import open_sources
from fairlead.data.reading.records import summarise_counts
from fairlead.data.reading.row_parser import normalise_row, read_label
from fairlead.data.sources import Row
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import DataError
from fairlead.images.locations import use_image_settings
from fairlead.results.diagnostics.heldout import MIN_PER_LABEL
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.rollout.rewards.signatures import read_column
from fairlead.run.inputs.data import PythonInputs, SplitCache, load_splits, prepare_data
from fairlead.run.settings.defaults import choose_heldout_size
from fairlead.types import Demonstration, Labelled, Preference, Prompt, ShowProgress

MIN_FILE_PROMPTS = next(size for size in range(1000) if choose_heldout_size(size) >= MIN_PROMPTS)
"""With fewer distinct prompts, the automatic split holds out too few for a verdict."""
_RESPONSE_FIELDS = ("response", "completion", "output")


class Kind(StrEnum):
    COMPARISONS = "pairs"
    """Pairs, rankings, or ratings of several responses to a prompt."""
    RATINGS = "ratings"
    """One rated response to each prompt."""
    THUMBS = "thumbs"
    DEMONSTRATIONS = "demonstrations"
    PROMPTS = "prompts"
    TEXT = "plain text"


_KINDS = {
    "preference": Kind.COMPARISONS,
    "ranking": Kind.COMPARISONS,
    "labelled": Kind.THUMBS,
    "sft": Kind.DEMONSTRATIONS,
    "prompt": Kind.PROMPTS,
    "text": Kind.TEXT,
}


@dataclass(frozen=True, slots=True)
class Survey:
    kind: Kind
    settings: dict[str, Any] = field(default_factory=dict[str, Any])
    """The data settings with which the rows are read as this kind."""
    answers: AnswerColumn | None = None
    """The column `answer`, if the rows have it instead of a response."""
    columns: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def survey_data(request: Request) -> Survey:
    recipe = prepare_data(request.build_recipe(), PythonInputs())
    kind = _KINDS[detect_record_kind(recipe)]
    if kind is Kind.TEXT:  # That is also the kind of a file in which every row is skipped. Reading it says why.
        load_splits(request.build_recipe({"data.limit": 1, "data.eval_fraction": 0}), Prompt, PythonInputs())
    if kind not in (Kind.DEMONSTRATIONS, Kind.PROMPTS):
        return Survey(kind)

    ratings = RatingColumn()
    answers = AnswerColumn()
    shapes = Counter[str]()
    columns: tuple[str, ...] = ()
    for row in _iter_rows(recipe, Demonstration if kind is Kind.DEMONSTRATIONS else Prompt):
        columns = columns or tuple(map(str, row.data))
        if kind is Kind.DEMONSTRATIONS and read_label(row) is not None:  # A log may begin with many unrated rows.
            return Survey(Kind.THUMBS)
        if "helpfulness" in row.data or is_rated(row.data):  # Scores per attribute, as in HelpSteer.
            return Survey(Kind.COMPARISONS)
        if find_score_column(row.data) and match_format(row) is not None:  # A row of totals has no response.
            ratings.places[read_score(row)].append(row.place)
        shapes[_find_shape(row)] += 1
        if row.data.keys().isdisjoint(_RESPONSE_FIELDS):
            answers.add(row, read_column(row.data, "answer"))

    if len(ratings.counts) > 1:
        return _survey_ratings(recipe, ratings)
    if request.method != "sft" and request.reward is None:
        _refuse_imitating_comparisons(recipe, shapes)
    has_answers = answers.content is not None and 2 * answers.num_rows > shapes.total()
    return Survey(kind, answers=answers if has_answers else None, columns=columns)


def _find_shape(row: Row) -> str:
    """Return `pair`, the name of a column that lists several responses, or an empty string."""
    if (format := match_format(row)) is not None and format.record is Preference:
        return "pair"
    values = ((name, row.data.get(name, ())) for name in _RESPONSE_FIELDS)
    return next((name for name, value in values if is_list_of(value, str) and len(value) > 1), "")


def _refuse_imitating_comparisons(recipe: Recipe, shapes: Counter[str]) -> None:
    """Raise DataError if SFT would lose the comparisons that most rows may have."""
    shape, count = shapes.most_common(1)[0]
    if shape == "pair":
        raise DataError(
            f"{count:,} of the {shapes.total():,} rows of {recipe.data.path} are pairs, but the first ones are not",
            hint="put the pairs into a file of their own; to learn from the demonstrations first, add sft=true and "
            "sft.data.path=FILE; to only imitate the good responses, set method=sft",
        )
    if shape:
        raise DataError(
            f"the column {shape} of {recipe.data.path} lists several responses, but not which of them are good",
            hint=f"if the best comes first, set 'data.columns={{responses: {shape}}}'; if all are good, set method=sft",
        )


def _iter_rows(recipe: Recipe, record: RecordType) -> Iterator[Row]:
    data = recipe.data
    audit = LabelAudit(data.labels, data.ignore_columns)
    rows = (row for _, source in open_sources(data.path or (), record, False, Notes()) for row in source)
    rows = expand_chats(rows, Notes(), is_judged=True)
    with use_image_settings(data.image_folder):
        normalised = (
            normalise_row(row, data.columns, audit, Notes(), reads_thumbs=True).row for row in islice(rows, data.limit)
        )
        yield from (row for row in normalised if isinstance(row, Row))


def _survey_ratings(recipe: Recipe, ratings: RatingColumn) -> Survey:
    """Ratings are compared within a prompt if most prompts allow that, and otherwise with one threshold."""
    if isinstance(recipe.data.min_score, float):
        note = f"A rating of at least {recipe.data.min_score:g} counts as good (data.min_score)."
        return Survey(Kind.RATINGS, {"data.min_score": recipe.data.min_score}, notes=(note,))
    with suppress(DataError):  # No prompt has two responses. Any other problem is reported when they are read again.
        counts = load_splits(recipe, Preference, PythonInputs())[3]["train"]
        if 2 * counts.kept >= counts.read:
            return Survey(Kind.COMPARISONS)

    scores = ratings.counts
    outliers = [] if recipe.data.labels else find_outliers(scores)  # The user's own labels decide what is skipped.
    division = divide_ratings({score: count for score, count in scores.items() if score not in outliers})
    notes = [f"{division.reason} A rating of at least {division.min_score:g} counts as good (data.min_score)."]
    skipped = list(outliers)
    if division.neutral is not None and not recipe.data.labels:
        skipped.append(division.neutral)
        notes[0] += f" The {scores[division.neutral]:,} ratings of {division.neutral:g} are left out (data.labels)."
    if outliers:
        cells = [(place, score) for score in outliers for place in ratings.places[score]]
        notes.append(f"Ratings far outside the scale are left out (data.labels): {list_cells(cells)}.")
    if places := ratings.places[None]:
        notes.append(f"Rows without a rating are left out: {list_cells([(place, None) for place in places])}.")

    settings: dict[str, Any] = {"data.min_score": division.min_score}
    if skipped:
        settings["data.labels"] = {f"{score:g}": "skip" for score in skipped}
    return Survey(Kind.RATINGS, settings, notes=tuple(notes))


@dataclass(frozen=True, slots=True)
class Split:
    description: str
    columns: Sequence[ColumnUse]
    training: Sequence[Any]


def read_split(recipe: Recipe, record: RecordType, progress: ShowProgress, cache: SplitCache | None = None) -> Split:
    """Read all rows, and describe them and their split. Raises DataError if they are too few to train and judge."""
    _, training, heldout, counts = load_splits(recipe, record, PythonInputs(split_cache=cache), progress)
    if not any(each.prompt for each in islice(training, NUM_DETECTION_ROWS)):
        raise DataError(
            f"the rows of {recipe.data.path} have no prompts, so there is nothing for the model to respond to",
            hint="add a column `prompt`, or name it with data.columns='{prompt: COLUMN}'",
        )

    num_training, num_heldout = (len({hash(prompt_key(each)) for each in side}) for side in (training, heldout))
    if min(num_training, num_heldout) < MIN_PROMPTS:
        missing = MIN_FILE_PROMPTS - num_training - num_heldout
        hint = "add rows with other prompts, or hold out more with data.eval_fraction or data.eval_path"
        if missing > 0 and recipe.data.eval_path is None:
            hint = f"add rows for at least {missing} more prompts; a small improvement shows only with several hundred"
        raise DataError(
            f"{recipe.data.path} is too small: it leaves {num_training} prompts to train on and {num_heldout} "
            f"to hold out, but each needs at least {MIN_PROMPTS}",
            hint=hint,
        )
    if record is Labelled:
        _require_both_labels(training, heldout, are_rated=isinstance(recipe.data.min_score, float))

    sentences = [
        f"{summarise_counts(counts['train'], record)}.",
        f"All stages hold out the same {num_heldout:,} prompts.",
    ]
    if record is Preference:
        sentences += describe_repeated_pairs(chain(training, heldout))
    return Split(" ".join(sentences), counts["train"].columns, training)


def describe_repeated_pairs(pairs: Iterable[Preference]) -> list[str]:
    """Count the pairs that occur again, and those that also occur with their sides exchanged."""
    keys = Counter((hash(prompt_key(pair)), *map(hash, get_responses(pair))) for pair in pairs)
    num_duplicates = keys.total() - len(keys)
    num_contradicted = sum(count for (prompt, first, second), count in keys.items() if (prompt, second, first) in keys)

    sentences: list[str] = []
    if num_duplicates:
        sentences.append(f"{num_duplicates:,} pairs are duplicates of others (data.filter.dedupe=exact removes them).")
    if num_contradicted:
        sentences.append(f"{num_contradicted:,} pairs contradict another pair, which prefers their rejected response.")
    return sentences


def _require_both_labels(training: Sequence[Labelled], heldout: Sequence[Labelled], *, are_rated: bool) -> None:
    for label, name in ((True, "good"), (False, "bad")):
        num_training, num_heldout = (sum(each.label is label for each in side) for side in (training, heldout))
        if min(num_training, num_heldout) < MIN_PER_LABEL:
            missing = math.ceil(max(1, MIN_PER_LABEL - num_heldout) * (1 + len(training) / len(heldout)))
            alternative = "" if label else ", or set method=sft to learn from the good ones alone"
            threshold = "; data.min_score sets the lowest good rating" if are_rated else ""
            raise DataError(
                f"there are too few {name} responses: {num_training} to train on and {num_heldout} to hold out, but "
                f"each needs at least {MIN_PER_LABEL}",
                hint=f"add about {missing} more responses that are labelled {name}{alternative}{threshold}",
            )
