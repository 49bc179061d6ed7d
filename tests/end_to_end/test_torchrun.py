"""Distributed runs started with torchrun and accelerate, including a killed rank and two nodes."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file
from tests.end_to_end.launching import TORCHRUN, build_train_arguments
from tests.end_to_end.rows import ROWS, write_jsonl_rows
from tests.end_to_end.runs import read_metrics, read_outputs

pytestmark = pytest.mark.slow

KILL_ONCE_SCRIPT = '''
import os, signal
from tests.end_to_end.rows import brevity

def score(outputs, topic=None, **columns):
    """Kills the second rank in the second round, once."""
    marker = os.environ["MARKER"]
    if os.environ["RANK"] == "1" and os.path.exists(os.environ["REACHED"]) and not os.path.exists(marker):
        open(marker, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    return brevity(outputs, topic)
'''


def launch(*command: str, **environment: str) -> subprocess.CompletedProcess[str]:
    root = str(Path(__file__).parents[2])
    paths = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH"), environment.pop("PYTHONPATH", "")]))
    return subprocess.run(
        command, capture_output=True, text=True, timeout=400, env={**os.environ, "PYTHONPATH": paths, **environment}
    )


def test_torchrun_restarts_a_killed_rank_and_the_run_resumes_bit_for_bit(tmp_path: Path) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["ppo"])
    (tmp_path / "killing.py").write_text(KILL_ONCE_SCRIPT)

    def train(name: str, marker: Path) -> subprocess.CompletedProcess[str]:
        args = build_train_arguments("ppo", tmp_path / name, data, **{"ppo.reward": "killing:score"})
        return launch(
            *(*TORCHRUN, "--standalone", "--nproc-per-node", "2", "--max-restarts", "1", "-m", "fairlead", *args),
            PYTHONPATH=str(tmp_path),
            MARKER=str(marker),
            REACHED=str(tmp_path / name / "ppo" / "rounds" / "000" / "round.json"),
        )

    (tmp_path / "known").touch()
    uninterrupted, killed = train("whole", tmp_path / "known"), train("killed", tmp_path / "marker")
    assert uninterrupted.returncode == 0, uninterrupted.stderr
    assert killed.returncode == 0, killed.stderr
    assert (tmp_path / "marker").exists() and "died without an error message" in killed.stderr
    assert uninterrupted.stdout.count("finished after 4 steps") == 1
    expected, actual = read_outputs(tmp_path / "whole" / "ppo"), read_outputs(tmp_path / "killed" / "ppo")
    assert expected.keys() == actual.keys()
    assert [name for name in expected if expected[name] != actual[name]] == []


def test_two_nodes_give_the_same_metrics_as_one_process(tmp_path: Path) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["dpo"])
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    args = build_train_arguments("dpo", tmp_path / "two", data)
    common = ("--nnodes", "2", "--nproc-per-node", "1", "--rdzv-backend", "c10d", "--rdzv-id", "fairlead-test")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([os.getcwd(), os.environ.get("PYTHONPATH", "")])}
    nodes = [
        subprocess.Popen(
            [
                *(*TORCHRUN, *common, "--rdzv-endpoint", f"127.0.0.1:{port}", "--local-addr", f"127.0.0.{node + 1}"),
                *("-m", "fairlead", *args),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment,
        )
        for node in range(2)
    ]
    outputs = [node.communicate(timeout=400) for node in nodes]
    assert [node.returncode for node in nodes] == [0, 0], outputs
    single = launch(sys.executable, "-m", "fairlead", *build_train_arguments("dpo", tmp_path / "one", data))
    assert single.returncode == 0, single.stderr
    for actual, expected in zip(
        read_metrics(tmp_path / "two" / "dpo"), read_metrics(tmp_path / "one" / "dpo"), strict=True
    ):
        assert actual == pytest.approx(expected, rel=1e-3, abs=1e-5, nan_ok=True)


def test_accelerate_can_launch_a_run(tmp_path: Path) -> None:
    data = write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["sft"])
    launcher = (sys.executable, "-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes", "2")
    process = launch(*launcher, "--module", "fairlead", *build_train_arguments("sft", tmp_path, data))
    assert process.returncode == 0, process.stderr
    checkpoint = max((tmp_path / "sft" / "checkpoints").iterdir())
    assert json.loads((checkpoint / "manifest.json").read_text())["ranks"] == 2
    assert load_file(tmp_path / "sft" / "model" / "model.safetensors")
