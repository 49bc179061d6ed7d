"""Tests of cleaning and discarding responses with built-in rules and custom functions."""

from __future__ import annotations

import math
import sys
import types
from typing import Any

import pytest
from tests.tiny import build_tiny_tokenizer

from fairlead.algorithms.raft import Settings
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.filters import CLEAN, DISCARD, open_filter
from fairlead.types import Prompt, Rollout


def _make_renderer() -> Renderer:
    return Renderer(build_tiny_tokenizer(), template="plain", max_length=64)


def _make_rollout(text: str) -> Rollout:
    return Rollout(Prompt("why?"), (5, 6), (7, 8), (-1.0, -2.0), False, text)


@pytest.mark.parametrize(
    ("name", "arguments", "text", "cleaned"),
    [
        ("first_turn", {}, "so it is.\n\nHuman: and then?", "so it is."),
        ("first_turn", {}, "so it is. ###Human", "so it is. "),
        ("first_turn", {}, "###Human", ""),  # LMFlow's rule raises on this input.
        ("first_turn", {}, "the human: a study", "the human: a study"),
        ("strip", {}, "  so \n", "so"),
        ("strip", {"characters": "# "}, "## so #", "so"),
    ],
)
def test_each_cleaning_rule_returns_the_expected_text(
    name: str, arguments: dict[str, Any], text: str, cleaned: str
) -> None:
    assert CLEAN[name](text, **arguments) == cleaned


@pytest.mark.parametrize(
    ("name", "arguments", "bad", "good"),
    [
        ("empty", {}, " \n", "a"),
        ("contains", {"part": "#"}, "a # b", "a b"),
        ("too_short", {"words": 3}, "one two", "one two three"),
        ("too_long", {"words": 2}, "one two three", "one two"),
        ("repeats", {}, "buy it now " * 6, "buy it now, or wait until the price has fallen again"),
        ("code_fences", {}, "``` " * 5, "```\nls\n```"),
        ("emojis", {}, "\U0001f600" * 4, "fine \U0001f600"),
        ("hashes", {}, "good #", "good"),
        ("hashes", {"most": 1}, "# #", "#"),
    ],
)
def test_each_discard_rule_rejects_only_the_bad_text(name: str, arguments: dict[str, Any], bad: str, good: str) -> None:
    assert DISCARD[name](bad, **arguments) and not DISCARD[name](good, **arguments)


def test_a_cleaned_response_is_retokenised_and_marked_as_finished() -> None:
    renderer = _make_renderer()
    response_filter = open_filter(renderer, ["first_turn", "strip"], [])
    assert response_filter is not None
    kept, changed = _make_rollout("the fuse is loose."), _make_rollout("the fuse is loose. \n\nHuman: thanks")
    (first, second), reasons = response_filter([kept, changed])
    assert first is kept and reasons == [None, None]
    assert second.text == "the fuse is loose." and second.finished
    assert second.response_ids[-1] == renderer.eos
    assert renderer.decode(second.response_ids) == "the fuse is loose."
    assert len(second.behaviour_logprobs) == len(second.response_ids)
    assert all(math.isnan(value) for value in second.behaviour_logprobs)


def test_the_first_matching_discard_rule_is_reported_as_the_reason() -> None:
    response_filter = open_filter(_make_renderer(), ["strip"], ["empty", {"too_short": {"words": 2}}, "hashes"])
    assert response_filter is not None
    assert response_filter([_make_rollout(text) for text in ("  ", "#", "a #", "a b")])[1] == [
        "empty",
        "too_short",
        "hashes",
        None,
    ]


def test_no_filter_is_created_without_rules() -> None:
    assert open_filter(_make_renderer(), [], []) is None


def test_custom_rules_are_applied_and_their_errors_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    module = types.ModuleType("my_rules")
    module.shout = lambda text: text.upper()  # pyright: ignore[reportAttributeAccessIssue]
    module.broken = lambda text: text.missing  # pyright: ignore[reportAttributeAccessIssue]
    module.number = lambda text: 3  # pyright: ignore[reportAttributeAccessIssue]
    monkeypatch.setitem(sys.modules, "my_rules", module)
    response_filter = open_filter(_make_renderer(), ["my_rules:shout"], [])
    assert response_filter is not None and response_filter([_make_rollout("so")])[0][0].text == "SO"
    for rule, message in (
        ("broken", "raised AttributeError.*'so'"),
        ("number", r"a string, got int for sample 0 \('so'\)"),
    ):
        response_filter = open_filter(_make_renderer(), [f"my_rules:{rule}"], [])
        assert response_filter is not None
        with pytest.raises(TrainingError, match=message):
            response_filter([_make_rollout("so")])
    with pytest.raises(ConfigError, match="cannot import the rule 'my_rules:nothing'"):
        open_filter(_make_renderer(), [], ["my_rules:nothing"])


@pytest.mark.parametrize(
    ("discard", "message"),
    [
        (["hashs"], "unknown rule 'hashs'.*hashes"),
        ([{"too_short": {}}], "too_short: missing a required argument: 'words'"),
        ([{"empty": {"x": 1}}], "empty: got an unexpected keyword argument 'x'"),
        ([{"empty": {}, "hashes": {}}], "each rule must have exactly one name, got empty, hashes"),
    ],
)
def test_an_invalid_rule_is_rejected_when_the_recipe_is_read(discard: list[Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Settings(discard=tuple(discard))
