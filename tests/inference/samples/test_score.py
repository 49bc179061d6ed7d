"""Tests of `fairlead score`: its output rows, filters and errors."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from tests.end_to_end.rows import DEMONSTRATIONS, PAIRS, ROWS, SCRATCH, build_run_settings, write_jsonl_rows
from tests.inference.samples.commands import CommandResult, read_jsonl

from fairlead.apps.cli import main
from fairlead.inference.samples import score as score_room
from fairlead.run.train import train

Command = Callable[..., CommandResult]


@pytest.fixture
def score(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    """Return a function that runs `fairlead score` in this process."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def call(*arguments: object) -> CommandResult:
        monkeypatch.setattr(sys, "argv", ["fairlead", "score", *map(str, arguments)])
        capsys.readouterr()
        with pytest.raises(SystemExit) as exit_info:
            main()
        printed = capsys.readouterr()
        return CommandResult(int(exit_info.value.code or 0), printed.out, printed.err)

    return call


class Runs(NamedTuple):
    policy: Path
    reward: Path
    adapter: Path
    """This reward model was trained as an adapter on the policy."""


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    folder = tmp_path_factory.mktemp("runs")

    def train_run(algorithm: str, name: str, **options: Any) -> Path:
        overrides = build_run_settings(algorithm, folder, **{"run.name": name, "train.num_samples": 0, **options})
        return train({"algorithm": algorithm}, overrides, data=ROWS[algorithm]).path

    policy = train_run("sft", "policy", **{"model.scratch": SCRATCH})
    return Runs(
        policy,
        train_run("reward", "reward", **{"model.path": str(policy)}),
        train_run("reward", "adapter", **{"model.path": str(policy), "model.adapter": {"rank": 4}}),
    )


def score_with_transformers(run: Path, prompt: str, response: str) -> float:
    """Return the score that transformers computes from the saved model."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    model = AutoModelForSequenceClassification.from_pretrained(run / "model", num_labels=1).eval()
    tokenizer = AutoTokenizer.from_pretrained(run / "model")
    ids = [*tokenizer(f"Question: {prompt}\n\nAnswer: {response}").input_ids, tokenizer.eos_token_id]
    with torch.no_grad():
        return float(model(torch.tensor([ids[-SCRATCH["context_length"] :]])).logits[0, 0])


# --- output --------------------------------------------------------------------------------------------------------


@pytest.mark.sample("reward")
@pytest.mark.parametrize("kind", ["reward", "adapter"])
def test_demonstration_scores_match_transformers(kind: str, runs: Runs, tmp_path: Path, score: Command) -> None:
    run = getattr(runs, kind)
    data = write_jsonl_rows(tmp_path / "rows.jsonl", [{**row, "id": i} for i, row in enumerate(DEMONSTRATIONS)])
    result = score(run, data, "--out", tmp_path / "out.jsonl")
    assert result.code == 0, result.stderr
    rows = read_jsonl(tmp_path / "out.jsonl")
    assert [row["id"] for row in rows] == list(range(len(DEMONSTRATIONS)))
    assert [set(row) for row in rows] == [{"prompt", "response", "id", "score"}] * len(rows)
    for row in (rows[0], rows[-1]):
        assert row["score"] == pytest.approx(score_with_transformers(run, row["prompt"], row["response"]), abs=1e-5)
    assert len({row["score"] for row in rows}) > 3
    assert "32 rows read as prompt-response, 32 kept; dropped: none; 32 scores from" in result.stdout


def test_both_sides_of_a_pair_are_scored_and_a_model_folder_is_accepted(
    runs: Runs, tmp_path: Path, score: Command
) -> None:
    data = write_jsonl_rows(tmp_path / "pairs.jsonl", PAIRS[:5])
    result = score(runs.reward / "model", data)
    assert result.code == 0, result.stderr
    assert [{k: row[k] for k in ("prompt", "chosen", "rejected")} for row in result.rows] == PAIRS[:5]
    for row in result.rows[:2]:
        for side in ("chosen", "rejected"):
            expected = score_with_transformers(runs.reward, row["prompt"], row[side])
            assert row[f"{side}_score"] == pytest.approx(expected, abs=1e-5)
    assert "5 rows read as preference, 5 kept; dropped: none; 10 scores" in result.stderr


def test_ranking_scores_are_in_the_order_of_the_responses(runs: Runs, tmp_path: Path, score: Command) -> None:
    responses = ["buy a lamp", "the fuse is loose", " ", "it is so"]
    row = {"prompt": "why?", "responses": responses, "scores": [1, 3, 0, 2]}
    (scored,) = score(runs.reward, write_jsonl_rows(tmp_path / "rows.jsonl", [row])).rows
    assert scored["responses"] == responses
    assert scored["given_scores"] == row["scores"]
    assert scored["scores"][2] is None
    for i in (0, 1, 3):
        assert scored["scores"][i] == pytest.approx(
            score_with_transformers(runs.reward, "why?", responses[i]), abs=1e-5
        )


def test_mixed_row_formats_are_scored_and_dropped_rows_are_counted_by_reason(
    runs: Runs, tmp_path: Path, score: Command
) -> None:
    rows = [
        DEMONSTRATIONS[0],
        {"prompt": "why?", "response": ""},
        {"prompt": "why?", "completion": "so", "label": True},
        PAIRS[0],
        {"prompt": "why?", "response": None},
        {"prompt": "why?", "response": " "},
    ]
    result = score(
        runs.reward, write_jsonl_rows(tmp_path / "rows.jsonl", rows), "--json", "--out", tmp_path / "out.jsonl"
    )
    summary = json.loads(result.stdout)
    assert (summary["read"], summary["kept"]) == (6, 3)
    assert summary["dropped"] == {"empty response": 2, "response is null": 1}
    assert summary["formats"] == {"prompt-response": 3, "kto": 1, "preference": 1}
    kept = read_jsonl(tmp_path / "out.jsonl")
    assert [set(row) & {"score", "chosen_score"} for row in kept] == [{"score"}, {"score"}, {"chosen_score"}]
    scores = [row[name] for row in kept for name in ("score", "chosen_score", "rejected_score") if name in row]
    assert summary["scores"] == {
        "mean": pytest.approx(sum(scores) / 4),
        "lowest": min(scores),
        "highest": max(scores),
        "n": 4,
    }


def test_an_existing_score_is_kept_as_given_score(runs: Runs, tmp_path: Path, score: Command) -> None:
    rows = [{**DEMONSTRATIONS[0], "score": 7, "x": 1}, {**DEMONSTRATIONS[1], "score": None}]
    first = tmp_path / "first.jsonl"
    result = score(runs.reward, write_jsonl_rows(tmp_path / "rows.jsonl", rows), "--out", first)
    assert "noted 1: existing score kept as given_score" in result.stdout
    first_rows = read_jsonl(first)
    assert (first_rows[0]["given_score"], first_rows[0]["x"]) == (7, 1) and "given_score" not in first_rows[1]
    result = score(runs.adapter, first, "--out", tmp_path / "second.jsonl")
    assert "noted 1: earlier score replaced" in result.stdout
    second_rows = read_jsonl(tmp_path / "second.jsonl")
    assert second_rows[0]["given_score"] == 7 and second_rows[1]["given_score"] == first_rows[1]["score"]
    assert second_rows[0]["score"] != first_rows[0]["score"]


def test_an_overlong_row_is_truncated_from_the_left_and_counted(runs: Runs, tmp_path: Path, score: Command) -> None:
    rows = [{"prompt": "why " * 90, "response": "so"}, DEMONSTRATIONS[0]]
    result = score(runs.reward, write_jsonl_rows(tmp_path / "rows.jsonl", rows), "--json")
    summary = json.loads(result.stdout)
    assert summary["notes"] == {"responses truncated from the left to 64 tokens": 1}
    expected = score_with_transformers(runs.reward, rows[0]["prompt"], rows[0]["response"])
    assert summary["rows"][0]["score"] == pytest.approx(expected, abs=1e-5)


def test_row_order_is_preserved_across_chunks(
    runs: Runs, tmp_path: Path, score: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", DEMONSTRATIONS)
    unchunked = score(runs.reward, data).rows
    monkeypatch.setattr(score_room, "CHUNK_ROWS", 5)
    chunked = score(runs.reward, data).rows
    assert [row["response"] for row in chunked] == [row["response"] for row in DEMONSTRATIONS]
    assert [row["score"] for row in chunked] == pytest.approx([row["score"] for row in unchunked], abs=1e-6)


def test_columns_can_be_mapped_and_rows_can_be_limited(runs: Runs, tmp_path: Path, score: Command) -> None:
    rows = [{"ask": row["prompt"], "told": row["response"]} for row in DEMONSTRATIONS]
    data = write_jsonl_rows(tmp_path / "rows.jsonl", rows)
    result = score(runs.reward, data, "data.columns={prompt: ask, response: told}", "data.limit=3")
    assert [set(row) for row in result.rows] == [{"ask", "told", "score"}] * 3
    result = score(runs.reward, data)
    assert result.code == 3 and "no known format has these fields: ask, told" in result.stderr
    result = score(runs.reward, data, "data.colums={prompt: ask}")
    assert result.code == 2 and "did you mean 'data.columns'?" in result.stderr


# --- filters -------------------------------------------------------------------------------------------------------


def test_top_share_keeps_the_best_rows_in_file_order(runs: Runs, tmp_path: Path, score: Command) -> None:
    rows = [{**row, "id": i} for i, row in enumerate(DEMONSTRATIONS)]
    data = write_jsonl_rows(tmp_path / "rows.jsonl", [*rows, {"prompt": "why?", "response": " "}])
    all_scores = {row["id"]: row["score"] for row in score(runs.reward, data).rows}
    best = sorted(sorted(all_scores, key=lambda i: -all_scores[i])[:5])
    # 15% of the 32 scorable rows is 4.8, which rounds to five.
    result = score(runs.reward, data, "--top-share", 0.15)
    assert [row["id"] for row in result.rows] == best
    assert (
        "33 rows read as prompt-response, 5 kept; dropped: 1 empty response; 27 not of the best 0.15;" in result.stderr
    )


def test_ties_keep_the_earlier_rows(runs: Runs, tmp_path: Path, score: Command) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", [{**DEMONSTRATIONS[0], "id": i} for i in range(8)])
    assert [row["id"] for row in score(runs.reward, data, "--top-share", 0.5).rows] == [0, 1, 2, 3]


def test_min_score_drops_rows_and_can_be_combined_with_top_share(runs: Runs, tmp_path: Path, score: Command) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", [{**row, "id": i} for i, row in enumerate(DEMONSTRATIONS)])
    all_scores = {row["id"]: row["score"] for row in score(runs.reward, data).rows}
    threshold = sorted(all_scores.values())[20]
    good = [i for i, value in all_scores.items() if value >= threshold]
    result = score(runs.reward, data, "--min-score", threshold)
    assert [row["id"] for row in result.rows] == good and len(good) >= 12
    result = score(runs.reward, data, "--min-score", threshold, "--top-share", 0.9, "--json")
    summary = json.loads(result.stdout)
    assert [row["id"] for row in summary["rows"]] == good
    assert summary["read"] == summary["kept"] + sum(summary["dropped"].values()) == 32
    assert summary["dropped"]["not of the best 0.9"] == 3


# --- errors --------------------------------------------------------------------------------------------------------


def assert_failed(result: CommandResult, code: int, *fragments: str) -> None:
    assert result.stderr.count("error: ") == 1 and "Traceback" not in result.stderr, result.stderr
    assert result.code == code, result.stderr
    assert [fragment for fragment in fragments if fragment not in result.stderr] == [], result.stderr
    assert result.stdout == ""


@pytest.mark.parametrize(
    ("arguments", "code", "fragments"),
    [
        (["nowhere.jsonl"], 3, ["nowhere.jsonl does not exist", "hint: "]),
        (["prompts.jsonl"], 3, ["prompts.jsonl:1: the row has prompt, topic", "has no response to score", "hint: "]),
        (["blank.jsonl"], 3, ["no row of blank.jsonl is left: 1 read, dropped {'empty response': 1}", "hint: "]),
        (["good.jsonl", "--min-score", "1e6"], 3, ["no row of good.jsonl is left", "hint: the scores range from"]),
        (
            ["pairs.jsonl", "--min-score", "0"],
            2,
            ["min-score needs rows with one score", "pairs.jsonl:1 has 2"],
        ),
        (["pairs.jsonl", "--top-share", "0.5"], 2, ["top-share needs rows with one score each", "hint: "]),
        (["good.jsonl", "--top-share", "0"], 2, ["top-share must be above 0 and at most 1, got 0"]),
        (["good.jsonl", "--top-share", "1.5"], 2, ["top-share must be above 0 and at most 1, got 1.5"]),
        (["good.jsonl", "--min-score", "nan"], 2, ["min-score must be a number, got nan"]),
        (["good.jsonl", "--out", "out.parquet"], 2, ["out.parquet does not end in .jsonl", "hint: "]),
        (["good.jsonl", "--out", "folder.jsonl"], 2, ["folder.jsonl is a folder", "hint: "]),
        (["good.jsonl", "train.steps=3"], 2, ["train.steps is not a setting of score", "hint: "]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_invalid_arguments_are_reported_and_write_no_file(
    arguments: list[str],
    code: int,
    fragments: list[str],
    runs: Runs,
    tmp_path: Path,
    score: Command,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_jsonl_rows(tmp_path / "good.jsonl", DEMONSTRATIONS)
    write_jsonl_rows(tmp_path / "pairs.jsonl", PAIRS)
    write_jsonl_rows(tmp_path / "prompts.jsonl", ROWS["ppo"])
    write_jsonl_rows(tmp_path / "blank.jsonl", [{"prompt": "why?", "response": " "}])
    (tmp_path / "folder.jsonl").mkdir()
    before = sorted(tmp_path.iterdir())
    monkeypatch.chdir(tmp_path)
    out = [] if "--out" in arguments else ["--out", "out.jsonl"]
    assert_failed(score(runs.reward, *arguments, *out), code, *fragments)
    assert sorted(tmp_path.iterdir()) == before


def test_anything_but_a_finished_reward_model_is_rejected(runs: Runs, tmp_path: Path, score: Command) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", DEMONSTRATIONS)
    assert_failed(
        score(runs.policy, data), 4, "was trained as a policy and has no reward head", "hint: pass a reward run instead"
    )
    assert_failed(score(tmp_path / "nowhere", data), 4, "nowhere does not exist")
    assert_failed(score(tmp_path, data), 4, "contains no model")
    shutil.copytree(runs.policy / "model", tmp_path / "plain")
    (tmp_path / "plain" / "fairlead.json").unlink()
    assert_failed(score(tmp_path / "plain", data), 4, "it is missing its head", "hint: use a reward run")
    unfinished = tmp_path / "unfinished"
    unfinished.mkdir()
    shutil.copy(runs.reward / "recipe.yaml", unfinished)
    assert_failed(
        score(unfinished, data), 7, "has not finished", f"hint: resume it with `fairlead resume {unfinished}`"
    )


def test_a_bad_row_after_good_ones_leaves_no_partial_output(
    runs: Runs, tmp_path: Path, score: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(score_room, "CHUNK_ROWS", 4)
    data = write_jsonl_rows(tmp_path / "rows.jsonl", [*DEMONSTRATIONS[:9], {"prompt": "why?", "response": True}])
    out = tmp_path / "out.jsonl"
    assert_failed(score(runs.reward, data, "--out", out), 3, "rows.jsonl:10: response must be text, got bool True")
    assert [path.name for path in tmp_path.iterdir()] == ["rows.jsonl"]
