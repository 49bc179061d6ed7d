"""Normalises rows before their format is detected.

Column names may be in any case, conversations and lists may be stored as text in a cell, missing values may be NaN, and
fields may be nested inside others.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, cast

from fairlead.data.formats.annotations import flatten_annotations
from fairlead.data.formats.base import Notes, parse_literal, to_snake_case
from fairlead.data.formats.layouts import NESTED_FIELDS, lift_fields
from fairlead.data.formats.rankings import SCORE_LISTS
from fairlead.data.formats.turns import ROLES, as_list, is_messages, read_role
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError

CONVERSATION_FIELDS = ("messages", "conversations", "conversation")
LIST_FIELDS = (
    "responses",
    "completions",
    "answers",
    "scores",
    "rewards",
    "ranks",
    "history",
    "attributes",
    "instances",
    "images",
    "turns",
)
_PROMPT_FIELDS = ("prompt", "question", "query", "instruction", "input", *CONVERSATION_FIELDS)
_EARLIER_TURN_FIELDS = (*_PROMPT_FIELDS, "context", "anchor", "post", "problem")
_STRUCTURES = frozenset((*CONVERSATION_FIELDS, *LIST_FIELDS, *SCORE_LISTS, *NESTED_FIELDS, "tools"))
"""Fields that are never text. Any other field is parsed only if it has messages."""
_NULLABLE_COLUMN = re.compile(
    r"(?:label|tag|score|rating|reward|stars|thumbs|rank|margin|choice|preference|winner|verdict)$"
    r"|^(?:score|rating|reward)_(?:chosen|rejected|[012ab])$"
)
"""Columns in which an empty cell or `n/a` is a missing value, not text."""
_NULL_TEXTS = ("", "na", "n/a", "#n/a", "nan", "null", "none", "-")
_TURN = re.compile(r"""\s*[\[{]\s*\{?\s*["'](?:role|from|content|value|messages)["']\s*:""")
_SPEAKER = re.compile(rf"""["'](?:role|from)["']\s*:\s*["'](?:{"|".join(ROLES)})["']""", re.IGNORECASE)
_OPENING = re.compile(r"\s*[\[{]")
_CELL_LIMIT = 32_767
_PARSED_NOTE = "conversations stored as text were parsed"


def normalise_columns(row: Row, known: frozenset[str], notes: Notes) -> Row | Dropped:
    """Return the normalised row, or the reason to drop it, such as an annotator's rejection.

    Columns are renamed to the matching names in ``known``. Raises DataError for a conversation that is stored as
    text and cannot be parsed.
    """
    flattened = flatten_annotations(row, {}, notes)
    if isinstance(flattened, Dropped):
        return flattened
    tidied = _tidy_cells(flattened, known, notes)
    data = lift_fields(tidied)
    if isinstance(data, Dropped):
        return data
    row = tidied if data is tidied.data else _tidy_cells(replace(row, data=data), known, notes)

    data = row.data
    if "response" in data and data.keys().isdisjoint(_PROMPT_FIELDS) and any(map(data.get, ("image", "images"))):
        return replace(row, data={**data, "prompt": ""})  # The response is a caption.
    return row


def _tidy_cells(row: Row, known: frozenset[str], notes: Notes) -> Row:
    data = row.data
    if names := _find_renames(tuple(data), known):
        data = {names.get(name, name): value for name, value in data.items()}

    changed: dict[str, Any] = {}
    for name, value in data.items():
        if _is_missing(name, value):
            changed[name] = None
        elif isinstance(value, str) and _OPENING.match(value) and (name in known or name in NESTED_FIELDS):
            # Other columns reach the reward as they are. To read one, `data.columns` gives it a known name.
            parsed = _parse_cell(row, name, value)
            if parsed is not value:
                changed[name] = value = parsed
                if name != "tools":  # Data sets usually store the schemas as JSON text.
                    notes[_PARSED_NOTE] += 1
        if isinstance(value, dict) and "messages" in value and value.get("tools") and not data.get("tools"):
            changed["tools"] = value["tools"]
    return row if not changed and data is row.data else replace(row, data={**data, **changed})


def _is_missing(name: str, value: object) -> bool:
    if isinstance(value, str):
        is_null_text = len(value) < 5 and value.strip().lower() in _NULL_TEXTS
        return is_null_text and _NULLABLE_COLUMN.search(str(name)) is not None
    return isinstance(value, float) and math.isnan(value)


@lru_cache(maxsize=1024)
def _find_renames(names: tuple[str, ...], field_names: frozenset[str]) -> dict[str, str]:
    renames: dict[str, str] = {}
    for name in names:
        # A header may repeat its name in another script, as in "Prompt (вопрос)".
        plain = to_snake_case(re.sub(r"[^\x00-\x7f]", " ", to_snake_case(name)))
        if name not in field_names and plain in field_names and plain not in names and plain not in renames.values():
            renames[name] = plain
    return renames


def _parse_cell(row: Row, name: str, text: str) -> Any:
    """Return the list or conversation that is stored in a cell, or ``text`` itself if it is ordinary text."""
    if name in _STRUCTURES:
        parsed = parse_literal(text)
        if isinstance(parsed, list | Mapping):
            return cast(Any, parsed)
    elif name == "text":  # Plain text is learned as it is.
        return text
    else:
        has_speaker = _SPEAKER.search(text) is not None
        parsed = parse_literal(text) if has_speaker or len(text) >= _CELL_LIMIT else text
        if _is_conversation(name, parsed):
            return parsed
        if parsed is not None or not (has_speaker or text.lstrip().startswith("[")):
            return text  # It is other JSON, such as the fields that a model should extract.

    if _TURN.match(text):
        raise DataError(
            f"{row.place}: {name} looks like a conversation stored as text, but it cannot be parsed: {clip(text)}",
            "spreadsheets truncate cells at 32,767 characters; save the data as JSONL or Parquet",
        )
    return text


def _is_conversation(name: str, value: Any) -> bool:
    """A response whose last message is the user's is JSON that the model should learn to write."""
    if not is_messages(value):
        return False
    last = as_list(value["messages"] if isinstance(value, Mapping) and "messages" in value else value)[-1]
    return name in _EARLIER_TURN_FIELDS or read_role(last) in ("assistant", "tool")
