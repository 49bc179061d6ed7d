"""Starts a job through its entry point, in the working directory, and reports what it would need at full size."""

import json
import sys
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path

import datasets
import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

import fairlead
from fairlead import trl
from fairlead.apps import cli
from fairlead.config import Recipe
from fairlead.models import image_inputs
from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.run.loading import disk, length_limit, preparation
from fairlead.run.loading.memory_planner import MemoryPlanner
from fairlead.run.loop.callbacks import Callbacks
from fairlead.run.memory import sizes
from fairlead.run.memory.plan import Plan
from fairlead.utils import system
from tests.devices.rehearsals import models
from tests.devices.rehearsals.machine import imitate
from tests.devices.rehearsals.rows import write_rows
from tests.ranks import launch_ranks
from tests.rollout.vllm.fake_vllm import FakeVllm

NUM_STEPS = 2
PLANNERS = deque(maxlen=1)
PLANNED_ROWS = 200
"""A plan without a run reads this many rows, but is told their real number."""
CUDA_HOST_BYTES = 2 * 10**9
"""An allowance for the libraries that a CUDA build of torch loads."""


@dataclass
class Report:
    """Only the first three fields are set if the job was only planned."""

    recipe: Recipe
    plan: Plan
    uses_checkpointing: bool
    trained_share: float = 0.0
    fallbacks: dict = field(default_factory=dict)
    ram: int = 0
    disk: int = 0
    summary: dict = field(default_factory=dict)


class Planned(BaseException):
    """Ends a run once its settings are final."""


def grade(completions, answer, **_):
    return [
        float(completion[0]["content"].endswith(each)) for completion, each in zip(completions, answer, strict=True)
    ]


def start(job, device, patch):
    half = torch.bfloat16 if job.machine.has_bfloat16 else torch.float16
    quantization = None
    if job.is_4bit:
        quantization = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=half
        )
    settings = job.settings | {"model.device": device}
    if job.entry == "command":
        settings |= {"model.path": "model", "data.path": "rows.jsonl"} | (
            {"model.quantize": "4bit"} if job.is_4bit else {}
        )
        patch.setattr(
            sys,
            "argv",
            [
                "fairlead",
                "train",
                job.recipe,
                *(f"{key}={'null' if value is None else value}" for key, value in settings.items()),
            ],
        )
        try:
            cli.main()
        except SystemExit as stop:
            assert not stop.code
    elif job.entry == "loaded":
        model = transformers.AutoModelForCausalLM.from_pretrained(
            "model", dtype=half, device_map={"": device}, quantization_config=quantization
        )
        if job.lora:
            with hide_spurious_warnings():
                model = get_peft_model(model, LoraConfig(**job.lora))
        fairlead.train(job.recipe, settings, model=model, data="rows.jsonl")
    else:
        rows = datasets.Dataset.from_list(list(map(json.loads, Path("rows.jsonl").read_bytes().splitlines())))
        arguments = getattr(trl, f"{job.recipe.upper()}Config")("out", use_cpu=True, **job.settings)
        options = {"reward_funcs": grade} if job.recipe == "grpo" else {}
        getattr(trl, f"{job.recipe.upper()}Trainer")(
            "model",
            args=arguments,
            train_dataset=rows,
            peft_config=LoraConfig(**job.lora),
            quantization_config=quantization,
            **options,
        ).train()


def set_up(job, patch, num_rows):
    patch.setenv("XDG_CACHE_HOME", str(Path("cache").absolute()))
    models.save_model(job.model, "model")
    if job.reward_model == "adapter":
        models.save_reward_adapter("model", "reward")
    elif job.reward_model:
        models.save_model(job.reward_model, "reward", is_classifier=True)
    write_rows(job.data, num_rows)
    # Whether responses end in time is a property of the published weights.
    patch.setattr(
        length_limit, "_measure_endings", lambda stage: (float(stage.settings.max_new_tokens > job.reasoning), True)
    )
    if job.has_servers:
        patch.setenv("SAMPLERS", FakeVllm("model/shrunken").url)
    if job.machine.num_gpus > 1:
        forecast = preparation.forecast
        num_ranks = {"num_ranks": job.machine.num_gpus}
        patch.setattr(preparation, "forecast", lambda *args, **kwargs: forecast(*args, **kwargs | num_ranks))

    apply = MemoryPlanner.apply
    patch.setattr(MemoryPlanner, "apply", lambda planner, stage: PLANNERS.append(planner) or apply(planner, stage))
    return imitate(job.machine, patch)


def run_on_machine(job, work):
    if job.machine.num_gpus == 1:
        return work()
    first, second = launch_ranks(2, Path("ranks"), work)
    assert not isinstance(first, str) and not isinstance(second, str), (first, second)
    return first


def read_plan(stage):
    _, plan = PLANNERS[0].forecast(stage.recipe, stage.renderer)
    assert plan is not None, stage.models.fast_paths.as_dict()["memory_trace"]
    return Report(stage.recipe, plan, stage.models.uses_checkpointing)


def plan_job(job):
    def stop(stage, *_, **__):
        raise Planned(read_plan(stage))

    def work():
        with pytest.raises(Planned) as ending:
            start(job, "cpu", patch)
        return ending.value.args[0]

    with pytest.MonkeyPatch.context() as patch:
        set_up(job, patch, PLANNED_ROWS)
        patch.setattr(preparation, "count_rows", lambda *_: job.data.rows)
        patch.setattr("fairlead.run.train.plan_training", stop)
        return run_on_machine(job, work)


def rehearse(job, device, num_rows=None):
    stages = []
    after_step = Callbacks.after_step

    def stop_early(callbacks, progress):
        after_step(callbacks, progress)
        callbacks.has_stopped = progress.step >= NUM_STEPS

    def work():
        start(job, device, patch)
        return build_report(*stages[0], usage) if stages else None  # Only the first rank forecasts the disk.

    with pytest.MonkeyPatch.context() as patch:
        usage = set_up(job, patch, num_rows or job.data.rows)
        patch.setattr(Callbacks, "after_step", stop_early)
        patch.setattr(
            "fairlead.run.train.describe_disk", lambda stage: stages.append((stage, estimate_disk(job, stage))) or []
        )
        return run_on_machine(job, work)


def build_report(stage, run_bytes, usage):
    report = read_plan(stage)
    counts = stage.counts["train"]
    report.trained_share = counts["kept"] / (counts["kept"] + sum(counts["dropped"].values()))
    report.fallbacks = {
        name: path["reason"] for name, path in stage.models.fast_paths.as_dict().items() if not path["used"]
    }
    report.summary = json.loads((stage.folder / "summary.json").read_text("utf-8"))
    totals = sizes.total(report.plan.parts)
    checkpoint = totals["gradients"] + totals["optimizer"]  # It is copied to the host while it is written.
    features = image_inputs.CACHE_BYTES if stage.models.images else 0
    report.ram = (
        system.read_peak_memory() + CUDA_HOST_BYTES + max(usage.on_host, checkpoint + features + report.plan.rollouts)
    )
    written = sum(path.stat().st_size for path in Path().rglob("*") if path.is_file())
    report.disk = written + sum(usage.downloads.values()) + run_bytes
    return report


def estimate_disk(job, stage):
    """Return the run's own forecast, for the weights of the published model."""
    totals = sizes.total(read_plan(stage).plan.parts)
    num_shares = 1 if stage.models.is_peft else job.machine.num_gpus
    trained = num_shares * totals["gradients"]
    return disk.count_run_bytes(stage, trained, num_shares * totals["optimizer"], trained) + disk.estimate_image_bytes(
        stage
    )
