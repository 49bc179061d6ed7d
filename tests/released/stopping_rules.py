"""Runs that f1f64bb began, and that its rules end early. With that release, this writes f1f64bb-stops.tar.gz and .json:

python -m tests.released.stopping_rules

Run it in an empty folder. It stops each run after step 5, packs them, and then lets them finish.
"""

import json
import tarfile
from contextlib import suppress
from pathlib import Path

import fairlead
from fairlead.errors import Terminated
from tests.end_to_end.rows import write_jsonl_rows
from tests.end_to_end.scripted_runs import HELP, PROMPTS, REFUSAL
from tests.released.resume import stop_after_step
from tests.scripted import START, save_scripted_model

MODULE = "tests.released.stopping_rules"
QUIET = {"tracking.console": False, "train.num_samples": 0}
FROM_SCRATCH = QUIET | {
    "model.path": None,
    "model.scratch": {"hidden_size": 32, "num_layers": 1, "num_heads": 2, "vocab_size": 280},
    "data.path": "items.jsonl",
    "data.max_length": 64,
    "grpo.max_new_tokens": 4,
    "train.check_prompts": 0,
}
SCRIPTED = QUIET | {"model.path": "base", "model.adapter": None, "data.path": "questions.jsonl"}
RUNS = {
    "budget": FROM_SCRATCH | {"grpo.reward": f"{MODULE}:prefer_low_ids", "optim.kl_budget": 0.005},
    "patience": FROM_SCRATCH | {"grpo.reward": f"{MODULE}:check_first_id", "train.eval_every": 2},
    "harm": SCRIPTED | {"grpo.reward": f"{MODULE}:check_refusal"},
}


def prefer_low_ids(completion_ids, **_):
    return [-sum(ids) / len(ids) for ids in completion_ids]


def check_first_id(completion_ids, **_):
    return [float(ids[0] < 140) for ids in completion_ids]


def check_refusal(outputs, **_):
    return [float("sorry" in text) for text in outputs]


def train(name):
    """Start or continue a run, and return its last step and why it ended."""
    summary = fairlead.train("grpo", RUNS[name] | {"run.name": name}).summary
    return [summary["steps"], summary["ended"]]


if __name__ == "__main__":
    write_jsonl_rows(Path("items.jsonl"), [{"prompt": f"Item {number}"} for number in range(60)])
    write_jsonl_rows(Path("questions.jsonl"), PROMPTS)
    save_scripted_model(Path("base"), {START: {HELP: 0.55, REFUSAL: 0.45}})
    for run in RUNS:
        with stop_after_step(5), suppress(Terminated):
            train(run)

    with tarfile.open("f1f64bb-stops.tar.gz", "w:gz") as archive:
        for path in ("items.jsonl", "questions.jsonl", "base", "runs"):
            archive.add(path)
    Path("f1f64bb-stops.json").write_text(json.dumps({run: train(run) for run in RUNS}, indent=1) + "\n", "utf-8")
