"""Turns one row into records: renames its columns, applies the label settings, detects its format and parses it."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from fairlead.data.formats import (
    FORMATS,
    Format,
    Notes,
    RecordType,
    build_missing_verdict_error,
    build_unknown_format_error,
    find_format,
    find_misspelt_column,
    find_null_field,
    find_response_columns,
    match_format,
    normalise_fields,
    to_snake_case,
)
from fairlead.data.formats.annotations import flatten_annotations
from fairlead.data.formats.base import parse_literal
from fairlead.data.formats.mapped_fields import complete_fields
from fairlead.data.formats.prompts import select_prompt_fields
from fairlead.data.formats.scores import convert_thumbs, find_score_column
from fairlead.data.formats.turns import as_list, as_turns
from fairlead.data.reading.convert import CONVERSIONS, PLURALS, convert, get_source_types, get_target_types
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError
from fairlead.images.markers import MARKER
from fairlead.images.problems import BROKEN_IMAGE, BROKEN_MARKER
from fairlead.images.rows import REFERENCE, check_markers, resolve_references
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Record, Text, list_responses, list_turns
from fairlead.utils.label_parsing import parse_label

LABELS = ("label", "kto_tag")
FORMAT_NOTE = "read as "
CONVERSION_NOTE = "taken: "
"""The prefixes of the keys in `Counts.notes` that count formats and conversions."""
IMAGE_NOTE = "the prompt has images"
REFERENCE_NOTE = "the prompt refers to an image that it does not have"
UNKNOWN_LABEL = "unknown label"
_SPECIAL_TOKEN = re.compile(r"</?s>|<unk>|<pad>|<[be]os>|<\|\w+\|>|\[/?INST\]|<(?:start|end)_of_turn>")


class NormalisedRow(NamedTuple):
    """A row before and after normalisation."""

    original: Row
    names: Collection[str]
    """The column names after `data.columns`, in the file's own spelling."""
    row: Row | Dropped
    """The normalised row, or the reason to drop it."""


def parse_row(
    row: Row,
    record: RecordType,
    *,
    format: str = "auto",
    columns: Mapping[str, str] | None = None,
    notes: Notes | None = None,
    audit: LabelAudit | None = None,
) -> list[Any]:
    """Return the records of a row, with a `Dropped` in place of each dropped one.

    Raises DataError in the same cases as `load_records`.
    """
    notes = Notes() if notes is None else notes
    return parse_normalised(
        normalise_row(row, columns, audit, notes, reads_thumbs=record is not Prompt), record, format, notes, audit
    )[1]


def normalise_row(
    row: Row, columns: Mapping[str, str] | None, audit: LabelAudit | None, notes: Notes, *, reads_thumbs: bool = False
) -> NormalisedRow:
    """Apply `data.ignore_columns`, `data.columns` and `data.labels`, and normalise the row's fields."""
    named = row if audit is None else audit.remove_ignored(row)
    if columns:
        flattened = flatten_annotations(named, columns, notes)  # The columns may name the fields inside an export.
        if isinstance(flattened, Dropped):
            return NormalisedRow(row, named.data.keys(), flattened)
        named = flattened
    named = rename_columns(named, columns) if columns else named
    result = normalise_fields(named, notes)
    if not isinstance(result, Dropped):
        result = complete_fields(result, columns or ())
    if audit is not None and not isinstance(result, Dropped):
        # Flattening an annotation tool's layout can reveal more columns to ignore.
        result = audit.remove_ignored(result, keep=columns or ())
        result = audit.map_labels(convert_thumbs(result) if reads_thumbs else result)
    return NormalisedRow(row, named.data.keys(), result)


def parse_normalised(
    item: NormalisedRow, record: RecordType, format: str, notes: Notes, audit: LabelAudit | None
) -> tuple[Format | None, list[Any]]:
    """Return the row's format, if it has one, and the result of `parse_row`."""
    row = item.row
    if isinstance(row, Dropped):
        return None, [row]
    ignores_images = audit is not None and audit.ignores_images
    audit = None if record in (Text, Prompt) else audit  # These types do not depend on labels.
    try:
        detected = detect_format(row, record, format)
    except DataError:
        # An unknown label prevents the match with a labelled format. The audit reports all such labels together.
        fallback = match_format(row) if record is Labelled else None
        if audit is None or fallback is None or audit.observe(row, fallback):
            raise
        return None, [Dropped(UNKNOWN_LABEL)]
    if isinstance(detected, Dropped):
        return None, [detected]
    if audit is not None and not audit.observe(row, detected):
        return None, [Dropped(UNKNOWN_LABEL)]
    notes[FORMAT_NOTE + detected.name] += 1
    if audit is not None and detected.record is Demonstration and read_label(row) is False:
        return detected, [Dropped("labelled as bad")]
    if row.data.get("labelled_by") == "model":
        notes[f"model-labelled by {row.data.get('judge', 'a judge')}"] += 1
    return detected, _build_records(row, item.names, detected, record, notes, ignores_images=ignores_images)


def read_label(row: Row) -> bool | None:
    """Return the row's label, or None if it is missing or unknown."""
    value = row.data.get("label", row.data.get("kto_tag"))
    return None if value is None else parse_label(value)


def _build_records(
    row: Row, names: Collection[str], format: Format, record: RecordType, notes: Notes, *, ignores_images: bool
) -> list[Any]:
    parsed = format.parse(row, notes)
    if isinstance(parsed, Dropped):
        return [parsed]
    records = parsed if isinstance(parsed, list) else [parsed]
    outcomes = convert(records, record)
    if conversion := CONVERSIONS.get((type(records[0]), record)):
        notes[CONVERSION_NOTE + conversion[0]] += 1
    for index, outcome in enumerate(outcomes):
        if isinstance(outcome, Prompt):
            columns = {**format.columns(row.data), **outcome.columns}
            fields = select_prompt_fields(row.data, format.fields[0], outcome.prompt)
            fields = {name: value for name, value in fields.items() if name not in columns}
            columns, fields = (_add_original_spellings(each, names) for each in (columns, fields))
            outcome = replace(outcome, columns=columns, place=row.place, prompt_fields=fields)
        if not isinstance(outcome, Dropped) and any("<" in text or "[" in text for text in iter_record_texts(outcome)):
            outcome = _read_markup(outcome, row.place, notes, ignores_images=ignores_images)
        outcomes[index] = outcome
    return outcomes


def _add_original_spellings(columns: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    return columns | {name: columns[plain] for name in names if (plain := to_snake_case(name)) in columns}


def _read_markup(record: Record, place: str, notes: Notes, *, ignores_images: bool) -> Record | Dropped:
    """Resolve the references to images in a record's prompt, and check its images and special tokens."""
    if _has_reference(record) and not isinstance(record, Text):
        record = replace(record, prompt=resolve_references(record.prompt, place, ignores_images=ignores_images))
        if _has_reference(record):
            notes[REFERENCE_NOTE] += 1
    if any(_SPECIAL_TOKEN.search(text) for text in iter_record_texts(record)):
        if any(BROKEN_MARKER in text for text in iter_record_texts(record)):
            return Dropped(BROKEN_IMAGE)
        _note_special_tokens(record, place, notes)
    return record


def _has_reference(record: Record) -> bool:
    return not isinstance(record, Text) and any(REFERENCE.search(turn["content"]) for turn in as_turns(record.prompt))


def _note_special_tokens(record: Record, place: str, notes: Notes) -> None:
    """Count a record that has special tokens, or the markers of images, which look like them."""
    texts = list(iter_record_texts(record))
    turns = () if isinstance(record, Text) else as_turns(record.prompt)
    turns = [*turns, *(turn for response in list_responses(record) for turn in list_turns(response))]
    responses = (
        texts if isinstance(record, Text) else [turn["content"] for turn in turns if turn["role"] == "assistant"]
    )
    text = "\n".join(texts)
    check_markers(text, "\n".join(responses), place)
    if MARKER.search(text):
        notes[IMAGE_NOTE] += 1
    if _SPECIAL_TOKEN.search(MARKER.sub("", text)):
        notes["special token written as text"] += 1


def detect_format(row: Row, record: RecordType, name: str = "auto") -> Format | Dropped:
    """Return a format of the row that yields ``record``, or the reason to drop the row if a required field is null."""
    kinds = get_source_types(record)
    forced = None if name == "auto" else find_format(name)
    among = None if forced is None else (forced,)
    best = match_format(row, kinds, among)
    if record is Text and best is not None and best.record is Demonstration:  # For pretraining, a transcript is text.
        text = match_format(row, (Text,), among)
        best = text if text is not None and text.record is Text else best
    if best is not None and best.record in kinds:
        return best
    usable = [format for format in among or FORMATS.values() if format.record in kinds]
    if null := find_null_field(row, usable):
        return Dropped(f"{null} is null")
    raise build_unknown_format_error(row, forced) if best is None else _build_conversion_error(row, best, record)


def _build_conversion_error(row: Row, actual: Format, record: RecordType) -> DataError:
    """Return the error for a row whose format cannot yield ``record``. The hint names the closest format that can."""
    label = next((row.data[name] for name in LABELS if name in row.data), None)
    if record is Labelled and label is not None and parse_label(label) is None:
        return DataError(
            f"{row.place}: label is {clip(label)}, which is neither good nor bad",
            "write 1 or 0, true or false, or good or bad; or map your values with data.labels",
        )
    if record is Labelled and (score := find_score_column(row.data)):
        return DataError(
            f"{row.place}: the row has a {score}, but no label that says whether its response is good",
            "set data.min_score to the lowest score of a good response",
        )
    if isinstance(row.data.get("completions"), list) and isinstance(row.data.get("labels"), list):
        return DataError(
            f"{row.place}: the row has a label for each step of a solution, and Fairlead has no process reward models",
            "join the steps into one completion, with a label that says whether all of them are correct",
        )
    if actual.record is Prompt and (pair := find_response_columns(tuple(row.data))) is not None:
        return build_missing_verdict_error(row, pair)
    hint = f"as it is, the data can be used as {', '.join(PLURALS[kind] for kind in get_target_types(actual.record))}"
    if actual.record is Text and any(map(row.data.get, ("image", "images"))):
        hint = "set data.columns='{response: text}' if the texts are captions, or '{prompt: text}' for questions"
    elif actual.record is Text and record is Demonstration:
        hint += ". To train on every token of such texts, use `fairlead train pretrain` or set algorithm=pretrain"
    formats = [format for format in FORMATS.values() if format.record is record]
    missing = {f.name: [names for names in f.fields if not row.data.keys() & {*names.split("|")}] for f in formats}
    if record is Preference and actual.record in (Demonstration, Labelled):
        hint = (
            "pairs need the columns chosen and rejected (see data.columns), or several labelled or scored responses "
            f"to the same prompt; {hint}"
        )
    elif partial := [format.name for format in formats if 0 < len(missing[format.name]) < len(format.fields)]:
        closest = min(partial, key=lambda name: len(missing[name]))
        required = [names.partition("|")[0] for names in missing[closest]]
        columns = ", ".join(f"{name}: {find_misspelt_column(row, name)}" for name in required)
        hint = f"the format {closest} also needs {' and '.join(required)}: set data.columns='{{{columns}}}'; {hint}"
    return DataError(
        f"{row.place}: the row has {', '.join(map(str, row.data))} and is read as {actual.name} ({actual.about}), "
        f"which cannot be converted to {PLURALS[record]}",
        hint,
    )


def rename_columns(row: Row, columns: Mapping[str, str]) -> Row:
    """Return the row with its columns renamed. ``columns`` maps each field to the column that contains it.

    An existing column with the name of a mapped field is removed. The field ``attributes.clear`` is stored as the key
    ``clear`` of the field ``attributes``. The column ``meta.rating`` is the key ``rating`` of the column ``meta``.
    """
    row = _lift_nested(row, columns.values())
    fields = dict[str, Any]()
    used = set[str]()
    for field, column in columns.items():
        if column not in row.data:
            column = next((name for name in row.data if to_snake_case(name) == to_snake_case(column)), column)
        if column not in row.data:
            raise DataError(
                f"{row.place}: data.columns maps {field} to the column {column!r}, which does not exist",
                f"the row has these columns: {', '.join(map(str, row.data)) or 'none'}",
            )
        used.add(column)
        outer, _, inner = field.partition(".")
        if inner:
            fields[outer] = {**fields.get(outer, {}), inner: row.data[column]}
        else:
            fields[field] = row.data[column]
    others = {name: value for name, value in row.data.items() if name not in used and name not in fields}
    return replace(row, data={**fields, **others})


def _lift_nested(row: Row, names: Iterable[str]) -> Row:
    """Copy each nested field in ``names`` to the top level. It is null if its column lacks the key."""
    nested: dict[str, Any] = {}
    for name in names:
        column, *keys = name.split(".")
        if keys and name not in row.data:
            value = row.data.get(column, "")
            value = parse_literal(value) or value if isinstance(value, str) else value
            if isinstance(value, Mapping | list | None):
                nested[name] = _get_nested(value, keys)
    return replace(row, data=row.data | nested) if nested else row


def _get_nested(value: Any, keys: list[str]) -> Any:
    """A list stands for each of its items, so `responses.votes` is a list of votes."""
    if not keys:
        return value
    if isinstance(value, list):
        return [_get_nested(item, keys) for item in value]
    return _get_nested(value.get(keys[0]), keys[1:]) if isinstance(value, Mapping) else None


def iter_record_texts(record: Record) -> Iterator[str]:
    """Yield the content of each turn of a record."""
    if isinstance(record, Text):
        yield record.text
        return
    for part in (record.prompt, *list_responses(record)):
        if isinstance(part, str):
            yield part
        else:
            yield from (turn["content"] for turn in as_list(part))
