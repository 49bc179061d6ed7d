"""Tests of the output of a sweep: the plan, the table and the HTML report."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.apps.sweep.conftest import Files
from tests.results.report.pages import Page

from fairlead.apps.cli import main
from fairlead.apps.sweep import sweep
from fairlead.apps.sweep.show import write_page

Stub = Callable[..., None]
Run = Callable[..., str]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `fairlead sweep` in this process and returns its stdout."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def call(*arguments: object) -> str:
        monkeypatch.setattr(sys, "argv", ["fairlead", "sweep", *map(str, arguments)])
        capsys.readouterr()
        with pytest.raises(SystemExit) as exit_info:
            main()
        printed = capsys.readouterr()
        assert exit_info.value.code == 0, printed.err
        return printed.out

    return call


def test_a_dry_run_prints_the_plan_and_writes_nothing(write_files: Files, tmp_path: Path, run: Run) -> None:
    recipe, space = write_files()
    assert run(recipe, space, "--dry-run").splitlines() == [
        f"{tmp_path}/sft-sweep: 4 trials of {recipe}",
        "  metric: eval/loss",
        "  direction: minimize",
        "  aggregate: last",
        "  sampler: tpe",
        "  pruner: none",
        "  seed: 0",
        '  optim.learning_rate: {"loguniform": [1e-05, 0.1]}',
        '  optim.schedule: {"choice": ["cosine", "linear"]}',
    ]
    plan = json.loads(run(recipe, space, "--dry-run", "--json", "--out", tmp_path / "here"))
    assert (plan["folder"], plan["planned"], plan["max_failures"]) == (str(tmp_path / "here"), 4, 5)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["rows.jsonl", "sft.yaml", "space.yaml"]


@pytest.mark.slow
def test_the_table_has_one_row_per_trial_and_marks_the_best(write_files: Files, run: Run, stub: Stub) -> None:
    recipe, space = write_files()
    stub(fail=[1])
    arguments = (recipe, space, "optim.weight_decay=0.1", "--jobs", "2")
    table = run(*arguments)
    result = json.loads(run(*arguments, "--json"))
    best = result["best"]
    rows = [[cell.strip() for cell in line.strip("│").split("│")] for line in table.splitlines() if line[0] == "│"]
    assert [row[0] for row in rows] == ["0", "1", "2", "3"]
    assert rows[1][1:3] == ["failed", ""] and rows[1][-1].startswith("<b>step 3</b>: no hint:")
    assert [row[1] for row in rows].index("best") == best["number"]
    assert rows[best["number"]][2] == f"{best['value']:.4g}"
    rate, schedule = best["parameters"].values()
    assert table.rstrip().endswith(f"{best['run']}: optim.learning_rate={rate} optim.schedule={schedule}")


def test_the_report_shows_every_trial_the_best_one_and_a_chart_per_parameter(write_files: Files, stub: Stub) -> None:
    stub(fail=[1], alarm=[2])
    result = sweep(*write_files(), say=lambda _: None)
    page = Page(Path(result["folder"]) / "report.html")
    assert page.html.count("<tr>") == 4 + 1 + 4  # Trial rows, the header and the details of the best trial.
    assert [page.text.count(text) for text in ("alarm: length", "<b>step 3</b>: no")] == [1, 1]
    assert page.html.count('<b title="the best">') == 1
    assert page.tags.count("svg") == 3
    assert (
        "fairlead train" in page.text
        and f"optim.schedule={result['best']['parameters']['optim.schedule']}" in page.text
    )
    assert [value for name, value in page.attributes if name in ("src", "href") and str(value)[0] != "#"] == []
    assert "3 of 4 finished 1 of 4 failed" in page.text


def inject_markup(value: Any) -> Any:
    """Wrap the strings of a result, including the search space keys, in script tags."""
    if isinstance(value, dict):
        known = {"parameters", "space"}
        return {
            name: inject_markup_in_keys(item) if name in known else inject_markup(item) for name, item in value.items()
        }
    if isinstance(value, list):
        return [inject_markup(item) for item in value]
    return f"<script>{value}</script>" if isinstance(value, str) and value not in ("finished", "min") else value


def inject_markup_in_keys(value: dict[str, Any]) -> dict[str, Any]:
    return {
        f"<script>{name}</script>": item if isinstance(item, dict) else inject_markup(item)
        for name, item in value.items()
    }


def test_all_text_in_the_report_is_escaped(write_files: Files, tmp_path: Path, stub: Stub) -> None:
    stub(fail=[1], alarm=[2])
    result = sweep(*write_files(space={"optim.learning_rate": {"choice": [1e-3, 1e-2]}}), say=lambda _: None)
    page = Page(write_page(tmp_path, inject_markup(result)))
    assert "script" not in page.tags
    texts = ("eval/loss", "optim.learning_rate", "alarm: length", "trials/000", "tpe", result["recipe"])
    assert [text for text in texts if f"<script>{text}</script>" not in page.text] == []


def test_a_sweep_without_a_finished_trial_still_has_a_report(write_files: Files, run: Run, stub: Stub) -> None:
    stub(fail=[0, 1])
    recipe, space = write_files(trials=2)
    assert run(recipe, space).rstrip().endswith("sft-sweep: no trial has finished")
    assert "No trial has finished." in Page(space.parent / "sft-sweep" / "report.html").text
