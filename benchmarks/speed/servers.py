"""Trains the sentiment task in two processes: with the built-in sampler, with a vLLM server, and sampling ahead.

    FAIRLEAD_DATA=FOLDER make bench NAME=servers

The server is that of vLLM's CPU build, unmodified and on loopback. GRPO trains all weights of distilgpt2, which
the server reloads in each round. The share of waiting is the time from asking for a round's responses until they are
there, including the transfer of the weights.
"""

from __future__ import annotations

import argparse
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.speed.imdb import GPT2, draw_prompts

from fairlead.data.sources.write import write_jsonl
from fairlead.utils.web import WebError, send_request

ROOT = results_file.BENCHMARKS.parent
SERVER = (ROOT / ".venv-vllm" / "bin" / "python", "-m", "vllm.entrypoints.openai.api_server")
"""This is the server that `vllm serve` starts. That command fails in the CPU build, whose package has another name."""
SERVER_VARIABLES = {
    "VLLM_SERVER_DEV_MODE": "1",
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "OMP_NUM_THREADS": "1",
}
NUM_PROMPTS = 100
SETTINGS = (
    *(f"model.path={GPT2}", "data.path=train.jsonl", "data.eval_path=test.jsonl", "data.template=plain"),
    *("grpo.reward=benchmarks.common.rewards:sentiment", "grpo.max_new_tokens=12", "grpo.num_eval_prompts=256"),
    *("train.steps=24", "train.eval_every=24", "train.check_prompts=0"),
)


@contextmanager
def serve(model: str, *options: str) -> Iterator[str]:
    """Run `vllm serve` on a free port, and yield its URL once it is ready."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [
        *SERVER,
        f"--model={model}",
        "--host=127.0.0.1",
        f"--port={port}",
        "--dtype=float32",
        "--max-model-len=768",
    ]
    command += ["--enforce-eager", "--logprobs-mode=processed_logprobs", "--disable-uvicorn-access-log", *options]
    server = subprocess.Popen(command, env=os.environ | SERVER_VARIABLES, start_new_session=True)
    try:
        while server.poll() is None:
            with suppress(WebError):
                send_request(f"http://127.0.0.1:{port}/health", timeout=10, on_this_machine=True)
                break
            time.sleep(1)
        else:
            raise RuntimeError("the vLLM server did not start")
        yield f"http://127.0.0.1:{port}"
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def measure_run(name: str, *settings: str) -> dict[str, Any]:
    if not Path("runs", name, "model").is_dir():
        command = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--nproc-per-node=2",
            "-m",
            "fairlead",
        ]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
        subprocess.run(
            [*command, "train", "grpo", f"run.name={name}", *SETTINGS, *settings], check=True, env=environment
        )
    rows = read_jsonl(Path("runs", name, "metrics.jsonl"))
    before, after = (row["eval/score"] for row in rows if "eval/score" in row)
    waiting, seconds = sum(row.get("performance/seconds_sampling", 0.0) for row in rows), rows[-1]["seconds"]
    run = {"seconds": seconds, "waiting": waiting / seconds, "kl": rows[-1]["steering/kl"]}
    return {"sampler": name, "before": before, "after": after, **run}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--work", type=Path, default=Path("runs/bench-servers"))
    work = parser.parse_args().work.resolve()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    work.mkdir(parents=True, exist_ok=True)
    parts = draw_prompts(NUM_PROMPTS, Path(os.environ["FAIRLEAD_DATA"]), work)
    for name, rows in zip(("train", "test"), parts, strict=True):
        write_jsonl(work / f"{name}.jsonl", rows)
    with chdir(work):
        cases = [measure_run("built-in")]
        with serve(GPT2) as url:
            remote = ("grpo.engine=vllm", f"grpo.vllm_servers=[{url}]")
            cases += [measure_run("server", *remote), measure_run("ahead", *remote, "grpo.sample_ahead=true")]
    print(*cases, sep="\n")
    results_file.write(
        results_file.BENCHMARKS / "results" / "servers.json", "make bench NAME=servers", cases, ("torch",)
    )


if __name__ == "__main__":
    main()
