"""Finds the models that wrote the responses of an imported file, in columns such as `model_a` or `chosen_model`."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from fairlead.data.columns.sample import has_content
from fairlead.data.formats import to_snake_case
from fairlead.data.reading.comparisons import Comparison
from fairlead.results.diagnostics.runs import as_mapping

_MODEL_COLUMN = re.compile(r"model_?(?:name_|id_)?([a-z]|\d+|chosen|rejected)(?:_name|_id)?|(.+)_model(?:_name|_id)?")


def find_model_columns(names: Iterable[str], roles: Mapping[str, str]) -> dict[str, str]:
    """Map each column that may have a response to the one with its model. ``roles`` is the setting `data.columns`."""
    spellings = {name: to_snake_case(name) for name in names}
    matches = {name: match for name, each in spellings.items() if (match := _MODEL_COLUMN.fullmatch(each))}
    sides = {name: match[1] or match[2] for name, match in matches.items()}

    model_columns: dict[str, str] = {}
    # A column's own name comes last, because it says more than the position in which the person has chosen it.
    for name, spelling in [*((name, role) for role, name in roles.items()), *spellings.items()]:
        for model_column, side in sides.items():
            if name not in sides and re.fullmatch(rf"(.*_|\D*(?=\d))?{re.escape(side)}(_response)?", spelling):
                model_columns[name] = model_column
    return model_columns


def name_models(
    comparisons: Sequence[Comparison], rows: Sequence[Mapping[str, Any]], model_columns: Mapping[str, str]
) -> list[Comparison]:
    """Add each response's `model`. The readers drop and convert rows, so a comparison's row is found by its texts."""
    rows_with_text = defaultdict[str, set[int]](set)
    for number, row in enumerate(rows):
        for cell in row.values():
            for turn in cell if isinstance(cell, list) else [cell]:
                rows_with_text[_get_last_text(turn)].add(number)

    def read_models(row: Mapping[str, Any], texts: Sequence[str]) -> list[str | None]:
        by_text = defaultdict[str, list[str]](list)
        for column, model_column in model_columns.items():
            if has_content(model := row.get(model_column)):
                by_text[_get_last_text(row.get(column))].append(str(model).strip())
        return [by_text[text].pop(0) if by_text[text] else None for text in texts]

    named: list[Comparison] = []
    for prompt, answers in comparisons:
        texts = [_get_last_text(answer.get("response", answer["text"])) for answer in answers]
        known = [rows_with_text[text] for text in (_get_last_text(prompt), *texts) if text in rows_with_text]
        candidates = set[int].intersection(*sorted(known, key=len)) if known else set[int]()
        readings = (read_models(rows[number], texts) for number in candidates)
        models = next(readings, None)
        if models is None or any(other != models for other in readings):  # No name is better than a wrong one.
            models = [None] * len(texts)
        names = [{"model": model} if model else {} for model in models]
        named.append((prompt, [{**name, **answer} for name, answer in zip(names, answers, strict=True)]))
    return named


def _get_last_text(value: Any) -> str:
    """Return a text, the content of a message, or that of a conversation's last message."""
    if isinstance(value, list | tuple) and value:
        value = value[-1]
    return str(as_mapping(value).get("content", value)).strip()
