"""Runs TRL's own training scripts with TRL, and again with only the imports changed to `fairlead.trl`.

The scripts come from the installed TRL. Each time is that of the whole process, from its start to the saved model.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.common import inputs, results_file

SCRIPTS = ("sft", "dpo", "kto", "reward", "grpo", "rloo")
OPTIONS = "--use_cpu --bf16 false --dtype float32 --use_peft --learning_rate 1e-4 --logging_steps 1"
ONLINE_OPTIONS = "--max_completion_length 32 --reward_funcs brevity.score"
EXTRA_OPTIONS = {"reward": "--lora_task_type SEQ_CLS", "grpo": ONLINE_OPTIONS, "rloo": ONLINE_OPTIONS}
REWARD = "def score(completions, **_):\n    return [-len(each[0]['content']) / 100 for each in completions]\n"
MAX_CHARACTERS = 300


def build_rows(script: str, data: Path) -> list[dict[str, Any]]:
    """Return HH's short pairs of one turn, with the columns that a script reads."""
    rows: list[dict[str, Any]] = []
    for pair in inputs.transcripts(data):
        texts = (pair["chosen"], pair["rejected"])
        if any(len(text) > MAX_CHARACTERS or text.count("Assistant:") != 1 for text in texts):
            continue
        question = texts[0].partition("Assistant:")[0].replace("Human:", "").strip()
        answers = [text.partition("Assistant:")[2].strip() for text in texts]
        chosen, rejected = ([{"role": "assistant", "content": answer}] for answer in answers)
        is_good = len(rows) % 2 == 0
        columns = {
            "sft": {"completion": chosen},
            "dpo": {"chosen": chosen, "rejected": rejected},
            "reward": {"chosen": chosen, "rejected": rejected},
            "kto": {"completion": chosen if is_good else rejected, "label": is_good},
        }
        rows.append({"prompt": [{"role": "user", "content": question}], **columns.get(script, {})})
    return rows


def time_script(python: str, source: str, options: list[str], folder: Path, name: str) -> float:
    script = folder / f"with_{name}.py"
    script.write_text(source, "utf-8")
    command = [python, str(script), *options, "--output_dir", f"{name}-output"]
    start = time.perf_counter()
    result = subprocess.run(
        command, cwd=folder, env=os.environ | {"OMP_NUM_THREADS": "1"}, capture_output=True, text=True
    )
    if result.returncode or not (folder / f"{name}-output" / "adapter_model.safetensors").is_file():
        raise SystemExit(f"the script did not save a model with {name}:\n{result.stderr[-3000:]}")
    return round(time.perf_counter() - start, 1)


def compare(script: Path, arguments: argparse.Namespace, folder: Path) -> dict[str, Any]:
    (folder / "rows").mkdir()
    inputs.write_rows(folder / "rows" / "train.jsonl", build_rows(script.stem, arguments.data)[: 8 * arguments.steps])
    (folder / "brevity.py").write_text(REWARD)
    options = f"{OPTIONS} {EXTRA_OPTIONS.get(script.stem, '')} --max_steps {arguments.steps}".split()
    options += ["--dataset_name", "rows", "--model_name_or_path", str(arguments.model or inputs.real_model())]
    original = script.read_text("utf-8")
    changed = re.sub(r"\bfrom trl\b", "from fairlead.trl", original)
    ours = time_script(sys.executable, changed, options, folder, "fairlead")
    theirs = time_script(arguments.peer, original, options, folder, "trl")
    return {"script": script.name, "fairlead_seconds": ours, "trl_seconds": theirs, "ratio": round(theirs / ours, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=SCRIPTS)
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--model", type=Path, help="the default is SmolLM2-135M-Instruct")
    parser.add_argument("--data", type=Path, default=os.environ.get("FAIRLEAD_DATA"))
    parser.add_argument(
        "--peer", default=str(results_file.BENCHMARKS / "peers/.venv/bin/python"), help="a Python with TRL"
    )
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "trl-scripts.json")
    arguments = parser.parse_args()
    if arguments.data is None:
        parser.error("set FAIRLEAD_DATA or --data to the folder that contains hh-rlhf")
    query = "import trl; print(trl.__version__); print(trl.__path__[0])"
    version, package = subprocess.check_output([arguments.peer, "-c", query], text=True).splitlines()[-2:]
    cases: list[dict[str, Any]] = []
    for name in arguments.scripts:
        with tempfile.TemporaryDirectory() as folder:
            cases.append(compare(Path(package, "scripts", f"{name}.py"), arguments, Path(folder)))
        print(cases[-1], flush=True)
    command = "make bench NAME=trl-scripts"
    results_file.write(arguments.out, command, cases, ["torch", "transformers"], trl=version, steps=arguments.steps)


if __name__ == "__main__":
    main()
