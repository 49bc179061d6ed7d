"""Times a new process from the imports of torch and transformers to the beginning of its first step of SFT.

    FAIRLEAD_DATA=FOLDER make bench NAME=start-up

The model is in the Hub's cache, and Fairlead's own caches are empty. The run has no held-out rows and no response
check, so it samples no baseline.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common import results_file
from benchmarks.quality.tasks import CHAT
from benchmarks.speed.command_rows import read_tutor
from benchmarks.speed.run import WITHOUT_EVALUATION
from huggingface_hub.constants import HF_HOME

from fairlead.data.sources.write import write_jsonl

NUM_RUNS = 3
PROGRAM = f"""
import json, os, time
started = time.perf_counter()
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel
imported = time.perf_counter()

def report(*_, **__):
    print(json.dumps({{"imports": imported - started, "first_step": time.perf_counter() - imported}}), flush=True)
    os._exit(0)

import fairlead
import fairlead.run.trainer
fairlead.run.trainer.run = report  # This is the training loop. A callback would add the time to lend it the model.
fairlead.train("sft", {WITHOUT_EVALUATION!r}, model={CHAT!r}, data="rows.jsonl")
"""


def measure_run(data: Path) -> dict[str, float]:
    with TemporaryDirectory() as folder:
        write_jsonl(Path(folder, "rows.jsonl"), read_tutor(data, 1))
        variables = os.environ | {"XDG_CACHE_HOME": folder, "HF_HOME": HF_HOME}
        output = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=folder, env=variables, text=True)
    return json.loads(output.splitlines()[-1])


def main() -> None:
    if not os.environ.get("FAIRLEAD_DATA"):
        raise SystemExit("set FAIRLEAD_DATA to a folder with the data that benchmarks/README.md lists")
    runs = [measure_run(Path(os.environ["FAIRLEAD_DATA"])) for _ in range(NUM_RUNS)]
    print(*runs, sep="\n")
    out = results_file.BENCHMARKS / "results" / "start-up.json"
    results_file.write(out, "make bench NAME=start-up", runs, ("torch", "transformers", "peft"))


if __name__ == "__main__":
    main()
