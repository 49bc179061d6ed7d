"""Parses per-attribute scores: HelpSteer's columns, UltraFeedback's annotations, or an `attributes` mapping."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

from fairlead.data.formats.base import Data, Notes, Parsed, build_type_error, find_field, is_list_of, parse_number
from fairlead.data.formats.prompts import PROMPTS, read_question
from fairlead.data.formats.responses import split_responses
from fairlead.data.formats.turns import read_response_turns
from fairlead.data.sources import Dropped, Row
from fairlead.types import Ranking

Attributes = dict[str, tuple[float | None, ...]]

RATED_RESPONSES = "response|completion|answer|output"
HELPSTEER = ("helpfulness", "correctness", "coherence", "complexity", "verbosity")
"""The score columns of HelpSteer and HelpSteer2 (Wang et al. 2023, 2024). Scores range from 0 to 4."""
_NOT_RATED = ("n/a", "na", "none", "")


def is_rated(data: Data) -> bool:
    """Return whether a row has an `attributes` mapping or at least two of HelpSteer's columns."""
    if "attributes" in data:
        return isinstance(data["attributes"], Mapping)
    return sum(name in data for name in HELPSTEER) > 1


def parse_rated(row: Row, notes: Notes) -> Parsed:
    """Parse one response with its attribute scores. Their mean is the overall score."""
    raw_scores = row.data.get("attributes") or {name: row.data[name] for name in HELPSTEER if name in row.data}
    attributes = {name: (_parse_score(row, f"attributes.{name}", value),) for name, value in raw_scores.items()}
    score = mean_scores(attributes)[0] if attributes else None
    if score is None:
        return Dropped("no score of an attribute")
    turns = read_response_turns(row, find_field(row.data, RATED_RESPONSES), notes)
    split = split_responses(read_question(row, PROMPTS, notes), [turns], row)
    return split if isinstance(split, Dropped) else Ranking(split.prompt, tuple(split.responses), (score,), attributes)


def read_attributes(row: Row, answers: Sequence[Any]) -> Attributes:
    """Return one score per response for each attribute.

    Scores are read from the column ``attributes`` ({name: [scores]}), or from each response's ``attributes`` ({name:
    score}) or ``annotations`` ({name: {Rating: score}}).
    """
    column = row.data.get("attributes")
    if isinstance(column, Mapping) and any(isinstance(scores, list | tuple) for scores in column.values()):
        for name, scores in column.items():
            if not isinstance(scores, list | tuple) or len(scores) != len(answers):
                raise build_type_error(
                    row, f"attributes.{name}", f"a list of {len(answers)} numbers, one for each response", scores
                )
        return {
            name: tuple(_parse_score(row, f"attributes.{name}", s) for s in scores) for name, scores in column.items()
        }
    if not is_list_of(answers, Mapping):
        return {}
    per_response = [_read_response_attributes(row, answer) for answer in answers]
    names = dict.fromkeys(name for scores in per_response for name in scores)
    return {name: tuple(scores.get(name) for scores in per_response) for name in names}


def mean_scores(attributes: Mapping[str, Sequence[float | None]]) -> list[float | None]:
    """Return each response's mean over the attributes that it has a score for, or None if it has no scores."""
    per_response = [
        [score for score in scores if score is not None] for scores in zip(*attributes.values(), strict=True)
    ]
    return [sum(scores) / len(scores) if scores else None for scores in per_response]


def _read_response_attributes(row: Row, response: Mapping[str, Any]) -> dict[str, float | None]:
    scores = response.get("attributes")
    annotations = response.get("annotations")
    if not isinstance(scores, Mapping):
        annotations = annotations if isinstance(annotations, Mapping) else {}
        scores = {name: v["Rating"] for name, v in annotations.items() if isinstance(v, Mapping) and "Rating" in v}
    return {
        name: _parse_score(row, f"attributes.{name}", value) for name, value in cast(Mapping[str, Any], scores).items()
    }


def _parse_score(row: Row, name: str, value: Any) -> float | None:
    """Parse a score, which may be stored as text. Return None if the attribute was not rated."""
    if value is None or (isinstance(value, str) and value.strip().lower() in _NOT_RATED):
        return None
    if isinstance(value, str):
        try:
            value = float(value)
        except ValueError:
            raise build_type_error(row, name, "a number", value) from None
    return parse_number(row, name, value)
