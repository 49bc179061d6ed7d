"""Runs a few steps of the README's chain in 4 bits, and compares each command's peak memory with its forecast.

    make bench NAME=chain-memory ARGS="--model HuggingFaceTB/SmolLM2-1.7B-Instruct"

Memory is sampled every 20 ms, on Linux. "Private" excludes mapped files, which the system can evict.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

SHORT = "data.path=rows.jsonl data.eval_fraction=0 train.steps=2 train.batch_size=2 train.num_samples=0"
SHORT += " optim.learning_rate=1e-4"
COMMANDS = {
    "sft": f"train sft model.path=MODEL model.quantize=4bit {SHORT}",
    "reward": f"train reward model.path=runs/sft {SHORT}",
    "dpo": f"train dpo model.path=runs/sft {SHORT}",
    "ppo": (
        "train ppo model.path=runs/sft ppo.reward=runs/reward ppo.max_new_tokens=4 ppo.rollout_size=2 "
        f"ppo.num_samples=1 {SHORT}"
    ),
    "evaluate": "evaluate runs/ppo --reference runs/sft --prompts heldout.jsonl --reward "
    "runs/reward --max-new-tokens 4",
    "chat": "chat runs/dpo max_new_tokens=4",
}


def measure(command: str, folder: Path) -> str:
    resident = private = 0
    with (folder / "log").open("w") as log, (folder / "question").open() as question:
        process = psutil.Popen(
            [sys.executable, "-m", "fairlead", *command.split()], cwd=folder, stdin=question, stdout=log, stderr=log
        )
        while process.poll() is None:
            memory = process.memory_info()
            resident, private = max(resident, memory.rss), max(private, memory.rss - memory.shared)
            time.sleep(0.02)
    output = (folder / "log").read_text()
    if process.returncode:
        sys.exit(output)
    forecast = re.search(r"about (\S+ .B) at the peak", output)
    return f"{forecast[1] if forecast else ''} | {private / 1e9:.1f} GB | {resident / 1e9:.1f} GB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    model = parser.parse_args().model
    with TemporaryDirectory() as name:
        folder = Path(name)
        rows = [{"prompt": f"What is {n} + 1?", "chosen": f"It is {n + 1}.", "rejected": "No idea."} for n in range(4)]
        (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        (folder / "heldout.jsonl").write_text('{"prompt": "What is 7 + 1?"}\n{"prompt": "What is 8 + 1?"}\n')
        (folder / "question").write_text("What is 9 + 1?\n")
        print("| command | forecast | peak, private | peak, resident |\n|---|---|---|---|")
        for stage, command in COMMANDS.items():
            print(f"| `{stage}` | {measure(command.replace('MODEL', model), folder)} |", flush=True)


if __name__ == "__main__":
    main()
