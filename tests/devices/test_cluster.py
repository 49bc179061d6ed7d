"""Tests for restarts across two torchrun agents on loopback, and for running under SLURM."""

import os
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from torch.distributed import HashStore

from fairlead.errors import ConfigError
from fairlead.training.launch import agree_on_attempt, refuse_plain_srun
from tests.end_to_end.launching import TORCHRUN, build_train_arguments
from tests.end_to_end.rows import ROWS, write_jsonl_rows

ROOT = Path(__file__).parents[2]
WORKER = """
import os, pathlib, signal
from fairlead.apps.cli import main
from fairlead.training.distributed import Group

def begin_step(self, step, original=Group.begin_step):
    order = pathlib.Path(__file__).with_name(f"kill-{self.rank}-{step}")
    if order.exists():
        order.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    original(self, step)

Group.begin_step = begin_step
main()
"""


def test_ranks_agree_on_a_new_attempt_in_a_store_with_old_ones():
    store, names = HashStore(), set()

    def join(rank, late):
        time.sleep(0.1 * (rank == late))
        return agree_on_attempt(store, rank, 3, 20)

    for late in range(3):
        with ThreadPoolExecutor(3) as pool:
            (name,) = set(pool.map(join, range(3), [late] * 3))
        names.add(name)
    assert len(names) == 3


def train_on_two_nodes(folder, name):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
    options = f"--nnodes 2 --max-restarts 4 --rdzv-backend c10d --rdzv-endpoint {endpoint} --local-addr 127.0.0.1"
    settings = build_train_arguments(
        "sft", folder / name, folder / "rows.jsonl", **{"train.steps": 6, "train.timeout": "90s"}
    )
    with ExitStack() as stack:
        agents = []
        for _ in range(2):
            command = [*TORCHRUN, *options.split(), folder / "worker.py", *settings]
            agents.append(stack.enter_context(subprocess.Popen(command, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"})))
            stack.callback(agents[-1].terminate)
        assert [agent.wait(250) for agent in agents] == [0, 0]
    return (folder / name / "sft" / "model" / "model.safetensors").read_bytes()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_two_nodes_survive_two_killed_workers_with_the_same_weights(tmp_path):
    write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["sft"])
    (tmp_path / "worker.py").write_text(WORKER)
    expected = train_on_two_nodes(tmp_path, "whole")
    for order in ("kill-1-2", "kill-1-4"):
        (tmp_path / order).touch()
    assert train_on_two_nodes(tmp_path, "killed") == expected
    assert not list(tmp_path.glob("kill-*"))


def test_several_srun_tasks_are_refused_unless_a_launcher_joins_them(monkeypatch):
    for name, value in {"SLURM_NTASKS": "8", "SLURM_PROCID": "0", "SLURM_NNODES": "2", "ENVIRONMENT": "BATCH"}.items():
        monkeypatch.setenv(name, value)
    refuse_plain_srun()  # The batch script itself is a single process.
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "8")
    with pytest.raises(ConfigError, match="srun --ntasks-per-node 1 torchrun --nnodes 2"):
        refuse_plain_srun()
    monkeypatch.setenv("WORLD_SIZE", "8")
    refuse_plain_srun()


def test_the_slurm_script_waits_for_the_checkpoint_before_it_requeues(tmp_path):
    mocks = {
        "srun": "trap 'sleep 0.2; echo saved; exit 143' TERM; echo $$ > pid; echo ready; "
        "for i in {1..200}; do sleep 0.05; done",
        "scancel": "kill $(cat pid)",
        "scontrol": 'echo "$@"',
    }
    for name, body in mocks.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{body}\n")
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7"}
    command = ["bash", ROOT / "examples" / "train.slurm"]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout.readline() == "ready\n"
        job.send_signal(signal.SIGUSR1)
        assert job.communicate(timeout=20)[0] == "saved\nrequeue 7\n"


def test_the_slurm_script_gives_the_last_node_to_vllm_servers(tmp_path):
    for name, body in {"srun": 'echo "$SAMPLERS $*"', "scontrol": "printf 'a\\nb\\nc\\n'"}.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{body}\n")
        (tmp_path / name).chmod(0o755)
    job = {"SERVE": "org/model", "SLURM_NNODES": "3", "SLURM_GPUS_ON_NODE": "2"}
    environment = os.environ | job | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    output = subprocess.check_output(["bash", ROOT / "examples" / "train.slurm"], env=environment, text=True)
    assert "http://c:8000,http://c:8001 --nodes 2 --ntasks 2 --exclude c torchrun --nnodes 2" in output
    assert "--nodelist c env CUDA_VISIBLE_DEVICES=1 vllm serve org/model --port 8001" in output
