"""Tests of rule-based rewards on texts whose scores are computed by hand."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from typing import Any

import pytest
from tests.tiny import CPU, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rewards.rules import (
    RULES,
    code_fence_share,
    contains,
    get_rule_arguments,
    get_rule_columns,
    json_valid,
    language,
    length,
    numeric_answer,
    regex,
    repetition,
    starts_with,
)
from fairlead.types import Prompt, Rollout

PAGE = Path(__file__).parents[3] / "docs" / "guides" / "rewards.md"


def _make_rollout(text: str, **columns: object) -> Rollout:
    return Rollout(Prompt("why?", columns), (3,), (4, 1), (-1.0, -1.0), True, text)


def _score(source: Any, *rollouts: Rollout) -> tuple[float, ...]:
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128)
    return open_reward(source, renderer, device=CPU)(rollouts).values


# --- each rule -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, 10.0),
        ({"unit": "words"}, 2.0),
        ({"target": 10}, 0.0),
        ({"target": 20}, -0.5),
        ({"target": 8}, -0.25),
        ({"max": 40}, 0.0),
        ({"max": 5}, -1.0),
        ({"min": 5, "max": 20}, 0.0),
        ({"min": 40}, -0.75),
        ({"max": 0}, -10.0),
        ({"unit": "words", "min": 4, "max": 6}, -0.5),
    ],
)
def test_length_returns_the_count_or_the_relative_distance_from_its_bounds(arguments: dict, expected: float) -> None:
    assert length("four fives", **arguments) == expected


def test_regex_searches_or_matches_the_whole_text_across_lines() -> None:
    pattern = r"<think>.*</think>\s*<answer>.*</answer>"
    text = "<think>one\ntwo</think>\n<answer>3</answer>"
    assert regex(text, pattern=pattern, whole=True) == 1.0
    assert regex(f"{text} and so on", pattern=pattern) == 1.0
    assert regex(f"{text} and so on", pattern=pattern, whole=True) == 0.0
    assert regex("<answer>3</answer>", pattern=pattern) == 0.0


def test_starts_with_and_contains_can_ignore_case() -> None:
    assert starts_with("Sure, here", texts=("No", "Sure")) == 1.0
    assert starts_with("sure, here", texts=("No", "Sure")) == 0.0
    assert starts_with("sure, here", texts=("No", "Sure"), ignore_case=True) == 1.0
    assert contains("the Fuse is loose", texts=("fuse", "loose")) == 0.5
    assert contains("the Fuse is loose", texts=("fuse", "loose"), ignore_case=True) == 1.0


def test_repetition_penalises_the_fraction_of_repeated_ngrams() -> None:
    assert repetition("one two three four five") == 0.0
    assert repetition("a b c a b c") == -0.25  # abc bca cab abc
    assert repetition("no no no no no") == pytest.approx(-2 / 3)
    assert repetition("No no NO no", n=1) == -0.75
    assert repetition("too short") == repetition("") == 0.0


def test_code_fence_share_excludes_the_fences_and_extends_an_unclosed_block_to_the_end() -> None:
    assert code_fence_share("text") == code_fence_share("") == code_fence_share("```\n```") == 0.0
    assert code_fence_share("1234\n```python\n12345678\n```\n1234") == 0.5
    assert code_fence_share("12\n```\n1234\n12") == 0.75
    assert code_fence_share("```\nall\n```") == 1.0


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"a": [1, 2.5, null]}', 1.0),
        (" 3 ", 1.0),
        ('```json\n{"a": 1}\n```', 1.0),
        ('```\n{"a": 1}\n```\n', 1.0),
        ('Here it is:\n```json\n{"a": 1}\n```', 0.0),
        ("{'a': 1}", 0.0),
        ('{"a": NaN}', 0.0),
        ("", 0.0),
        ("[" * 100_000, 0.0),
    ],
)
def test_json_must_span_the_whole_text_or_a_single_code_block(text: str, expected: float) -> None:
    assert json_valid(text) == expected


def test_json_must_be_an_object_with_the_required_keys() -> None:
    assert json_valid('{"a": 1, "b": 2}', keys=("b",)) == 1.0
    assert json_valid('{"a": 1}', keys=("a", "b")) == 0.0
    assert json_valid('["a"]', keys=("a",)) == 0.0


def test_numeric_answer_compares_only_the_final_numbers() -> None:
    reference = "Natalia sold 48/2 = 24 clips in May.\n#### 72"
    assert numeric_answer("She sold 72.", reference) == 1.0
    assert numeric_answer("It is $72.00", 72) == 1.0
    assert numeric_answer("72 of 73", reference) == 0.0
    assert numeric_answer("I do not know", reference) == 0.0
    assert numeric_answer("3.14", 3.14159) == 0.0
    assert numeric_answer("3.14", 3.14159, tolerance=0.01) == 1.0
    with pytest.raises(ValueError, match="the answer column contains no number: None"):
        numeric_answer("72", None)


def test_the_language_rule_returns_a_probability() -> None:
    german = "Der schnelle braune Fuchs springt \u00fcber den faulen Hund und freut sich."
    assert language(german, code="de") > 0.9 > 0.1 > language(german, code="en")
    assert sum(language(german, code=code) for code in ("de", "en", "fr")) <= 1.0
    with pytest.raises(ConfigError, match="unknown language 'xx'"):
        language(german, code="xx")


# --- as rewards ----------------------------------------------------------------------------------------------------


def test_a_rule_is_selected_by_name_and_accepts_arguments() -> None:
    rollouts = _make_rollout("four"), _make_rollout("a long one")
    assert _score("rule:length", *rollouts) == (4.0, 10.0)
    assert _score({"rule": "length", "arguments": {"max": 5}}, *rollouts) == (0.0, -1.0)


def test_a_rule_reads_its_default_column_or_a_mapped_one() -> None:
    right, wrong = (
        _make_rollout("72", answer="#### 72", solution="9"),
        _make_rollout("71", answer="#### 72", solution="71"),
    )
    assert _score("rule:numeric_answer", right, wrong) == (1.0, 0.0)
    source = {"rule": "numeric_answer", "columns": {"answer": "solution"}}
    assert _score(source, right, wrong) == (0.0, 1.0)
    with pytest.raises(TrainingError, match=r"(?s)numeric_answer needs the column 'answer'.*columns are: topic"):
        _score("rule:numeric_answer", _make_rollout("72", topic="x"))


def test_a_column_without_a_number_raises_an_error_that_names_the_sample() -> None:
    with pytest.raises(
        TrainingError, match=r"numeric_answer failed on the sample '72': the answer column contains no number"
    ):
        _score("rule:numeric_answer", _make_rollout("72", answer="none"))


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("rule:lenght", r"unknown rule 'lenght'; did you mean 'length'\?"),
        ("rule:regex", r"argument pattern for the rule regex: Field required"),
        ({"rule": "length", "arguments": {"maxx": 3}}, r"length has no argument 'maxx'; did you mean 'max'\?"),
        (
            {"rule": "length", "arguments": {"max": "long"}},
            r"argument max for the rule length: Input should be a valid integer",
        ),
        (
            {"rule": "length", "arguments": {"min": 5, "max": 2}},
            r"invalid arguments .* for the rule length: min=5 must not exceed max=2",
        ),
        ({"rule": "length", "arguments": {"target": 5, "max": 2}}, r"target cannot be combined with min or max"),
        ({"rule": "regex", "arguments": {"pattern": "("}}, r"for the rule regex: .*unterminated subpattern"),
        ({"rule": "repetition", "arguments": {"n": 0}}, r"argument n for the rule repetition: Input should be greater"),
        ({"rule": "code_fence_share", "arguments": {"n": 0}}, r"no argument 'n'; it takes no arguments"),
        ({"rule": "length", "columns": {"answer": "x"}}, r"length has no column 'answer'; its columns are: none"),
    ],
)
def test_an_unknown_or_misconfigured_rule_is_rejected_when_it_is_opened(source: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        _score(source)


def test_the_table_in_the_guide_matches_the_rules() -> None:
    section = PAGE.read_text("utf-8").partition("\n## Rules\n")[2].partition("\n## ")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in section.splitlines() if "|" in line][2:]
    listed = {
        name.strip("`"): (re.findall(r"`(\w+)`(?: \((\w+)\))?", arguments), re.findall(r"`(\w+)`", columns))
        for name, arguments, columns, _ in rows
    }
    assert listed == {
        name: (
            [(key, _format_default(parameter.default)) for key, parameter in get_rule_arguments(rule).items()],
            list(get_rule_columns(rule)),
        )
        for name, rule in RULES.items()
    }


def _format_default(default: object) -> str:
    """Format a default value as the table does. A missing default is an empty string."""
    if default in (None, (), inspect.Parameter.empty):
        return ""
    if isinstance(default, str):
        return default
    return f"{default:g}" if isinstance(default, float) else str(default).lower()
