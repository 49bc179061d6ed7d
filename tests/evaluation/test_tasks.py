"""Tests of benchmark tasks, which run the real lm-evaluation-harness on a small custom task."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
from tests.evaluation.conftest import Runs

from fairlead.errors import ConfigError, RunError
from fairlead.evaluation import evaluate
from fairlead.evaluation.tasks import _parse_results, run_tasks
from fairlead.results.diagnostics.meanings import get_meaning
from fairlead.results.diagnostics.statistics import Estimate

HARNESS = Path(__file__).parents[2] / ".venv-beside/lm-eval/bin"
TASK = """\
task: likes
dataset_path: json
dataset_kwargs:
  data_files:
    test: {}
test_split: test
output_type: multiple_choice
doc_to_text: "{{{{question}}}}"
doc_to_choice: [" Yes", " {}"]
doc_to_target: 0
metric_list:
  - metric: acc
"""


@pytest.fixture
def task(tmp_path: Path) -> Path:
    rows = [{"question": f"Question: Do you like {word}?\n\nAnswer:"} for word in ("tea", "milk", "soup", "rice")]
    (tmp_path / "likes.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "likes.yaml").write_text(TASK.format(tmp_path / "likes.jsonl", "~" * 30))
    return tmp_path / "likes.yaml"


@pytest.mark.slow
@pytest.mark.skipif(not (HARNESS / "lm_eval").exists(), reason="lm-evaluation-harness is not here: make test-envs")
def test_a_policy_is_evaluated_on_a_task(
    runs: Runs, task: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{HARNESS}{os.pathsep}{os.environ['PATH']}")
    results = evaluate([runs.policy], tasks=[str(task)], task_limit=3)["policy"]
    assert results["tasks/likes/acc"]["mean"] == 1.0 and results["tasks/likes/acc"]["n"] == 3


def test_the_reference_is_also_evaluated_on_the_tasks(runs: Runs, task: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    measured: list[Path] = []

    def fake_run_tasks(folder: Path, *_: Any, **__: Any) -> dict[str, Estimate]:
        measured.append(folder)
        return {"tasks/likes/acc": Estimate(float(len(measured)), None, None, 3)}

    monkeypatch.setattr("fairlead.evaluation.policies.run_tasks", fake_run_tasks)
    monkeypatch.setitem(evaluate.__globals__, "find_harness", list)  # The function shadows its module.
    results = evaluate([runs.policy], reference=runs.reference, tasks=[str(task)])
    assert [results[name]["tasks/likes/acc"]["mean"] for name in ("reference", "policy")] == [1.0, 2.0]
    assert measured[0] != measured[1]


def test_the_output_of_a_failing_harness_is_included_in_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lm_eval").write_text("#!/bin/sh\necho 'Tasks not found: no_such_task' >&2\nexit 1\n")
    (tmp_path / "lm_eval").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    with pytest.raises(RunError, match=r"(?s)lm_eval failed on no_such_task.*Tasks not found"):
        run_tasks(tmp_path, ["no_such_task"], device="cpu")


def test_harness_results_are_parsed_into_estimates_with_intervals() -> None:
    metrics = {"alias": "x", "acc,none": 0.5, "acc_stderr,none": 0.1, "ppl,none": 3.0, "ppl_stderr,none": "N/A"}
    results = dict(_parse_results({"results": {"x": metrics}, "n-samples": {"x": {"effective": 25}}}))
    assert results == {
        "tasks/x/acc": Estimate(0.5, pytest.approx(0.2936101), pytest.approx(0.7063899), 25),  # t(24) = 2.0639
        "tasks/x/ppl": Estimate(3.0, None, None, 25),
    }
    meaning = get_meaning("tasks/x/acc")
    assert meaning is not None and meaning.text == "acc in x, by lm-evaluation-harness"


def test_a_missing_harness_or_task_file_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match=r"which is not installed\nhint: uv tool install 'lm-eval\[hf\]'"):
        run_tasks(tmp_path, ["hellaswag"], device="cpu")
    with pytest.raises(ConfigError, match=r"the task file mine\.yaml does not exist"):
        run_tasks(tmp_path, ["mine.yaml"], device="cpu")
