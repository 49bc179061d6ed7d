"""Loads records from files, folders, Hub data sets or rows in memory. Every row is kept or counted as dropped."""

from __future__ import annotations

import math
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress, islice, repeat
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fairlead.data.columns.sample import RowSample
from fairlead.data.columns.usage import account_for_columns
from fairlead.data.columns.wording import warn_of_doubts
from fairlead.data.formats import FORMATS, Notes, RecordType, match_format, normalise_fields
from fairlead.data.formats.annotations import join_annotation_rows
from fairlead.data.formats.open_webui import expand_chats
from fairlead.data.formats.responses import split_at_last_question
from fairlead.data.formats.scores import apply_threshold, find_score_column, read_score
from fairlead.data.formats.threads import (
    flatten_message_trees,
    get_group_key,
    join_consecutive_rows,
    join_group,
    lacks_prompt,
)
from fairlead.data.reading.convert import PLURALS
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.reading.record_sources import Rows, open_sources
from fairlead.data.reading.row_parser import (
    CONVERSION_NOTE,
    FORMAT_NOTE,
    IMAGE_NOTE,
    LABELS,
    REFERENCE_NOTE,
    NormalisedRow,
    normalise_row,
    parse_normalised,
    read_label,
)
from fairlead.data.sources import Counts, Dropped, Row
from fairlead.data.sources.folders import interleave_labels
from fairlead.data.splitting.splits import keyed_hash
from fairlead.data.storage.lazy import concatenate, select
from fairlead.data.storage.mapped import MappedStore
from fairlead.errors import ConfigError, DataError
from fairlead.images.locations import get_image_settings
from fairlead.images.markers import MARKER
from fairlead.images.problems import BROKEN_IMAGE, collect_problems, list_problems
from fairlead.images.rows import make_portable
from fairlead.types import (
    Demonstration,
    Labelled,
    Preference,
    Prompt,
    Ranking,
    Record,
    ShowProgress,
    Text,
    list_turns,
    no_progress,
)

AUDIT_LOOKAHEAD = 1000
"""The number of rows after `data.limit` that are still audited if labels or verdicts are numbers."""
BOTH_TRUNCATED_NOTE = "both responses are truncated"
MinScore = float | Literal["best"] | None


@dataclass(slots=True)
class _Selection:
    """What decides, once a source has been read, which of its demonstrations are dropped."""

    is_unlabelled: bytearray = field(default_factory=bytearray)
    has_labels: bool = False
    scores: array[float] = field(default_factory=lambda: array("d"))
    """NaN for a record without a score. The array ends with the last record that has one."""
    is_sample: bytearray = field(default_factory=bytearray)
    """Whether the row was written by `fairlead generate`. `fairlead select` may keep several of a prompt's samples."""

    def add(self, *, is_unlabelled: bool, score: float | None, is_sample: bool) -> None:
        if score is not None:
            self.scores.extend([*repeat(math.nan, len(self.is_sample) - len(self.scores)), score])
        self.is_unlabelled.append(is_unlabelled)
        self.is_sample.append(is_sample)

    def choose(self, records: Sequence[Any], counts: Counts, *, keeps_best: bool) -> NDArray[np.bool_]:
        """Return the mask of the records to keep, and warn if their scores differ.

        If some records have a label, those without one are dropped. ``keeps_best`` also drops those that another
        response to their prompt beats.
        """
        keep = ~(np.array(self.is_unlabelled, bool) & self.has_labels)
        counts.dropped += Counter({"label is null": int((~keep).sum())})
        scored = np.flatnonzero(keep[: len(self.scores)] & ~np.isnan(self.scores))
        scores = np.asarray(self.scores)[scored]
        if keeps_best and len(scored):
            prompts = np.fromiter((_hash_question(records[i]) for i in map(int, scored)), np.uint64)
            groups = np.unique(prompts, return_inverse=True)[1]
            best = np.full(len(scored), -math.inf)
            np.maximum.at(best, groups, scores)
            is_beaten = (scores < best[groups]) & ~np.array(self.is_sample, bool)[scored]
            counts.dropped += Counter({"another response to its prompt has a higher score": int(is_beaten.sum())})
            keep[scored[is_beaten]] = False
            scores = scores[~is_beaten]
        if len(scores) and scores.min() < scores.max():
            counts.warnings.append(
                f"warning: the demonstrations have scores from {scores.min():.3g} to {scores.max():.3g}, and all of "
                "them are learned; set data.min_score to leave out the low ones"
            )
        return keep


def _hash_question(record: Demonstration) -> int:
    """Two rated conversations respond to the same prompt even if they called different tools after it."""
    prompt = record.prompt
    if not isinstance(prompt, str):
        prompt, _ = split_at_last_question([*prompt, list_turns(record.response)[0]])
    return keyed_hash(0, repr(prompt))


def load_records(
    source: str | Sequence[str] | Rows,
    record: RecordType,
    *,
    limit: int | None = None,
    interleaves_labels: bool = True,
    heldout: bool = False,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    weights: Sequence[float] | None = None,
    labels: Mapping[Any, str] | None = None,
    ignore_columns: Collection[str] = (),
    audited: bool = True,
    min_score: MinScore = None,
    progress: ShowProgress = no_progress,
    cache: Path | None = None,
) -> tuple[Any, Counts]:
    """Load records of the type ``record`` from files, folders, Hub data sets or rows in memory.

        pairs, counts = load_records("pairs.jsonl", Preference)
        print(statement(counts, Preference))

    Each row is read in the first of `FORMATS` that matches its fields and can yield ``record``, unless ``format`` names
    one. Other record types are converted if possible. A row that yields several records counts as several rows. Rows
    that are valid but unusable, such as ties and empty responses, are dropped and counted by reason.

    ``columns``, ``labels``, ``ignore_columns`` and ``min_score`` are the `data` settings. ``weights`` has one number
    per source: 2 uses every record twice (as the same object), and 0.5 uses half of them, chosen by a hash of their
    position. Held-out records are not weighted. ``audited=False`` turns off `LabelAudit` and the two label settings.
    The records are a list, unless they are large and a ``cache`` folder is given, from which they are then mapped.
    With ``interleaves_labels``, a ``limit`` takes rows from both of the folders pos and neg.

    Raises DataError, with the file and line, if a row matches no format, has a value of the wrong type or cannot be
    converted. It is also raised if the meaning of the labels is uncertain, or if no record is left.
    """
    weights = None if heldout or weights is None else _validate_weights(source, weights)
    records, origins, counts = load_tagged(
        source,
        record,
        lambda origin, _: origin,
        limit=limit,
        interleaves_labels=interleaves_labels,
        heldout=heldout,
        format=format,
        columns=columns,
        labels=labels,
        ignore_columns=ignore_columns,
        audited=audited,
        min_score=min_score,
        progress=progress,
        cache=cache,
    )
    if weights is not None:
        records = _apply_weights(records, origins, weights, counts)
        _require_records(records, source, counts)
    return records, counts


def load_tagged[Tag](
    source: str | Sequence[str] | Rows,
    record: RecordType,
    tag: Callable[[int, Row], Tag],
    *,
    limit: int | None = None,
    interleaves_labels: bool = True,
    heldout: bool = False,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    labels: Mapping[Any, str] | None = None,
    ignore_columns: Collection[str] = (),
    audited: bool = True,
    min_score: MinScore = None,
    progress: ShowProgress = no_progress,
    cache: Path | None = None,
) -> tuple[Any, list[Tag], Counts]:
    """Load records like `load_records`, without weights, and also return ``tag(source_index, row)`` for each."""
    counts = Counts()
    parts = list[Sequence[Any]]()
    tags = list[Tag]()
    store = MappedStore[Any](cache)
    for origin, rows in open_sources(source, record, heldout, counts.notes):
        audit = LabelAudit(labels, ignore_columns) if audited else None
        sample = RowSample()
        if limit is not None and interleaves_labels:
            rows = interleave_labels(rows)
        rows = _count_rows(rows, progress)
        items = _normalise_rows(rows, record, columns, audit, counts.notes, min_score, sample)
        first = len(tags)
        selection = _Selection()
        with closing(rows), collect_problems() as problems:
            parsed = _parse_rows(items, record, format, audit, counts, selection)
            parsed = islice(parsed, None if limit is None else limit - first)
            records = store.collect(_separate_tags(parsed, partial(tag, origin), tags))
            _report_broken_images(problems, counts)
            if audit is not None and record not in (Text, Prompt):
                _check_labels(audit, items, record, format, counts)
        if not (keep := selection.choose(records, counts, keeps_best=min_score == "best")).all():
            records = select(records, np.flatnonzero(keep))
            tags[first:] = compress(tags[first:], keep)
        counts.kept += len(records)
        parts.append(records)
        if record is not Text:
            options = {"format": format, "columns": columns, "labels": labels, "ignore_columns": ignore_columns}
            uses = account_for_columns(sample.rows, record, **options)
            counts.columns += [use for use in uses if use not in counts.columns]
            counts.warnings += warn_of_doubts(uses, record, columns or {}, ignore_columns)
        if limit is not None and len(tags) >= limit:
            break
    _require_records(tags, source, counts)
    _warn_of_truncated_pairs(counts)
    if num_references := counts.notes[REFERENCE_NOTE]:
        counts.warnings.append(
            f"warning: {num_references:,} prompts seem to refer to an image, which the model does not see. If it needs "
            "them, put the images in a column images, and write <image> for each"
        )
    return concatenate(*parts), tags, counts


def _report_broken_images(problems: Mapping[str, str], counts: Counts) -> None:
    if not (problems and counts.dropped[BROKEN_IMAGE]):
        return
    message = list_problems(list(problems))
    if not get_image_settings().skips_broken:
        hints = [*dict.fromkeys(problems.values()), "to leave out such rows, set data.skip_broken_images=true"]
        raise DataError(message, "; ".join(hints))
    counts.warnings.append(f"warning: {message}")


def _warn_of_truncated_pairs(counts: Counts) -> None:
    if 2 * counts.notes[BOTH_TRUNCATED_NOTE] > counts.kept:
        counts.warnings.append(
            "warning: in most pairs both responses were cut off when they were sampled, so the labels only compare "
            "how responses begin; to teach length or endings, sample with a larger max_new_tokens"
        )


def _separate_tags[Tag](parsed: Iterator[tuple[Any, Row]], tag: Callable[[Row], Tag], tags: list[Tag]) -> Iterator[Any]:
    """Yield the records, and append the tag of each one's row to ``tags``."""
    for record, row in parsed:
        tags.append(tag(row))
        yield record


def _count_rows(rows: Iterator[Row], progress: ShowProgress) -> Generator[Row]:
    with progress("reading data", unit="rows") as advance:
        for row in rows:
            advance(1)
            yield row


def _check_labels(
    audit: LabelAudit, unread: Iterator[NormalisedRow], record: RecordType, format: str, counts: Counts
) -> None:
    counts.meanings += [line for line in audit.describe() if line not in counts.meanings]
    if audit.has_numeric_values:
        with suppress(DataError):  # An invalid row after the limit is not an error.
            for item in islice(unread, AUDIT_LOOKAHEAD):
                parse_normalised(item, record, format, Notes(), audit)
    audit.check(is_format_forced=format != "auto")


def summarise_counts(counts: Counts, record: RecordType) -> str:
    """Return a one-line summary: the formats, the meanings of labels, the conversions and the dropped rows."""
    notes = +counts.notes
    formats = {name: count for name in FORMATS if (count := notes.pop(FORMAT_NOTE + name, 0))}
    conversions = [note.removeprefix(CONVERSION_NOTE) for note in notes if note.startswith(CONVERSION_NOTE)]
    described = " and ".join(
        f"{name} ({FORMATS[name].about})" if len(formats) == 1 else f"{name} ({count:,})"
        for name, count in formats.items()
    )
    described = described or "they are"
    parts = [f"{_format_count(counts.read, 'rows')} read as {described}: {_format_count(counts.kept, PLURALS[record])}"]
    parts += counts.meanings
    parts += [f"using {' and '.join(conversions)}"] if conversions else []
    parts += [f"dropped {count:,}: {reason}" for reason, count in (+counts.dropped).most_common()]
    parts += [f"noted {count:,}: {note}" for note, count in notes.most_common() if not note.startswith(CONVERSION_NOTE)]
    return "; ".join(parts)


def _format_count(count: int, plural: str) -> str:
    return f"{count:,} {plural.removesuffix('s') if count == 1 else plural}"


def _normalise_rows(
    rows: Iterator[Row],
    record: RecordType,
    columns: Mapping[str, str] | None,
    audit: LabelAudit | None,
    notes: Notes,
    min_score: MinScore,
    sample: RowSample,
) -> Iterator[NormalisedRow]:
    """Normalise the rows of one source, and join those that belong together."""
    rows = expand_chats(rows, notes, is_judged=record in (Preference, Ranking, Labelled))
    rows = flatten_message_trees(
        join_annotation_rows(rows), as_rankings=record in (Preference, Ranking), skip_spam=audit is not None
    )
    rows = sample.watch(rows)
    if record is Preference and audit is None:
        rows = join_consecutive_rows(rows, normalise_fields)
    items = (normalise_row(row, columns, audit, notes, reads_thumbs=record not in (Text, Prompt)) for row in rows)
    if isinstance(min_score, int | float) and record in (Demonstration, Labelled):
        return (item._replace(row=_label_by_score(item.row, min_score, audit)) for item in items)
    if audit is None or record not in (Preference, Ranking):
        return items
    return _group_by_prompt(items, audit, record)


def _label_by_score(row: Row | Dropped, min_score: float, audit: LabelAudit | None) -> Row | Dropped:
    if isinstance(row, Dropped):
        return row
    if audit is not None and audit.skips(score := read_score(row)):
        return Dropped(f"the score is {score:g}, which data.labels skips")
    return apply_threshold(row, min_score)


def _group_by_prompt(items: Iterator[NormalisedRow], audit: LabelAudit, record: RecordType) -> Iterator[NormalisedRow]:
    """Join labelled or scored responses to the same prompt into rankings, which follow all other rows."""
    groups: dict[str, tuple[NormalisedRow, list[Row]]] = {}
    for item in items:
        row = item.row
        key = None
        if isinstance(row, Row) and (record is Preference or find_score_column(row.data)):
            key = get_group_key(row, uses_scores=True)
            if key is None and lacks_prompt(row) and not _is_pair(row):
                item = item._replace(row=Dropped("empty prompt"))
        if isinstance(row, Dropped) or key is None or _is_pair(row):
            yield item
        else:
            score = find_score_column(row.data)
            audit.observe(replace(row, data={k: v for k, v in row.data.items() if k != score}), FORMATS["kto"])
            if MARKER.search(key):  # The groups stay in memory, so they must not contain the images themselves.
                row = replace(row, data=make_portable(row.data, row.place))
                original = replace(item.original, data=make_portable(item.original.data, row.place))
                item = NormalisedRow(original, tuple(item.names), row)
            groups.setdefault(key, (item, []))[1].append(row)
    can_compare = any(len(rows) > 1 for _, rows in groups.values())
    for item, rows in groups.values():
        yield item._replace(row=join_group(rows)) if can_compare else item


def _is_pair(row: Row) -> bool:
    format = match_format(row, (Preference,))
    return format is not None and format.record is Preference


def _parse_rows(
    items: Iterator[NormalisedRow],
    record: RecordType,
    format: str,
    audit: LabelAudit | None,
    counts: Counts,
    selection: _Selection,
) -> Iterator[tuple[Any, Row]]:
    """Yield the records of one source with their rows. Only the records that are consumed are counted."""
    for item in items:
        detected, outcomes = parse_normalised(item, record, format, counts.notes, audit)
        if IMAGE_NOTE in counts.notes and not counts.first_image:
            counts.first_image = item.original.place
        is_unlabelled = False
        score = None
        is_sample = False
        if record is Demonstration and detected and detected.record in (Demonstration, Labelled):
            assert isinstance(item.row, Row)
            score = read_score(item.row)
            is_sample = "sample" in item.row.data
            if read_label(item.row) is not None:
                selection.has_labels = True
            elif detected.record is Demonstration:
                is_unlabelled = audit is not None or any(item.row.data.get(name, 0) in (None, "") for name in LABELS)
        for outcome in outcomes:
            counts.read += 1
            if isinstance(outcome, Dropped):
                counts.dropped[outcome.reason] += 1
            else:
                selection.add(is_unlabelled=is_unlabelled, score=score, is_sample=is_sample)
                if isinstance(outcome, Preference) and not any(outcome.finished):
                    counts.notes[BOTH_TRUNCATED_NOTE] += 1
                yield outcome, item.original


def _validate_weights(source: Any, weights: Sequence[float]) -> Sequence[float]:
    paths = [source] if isinstance(source, str) else source
    if not all(isinstance(path, str) for path in paths) or len(paths) != len(weights):
        raise ConfigError(
            f"data.weights needs one number for each path in data.path, got {list(weights)}",
            hint="for example data.path=[a.jsonl,b.jsonl] data.weights=[1,0.5]",
        )
    if not all(weight >= 0 for weight in weights) or not any(weights):
        raise ConfigError(f"data.weights must be non-negative and not all zero, got {list(weights)}")
    return weights


def _apply_weights(
    records: Sequence[Record], origins: list[int], weights: Sequence[float], counts: Counts
) -> Sequence[Record]:
    weighted = array("i")
    positions = Counter[int]()
    for index, origin in enumerate(origins):
        positions[origin] += 1
        whole, fraction = divmod(weights[origin], 1)
        repeats = int(whole) + (keyed_hash(0, "weight", origin, positions[origin]) / 2**64 < fraction)
        weighted.extend([index] * repeats)
        if not repeats:
            counts.dropped["left out by the weight of its source"] += 1
        elif repeats > 1:
            counts.notes["repeated by data.weights"] += repeats - 1
    counts.kept = len(weighted)
    counts.read = counts.kept + counts.dropped.total()
    return select(records, weighted)


def _require_records(records: Sequence[Any], source: Any, counts: Counts) -> None:
    if not records:
        paths = [source] if isinstance(source, str) else source
        has_paths = isinstance(paths, list | tuple) and paths and all(isinstance(path, str) for path in paths)
        raise DataError(
            f"no usable row in {', '.join(paths) if has_paths else 'the given rows'}: {counts.read} read, dropped "
            f"{dict(counts.dropped)}",
            hint="check that each column is read as the right field; data.columns maps fields to columns",
        )
