"""Tests of running pipeline stages in parallel worker processes."""

import json
import os
import signal
import threading
import time
from contextlib import closing
from pathlib import Path

import psutil
import pytest
import yaml
from tests.apps.pipeline.pipelines import PIPELINE, get_statuses, with_stages, write_pairs

from fairlead.apps.pipeline import run_pipeline
from fairlead.apps.pipeline.processes import WorkerPool, find_dependencies
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.errors import DataError, FairleadError, Terminated


def read_weights(folder: Path, run: str) -> bytes:
    return (folder / run / "model" / "model.safetensors").read_bytes()


@pytest.mark.slow
def test_parallel_stages_give_the_same_results_as_sequential_stages(tmp_path: Path) -> None:
    pairs, messages = write_pairs(tmp_path / "pairs.jsonl"), list[str]()
    overrides = [f"data.path={pairs}"]
    sequential = run_pipeline(PIPELINE, overrides, folder=tmp_path / "one", say=messages.append)
    parallel = run_pipeline(PIPELINE, overrides, folder=tmp_path / "two", jobs=2, say=messages.append)
    assert list(get_statuses(parallel).items()) == list(get_statuses(sequential).items())
    for run in ("sft", "reward"):
        assert read_weights(tmp_path / "one", run) == read_weights(tmp_path / "two", run)
        assert (tmp_path / "two" / f"{run}.log").is_file()  # The stage ran in its own process.
    assert not (tmp_path / "two" / "pretrain.log").exists()  # No other stage could run at the same time.
    assert parallel["models"]["sft"]["metrics"].keys() == sequential["models"]["sft"]["metrics"].keys()
    repeated = run_pipeline(PIPELINE, overrides, folder=tmp_path / "two", jobs=2, say=messages.append)
    assert set(get_statuses(repeated).values()) == {"skipped"}


@pytest.mark.slow
def test_a_failing_stage_lets_the_others_finish_and_its_error_is_raised(tmp_path: Path) -> None:
    broken = tmp_path / "broken.jsonl"
    broken.write_text('{"prompt": "one"}\n')
    overrides = [f"data.path={write_pairs(tmp_path / 'pairs.jsonl')}", "stages.reward.train.steps=30"]
    source = with_stages(sft={"data.path": str(broken)})
    with pytest.raises(DataError, match="stage sft: ") as caught:
        run_pipeline(source, overrides, folder=tmp_path / "sums", jobs=2, say=lambda _: None)
    assert caught.value.hint
    summary = json.loads((tmp_path / "sums" / "summary.json").read_text())
    assert (summary["status"], list(summary["stages"])) == ("failed", ["prepared", "pretrain", "reward"])
    fixed = run_pipeline(PIPELINE, overrides, folder=tmp_path / "sums", jobs=2, say=lambda _: None)
    assert [name for name, status in get_statuses(fixed).items() if status == "skipped"] == [
        "prepared", "pretrain", "reward",
    ]  # fmt: skip


@pytest.mark.slow
def test_a_signal_makes_all_running_stages_save_a_checkpoint(tmp_path: Path) -> None:
    folder = tmp_path / "sums"
    source = with_stages(evaluation=None, report=None)
    overrides = [f"data.path={write_pairs(tmp_path / 'pairs.jsonl')}"]
    long = [f"stages.{run}.train.steps=100000" for run in ("sft", "reward")]

    def stop_once_both_train() -> None:
        while not all((folder / run / "metrics.jsonl").is_file() for run in ("sft", "reward")):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=stop_once_both_train, daemon=True).start()
    with pytest.raises(Terminated, match="stopped by SIGTERM"):
        run_pipeline(source, [*overrides, *long], folder=folder, jobs=2, say=lambda _: None)
    assert json.loads((folder / "summary.json").read_text())["status"] == "interrupted"
    for run in ("sft", "reward"):
        assert list((folder / run / "checkpoints").glob("step-*"))


def test_a_worker_is_reused_between_stages_and_its_death_is_reported(tmp_path: Path) -> None:
    source = {"name": "sums", "stages": dict.fromkeys(("a", "b", "c"), PIPELINE["stages"]["prepared"])}
    source["data"] = PIPELINE["data"] | {"path": str(write_pairs(tmp_path / "pairs.jsonl"))}
    (tmp_path / "pipeline.yaml").write_text(yaml.safe_dump(source))
    *stages, last = read_pipeline(source, [], tmp_path).stages
    others = {*psutil.Process().children()}
    with closing(WorkerPool(2)) as processes:
        for stage in stages:
            processes.run(stage)
            assert [*stage.folder.rglob("*.jsonl")]
        (worker,) = {*psutil.Process().children()} - others
        worker.kill()
        with pytest.raises(FairleadError, match="killed by signal 9"):
            processes.run(last)


def test_stages_that_evaluate_the_same_run_are_not_parallel(tmp_path: Path) -> None:
    evaluation = {"evaluate": ["sft"], "prompts": "${prepared}", "num_prompts": 2}
    source = with_stages(other=evaluation, third={**evaluation, "evaluate": ["pretrain"]})
    dependencies = find_dependencies(read_pipeline(source, ["data.path=x"], tmp_path).stages)
    assert {"evaluation", "report", "sft"} <= dependencies["other"]
    assert "other" not in dependencies["third"]
    assert "sft" not in dependencies["reward"]
