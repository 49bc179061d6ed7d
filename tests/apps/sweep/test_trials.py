"""Tests of how a sweep runs its trials, with a stub in place of training."""

from __future__ import annotations

import fcntl
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import optuna
import pytest
import yaml
from optuna.storages.journal import JournalFileBackend, JournalStorage
from tests.apps.sweep.conftest import SPACE, Files

from fairlead.apps.sweep import run as run_module
from fairlead.apps.sweep import sweep
from fairlead.apps.sweep import trial as trial_module
from fairlead.errors import ConfigError, Interrupted, RunError, Terminated, TrainingError

RECORD_RESULT = run_module._record_result
Stub = Callable[..., None]


def sweep_quietly(*arguments: Any, **options: Any) -> dict[str, Any]:
    return sweep(*arguments, **options, say=lambda _: None)


def get_column(result: dict[str, Any], name: str) -> list[Any]:
    return [row[name] for row in result["trials"]]


def read_started_trials(folder: Path) -> list[int]:
    """Return the numbers of the trials for which a process was started, in order."""
    return list(map(int, (folder / "trials" / "starts.txt").read_text().split()))


def test_a_sweep_reports_the_parameters_and_outcome_of_each_trial(
    write_files: Files, tmp_path: Path, stub: Stub
) -> None:
    log_lines: list[str] = []
    stub(fail=[1], alarm=[2])
    result = sweep(*write_files(), say=log_lines.append)
    assert get_column(result, "number") == [0, 1, 2, 3]
    assert get_column(result, "state") == ["finished", "failed", "finished", "finished"]
    assert get_column(result, "run") == ["trials/000", "trials/001", "trials/002", "trials/003"]
    assert [item["optim.schedule"] in ("cosine", "linear") for item in get_column(result, "parameters")] == [True] * 4
    assert get_column(result, "seconds")[::2] == [1.5, 1.5]
    messages = get_column(result, "message")
    assert messages[1].startswith("<b>step 3</b>: no hint: {'optim.learning_rate': ")
    assert messages[::2] == ["", "alarm: length"]
    best = min((row for row in result["trials"] if row["state"] == "finished"), key=lambda row: row["value"])
    assert result["best"] == best
    assert result == json.loads((tmp_path / "sft-sweep" / "sweep.json").read_text())
    assert any(line.startswith("trial 1: failed, ") and "<b>step 3</b>: no" in line for line in log_lines)


@pytest.mark.slow
def test_a_finished_sweep_reruns_nothing_and_can_be_extended(write_files: Files, stub: Stub) -> None:
    recipe, space = write_files()
    first = sweep_quietly(recipe, space)
    folder = Path(first["folder"])
    assert sweep_quietly(recipe, space) == first
    assert read_started_trials(folder) == [0, 1, 2, 3]
    write_files(trials=6)
    more = sweep_quietly(recipe, space)
    assert more["trials"][:4] == first["trials"]
    assert read_started_trials(folder) == [0, 1, 2, 3, 4, 5]
    assert sweep_quietly(*write_files(trials=2))["trials"] == more["trials"]


@pytest.mark.slow
@pytest.mark.parametrize("sampler", ["tpe", "random"])
def test_the_same_seed_gives_the_same_trials_even_when_resumed(
    write_files: Files, tmp_path: Path, stub: Stub, sampler: str
) -> None:
    """TPE starts to use earlier results at the eleventh trial."""
    stub(steps=1)
    num_trials = 13 if sampler == "tpe" else 4
    recipe, space = write_files(sampler=sampler, trials=num_trials)
    uninterrupted = sweep_quietly(recipe, space, out=tmp_path / "whole")["trials"]
    for trials in (2, num_trials - 1, num_trials):
        write_files(sampler=sampler, trials=trials)
        resumed = sweep_quietly(recipe, space, out=tmp_path / "parts")["trials"]
        assert resumed == uninterrupted[:trials]
    write_files(sampler=sampler, trials=2, seed=1)
    other = sweep_quietly(recipe, space, out=tmp_path / "other")["trials"]
    assert all(a["parameters"] != b["parameters"] for a, b in zip(uninterrupted, other, strict=False))
    rates = [row["parameters"]["optim.learning_rate"] for row in uninterrupted]
    assert len(set(rates)) == num_trials and all(1e-5 <= rate <= 1e-1 for rate in rates)


def test_a_grid_tries_every_combination(write_files: Files, stub: Stub) -> None:
    space = {"optim.learning_rate": {"choice": [1e-3, 1e-2]}, "optim.betas": {"choice": [[0.9, 0.95], [0.9, 0.99]]}}
    result = sweep_quietly(*write_files(sampler="grid", trials=None, space=space))
    tried = [tuple(item.values()) for item in get_column(result, "parameters")]
    assert tried == [(1e-3, [0.9, 0.95]), (1e-3, [0.9, 0.99]), (1e-2, [0.9, 0.95]), (1e-2, [0.9, 0.99])]
    assert get_column(result, "value") == pytest.approx([1 / 3, 1 / 3, 4 / 3, 4 / 3])
    assert result["best"]["number"] == 0


@pytest.mark.sample("last-0.125")
@pytest.mark.parametrize(("aggregate", "value"), [("last", 1 / 8), ("mean", (1 / 7 + 1 / 8) / 2), ("best", 1 / 8)])
def test_the_metric_is_aggregated_as_configured(write_files: Files, stub: Stub, aggregate: str, value: float) -> None:
    """The loss is 1 / (1 + step) plus an offset, which is 0 at a learning rate of 1e-3."""
    stub(steps=8)
    options = {"aggregate": aggregate, "trials": 1, "space": {"optim.learning_rate": {"choice": [1e-3]}}}
    assert get_column(sweep_quietly(*write_files(**options)), "value") == [pytest.approx(value)]
    if aggregate == "best":
        recipe, space = write_files(**options, direction="maximize")
        maximized = sweep_quietly(recipe, space, out=space.parent / "upwards")
        assert get_column(maximized, "value") == [1.0]


def test_a_non_finite_metric_fails_the_trial(write_files: Files, stub: Stub) -> None:
    stub(nan=[1])
    result = sweep_quietly(*write_files())
    assert (get_column(result, "state")[1], get_column(result, "message")[1]) == ("failed", "eval/loss is not finite")


def test_an_unknown_metric_stops_the_sweep_and_suggests_the_closest_name(write_files: Files, stub: Stub) -> None:
    messages: list[str] = []
    recipe, space = write_files(metric="eval/los")
    with pytest.raises(ConfigError, match=r"has no metric 'eval/los'\nhint: did you mean 'eval/loss'\?"):
        sweep(recipe, space, say=messages.append)
    assert read_started_trials(space.parent / "sft-sweep") == [0]
    stub(slow={"000": 0.1})
    with pytest.raises(ConfigError):
        sweep(recipe, space, out=space.parent / "slow", say=messages.append)
    assert "000/metrics.jsonl has no metric 'eval/los' yet; did you mean 'eval/loss'?" in messages[-1]


@pytest.mark.sample("fail1-4-the last 4 trials have failed")
@pytest.mark.parametrize(
    ("fail", "max_failures", "message"),
    [
        ([0, 1, 2], 5, r"the first 3 trials have failed\nhint: see .*trials/NUMBER.log"),
        ([1, 2, 3, 4], 4, "the last 4 trials have failed"),
        ([2], 1, "the last trial has failed"),
    ],
)
def test_consecutive_failures_stop_the_sweep_and_the_same_command_resumes_it(
    write_files: Files, stub: Stub, fail: list[int], max_failures: int, message: str
) -> None:
    recipe, space = write_files(trials=7, max_failures=max_failures)
    stub(fail=fail)
    with pytest.raises(TrainingError, match=message):
        sweep_quietly(recipe, space)
    assert read_started_trials(space.parent / "sft-sweep")[-1] == fail[-1]
    stub()
    states = get_column(sweep_quietly(recipe, space), "state")
    assert states == ["failed" if number in fail else "finished" for number in range(7)]


def test_failures_below_the_limit_do_not_stop_the_sweep(write_files: Files, stub: Stub) -> None:
    stub(fail=[0, 1, 3, 4])
    assert get_column(sweep_quietly(*write_files(trials=6, max_failures=3)), "state").count("failed") == 4


RATES = [1e-3, 1.1e-3, 1.2e-3, 1.3e-3, 1.4e-3, 1e-1, 1.05e-3]
"""The loss of the sixth trial is about 2 higher than that of the others at every step."""
PRUNED = {
    "pruner": "median",
    "sampler": "grid",
    "trials": None,
    "space": {"optim.learning_rate": {"choice": RATES}},
}


def test_a_poor_trial_is_pruned_and_keeps_its_value(write_files: Files, stub: Stub) -> None:
    stub(steps=30, slow={"005": 0.1})
    result = sweep_quietly(*write_files(**PRUNED))
    assert get_column(result, "state") == ["finished"] * 5 + ["pruned", "finished"]
    assert get_column(result, "value")[5] == 3.0
    storage = JournalStorage(JournalFileBackend(f"{result['folder']}/journal.log"))
    reported_steps = [
        list(trial.intermediate_values) for trial in optuna.load_study(study_name="sweep", storage=storage).trials
    ]
    assert reported_steps == [[*range(30)]] * 5 + [[0]] + [[*range(30)]]
    run = Path(result["folder"]) / "trials" / "005"
    assert (run / "metrics.jsonl").read_text().count("\n") < 30 and not (run / "model").exists()


@pytest.mark.slow
def test_a_trial_pruned_before_a_kill_stays_pruned(
    write_files: Files, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    stub(steps=30, slow={"005": 0.1})
    recipe, space = write_files(**PRUNED)
    with monkeypatch.context() as killed:
        killed.setattr(
            "fairlead.apps.sweep.run._record_result",
            lambda plan, study, trial, *rest: record_or_fail(5, plan, study, trial, *rest),
        )
        with pytest.raises(OSError, match="killed"):
            sweep_quietly(recipe, space)
    folder = space.parent / "sft-sweep"
    assert get_column(json.loads((folder / "sweep.json").read_text()), "state")[5] == "unfinished"
    result = sweep_quietly(recipe, space)
    assert get_column(result, "state") == ["finished"] * 5 + ["pruned", "finished"]
    assert get_column(result, "value")[5] == 3.0
    assert read_started_trials(folder) == [0, 1, 2, 3, 4, 5, 6]


def record_or_fail(number: int, plan: Any, study: Any, trial: Any, *rest: Any) -> bool:
    if trial.number == number:
        raise OSError("killed")
    return RECORD_RESULT(plan, study, trial, *rest)


# --- signals, kills and parallel trials ----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("number", "error"), [(signal.SIGTERM, Terminated), (signal.SIGINT, Interrupted)])
def test_a_signal_stops_the_trials_cleanly_and_the_same_command_resumes_them(
    write_files: Files, tmp_path: Path, stub: Stub, number: signal.Signals, error: type[Interrupted]
) -> None:
    recipe, space = write_files(trials=3)
    folder = tmp_path / "sft-sweep"
    stub(steps=10)
    uninterrupted = sweep_quietly(recipe, space, out=tmp_path / "whole")["trials"]
    stub(steps=10, slow={"000": 0.2, "001": 0.2})

    def signal_when_two_are_running() -> None:
        while not all((folder / "trials" / f"00{n}" / "metrics.jsonl").exists() for n in (0, 1)):
            time.sleep(0.01)
        os.kill(os.getpid(), number)

    thread = threading.Thread(target=signal_when_two_are_running)
    thread.start()
    with pytest.raises(error, match=r"stopped by SIG.*\nhint: run the same command to resume the sweep") as caught:
        sweep_quietly(recipe, space, jobs=2)
    thread.join()
    assert type(caught.value) is error
    states = get_column(json.loads((folder / "sweep.json").read_text()), "state")
    assert states == ["unfinished", "unfinished"]
    logged = [(folder / "trials" / f"00{n}" / "metrics.jsonl").read_text().count("\n") for n in (0, 1)]
    assert all(0 < lines < 10 for lines in logged)
    stub(steps=10)
    assert sweep_quietly(recipe, space)["trials"] == uninterrupted
    assert read_started_trials(folder) in ([0, 1, 0, 1, 2], [1, 0, 0, 1, 2])


def test_a_trial_left_running_by_a_killed_sweep_is_waited_for(write_files: Files, tmp_path: Path, stub: Stub) -> None:
    recipe, space = write_files(trials=2)
    stub(fail=[0, 1])
    sweep_quietly(recipe, space)
    folder = tmp_path / "sft-sweep"
    write_files(trials=3)
    run = folder / "trials" / "002"
    run.mkdir()
    with (run / ".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        release = threading.Timer(0.5, lock.close)
        release.start()
        start = time.monotonic()
        stub()
        assert get_column(sweep_quietly(recipe, space), "state")[2] == "finished"
        assert time.monotonic() - start > 0.45


@pytest.mark.slow
def test_parallel_trials_divide_the_cores_between_them(
    write_files: Files, stub: Stub, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[int] = []
    original_init = trial_module.Trial.__init__

    def recording_init(self: Any, *arguments: Any) -> None:
        threads.append(arguments[-1])
        original_init(self, *arguments)

    monkeypatch.setattr(trial_module.Trial, "__init__", recording_init)
    monkeypatch.setattr("fairlead.apps.sweep.run.count_cores", lambda: 8)
    stub(slow=dict.fromkeys(("000", "001", "002", "003"), 0.1))
    recipe, space = write_files()
    messages: list[str] = []
    for jobs in (1, 4):
        sweep(recipe, space, jobs=jobs, out=space.parent / f"of-{jobs}", say=messages.append)
    assert [": optim" in line for line in messages] == [True, False] * 4 + [True] * 4 + [False] * 4
    assert threads == [8] * 4 + [2] * 4


# --- errors --------------------------------------------------------------------------------------------------------


@pytest.mark.sample("recipe0-space0-fragments0")
@pytest.mark.parametrize(
    ("recipe", "space", "fragments"),
    [
        ({"train.steps": 5}, {}, ["recipe.train.steps: 4 before, 5 now"]),
        ({}, {"space": dict(reversed(SPACE["space"].items()))}, ['keys in order: ["optim.learning_rate", "optim.sch']),
        (
            {},
            {"metric": "loss", "seed": 2},
            ['space.metric: "eval/loss" before, "loss" now', "space.seed: 0 before, 2"],
        ),
        (
            {},
            {"space": {"optim.learning_rate": {"uniform": [1e-5, 1e-1]}}},
            ["space.space.optim.learning_rate.uniform: not set before, [1e-05, 0.1] now", "optim.schedule.choice"],
        ),
    ],
)
def test_a_different_recipe_or_space_is_rejected_with_the_differences(
    write_files: Files, stub: Stub, recipe: dict[str, Any], space: dict[str, Any], fragments: list[str]
) -> None:
    before = sweep_quietly(*write_files(trials=1))
    with pytest.raises(RunError, match="contains a sweep with a different recipe or search space") as caught:
        sweep_quietly(*write_files(recipe=recipe, **space))
    assert [text for text in fragments if text not in str(caught.value)] == []
    assert "trials and max_failures may be changed" in str(caught.value)
    assert "trials: 1" not in str(caught.value)
    assert read_started_trials(Path(before["folder"])) == [0]


def test_command_line_overrides_are_part_of_the_recipe(write_files: Files, stub: Stub) -> None:
    recipe, space = write_files(trials=1)
    folder = Path(sweep_quietly(recipe, space, ["train.steps=9"])["folder"])
    assert yaml.safe_load((folder / "base.yaml").read_text())["train"]["steps"] == 9
    with pytest.raises(RunError, match=r"recipe.train.steps: 9 before, 4 now"):
        sweep_quietly(recipe, space)


def test_a_folder_with_unrelated_files_is_rejected(write_files: Files, tmp_path: Path, stub: Stub) -> None:
    (tmp_path / "taken").mkdir()
    (tmp_path / "taken" / "thesis.tex").write_text("")
    with pytest.raises(RunError, match=r"contains files that do not belong to a sweep: thesis\.tex"):
        sweep_quietly(*write_files(), out=tmp_path / "taken")
    assert [item.name for item in (tmp_path / "taken").iterdir() if item.is_file() and item.name[0] != "."] == [
        "thesis.tex"
    ]


def test_a_missing_optuna_is_reported_with_an_install_hint(
    write_files: Files, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "optuna", None)
    monkeypatch.delitem(sys.modules, "fairlead.apps.sweep.study", raising=False)
    with pytest.raises(ConfigError, match=r"a sweep needs optuna\nhint: pip install 'fairlead-align\[sweep\]'"):
        sweep_quietly(*write_files())
    assert not (tmp_path / "sft-sweep").exists()


def test_an_incomplete_journal_line_is_removed(write_files: Files, stub: Stub) -> None:
    recipe, space = write_files(trials=1)
    folder = Path(sweep_quietly(recipe, space)["folder"])
    with (folder / "journal.log").open("a") as journal:
        journal.write('{"op_code": 4, "stu')
    write_files(trials=2)
    assert get_column(sweep_quietly(recipe, space), "state") == ["finished"] * 2


def test_a_damaged_trial_is_not_the_best(write_files: Files, stub: Stub) -> None:
    first = sweep_quietly(*write_files(trials=2))
    summary = {"status": "finished", "verdict": {"result": "damaged"}}
    Path(first["folder"], first["best"]["run"], "summary.json").write_text(json.dumps(summary))
    assert sweep_quietly(*write_files(trials=2))["best"]["number"] == 1 - first["best"]["number"]
    for trial in first["trials"]:
        Path(first["folder"], trial["run"], "summary.json").write_text(json.dumps(summary))
    assert sweep_quietly(*write_files(trials=2))["best"] is None


@pytest.mark.sample("0")
@pytest.mark.parametrize("seed", range(6))
def test_after_any_edits_and_kills_a_sweep_continues_on_its_own_inputs_or_names_the_change(
    write_files: Files, tmp_path: Path, stub: Stub, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """`tests/end_to_end/test_same_run.py` checks the same property for the other commands."""
    rng = random.Random(seed)
    rows = tmp_path / "rows.jsonl"
    started_with = None

    def die(*_: Any) -> None:
        raise SystemExit

    for num_trials in range(1, 9):
        inputs = {"has_new_row": rng.random() < 0.3, "train.steps": rng.choice([3, 3, 3, 4])}
        changes = {"train.steps": inputs["train.steps"], "train.keep_checkpoints": rng.randint(1, 3)}
        files = write_files(recipe=changes, trials=num_trials)
        content = rows.read_text()
        content += content.splitlines(keepends=True)[0] * inputs["has_new_row"]
        rows.write_text(content)
        (tmp_path / ".DS_Store").write_text(str(rng.random()))
        started_with = started_with or inputs

        is_killed = rng.random() < 0.3
        monkeypatch.setattr(run_module, "_record_result", die if is_killed else RECORD_RESULT)
        if inputs != started_with:
            change = "train.steps" if inputs["train.steps"] != started_with["train.steps"] else "rows.jsonl"
            with pytest.raises(RunError, match=change):
                sweep_quietly(*files)
        elif is_killed:
            with pytest.raises(SystemExit):
                sweep_quietly(*files)
        else:
            assert get_column(sweep_quietly(*files), "state") == ["finished"] * num_trials
        assert rows.read_text() == content

    started_trials = read_started_trials(tmp_path / "sft-sweep")
    assert started_trials == sorted(set(started_trials))
