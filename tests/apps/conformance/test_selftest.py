"""Tests of `fairlead selftest`. A few quick cases run by default, and the slow tests run all cases."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fairlead.apps.cli import app
from fairlead.apps.conformance.bias import ESTIMATORS, bias
from fairlead.apps.conformance.cases import CASES
from fairlead.apps.conformance.converge import converge
from fairlead.apps.conformance.invariance import invariance
from fairlead.apps.conformance.selftest import list_cases, run_case, select_cases
from fairlead.errors import ConfigError, RunError


def test_a_run_that_stops_early_fails_its_case(tmp_path: Path) -> None:
    case = CASES["dpo-sigmoid"]
    row = converge(replace(case, settings={**case.settings, "train.steps": 10}), tmp_path)
    assert row["distance"] > 10 * row["bound"] and not row["pass"]


def test_a_batch_coupled_loss_has_the_same_gradient_for_any_batch_layout(tmp_path: Path) -> None:
    row = invariance("kto", tmp_path)
    assert row["pass"], row


def test_k1_as_a_loss_is_shown_to_have_no_gradient(tmp_path: Path) -> None:
    row = bias("k1-plain", tmp_path, rounds=12)
    assert row["pass"], row
    assert row["low"] < -1 < row["high"]


def test_the_error_of_a_failing_run_names_its_case(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    case = CASES["bco"]
    monkeypatch.setitem(CASES, "bco", replace(case, settings={**case.settings, "bco.beta": -1.0}))
    with pytest.raises(RunError, match=r"^convergence/bco: bco\.beta"):
        run_case("convergence/bco", tmp_path)


def test_no_case_takes_more_than_3000_steps() -> None:
    assert max(case.settings["train.steps"] for case in CASES.values()) <= 3000


def test_an_unknown_case_is_rejected_and_cases_are_selected_by_name_or_group() -> None:
    with pytest.raises(ConfigError, match="unknown case 'dpo-sigmoit'"):
        select_cases(["dpo-sigmoit"])
    biases = [f"bias/{name}" for name in ESTIMATORS]
    assert select_cases(["kto", "bias", "kto"]) == ["invariance/kto", *biases]


def test_the_command_prints_and_saves_the_results(tmp_path: Path) -> None:
    out = tmp_path / "out"
    result = CliRunner().invoke(app, ["selftest", "--case", "invariance/kto", "--processes", "1", "--out", str(out)])
    assert result.exit_code == 0, result.output
    assert "1 of 1 passed" in result.output
    saved = json.loads((out / "conformance.json").read_text("utf-8"))
    assert saved["invariance"][0]["pass"]


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", list_cases())
def test_every_case_passes(name: str, tmp_path: Path) -> None:
    row = run_case(name, tmp_path)
    assert row["pass"], row
