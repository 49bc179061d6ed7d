"""Cleans or discards responses before they are scored, using built-in rules or user-defined functions."""

from __future__ import annotations

import inspect
import math
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, cast

from pydantic import AfterValidator, Field

from fairlead.config import Section
from fairlead.config.files import suggest
from fairlead.errors import ConfigError, TrainingError
from fairlead.types import Rollout
from fairlead.utils.imports import import_object
from fairlead.utils.words import list_word_ngrams, split_text

if TYPE_CHECKING:
    from torch import Tensor

    from fairlead.data.rendering.render import Renderer

_TURN = re.compile(r"\n\n(?:Human|Assistant|Question|Answer|User|###\s*\w+):|###\s?(?:Human|Assistant)|<\|im_start\|>")
_EMOJI = re.compile("[\U0001f300-\U0001faff\u2600-\u27bf]")

# --- cleaning rules --------------------------------------------------------------------------------------------------


def first_turn(text: str) -> str:
    """Return the text before the first marker of another turn, such as "Human:"."""
    match = _TURN.search(text)
    return text[: match.start()] if match else text


def strip(text: str, characters: str | None = None) -> str:
    """Remove whitespace, or the given characters, from both ends."""
    return text.strip(characters)


CLEAN: dict[str, Callable[..., str]] = {"first_turn": first_turn, "strip": strip}

# --- discard rules ---------------------------------------------------------------------------------------------------


def empty(text: str) -> bool:
    """Return whether the text contains only whitespace."""
    return not text.strip()


def contains(text: str, part: str) -> bool:
    """Return whether ``part`` occurs in the text."""
    return part in text


def too_short(text: str, words: int) -> bool:
    """Return whether the text has fewer than ``words`` words."""
    return len(split_text(text)) < words


def too_long(text: str, words: int) -> bool:
    """Return whether the text has more than ``words`` words."""
    return len(split_text(text)) > words


def repeats(text: str, share: float = 0.3, n: int = 3) -> bool:
    """Return whether the most common word n-gram is repeated and covers more than ``share`` of the words."""
    gram, count = max(Counter(list_word_ngrams(text, n)).items(), key=lambda item: item[1], default=((), 0))
    return count > 1 and count * len(gram) > share * len(split_text(text))


def code_fences(text: str, most: int = 4) -> bool:
    """Return whether the text has more than ``most`` code fences."""
    return text.count("```") > most


def emojis(text: str, most: int = 3) -> bool:
    """Return whether the text has more than ``most`` emojis."""
    return len(_EMOJI.findall(text)) > most


def hashes(text: str, most: int = 0) -> bool:
    """Return whether the text has more than ``most`` '#' characters."""
    return text.count("#") > most


DISCARD: dict[str, Callable[..., bool]] = {
    "empty": empty,
    "contains": contains,
    "too_short": too_short,
    "too_long": too_long,
    "repeats": repeats,
    "code_fences": code_fences,
    "emojis": emojis,
    "hashes": hashes,
}

# --- settings ------------------------------------------------------------------------------------------------------


def _build_validator(rules: Mapping[str, Callable[..., Any]]) -> Callable[[Any], Any]:
    def check(rule: Any) -> Any:
        name, arguments = _split_rule(rule)
        if ":" not in name and name not in rules:
            raise ValueError(f"unknown rule {name!r}; {suggest(name, rules)}, or write module:function")
        if name in rules:
            try:
                inspect.signature(rules[name]).bind("", **arguments)
            except TypeError as error:
                raise ValueError(f"invalid arguments for the rule {name}: {error}") from error
        return rule

    return check


Rule = str | dict[str, dict[str, Any]]
"""A rule's name or `module:function`, optionally with arguments: {too_short: {words: 3}}."""
CleanRule = Annotated[Rule, AfterValidator(_build_validator(CLEAN))]
DiscardRule = Annotated[Rule, AfterValidator(_build_validator(DISCARD))]


def _split_rule(rule: Any) -> tuple[str, dict[str, Any]]:
    if isinstance(rule, str):
        return rule, {}
    arguments_by_name = cast(dict[str, dict[str, Any]], rule)
    if len(arguments_by_name) != 1:
        raise ValueError(f"each rule must have exactly one name, got {', '.join(arguments_by_name) or 'none'}")
    return next(iter(arguments_by_name.items()))


class FilterSettings(Section):
    clean: tuple[CleanRule, ...] = ()
    """Rules that clean each response: first_turn, strip, `module:function`, or a rule with its arguments."""
    discard: tuple[DiscardRule, ...] = ("empty",)
    """Rules that discard responses: empty, contains, too_short, too_long, repeats, code_fences, emojis, hashes,
    `module:function`, or a rule with its arguments."""
    max_empty: float = Field(default=0.5, gt=0, le=1)
    """Stop the run if all responses are discarded for more than this fraction of a round's prompts."""


def check_empty_prompts(
    known: Tensor, numbers: Sequence[int], settings: FilterSettings, discarded: Mapping[str, float]
) -> float:
    """Return the fraction of prompts whose responses were all discarded.

    Args:
        known: [S] bool, true for the responses that were not discarded.
        numbers: the number of responses to each prompt.
        discarded: the discard rates by reason, for the error message.

    Raises:
        TrainingError: if the fraction exceeds `max_empty`.
    """
    fraction = 1 - sum(bool(group.any()) for group in known.split(list(numbers))) / len(numbers)
    if fraction > settings.max_empty:
        reasons = {reason: f"{share:.0%}" for reason, share in discarded.items()}
        raise TrainingError(
            f"all responses to {fraction:.0%} of the round's prompts were discarded: {reasons}",
            hint=f"check the discarded responses, or raise max_empty (now {settings.max_empty:g})",
        )
    return fraction


# --- applying the rules ----------------------------------------------------------------------------------------------

ResponseFilter = Callable[[Sequence[Rollout]], tuple[list[Rollout], list[str | None]]]
"""Takes rollouts, and returns the cleaned rollouts and the discard reason of each (None if it is kept)."""


def open_filter(renderer: Renderer, clean: Sequence[Rule], discard: Sequence[Rule]) -> ResponseFilter | None:
    """Return a filter that applies the rules in order, or None if there are no rules.

    A response that cleaning has changed is tokenised again and ends with EOS. Raises ConfigError if a function
    cannot be imported.
    """
    if not clean and not discard:
        return None
    cleaners = [_load_rule(rule, CLEAN) for rule in clean]
    find_reason = open_discard_rules(discard)

    def apply(rollouts: Sequence[Rollout]) -> tuple[list[Rollout], list[str | None]]:
        # An episode keeps its sampled tokens, because the tools replied to those.
        texts = [each.text if each.episode else _clean(i, each.text, cleaners) for i, each in enumerate(rollouts)]
        changed = [i for i, rollout in enumerate(rollouts) if texts[i] != rollout.text]
        ids = renderer.response_ids([(rollouts[i].prompt, texts[i]) for i in changed])
        cleaned = list(rollouts)
        for i, response in zip(changed, ids, strict=True):
            cleaned[i] = replace_response(rollouts[i], texts[i], response, finished=True)
        return cleaned, [find_reason(i, rollout.text) for i, rollout in enumerate(cleaned)]

    return apply


def open_discard_rules(discard: Sequence[Rule]) -> Callable[[int, str], str | None]:
    """Return a function that takes a sample's index and text, and returns the first rule that discards it, or None."""
    checks = [_load_rule(rule, DISCARD) for rule in discard]
    return lambda number, text: next((name for name, rule in checks if _apply_rule(name, rule, number, text)), None)


def replace_response(rollout: Rollout, text: str, ids: tuple[int, ...], *, finished: bool) -> Rollout:
    """Return the rollout with a different response. Its log-probabilities are NaN because it was not sampled."""
    return replace(
        rollout,
        text=text,
        response_ids=ids,
        behaviour_logprobs=(math.nan,) * len(ids),
        finished=finished,
        kept=None,
        banned=None,
        masks=None,
        values=None,
        unstripped=None,
    )


LoadedRule = tuple[str, Callable[[str], Any]]


def _load_rule(rule: Rule, rules: Mapping[str, Callable[..., Any]]) -> LoadedRule:
    name, arguments = _split_rule(rule)
    function = rules.get(name)
    if function is None:
        try:
            function = import_object(name)
        except (ImportError, AttributeError) as error:
            raise ConfigError(
                f"cannot import the rule {name!r}: {error}",
                hint="write it as module:function, and make sure that the module can be imported",
            ) from error
    apply = cast(Callable[..., Any], function)
    return name, lambda text: apply(text, **arguments)


def _clean(index: int, original: str, cleaners: Sequence[LoadedRule]) -> str:
    text = original
    for name, clean in cleaners:
        text = _apply_rule(name, clean, index, text)
        if not isinstance(text, str):
            raise TrainingError(
                f"the rule {name} must return a string, got {type(text).__name__} for sample {index} "
                f"({original[:200]!r})"
            )
    return text


def _apply_rule(name: str, function: Callable[[str], Any], index: int, text: str) -> Any:
    try:
        return function(text)
    except Exception as error:
        raise TrainingError(
            f"the rule {name} raised {type(error).__name__} on sample {index} ({text[:200]!r}): {error}",
            hint="fix the function and run the same command to resume",
        ) from error
