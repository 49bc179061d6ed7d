"""Tests of benchmarks/gpu: its formulas against hand computations and torch's FLOP counter, its error handling, and a
complete run at a tiny size on the CPU.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from benchmarks.gpu import __main__ as command
from benchmarks.gpu import checks, formulas, real
from benchmarks.gpu.formulas import FORWARD, FULL, LORA, Shape, decode_bytes, key_value_bytes, operations
from benchmarks.gpu.plan import CHECKS, STAGES, planned
from benchmarks.gpu.processes import Waiting
from benchmarks.gpu.results import Case, bandwidth, lines, rates, reached, table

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
    from benchmarks.gpu.sizes import SIZES, config
    from torch.utils.flop_counter import FlopCounterMode
    from transformers import LlamaForCausalLM

    shape, length = SIZES["tiny"].shape, 16
    model_config = config(shape, 64)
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


def test_utilisation_is_reported_only_for_known_limits() -> None:
    case = Case("x")
    rates(case, {"measured": 800e12, "nominal": 1000e12}, 400e12, ", update")
    bandwidth(case, {"measured": 2e12, "nominal": None}, 1e12)
    assert [(figure["metric"], figure["value"]) for figure in case.figures] == [
        ("operations a second, update", 400.0),
        ("% of the measured matrix rate, update", 50.0),
        ("% of the nominal matrix rate, update", 40.0),
        ("bytes a second", 1.0),
        ("% of the measured bandwidth", 50.0),
    ]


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


def test_result_lines_contain_ratios_over_repeats_and_whether_the_losses_agree() -> None:
    repeats = [Case("sft", losses=[10.0, 9.0]) for _ in range(2)]
    for case, speed in zip(repeats, (20.0, 30.0), strict=True):
        case.add("tokens a second", "1/s", speed)
        case.add("milliseconds", "ms", 2.0, peer=4.0, peer_name="plain", agree=True)
    peer_results = [{"figures": {"tokens a second": 10.0}, "losses": [10.0, 9.09], "peer_name": "TRL"}] * 2
    speed, time = lines(repeats, peer_results)
    assert (speed["ours"], speed["peer"], speed["ratio"]) == (25.0, 10.0, 2.5)
    assert (speed["ratio_low"], speed["ratio_high"], speed["repeats"]) == (2.0, 3.0, 2)
    assert speed["losses_differ_by"] == pytest.approx(0.0099, abs=1e-5)
    assert speed["agree"] is True
    assert (time["ratio"], time["peer_name"], time["agree"]) == (0.5, "plain", True)
    alone = lines(repeats, [])[0]
    assert (alone["ours"], alone["peer"], alone["ratio"], alone["agree"]) == (25.0, None, None, None)


def test_each_case_reports_its_utilisation_of_the_measured_limits() -> None:
    case = Case("ppo")
    rates(case, {"measured": 800e12, "nominal": 1000e12}, 400e12, ", update")
    bandwidth(case, {"measured": 4e12, "nominal": 5e12}, 1e12, ", sampling")
    assert reached(lines([case], [])) == {
        "ppo": {"% of the measured matrix rate, update": 50.0, "% of the measured bandwidth, sampling": 25.0}
    }


def test_a_peer_that_measured_nothing_has_no_ratio() -> None:
    case = Case("head")
    case.add("memory", "GB", 1.0, peer=0.0, peer_name="plain")
    (line,) = lines([case], [])
    assert (line["peer"], line["ratio"], line["ratio_low"]) == (0.0, None, None)
    assert "-  plain" in table([line])


def test_stages_are_planned_in_order_and_8b_trains_only_adapters() -> None:
    stages = list(planned(STAGES, "1B", ["full", "lora"]))
    assert next(stage for stage, _ in stages) == "checks"
    assert [mode for stage, mode in stages if stage == "sft"] == ["full", "lora"]
    assert [mode for stage, mode in stages if stage == "reward"] == ["full"]
    assert {mode for _, mode in planned(STAGES, "8B", ["full", "lora"])} == {"", "lora"}
    assert list(planned(["head", "dpo"], "1B", ["lora"])) == [("dpo", "lora"), ("head", "")]


def test_a_split_model_is_joined_only_if_all_parts_are_present(tmp_path: Path) -> None:
    file = tmp_path / "model.Q4_1.gguf"
    file.write_bytes(bytes(range(256)) * 10)
    parts = real.split(file, tmp_path / "parts", size=200)
    assert len(parts) == 13 and max(part.stat().st_size for part in parts) == 200
    assert real.joined(tmp_path / "parts", tmp_path / "joined").read_bytes() == file.read_bytes()
    parts[4].unlink()
    with pytest.raises(FileNotFoundError, match="holds 12 parts of SmolLM2-135M: write them with"):
        real.joined(tmp_path / "parts", tmp_path / "joined")
    with pytest.raises(FileNotFoundError, match="holds 0 parts"):
        real.joined(tmp_path / "nowhere", tmp_path / "joined")


# --- when things fail ----------------------------------------------------------------------------------------------


def test_a_failed_or_skipped_check_does_not_stop_the_others(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def raises(_: checks.Place) -> Iterator[Any]:
        yield checks.Found("first", 1.0, 2.0)
        raise RuntimeError("no kernel\nmore")

    def others(_: checks.Place) -> Iterator[Any]:
        yield checks.Skipped("flash", "flash-attn is not installed")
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
    assert results[2]["reason"] == "flash-attn is not installed"


def test_every_listed_check_can_be_found() -> None:
    assert all(callable(checks.find(name)) for name in CHECKS)


def _make_scripted_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: list[list[dict[str, Any]]]
) -> command.Run:
    """Return a run whose subprocesses give the scripted answers."""
    arguments = argparse.Namespace(checks=["masks", "forest", "head"], minutes=8, out=tmp_path / "out.json")
    requests: list[list[str]] = []

    def ask(_: Any, stage: str, mode: str = "", *, names: list[str]) -> list[dict[str, Any]]:
        requests.append(names)
        return answers[len(requests) - 1]

    monkeypatch.setattr(command.Run, "ask", ask)
    run = command.Run(arguments, tmp_path, None, None)  # pyright: ignore[reportArgumentType]
    run.took["asked"] = requests  # pyright: ignore[reportArgumentType]
    return run


def test_checks_after_a_crash_run_in_a_new_process(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    passed = {"check": {"check": "masks", "case": "", "status": "passed", "measured": 0.0, "bound": 0.0}}
    first = [{"begins": "masks"}, passed, {"done": "masks"}, {"begins": "forest"}, {"failed": "ended with status -11"}]
    run = _make_scripted_run(tmp_path, monkeypatch, [first, [{"begins": "head"}, {"done": "head"}]])
    command.check(run)
    assert run.took["asked"] == [["masks", "forest", "head"], ["head"]]
    assert [(item["check"], item["status"]) for item in run.checks] == [("masks", "passed"), ("forest", "failed")]
    assert run.checks[1]["reason"] == "ended with status -11"


def test_all_checks_fail_with_the_reason_if_none_can_start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    run = _make_scripted_run(tmp_path, monkeypatch, [[{"failed": "No module named 'peft'"}]])
    command.check(run)
    assert [item["reason"] for item in run.checks] == ["No module named 'peft'"] * 3


def _start_process(tmp_path: Path, code: str) -> Waiting:
    return Waiting(tmp_path, [sys.executable, "-c", code], {})


def test_results_written_before_a_process_exits_are_kept(tmp_path: Path) -> None:
    code = (
        "import json, sys\njob = json.load(sys.stdin)\n"
        "open(job['out'], 'a').write(json.dumps({'name': job['stage']}) + chr(10) + '{\"half')\n"
        "sys.exit('memory is full')"
    )
    results = _start_process(tmp_path, code).ask({"stage": "sft"}, 60)
    assert results == [{"name": "sft"}, {"failed": "ended with status 1: memory is full"}]


def test_a_process_that_takes_too_long_is_stopped(tmp_path: Path) -> None:
    results = _start_process(tmp_path, "import sys, time\nsys.stdin.read()\ntime.sleep(600)").ask({}, 1)
    assert results == [{"failed": "stopped after 1 s"}]


def test_a_missing_peer_interpreter_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "PEERS", Path("/nowhere"))
    monkeypatch.setattr(command.importlib.util, "find_spec", lambda _: None)
    python, reason = command.peer_python("auto")
    assert python is None
    assert "trl is not importable" in reason
    assert command.peer_python("/usr/bin/python3") == ("/usr/bin/python3", "")


# --- end to end ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_whole_benchmark_runs_at_a_tiny_size_on_the_cpu(tmp_path: Path) -> None:
    out = tmp_path / "results" / "gpu.json"
    arguments = ["--out", str(out), "--device", "cpu", "--size", "tiny", "--peer-python", "none", "--minutes", "12"]
    process = subprocess.run(
        [sys.executable, "-m", "benchmarks.gpu", *arguments, "--seconds", "0.2"],
        cwd=ROOT,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stderr[-4000:]
    results = json.loads(out.read_text())
    assert {"command", "commit", "date", "hardware", "versions", "cases"} <= set(results)
    assert results["troubles"] == [{"what": "peers", "reason": "--peer-python none"}]
    assert results["limits"]["operations"]["measured"] > 0
    assert results["limits"]["bytes"]["nominal"] is None
    stages = {case["case"].partition(",")[0] for case in results["cases"]}
    assert stages == {*STAGES, real.NAME} - {"checks", "real"}
    (response,) = (case["notes"]["answer"] for case in results["cases"] if case["case"] == f"{real.NAME}, an answer")
    assert "Paris" in response
    keys = {"case", "metric", "unit", "ours", "peer", "peer_name", "ratio", "ratio_low", "ratio_high"}
    assert all(keys | {"repeats", "agree"} <= set(case) for case in results["cases"])
    assert all(case["ours"] >= 0 for case in results["cases"])
    assert {check["check"] for check in results["checks"]} == set(CHECKS)
    assert {check["status"] for check in results["checks"]} == {"passed", "skipped"}
    for check in results["checks"]:
        if check["status"] == "skipped":
            assert check["reason"].startswith(("needs CUDA", "bitsandbytes is not installed"))
        else:
            assert check["measured"] <= check["bound"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_check_for_two_gpus_passes_over_gloo(tmp_path):
    from benchmarks.gpu import check_sharding

    results = list(check_sharding.compare_runs(checks.Place("cpu", tmp_path)))
    assert [each.case for each in results if each.measured <= each.bound] == list(check_sharding.CASES)
