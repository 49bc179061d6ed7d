"""Tests of benchmarks/gpu: its formulas against hand computations and torch's FLOP counter, its error handling, and a
complete run at a tiny size on the CPU.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from benchmarks.gpu import check_stage, checks, formulas, steps
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.check_stage import CHECKS
from benchmarks.gpu.formulas import FORWARD, FULL, LORA, Shape, decode_bytes, key_value_bytes, operations
from benchmarks.gpu.inputs import Rows, build_config
from benchmarks.gpu.processes import Job, Outcome, run_job

ROOT = Path(__file__).parents[2]
SHAPE = Shape(num_layers=2, hidden_size=4, num_heads=2, num_key_value_heads=1, intermediate_size=8, vocab_size=10)


# --- formulas ------------------------------------------------------------------------------------------------------


def test_weight_counts_match_a_llama() -> None:
    """A layer has 4x4 query and output matrices, 4x2 key and value matrices, three 4x8 matrices and two norms of 4."""
    assert SHAPE.layer_weights == 2 * (48 + 96)
    assert SHAPE.head_weights == 40
    assert SHAPE.parameters == 288 + 5 * 4 + 40


@pytest.mark.parametrize(
    ("mode", "expected"),
    [
        (FORWARD, 2 * (288 * 3 + 40 * 2) + 4 * 2 * 4 * 6),
        (LORA, 4 * (288 * 3 + 40 * 2) + 12 * 2 * 4 * 6),
        (FULL, 6 * (288 * 3 + 40 * 2) + 12 * 2 * 4 * 6),
    ],
)
def test_flops_are_2_4_or_6_per_weight_and_token_plus_attention(mode: str, expected: int) -> None:
    """One row has 3 tokens, 2 of which need logits, so attention covers 1 + 2 + 3 pairs."""
    assert operations(SHAPE, tokens=3, counted=2, pairs=formulas.causal_pairs(3), mode=mode) == expected


@pytest.mark.parametrize("mode", [FORWARD, FULL])
def test_flops_match_the_torch_flop_counter(mode: str) -> None:
    """Eager attention multiplies every token with every other token."""
    from torch.utils.flop_counter import FlopCounterMode
    from transformers import LlamaForCausalLM

    shape, length = formulas.SHAPES["tiny"], 16
    model_config = build_config(shape)
    model_config._attn_implementation = "eager"
    model = LlamaForCausalLM(model_config)
    ids = torch.randint(3, shape.vocab_size, (1, length))
    with FlopCounterMode(display=False) as counter:
        logits = model(ids, use_cache=False).logits
        if mode == FULL:
            logits.sum().backward()
    expected = operations(shape, tokens=length, counted=length, pairs=length * length, mode=mode)
    assert counter.get_total_flops() == expected


def test_decoding_reads_the_weights_once_per_step_and_the_cache_of_active_rows() -> None:
    """The prompts have 3 and 5 tokens, and the responses 4 and 2. After the first token, the longer response takes
    three steps that attend to 4, 5 and 6 tokens. The shorter one takes one step that attends to 6.
    """
    assert decode_bytes(weights=100, key_value=2, prompts=[3, 5], responses=[4, 2]) == 3 * 100 + 2 * (4 + 5 + 6 + 6)
    assert key_value_bytes(SHAPE, itemsize=2) == 2 * 2 * 1 * 2 * 2


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("NVIDIA H100 80GB HBM3", (989.4e12, 3.35e12)),
        ("NVIDIA H100 PCIe", (756e12, 2e12)),
        ("NVIDIA H200", (989.4e12, 4.8e12)),
        ("NVIDIA Tomorrow", None),
    ],
)
def test_nominal_limits_are_looked_up_by_device_name(name: str, expected: tuple[float, float] | None) -> None:
    assert formulas.nominal(name) == (None if expected is None else pytest.approx(expected))


# --- results -------------------------------------------------------------------------------------------------------


@pytest.fixture
def bench(tmp_path):
    return Bench(tmp_path, tmp_path, "cpu", "model", None, {"trl": "a", "unsloth": "b"}, num_processes=1, seconds=60)


def test_a_step_is_compared_with_the_fastest_peer_that_has_run(bench):
    rows = Rows("", "", "", [(10, 90)] * 16)
    limits = {"operations": {"measured": 1e15}}
    results = {"fairlead": {"step_ms": 10.0}, "trl": {"step_ms": 40.0}, "unsloth": {"step_ms": 25.0}}
    comparison = steps._compare(bench, steps.CASES["sft 1B"], results, rows, limits)
    assert (comparison["fastest_peer"], comparison["speed_ratio"]) == ("unsloth", 2.5)
    needed = 4 * (973_078_528 * 1600 + 262_668_288 * 1440) + 12 * 16 * 2048 * 16 * 5050
    assert comparison["share_of_matmul_rate"] == round(needed / 0.01 / 1e15, 3)

    results["unsloth"] = {"failure": "out of memory"}
    assert steps._compare(bench, steps.CASES["dpo 1B"], results, rows, limits)["speed_ratio"] == 4.0


# --- when things fail ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("step_ms", "allocated_gb", "is_close"), [(30.0, 7.0, True), (60.0, 9.0, False)])
def test_a_recipe_is_compared_with_its_plan_and_extrapolated(step_ms, allocated_gb, is_close):
    from benchmarks.gpu.recipes import WAVES, compare_with_plan

    plan = {"step_seconds": [0.01, 0.05], "peak_bytes": 6.7e9}
    result = compare_with_plan(WAVES[0][-1], {"step_ms": step_ms, "allocated_gb": allocated_gb}, plan)
    assert result["is_time_in_range"] is is_close and result["is_memory_close"] is is_close
    assert result["extrapolated_minutes"] == step_ms / 6  # The recipe has 10,000 steps.


def test_a_failed_or_skipped_check_does_not_stop_the_others(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def raises(_: checks.Place) -> Iterator[Any]:
        yield checks.Found("first", 1.0, 2.0)
        raise RuntimeError("no kernel\nmore")

    def others(_: checks.Place) -> Iterator[Any]:
        yield checks.Skipped("flash", "needs CUDA")
        yield checks.Found("too much", 3.0, 2.0)
        yield checks.Found("no number", float("nan"), 2.0)

    monkeypatch.setattr(checks, "find", {"masks": raises, "head": others}.__getitem__)
    job = {"device": "cpu", "work": str(tmp_path), "names": ["masks", "head"]}
    results = [result["check"] for result in checks.run(job) if "check" in result]
    assert [(result["case"], result["status"]) for result in results] == [
        ("first", "passed"),
        ("", "failed"),
        ("flash", "skipped"),
        ("too much", "failed"),
        ("no number", "failed"),
    ]
    assert results[1]["reason"] == "RuntimeError: no kernel"
    assert results[2]["reason"] == "needs CUDA"


def test_every_listed_check_can_be_found() -> None:
    assert all(callable(checks.find(name)) for name in CHECKS)


def script_checks(monkeypatch, tmp_path, answers):
    """Let each process of the checks write the next of ``answers``, and return the names that each was given."""
    requests = []

    def run(_, job):
        messages, failure = answers[len(requests)]
        requests.append(job.commands[0][5:])
        (tmp_path / "messages.jsonl").write_text("".join(json.dumps(each) + "\n" for each in messages) + '{"half')
        return Outcome(tmp_path, 1.0, failure)

    monkeypatch.setattr(check_stage, "run_job", run)
    return requests


def test_checks_after_a_crash_run_in_a_new_process(bench, monkeypatch, tmp_path):
    passed = {"check": {"check": "masks", "case": "", "status": "passed", "measured": 0.0, "bound": 0.0}}
    first = [{"begins": "masks"}, passed, {"done": "masks"}, {"begins": "forest"}]
    answers = [(first, "ended with status -11"), ([{"begins": "head"}, {"done": "head"}], None)]
    requests = script_checks(monkeypatch, tmp_path, answers)
    results = list(check_stage.run_checks(bench, ["masks", "forest", "head"]))
    assert requests == [["masks", "forest", "head"], ["head"]]
    assert [(each["check"], each["status"]) for each in results] == [("masks", "passed"), ("forest", "failed")]
    assert results[1]["reason"] == "ended with status -11"


def test_all_checks_fail_with_the_reason_if_none_can_start(bench, monkeypatch, tmp_path):
    script_checks(monkeypatch, tmp_path, [([], "No module named 'peft'")])
    results = check_stage.run_checks(bench, ["masks", "forest", "head"])
    assert [each["reason"] for each in results] == ["No module named 'peft'"] * 3


@pytest.mark.parametrize(
    ("code", "seconds", "failure"),
    [
        ("import sys; sys.exit('memory is full')", 60, "ended with status 1: memory is full"),
        ("import time; time.sleep(600)", 1, "stopped after 1 s"),
    ],
)
def test_a_job_ends_with_the_reason_of_its_first_failure(bench, code, seconds, failure):
    commands = [[sys.executable, "-c", each] for each in (code, "open('later', 'w')")]
    outcome = run_job(bench, Job("job", commands, seconds))
    assert outcome.failure == failure and not (outcome.folder / "later").exists()


# --- end to end ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("stage", ["checks", "runs", "steps", "decoding", "commands", "recipes"])
def test_each_stage_can_be_rehearsed_on_the_cpu(stage, tmp_path):
    rows = [{"prompt": f"What is {n} + 1?", "chosen": f"It is {n + 1}.", "rejected": "No idea."} for n in range(48)]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    out = tmp_path / "results" / "gpu.json"
    arguments = ["--out", out, "--pairs", tmp_path / "pairs.jsonl", "--only", stage, "--cases", "sft 135M", "dpo 1B"]
    command = [sys.executable, "-m", "benchmarks.gpu", *arguments, "--device", "cpu", "--rehearse", "--minutes", "35"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr[-4000:]

    results = json.loads(out.read_text())
    assert results[stage] and results["limits"]["operations"]["measured"] > 0
    if stage == "checks":
        assert {check["check"] for check in results["checks"]} == set(CHECKS)
    for case in results["steps"]:
        assert case["toolkits"]["fairlead"]["share_of_weights_trained"] == 1
    if stage == "recipes":
        assert [len(case["planned_step_ms"]) for case in results["recipes"]] == [2] * 10

        # A second run finds every case finished, and keeps its figures.
        subprocess.run(command, cwd=ROOT, check=True)
        assert json.loads(out.read_text())["recipes"] == results["recipes"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_check_for_two_gpus_passes_over_gloo(tmp_path):
    from benchmarks.gpu import check_sharding

    results = list(check_sharding.compare_runs(checks.Place("cpu", tmp_path)))
    assert [each.case for each in results if each.measured <= each.bound] == list(check_sharding.CASES)
