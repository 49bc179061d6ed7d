"""Published jobs start, fit and finish. `tests.devices.rehearsals` explains how that is tested without a GPU."""

import contextlib
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.devices.rehearsals.jobs import GB, JOBS, RTX_4090, SEVEN, SHARDED_JOBS, T4, Data
from tests.devices.rehearsals.rehearse import plan_job
from tests.devices.rehearsals.table import GUIDE, format_row

pytestmark = pytest.mark.whole_runs


def plan_in(folder, job):
    folder.mkdir(exist_ok=True)
    with contextlib.chdir(folder):
        return plan_job(job)


@pytest.mark.parametrize("name", [*JOBS, *(pytest.param(name, marks=pytest.mark.slow) for name in SHARDED_JOBS)])
def test_a_job_fits_on_its_gpu_as_the_manual_says(name, tmp_path):
    job = (JOBS | SHARDED_JOBS)[name]
    report = plan_in(tmp_path, job)
    assert report.plan.untraced is None and report.plan.peak_bytes <= report.plan.free
    assert (report.recipe.common.max_new_tokens or 0) >= job.reasoning
    assert report.uses_checkpointing == report.plan.checkpointing
    assert format_row(job, report) in GUIDE.read_text("utf-8"), "run python -m tests.devices.rehearsals.table"


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", JOBS | SHARDED_JOBS)
def test_a_job_runs_from_start_to_verdict(name):
    command = [sys.executable, "-m", "tests.devices.rehearsals", name]
    process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, encoding="utf-8")
    print(process.stdout)
    assert process.returncode == 0, process.stderr[-2500:]


@pytest.mark.slow
@pytest.mark.parametrize("is_4bit", [True, False])
def test_the_three_entry_points_give_a_job_the_same_plan(tmp_path, is_4bit):
    job = replace(JOBS["dpo-qwen3-4b"], data=Data("pairs", 200, 100, 4000), lora={"r": 8, "target_modules": SEVEN})
    job = job if is_4bit else replace(job, model="Llama-3.1-8B", machine=RTX_4090, is_4bit=False)
    settings = {"train.batch_size": 8, "data.max_length": 1024, "data.eval_fraction": 0}
    dtype = "float16" if is_4bit else "bfloat16"
    fields = {"per_device_train_batch_size": 8, "max_length": 1024, "model_init_kwargs": {"dtype": dtype}}
    first, *others = (
        plan_in(tmp_path / entry, replace(job, entry=entry, settings=fields if entry == "trl" else settings)).plan
        for entry in ("command", "loaded", "trl")
    )
    assert first.checkpointing and first.peak_bytes < (8 if is_4bit else 24) * GB
    for plan in others:
        assert (plan.parts, plan.adjusted) == (first.parts, first.adjusted)
        assert (plan.free, plan.peak_bytes) == pytest.approx((first.free, first.peak_bytes), rel=0.01)


@pytest.mark.parametrize(
    ("num_gpus", "prefix", "memory", "limit"),
    [(2, "", T4.gpu, ":"), (3, "CUDA_VISIBLE_DEVICES=0,1 ", 14.9 * GB, ", with rows of up to 1,920 tokens")],
)
@pytest.mark.slow
def test_a_job_that_needs_the_idle_gpus_prints_the_command_for_them(
    num_gpus, prefix, memory, limit, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr("fairlead.utils.devices.list_idle_gpus", lambda _: ["0", "1"])
    monkeypatch.setattr("fairlead.utils.devices.count_gpus", lambda: num_gpus)
    plan_in(tmp_path, replace(SHARDED_JOBS["lora-8b"], machine=replace(T4, gpu=memory)))
    warning, _, advice = capsys.readouterr().err.partition("hint: ")
    assert "the weights (16.2 GB)" in warning and "model.gradient_checkpointing" not in warning
    hint, command, *_ = map(str.strip, advice.splitlines())
    assert hint.startswith(f"it fits if it is sharded over 2 GPUs{limit}")
    assert command.startswith(f"{prefix}torchrun --nproc-per-node 2 -m fairlead train sft ")
    assert command.endswith("data.path=rows.jsonl train.shard=full")
