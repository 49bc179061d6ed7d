"""Loads records from files, folders, Hub data sets or rows in memory. Every row is kept or counted as dropped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, TypeVar

from fairlead.data.convert import PLURALS
from fairlead.data.formats import FORMATS, Notes, RecordType, match_format, normalise_fields
from fairlead.data.formats.threads import flatten_message_trees, get_group_key, join_consecutive_rows, join_group
from fairlead.data.label_audit import LabelAudit
from fairlead.data.record_sources import Rows, open_sources
from fairlead.data.row_parser import (
    CONVERSION_NOTE,
    FORMAT_NOTE,
    LABELS,
    NormalisedRow,
    normalise_row,
    parse_normalised,
    read_label,
)
from fairlead.data.sources import Counts, Row
from fairlead.data.splits import keyed_hash
from fairlead.errors import ConfigError, DataError
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Record, Text

Tag = TypeVar("Tag")

AUDIT_LOOKAHEAD = 1000
"""The number of rows after `data.limit` that are still audited if labels or verdicts are numbers."""


def load_records(
    source: str | Sequence[str] | Rows,
    record: RecordType,
    *,
    limit: int | None = None,
    heldout: bool = False,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    weights: Sequence[float] | None = None,
    labels: Mapping[Any, str] | None = None,
    ignore_columns: Collection[str] = (),
    audited: bool = True,
) -> tuple[list[Any], Counts]:
    """Load records of the type ``record`` from files, folders, Hub data sets or rows in memory.

        pairs, counts = load_records("pairs.jsonl", Preference)
        print(statement(counts, Preference))

    Each row is read in the first of `FORMATS` that matches its fields and can yield ``record``, unless ``format`` names
    one. Other record types are converted if possible. A row that yields several records counts as several rows. Rows
    that are valid but unusable, such as ties and empty responses, are dropped and counted by reason.

    ``columns``, ``labels`` and ``ignore_columns`` are the `data` settings of the same names. ``weights`` has one number
    per source: 2 uses every record twice (as the same object), and 0.5 uses half of them, chosen by a hash of their
    position. Held-out records are not weighted. ``audited=False`` turns off `LabelAudit` and the two label settings.

    Raises DataError, with the file and line, if a row matches no format, has a value of the wrong type or cannot be
    converted. It is also raised if the meaning of the labels is uncertain, or if no record is left.
    """
    weights = None if heldout or weights is None else _validate_weights(source, weights)
    records, origins, counts = load_tagged(
        source,
        record,
        lambda origin, _: origin,
        limit=limit,
        heldout=heldout,
        format=format,
        columns=columns,
        labels=labels,
        ignore_columns=ignore_columns,
        audited=audited,
    )
    if weights is not None:
        records = _apply_weights(records, origins, weights, counts)
        _require_records(records, source, counts)
    return records, counts


def load_tagged(
    source: str | Sequence[str] | Rows,
    record: RecordType,
    tag: Callable[[int, Row], Tag],
    *,
    limit: int | None = None,
    heldout: bool = False,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    labels: Mapping[Any, str] | None = None,
    ignore_columns: Collection[str] = (),
    audited: bool = True,
) -> tuple[list[Any], list[Tag], Counts]:
    """Load records like `load_records`, without weights, and also return ``tag(source_index, row)`` for each."""
    counts, records, tags = Counts(), list[Any](), list[Tag]()
    for origin, rows in open_sources(source, record, heldout, counts.notes):
        audit = LabelAudit(labels, ignore_columns) if audited else None
        items = _normalise_rows(rows, record, columns, audit, counts.notes)
        remaining = None if limit is None else limit - len(records)
        loaded = _parse_rows(items, record, format, audit, counts, remaining, lambda row, i=origin: tag(i, row))
        records += loaded[0]
        tags += loaded[1]
        if audit is not None and record not in (Text, Prompt):
            counts.meanings += [line for line in audit.describe() if line not in counts.meanings]
            if audit.has_numeric_values:
                with suppress(DataError):  # An invalid row after the limit is not an error.
                    for item in islice(items, AUDIT_LOOKAHEAD):
                        parse_normalised(item, record, format, Notes(), audit)
            audit.check(is_format_forced=format != "auto")
        if limit is not None and len(records) >= limit:
            break
    _require_records(records, source, counts)
    return records, tags, counts


def summarise_counts(counts: Counts, record: RecordType) -> str:
    """Return a one-line summary: the formats, the meanings of labels, the conversions and the dropped rows."""
    notes = +counts.notes
    formats = {name: count for name in FORMATS if (count := notes.pop(FORMAT_NOTE + name, 0))}
    conversions = [note.removeprefix(CONVERSION_NOTE) for note in notes if note.startswith(CONVERSION_NOTE)]
    described = " and ".join(
        f"{name} ({FORMATS[name].about})" if len(formats) == 1 else f"{name} ({count:,})"
        for name, count in formats.items()
    )
    parts = [f"{_format_count(counts.read, 'rows')} read as {described}: {_format_count(counts.kept, PLURALS[record])}"]
    parts += counts.meanings
    parts += [f"using {' and '.join(conversions)}"] if conversions else []
    parts += [f"dropped {count:,}: {reason}" for reason, count in (+counts.dropped).most_common()]
    parts += [f"noted {count:,}: {note}" for note, count in notes.most_common() if not note.startswith(CONVERSION_NOTE)]
    return "; ".join(parts)


def _format_count(count: int, plural: str) -> str:
    return f"{count:,} {plural.removesuffix('s') if count == 1 else plural}"


def _normalise_rows(
    rows: Iterator[Row], record: RecordType, columns: Mapping[str, str] | None, audit: LabelAudit | None, notes: Notes
) -> Iterator[NormalisedRow]:
    """Normalise the rows of one source, and join those that belong together."""
    rows = flatten_message_trees(rows, as_rankings=record in (Preference, Ranking), skip_spam=audit is not None)
    if record is Preference and audit is None:
        rows = join_consecutive_rows(rows, normalise_fields)
    items = (normalise_row(row, columns, audit, notes) for row in rows)
    return _group_by_prompt(items, audit) if record is Preference and audit is not None else items


def _group_by_prompt(items: Iterator[NormalisedRow], audit: LabelAudit) -> Iterator[NormalisedRow]:
    """Join labelled responses to the same prompt into rankings, which follow all other rows."""
    groups: dict[str, tuple[NormalisedRow, list[Row]]] = {}
    for item in items:
        row = item.row
        if isinstance(row, str) or (key := get_group_key(row)) is None or _is_pair(row):
            yield item
        else:
            audit.observe(row, FORMATS["kto"])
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
    limit: int | None,
    tag: Callable[[Row], Tag],
) -> tuple[list[Any], list[Tag]]:
    """Parse the rows of one source until ``limit`` records are kept.

    If some demonstrations have a label, those without one are dropped.
    """
    records, tags, unlabelled, has_labels = list[Any](), list[Tag](), set[int](), False
    for item in items:
        detected, outcomes = parse_normalised(item, record, format, counts.notes, audit)
        is_unlabelled = False
        if record is Demonstration and detected and detected.record in (Demonstration, Labelled):
            assert isinstance(item.row, Row)
            if read_label(item.row) is not None:
                has_labels = True
            elif detected.record is Demonstration:
                is_unlabelled = audit is not None or any(item.row.data.get(name, 0) in (None, "") for name in LABELS)
        for outcome in outcomes:
            if limit is not None and len(records) >= limit:
                break
            counts.read += 1
            if isinstance(outcome, str):
                counts.dropped[outcome] += 1
                continue
            if is_unlabelled:
                unlabelled.add(len(records))
            records.append(outcome)
            tags.append(tag(item.original))
        if limit is not None and len(records) >= limit:
            break
    if has_labels and unlabelled:
        records = [value for index, value in enumerate(records) if index not in unlabelled]
        tags = [value for index, value in enumerate(tags) if index not in unlabelled]
        counts.dropped["label is null"] += len(unlabelled)
    counts.kept += len(records)
    return records, tags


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


def _apply_weights(records: list[Record], origins: list[int], weights: Sequence[float], counts: Counts) -> list[Record]:
    weighted: list[Record] = []
    positions = Counter[int]()
    for record, origin in zip(records, origins, strict=True):
        positions[origin] += 1
        whole, fraction = divmod(weights[origin], 1)
        repeats = int(whole) + (keyed_hash(0, "weight", origin, positions[origin]) / 2**64 < fraction)
        weighted += [record] * repeats
        if not repeats:
            counts.dropped["left out by the weight of its source"] += 1
        elif repeats > 1:
            counts.notes["repeated by data.weights"] += repeats - 1
    counts.kept = len(weighted)
    counts.read = counts.kept + counts.dropped.total()
    return weighted


def _require_records(records: Sequence[Any], source: Any, counts: Counts) -> None:
    if not records:
        paths = [source] if isinstance(source, str) else source
        has_paths = isinstance(paths, list | tuple) and paths and all(isinstance(path, str) for path in paths)
        raise DataError(
            f"no usable row in {', '.join(paths) if has_paths else 'the given rows'}: {counts.read} read, dropped "
            f"{dict(counts.dropped)}",
            hint="check that each column is read as the right field; data.columns maps fields to columns",
        )
