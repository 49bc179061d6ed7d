"""Built-in reward rules: pure functions that score a response, optionally against a column of its prompt.

A rule's first parameter is the response. Other positional parameters are columns of the prompt, matched by name, and
keyword-only parameters are the rule's arguments.
"""

from __future__ import annotations

import functools
import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, NoReturn, get_type_hints

from pydantic import Field, ValidationError, create_model

from fairlead.config import Section
from fairlead.config.files import suggest
from fairlead.data.rendering.reasoning import CLOSE, OPEN
from fairlead.errors import ConfigError
from fairlead.rollout.rewards.answers import choice_answer, math_answer, numeric_answer, text_answer
from fairlead.rollout.rewards.answers import extract_final_number as extract_final_number
from fairlead.utils.words import list_word_ngrams, load_language_identifier, split_text

Rule = Callable[..., float]

_JSON_FENCE = re.compile(r"\s*```(?:json)?[^\S\n]*\n(.*?)\n?\s*```\s*", re.DOTALL)
r"""A fenced block, such as "```json\n{}\n```". The group is its content."""


def length(
    text: str,
    *,
    target: int | None = None,
    min: int | None = None,
    max: int | None = None,
    unit: Literal["characters", "words"] = "characters",
) -> float:
    """Return the negative distance of the length from ``target``, or from the range ``min`` to ``max``.

    The distance is divided by the violated bound, or by 1 if that bound is 0. Without bounds, return the length.
    """
    size = len(text) if unit == "characters" else len(split_text(text))
    if target is None and min is None and max is None:
        return float(size)

    if target is not None and (min, max) != (None, None):
        raise ValueError("target cannot be combined with min or max")
    if target is not None:
        low = high = target
    else:
        low = min or 0
        high = float("inf") if max is None else max
    if low > high:
        raise ValueError(f"min={low} must not exceed max={high}")

    if low <= size <= high:
        return 0.0
    violated = low if size < low else high
    return -abs(size - violated) / (violated or 1)


def regex(text: str, *, pattern: str, whole: bool = False) -> float:
    """Return 1 if the pattern is found, else 0.

    With ``whole``, it must match the entire text. A dot also matches a newline.
    """
    compiled = re.compile(pattern, re.DOTALL)
    match = compiled.fullmatch(text) if whole else compiled.search(text)
    return float(match is not None)


def starts_with(text: str, *, texts: tuple[str, ...], ignore_case: bool = False) -> float:
    """Return 1 if the response starts with one of ``texts``, else 0."""
    prefixes = tuple(_fold_case(prefix, ignore_case) for prefix in texts)
    return float(_fold_case(text, ignore_case).startswith(prefixes))


def contains(text: str, *, texts: tuple[str, ...], ignore_case: bool = False) -> float:
    """Return the fraction of ``texts`` that occur in the response."""
    response = _fold_case(text, ignore_case)
    return sum(_fold_case(part, ignore_case) in response for part in texts) / len(texts)


def _fold_case(text: str, ignore_case: bool) -> str:
    return text.casefold() if ignore_case else text


def repetition(text: str, *, n: Annotated[int, Field(ge=1)] = 3) -> float:
    """Return minus the fraction of word n-grams that repeat an earlier one, or 0 if there are no n-grams."""
    grams = list_word_ngrams(text.lower(), n)
    return len(set(grams)) / len(grams) - 1 if grams else 0.0


def code_fence_share(text: str) -> float:
    """Return the fraction of characters inside ``` fences.

    Fence lines are not counted, and an unclosed fence extends to the end.
    """
    is_in_fence = False
    num_fenced = 0
    num_total = 0
    for line in text.split("\n"):
        if line.lstrip().startswith("```"):
            is_in_fence = not is_in_fence
            continue
        num_total += len(line)
        if is_in_fence:
            num_fenced += len(line)
    return num_fenced / num_total if num_total else 0.0


def json_valid(text: str, *, keys: tuple[str, ...] = ()) -> float:
    """Return 1 if the text is valid JSON (RFC 8259), optionally inside a single ``` fence, else 0.

    With ``keys``, the JSON must be an object that has all of them.
    """
    fenced = _JSON_FENCE.fullmatch(text)
    try:
        value = json.loads(fenced[1] if fenced else text, parse_constant=_reject_constant)
    except (ValueError, RecursionError):
        return 0.0

    if not keys:
        return 1.0
    return float(isinstance(value, dict) and all(key in value for key in keys))


def _reject_constant(name: str) -> NoReturn:
    """Reject NaN and Infinity, which Python's parser accepts by default."""
    raise ValueError(f"{name} is not JSON")


def language(text: str, *, code: str) -> float:
    """Return the probability that the text is in the language with this ISO 639-1 code."""
    ranked: dict[str, float] = dict(load_language_identifier().rank(text))
    if code not in ranked:
        raise ConfigError(
            f"unknown language {code!r}", hint=f"use one of these ISO 639-1 codes: {', '.join(sorted(ranked))}"
        )
    return float(ranked[code])


RULES: Mapping[str, Rule] = {
    rule.__name__: rule
    for rule in (
        length,
        regex,
        starts_with,
        contains,
        repetition,
        code_fence_share,
        json_valid,
        numeric_answer,
        math_answer,
        text_answer,
        choice_answer,
        language,
    )
}


def choose_part(name: str, arguments: Mapping[str, Any], reasoning_tags: Sequence[str]) -> Literal["answer", "whole"]:
    """Return the part of a response that a rule reads by default.

    Reasoning costs tokens and can loop, so `length` and `repetition` include it. A rule whose arguments contain a
    reasoning tag also reads the whole response.
    """
    searched = str(arguments).replace("\\", "")  # A pattern may escape the characters of a tag.
    names_tag = any(tag and tag in searched for tag in (OPEN, CLOSE, *reasoning_tags))
    return "whole" if names_tag or RULES[name] in (length, repetition) else "answer"


def get_rule_columns(rule: Rule) -> tuple[str, ...]:
    """Return the columns of the prompt that a rule needs."""
    parameters = _get_parameters(rule).values()
    positional = [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
    return tuple(positional[1:])  # The first parameter is the response.


def get_rule_arguments(rule: Rule) -> dict[str, inspect.Parameter]:
    """Return the keyword-only parameters of a rule."""
    parameters = _get_parameters(rule).values()
    return {parameter.name: parameter for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}


def _get_parameters(rule: Rule) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(rule).parameters


@functools.cache
def _build_arguments_model(rule: Callable[..., Any]) -> type[Section]:
    """Return the model that validates a rule's arguments. Building one inspects every imported module."""
    hints = get_type_hints(rule, include_extras=True)
    fields: dict[str, Any] = {}
    for key, parameter in get_rule_arguments(rule).items():
        is_required = parameter.default is parameter.empty
        fields[key] = (hints[key], ... if is_required else parameter.default)
    return create_model(rule.__name__, __base__=Section, **fields)


def bind_rule_arguments(name: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return all arguments of a rule, validated and with defaults filled in.

    Raises ValueError for an argument that is unknown, missing or of the wrong type.
    """
    rule = RULES[name]
    parameters = get_rule_arguments(rule)
    for key in arguments:
        if key not in parameters:
            advice = suggest(key, parameters) if parameters else "it takes no arguments"
            raise ValueError(f"the rule {name} has no argument {key!r}; {advice}")

    try:
        validated = _build_arguments_model(rule).model_validate(dict(arguments))
    except ValidationError as error:
        first = error.errors()[0]
        problem = first["msg"].removeprefix("Value error, ")
        raise ValueError(f"invalid argument {first['loc'][0]} for the rule {name}: {problem}") from error
    return {key: getattr(validated, key) for key in parameters}
