"""Tests of writing samples as JSONL rows and reading them back."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import pytest
from tests.tiny import build_tiny_tokenizer

from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.errors import DataError
from fairlead.rollout.rows import (
    build_prompt_rows,
    build_sample_rows,
    build_scored_rows,
    count_samples_per_prompt,
    read_samples,
    rows_to_rollouts,
    score_kept,
    select_round_prompts,
)
from fairlead.types import Demonstration, Prompt, Rollout, Scores

TURNS: Any = (
    {"role": "user", "content": "why?"},
    {"role": "assistant", "content": "so."},
    {"role": "user", "content": "oh?"},
)
PROMPTS = [Prompt("why does it stop?", {"topic": "lamp", "response": "a column of that name"}), Prompt(TURNS)]


def _make_renderer(template: str = "question-answer") -> Renderer:
    return Renderer(build_tiny_tokenizer(), template=template, max_length=64)


def _make_rollouts(renderer: Renderer) -> list[Rollout]:
    """Return two responses to each prompt, the second of which is truncated."""
    one, two = PROMPTS
    texts = [(one, "the fuse", True), (one, "is", False), (two, "loose", True), (two, "", False)]
    ids = [tuple(build_tiny_tokenizer()(f" {text}").input_ids) for _, text, _ in texts]
    ends = [(renderer.eos,) if finished else () for _, _, finished in texts]
    return [
        Rollout(prompt, (1,), text_ids + end, (-1.0,) * len(text_ids + end), finished, text)
        for (prompt, text, finished), text_ids, end in zip(texts, ids, ends, strict=True)
    ]


def _write_jsonl(path: Path, rows: list[dict[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    return path


def test_every_prompt_appears_once_per_epoch_and_each_round_continues_from_the_previous_one() -> None:
    selected = [item for number in range(7) for item in select_round_prompts(range(10), 3, number, 5)]
    assert Counter(selected[:10]) == Counter(range(10)) == Counter(selected[10:20])
    assert selected[:10] != selected[10:20]
    assert select_round_prompts(range(10), 10, 0, 5) == selected[:10]
    assert select_round_prompts(range(10), 3, 0, 6) != selected[:3]


def test_a_row_contains_the_prompt_the_response_and_whether_it_finished(tmp_path: Path) -> None:
    renderer = _make_renderer()
    rows = build_sample_rows(_make_rollouts(renderer), 2, renderer)
    assert rows[0] == {
        "prompt": "why does it stop?",
        "columns": PROMPTS[0].columns,
        "response": "the fuse",
        "sample": 0,
        "finished": True,
        "length": len(_make_rollouts(renderer)[0].response_ids),
    }
    assert rows[3] == {"prompt": list(TURNS), "response": "", "sample": 1, "finished": False, "length": 1}
    assert read_samples(_write_jsonl(tmp_path / "samples.jsonl", rows)) == rows
    assert count_samples_per_prompt(rows) == [2, 2]
    assert count_samples_per_prompt([*rows, *rows[2:], rows[0]]) == [2, 2, 2, 1]


def test_loaded_rows_have_the_sampled_tokens(tmp_path: Path) -> None:
    renderer = _make_renderer()
    sampled = _make_rollouts(renderer)
    rows = read_samples(_write_jsonl(tmp_path / "samples.jsonl", build_sample_rows(sampled, 2, renderer)))
    for actual, expected in zip(rows_to_rollouts(rows, renderer), sampled, strict=True):
        assert (actual.prompt, actual.text, actual.finished) == (expected.prompt, expected.text, expected.finished)
        assert actual.response_ids == expected.response_ids


@pytest.mark.parametrize("template", ["question-answer", "plain"])
def test_rows_load_as_demonstrations_with_the_same_tokens_and_no_eos_if_truncated(
    template: str, tmp_path: Path
) -> None:
    renderer = _make_renderer(template)
    sampled = _make_rollouts(renderer)[:3]
    path = _write_jsonl(tmp_path / "samples.jsonl", build_sample_rows(sampled, 2, renderer))
    records, _ = load_records(str(path), Demonstration)
    trees, _, _ = renderer.trees(records)
    assert [tree.responses[0] for tree in trees] == [rollout.response_ids for rollout in sampled]


def test_columns_named_like_those_of_other_formats_do_not_change_the_row_format(tmp_path: Path) -> None:
    columns = {"chosen": "a", "rejected": "b", "label": True, "messages": [{"role": "user", "content": "x"}]}
    rollout = Rollout(Prompt("why?", columns), (1,), (5, 1), (-1.0, -1.0), True, "so")
    path = _write_jsonl(tmp_path / "samples.jsonl", build_sample_rows([rollout], 1, _make_renderer()))
    assert load_records(str(path), Demonstration)[0] == [Demonstration("why?", "so")]
    assert build_prompt_rows([rollout.prompt]) == [{**columns, "prompt": "why?"}]


def test_scored_rows_record_the_discard_reason_and_the_cleaned_text() -> None:
    renderer = _make_renderer()
    sampled = _make_rollouts(renderer)
    cleaned = [Rollout(sampled[0].prompt, (1,), (9, 1), (math.nan,) * 2, True, "the"), *sampled[1:]]
    scores = Scores((0.5, math.nan, 1.0, 2.0), parts={"length": (1.0, math.nan, 2.0, 3.0)})
    rows = list(
        build_scored_rows(build_sample_rows(sampled, 2, renderer), cleaned, scores, [None, "too_short", None, None])
    )
    assert (rows[0]["response"], rows[0]["length"]) == ("the", 2)
    assert (rows[0]["score"], rows[0]["scores"]) == (0.5, {"length": 1.0})
    assert (rows[1]["response"], rows[1]["score"], rows[1]["discarded"]) == ("is", None, "too_short")
    assert "scores" not in rows[1] and "discarded" not in rows[2]


def test_scores_are_aligned_with_the_samples_that_were_not_discarded() -> None:
    def reward(rollouts: Sequence[Rollout]) -> Scores:
        values = tuple(float(len(rollout.text)) for rollout in rollouts)
        return Scores(values, parts={"twice": tuple(2 * value for value in values)})

    sampled, reward_fn = _make_rollouts(_make_renderer()), cast(Any, reward)
    scores, lengths = score_kept(reward_fn, sampled, [None, "too_short", None, "empty"]), [len(r.text) for r in sampled]
    assert [scores.values[0], scores.values[2]] == [lengths[0], lengths[2]]
    assert [scores.parts["twice"][0], scores.parts["twice"][2]] == [2 * lengths[0], 2 * lengths[2]]
    assert all(math.isnan(values[i]) for values in (scores.values, scores.parts["twice"]) for i in (1, 3))


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"prompt": "why?", "response": "so"}, r"samples.jsonl:1: a sample needs the fields .*, got prompt, response"),
        ({"prompt": "p", "response": 3, "sample": 0, "finished": True}, r":1: response must be str, got 3"),
        ({"prompt": "p", "response": "r", "sample": "0", "finished": True}, r":1: sample must be int"),
        (
            {"prompt": 5, "response": "r", "sample": 0, "finished": True},
            r":1: prompt must be a string or a list",
        ),
    ],
)
def test_an_invalid_sample_row_is_reported_with_its_line(row: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message):
        read_samples(_write_jsonl(tmp_path / "samples.jsonl", [row]))
