"""Tests of the tables that `fairlead evaluate` prints."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pytest
from tests.evaluation.conftest import PAIRS, Runs

from fairlead.apps.cli import main
from fairlead.evaluation.show import print_evaluation
from fairlead.results.diagnostics.meanings import MEANINGS


def parse_table_rows(text: str) -> list[list[str]]:
    """Return the cells of every table row in ``text``."""
    return [[cell.strip() for cell in re.split("[│┃]", line)[1:-1]] for line in text.splitlines() if line[0] in "│┃"]


def make_estimate(mean: float, n: int = 1200) -> dict[str, float]:
    return {"mean": mean, "low": mean - 0.1, "high": mean + 0.1, "n": n}


def test_reward_model_metrics_are_printed_in_a_separate_table(capsys: pytest.CaptureFixture[str]):
    policy = {"kl": make_estimate(2.0), "perplexity": {"mean": 9.0, "low": None, "high": None, "n": 1}}
    reward = {"accuracy": make_estimate(0.7), "reward/ece": make_estimate(0.2), "reward/margin": make_estimate(1.5, 8)}
    print_evaluation({"sft": policy, "[b]rm[/b]": reward})
    assert parse_table_rows(capsys.readouterr().out) == [
        ["", "sft", "[b]rm[/b]", "meaning"],
        ["kl", "2 [1.9, 2.1]", "", MEANINGS["kl"].text],
        ["perplexity", "9", "", MEANINGS["perplexity"].text],
        ["accuracy", "", "0.7 [0.6, 0.8]", MEANINGS["accuracy"].text],
        ["[b]rm[/b]", "mean [95 %]", "n"],
        ["reward/ece", "0.2 [0.1, 0.3]", "1,200"],
        ["reward/margin", "1.5 [1.4, 1.6]", "8"],
    ]


def test_the_command_takes_several_files_of_pairs_and_prints_the_table(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    files: list[str] = []
    for name, rows in (("a.jsonl", PAIRS[:5]), ("b.jsonl", PAIRS[5:])):
        (tmp_path / name).write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
        files += ["--pairs", str(tmp_path / name)]
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", ["fairlead", "evaluate", str(runs.reward), *files])
    with pytest.raises(SystemExit) as end:
        main()
    printed = capsys.readouterr()
    assert end.value.code == 0, printed.err
    header, first, second, reward_header, *others = parse_table_rows(printed.out)
    assert (header[1], first[0], second[0]) == ("reward", "accuracy", "length_accuracy")
    assert reward_header == ["reward", "mean [95 %]", "n"]
    metrics = json.loads((runs.reward / "evaluation" / "metrics.json").read_text("utf-8"))["metrics"]
    details, (probe_header, *probes) = ([row for row in others if len(row) == width] for width in (3, 5))
    printed_names = [*(row[0] for row in details), *(f"reward/probe/{row[0]}" for row in probes)]
    assert probe_header[0] == "probe" and printed_names == [name for name in metrics if name.startswith("reward/")]
    assert {name: n for name, _, n in details}["reward/ece"] == "12"
