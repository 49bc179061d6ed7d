"""Times the commands that do not train, their Python functions, and the same jobs in plain transformers and peft.

    FAIRLEAD_DATA=FOLDER make bench NAME=interfaces [ARGS="--jobs merge chat"]

Each figure is from a new process with empty caches. A command is timed from start to exit. A Python call is timed
after torch, transformers and peft have been imported, as in a notebook. The runs that the jobs read are kept in --work.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import chdir
from dataclasses import dataclass
from itertools import islice, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from benchmarks.common import results_file
from benchmarks.quality.run import train
from benchmarks.quality.tasks import CHAT, read_scenarios
from benchmarks.speed.fastest import list_features
from benchmarks.speed.protocol import ROOT
from benchmarks.speed.table import format_interfaces
from huggingface_hub.constants import HF_HOME

import fairlead
from fairlead.data.sources.write import write_jsonl
from fairlead.ops import onednn

MODELS = {"70m": "EleutherAI/pythia-70m", "135M": CHAT, "360M": "HuggingFaceTB/SmolLM2-360M-Instruct"}
NEW_TOKENS = 48
FAIRLEAD = (sys.executable, "-m", "fairlead")
OUT = Path("out")
PROGRAM = """
import time
from benchmarks.speed import plain
started = time.perf_counter()
import fairlead
{call}
print(time.perf_counter() - started)
"""


@dataclass(frozen=True)
class Case:
    job: str
    size: str
    command: str
    call: str | None = None
    plain: str | None = None


def list_cases() -> Iterator[Case]:
    for count in (8, 128):
        file = f"prompts-{count}.jsonl"
        command = f"generate runs/135M {file} max_new_tokens={NEW_TOKENS} --out {OUT}/samples.jsonl"
        call = f"fairlead.generate('runs/135M', {file!r}, max_new_tokens={NEW_TOKENS})"
        yield Case(
            "generate", f"{count} prompts", command, call, f"plain.generate('runs/135M', {file!r}, {NEW_TOKENS})"
        )
    for count in (8, 1_000):
        file = f"pairs-{count}.jsonl"
        calls = f"fairlead.score('runs/reward', {file!r})", f"plain.score('reward', {file!r})"
        yield Case("score", f"{count:,} pairs", f"score runs/reward {file} --out {OUT}/scores.jsonl", *calls)
    for count in (8, 64):
        file = f"prompts-{count}.jsonl"
        command = f"evaluate runs/135M --prompts {file} --max-new-tokens {NEW_TOKENS}"
        call = f"fairlead.evaluate('runs/135M', prompts={file!r}, reference='beginning', max_new_tokens={NEW_TOKENS})"
        yield Case(
            "evaluate", f"{count} prompts", command, call, f"plain.evaluate('runs/135M', {file!r}, {NEW_TOKENS})"
        )
    for model in ("70m", "135M"):
        yield Case("check", model, f"check runs/{model}", f"fairlead.check('runs/{model}')")

    for model in ("135M", "360M"):
        run = f"runs/{model}"
        calls = (f"{module}.merge({run!r}, '{OUT}/merged')" for module in ("fairlead", "plain"))
        yield Case("merge", model, f"merge {run} --out {OUT}/merged", *calls)
        call = f"fairlead.export({run!r}, out='{OUT}/exported')"
        yield Case("export", model, f"export {run} --to gguf --out {OUT}/exported", call)
        yield Case(
            "chat", model, f"chat {run} max_new_tokens=1", plain=f"plain.generate({run!r}, 'prompts-8.jsonl', 1, 1)"
        )

    for count in (1_000, 100_000):
        file = f"pairs-{count}.jsonl"
        yield Case("inspect", f"{count:,} pairs", f"inspect {file}")
        call = f"fairlead.align(model={CHAT!r}, data={file!r}, dry_run=True)"
        yield Case("plan", f"{count:,} pairs", f"align model.path={CHAT} data.path={file} --dry-run", call)


def prepare_inputs(data: Path) -> None:
    with gzip.open(data / "dolly" / "dolly.jsonl.gz", "rt", encoding="utf-8") as file:
        questions = [{"prompt": row["instruction"]} for row in map(json.loads, file) if not row["context"]]
    for count in (8, 64, 128):
        write_jsonl(Path(f"prompts-{count}.jsonl"), questions[-count:])

    # Each scenario gets several openings, so that no two rows are equal.
    scenarios = read_scenarios(data)
    days = product(range(1, 100), scenarios)
    pairs = [pair | {"prompt": f"Day {day}. {pair['prompt']}"} for day, pair in islice(days, 100_000)]
    for count in (8, 200, 1_000, 100_000):
        write_jsonl(Path(f"pairs-{count}.jsonl"), pairs[:count])

    short = ("data.path=pairs-200.jsonl", "train.steps=2", "model.adapter=lora")
    for name, model in MODELS.items():
        heldout = "data.eval_fraction=0" if name == "360M" else "train.check_prompts=32"
        train(name, "sft", f"model.path={model}", *short, heldout)
    train("reward", "reward", f"model.path={MODELS['70m']}", *short)
    if not Path("reward").is_dir():
        fairlead.merge("runs/reward", "reward")


def time_process(command: Sequence[str]) -> tuple[float, str]:
    """Return the seconds from start to exit, and the output. Nothing that the process has stored is kept."""
    OUT.mkdir(exist_ok=True)
    with TemporaryDirectory() as cache:
        paths = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
        variables = os.environ | {"XDG_CACHE_HOME": cache, "HF_HOME": HF_HOME, "PYTHONPATH": paths}
        started = time.perf_counter()
        output = subprocess.check_output(command, input="Why is the sky blue?\n", env=variables, text=True)
        seconds = time.perf_counter() - started
    for folder in (OUT, *Path("runs").glob("*/evaluation")):
        shutil.rmtree(folder)
    return seconds, output


def measure_case(case: Case) -> dict[str, Any]:
    figures = {"command": time_process([*FAIRLEAD, *case.command.split()])[0]}
    if case.call is not None:
        _, output = time_process([sys.executable, "-c", PROGRAM.format(call=case.call)])
        figures["call"] = float(output.split()[-1])
    if case.plain is not None:
        figures["plain_script"], output = time_process([sys.executable, "-c", PROGRAM.format(call=case.plain)])
        figures["plain_call"] = float(output.split()[-1])
    print(case.job, case.size, figures, flush=True)
    return {"job": case.job, "size": case.size, "seconds": figures}


def measure_studio(num_runs: int) -> Iterator[dict[str, Any]]:
    """Time the first request of each page. That of the list of runs includes the start of the server."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    browser = build_opener(HTTPCookieProcessor(), ProxyHandler({}))
    with TemporaryDirectory(dir=".") as folder:
        for number in range(num_runs):
            shutil.copytree("runs/135M", Path(folder, str(number)), copy_function=os.link)
        started = time.perf_counter()
        command = [*FAIRLEAD, "studio", folder, f"--port={port}", "--no-browser"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
            try:
                token = next(line for line in server.stderr or () if "token=" in line).split("token=")[1]
                browser.open(f"http://127.0.0.1:{port}/?token={token.strip()}").read()
                for page, path in {"list": "/api/runs", "run": "/api/run?name=0", "report": "/report?name=0"}.items():
                    browser.open(f"http://127.0.0.1:{port}{path}").read()
                    seconds, started = time.perf_counter() - started, time.perf_counter()
                    yield {"job": f"studio, {page}", "size": f"{num_runs} runs", "seconds": {"command": seconds}}
            finally:
                server.terminate()


def main() -> None:
    jobs = [*dict.fromkeys(case.job for case in list_cases()), "studio"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=jobs, default=jobs)
    parser.add_argument("--work", type=Path, default=Path("runs/bench-interfaces"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "interfaces.json")
    arguments = parser.parse_args()
    if not os.environ.get("FAIRLEAD_DATA"):
        parser.error("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    data = Path(os.environ["FAIRLEAD_DATA"]).resolve()

    arguments.work.mkdir(parents=True, exist_ok=True)
    with chdir(arguments.work):
        prepare_inputs(data)
        measured = [measure_case(case) for job in arguments.jobs for case in list_cases() if case.job == job]
        if "studio" in arguments.jobs:
            measured += [page for num_runs in (2, 300) for page in measure_studio(num_runs)]

    cases = results_file.merge_cases(arguments.out, measured, ("job", "size"))
    machine = {"processor": onednn.cpu_name(), "features": list_features()}
    results_file.write(arguments.out, "make bench NAME=interfaces", cases, ("torch", "transformers", "peft"), **machine)
    print(format_interfaces({"cases": cases}))


if __name__ == "__main__":
    main()
