"""Tests of resuming a run from an earlier step, and of forking it."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.chaos.run_files import find_differing_files, read_run_files
from tests.end_to_end.rows import PROMPTS, ROWS, SCRATCH, build_run_settings, write_jsonl_rows

import fairlead
from fairlead.errors import CheckpointError, ConfigError, FairleadError, RunError
from fairlead.results.tracking import tree_sha256
from fairlead.run.afterwards.fork import fork, resume

REWARD = "tests.end_to_end.rows:brevity"
KEEP_CHECKPOINTS = {"model.scratch": SCRATCH, "train.save_every": 1, "train.keep_checkpoints": 9}

pytestmark = pytest.mark.whole_runs


def read_rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a finished PPO run of four steps, of which the first two belong to round 0."""
    folder = tmp_path_factory.mktemp("finished")
    data = write_jsonl_rows(folder / "rows.jsonl", PROMPTS)
    more = {**KEEP_CHECKPOINTS, "ppo.epochs": 1, "train.sample_every": 1}
    return fairlead.train(
        {"algorithm": "ppo"}, build_run_settings("ppo", folder, **more), data=data, reward=REWARD
    ).path


@pytest.fixture
def run(finished: Path, tmp_path: Path) -> Iterator[Path]:
    """Yield the finished run at its original path, and restore it from a backup after the test."""
    backup = tmp_path / "kept"
    shutil.copytree(finished, backup)
    yield finished
    shutil.rmtree(finished.parent)
    finished.parent.mkdir()
    write_jsonl_rows(finished.parent / "rows.jsonl", PROMPTS)
    shutil.copytree(backup, finished)


@pytest.mark.sample("3")
@pytest.mark.parametrize("step", [3, 2, 1])
def test_resuming_from_an_earlier_step_gives_the_same_bytes(
    run: Path, step: int, capsys: pytest.CaptureFixture[str]
) -> None:
    expected, mtime = read_run_files(run), (run / "rounds" / "001" / "round.json").stat().st_mtime_ns
    resume(run, [f"at={step}"])
    stderr = capsys.readouterr().err
    aside = run / "_replaced/before-resume-1"
    assert f"{run} goes back to step {step}; its later model is kept in {aside}\n" in stderr
    assert (aside / "model").is_dir() and not (aside / "checkpoints").exists()
    shutil.rmtree(aside.parent)
    assert f"continuing {run} after step {step} of 4" in stderr
    assert find_differing_files(read_run_files(run), expected) == []
    assert ((run / "rounds" / "001" / "round.json").stat().st_mtime_ns != mtime) == (step < 3)


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("at=7", r"has no checkpoint of step 7\nhint: there are checkpoints of steps 0, 1, 2, 3, 4;"),
        ("at=last", "at=last is not the number of a step"),
        (
            "optim.learning_rate=1",
            r"resume takes no settings that could affect the result, got optim.learning_rate\nhint: fairlead fork ",
        ),
    ],
)
def test_invalid_resume_arguments_are_rejected_and_remove_nothing(finished: Path, argument: str, message: str) -> None:
    before = read_run_files(finished)
    with pytest.raises(FairleadError, match=message):
        resume(finished, [argument])
    assert find_differing_files(read_run_files(finished), before) == []


def test_resuming_from_a_damaged_checkpoint_is_rejected(run: Path) -> None:
    (run / "checkpoints" / "step-000002" / "state.json").write_text("{}")
    with pytest.raises(RunError, match=r"step-000002/state.json does not match its checksum\nhint: there are"):
        resume(run, ["at=2"])
    assert (run / "model").is_dir()


def test_a_fork_without_changes_matches_its_parent(run: Path) -> None:
    fork(run, ["at=1"])
    forked = run.with_name("ppo-at-1")
    parent, child = read_run_files(run), read_run_files(forked)
    named = [name for name in child if name.rpartition("/")[2] in ("README.md", "recipe.yaml", "summary.json")]
    named += [name for name in child if name.startswith("findings/")]
    assert [name for name in find_differing_files(parent, child) if name not in named] == ["manifest.json"]
    manifest = json.loads((forked / "manifest.json").read_text())
    digest = tree_sha256(run / "checkpoints" / "step-000001")
    assert manifest["parent"] == {"run": str(run), "step": 1, "checkpoint": digest}
    assert manifest["name"] == "ppo-at-1"


def test_a_fork_continues_with_different_settings_and_more_steps(run: Path) -> None:
    before = read_run_files(run)
    changes = ["optim.learning_rate=0.5", "ppo.kl_coef=0.7", "train.steps=6", "run.name=bolder"]
    result = fork(run, ["at=2", *changes])
    assert find_differing_files(read_run_files(run), before) == []
    old, new = read_rows(run / "metrics.jsonl"), read_rows(result.path / "metrics.jsonl")
    assert [row["step"] for row in new] == [0, 1, 2, 3, 4, 5, 6]
    assert new[:3] == old[:3]
    assert new[3]["learning_rate"] > 100 * old[3]["learning_rate"]
    assert (old[3]["objective/kl_coef"], new[3]["objective/kl_coef"]) == (0.05, 0.7)
    assert [(result.path / "rounds" / name).is_dir() for name in ("000", "001", "002")] == [True] * 3
    with pytest.raises(RunError, match="already contains a finished run of this recipe"):
        fork(run, ["at=2", *changes])


def test_an_unfinished_fork_is_continued_by_the_same_command(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    forked = fork(run, ["at=2", "optim.learning_rate=0.01"]).path
    expected = read_run_files(forked)
    shutil.rmtree(forked / "checkpoints" / "step-000004")
    shutil.rmtree(forked / "model")
    (forked / "summary.json").unlink()
    capsys.readouterr()
    fork(run, ["at=2", "optim.learning_rate=0.01"])
    stderr = capsys.readouterr().err
    assert f"continuing {forked} after step 3 of 4" in stderr
    assert "forked" not in stderr
    assert find_differing_files(read_run_files(forked), expected) == []


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ([], r"fork needs the step to start from, at=STEP\nhint: there are checkpoints of steps 0, 1, 2, 3, 4;"),
        (["at=9"], "has no checkpoint of step 9"),
        (["at=2", "seed=1"], r"seed cannot be changed in a fork: the order of the records .*\nhint: .*model.path=RUN"),
        (["at=2", "model.scratch.hidden_size=32"], "the weights of this model"),
        (["at=2", "model.adapter.rank=2"], "model.adapter needs a saved base model"),
        (["at=2", "data.max_length=40"], "stores a position in these records"),
        (["at=2", "train.batch_size=2"], "stores a position in these records"),
        (["at=2", "optim.name=sgd"], "the state of this optimizer"),
        (["at=2", "algorithm=rloo"], "rloo|algorithm"),
        (["at=2", "train.steps=1"], r"train.steps=1 is before step 2, where the fork begins"),
        (["at=2", "ppo.value.backbone=model"], "do not match this model"),
        (["at=2", "optim.learning_rat=1"], "unknown key 'optim.learning_rat'"),
    ],
)
def test_a_fork_incompatible_with_its_checkpoint_is_rejected_and_leaves_no_files(
    finished: Path, args: list[str], message: str
) -> None:
    with pytest.raises((ConfigError, RunError, CheckpointError), match=message):
        fork(finished, args)
    assert sorted(path.name for path in finished.parent.iterdir()) == ["ppo", "rows.jsonl"]


def test_a_fork_is_rejected_if_the_data_changed(run: Path) -> None:
    write_jsonl_rows(run.parent / "rows.jsonl", PROMPTS[:-1])
    with pytest.raises(RunError, match=r"was started with different content of data.path"):
        fork(run, ["at=2"])
    assert not run.with_name("ppo-at-2").exists()


def test_the_folder_of_another_run_is_not_mistaken_for_a_fork(run: Path) -> None:
    with pytest.raises(RunError, match=r"ppo already exists, and is not a fork of .* at step"):
        fork(run, ["at=2", "run.name=ppo"])


def test_a_fork_of_an_offline_run_keeps_the_data_order(tmp_path: Path) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["sft"])
    overrides = build_run_settings("sft", tmp_path, **KEEP_CHECKPOINTS)
    long = fairlead.train({"algorithm": "sft"}, overrides | {"run.name": "long", "train.steps": 6}, data=data).path
    short = fairlead.train({"algorithm": "sft"}, overrides | {"run.name": "short", "train.steps": 4}, data=data).path
    forked = fork(short, ["at=4", "train.steps=6", "optim.schedule=constant"]).path
    tokens = [[row["tokens"] for row in read_rows(path / "metrics.jsonl") if row["step"]] for path in (forked, long)]
    assert len(tokens[0]) == 6 and tokens[0] == tokens[1]
