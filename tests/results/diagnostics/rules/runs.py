"""Helpers that feed synthetic rounds and metrics to the alarms."""

import json
from random import Random

import yaml

from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.run.monitoring.alarms import Alarms
from fairlead.types import Progress

GRPO = {"reward": "runs/reward", "target_kl": None, "reward_clip": None, "reward_scaling": "none", "min_new_tokens": 0}
RAFT = {"reward": "runs/reward", "discard": ["empty"]}


def write_prose(seed, num_words=12):
    rng = Random(seed)
    return " ".join("".join(rng.choices("abcdefghiklmnoprstu", k=4)) for _ in range(num_words)) + "."


def write_round(number, edit=lambda text: text, count=32, num_words=12):
    """Return 64 varied responses, of which the first ``count`` are edited."""
    texts = [write_prose(64 * number + index, num_words) for index in range(64)]
    return [*map(edit, texts[:count]), *texts[count:]]


def create_run(path, algorithm="grpo", section=GRPO, **optim):
    recipe = {"algorithm": algorithm, "optim": {"learning_rate": 3e-4, **optim}, algorithm: section}
    recipe |= {"auto": {"optim.learning_rate": 3e-4}} if "kl_budget" in optim else {}
    return RunDirectory.create(path / "run", yaml.safe_dump(recipe))


def store_round(directory, number, texts, score=lambda text: 1.0, name="scored", group_size=4, **columns):
    folder = directory.rounds / f"{number:03d}"
    folder.mkdir(parents=True, exist_ok=True)
    rows = [
        {"prompt": f"prompt {number}/{index // group_size}", "response": text, "score": score(text), **columns}
        for index, text in enumerate(texts)
    ]
    (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def run_steps(directory, steps, say=lambda _: None, num_steps=1000):
    """Return the alarms of a run with these metrics."""
    alarms = Alarms(directory, say)
    for step, metrics in enumerate(steps, 1):
        alarms.after_step(Progress(step, num_steps, metrics, 0, 0.0))
    return directory.read_jsonl("alarms.jsonl")


def run_rounds(directory, rounds, metrics=None, **options):
    """Return the alarms of a run with one step per round of responses."""
    steps, messages = [], []
    for number, texts in enumerate(rounds):
        store_round(directory, number, texts, **options)
        length = sum(len(text.split()) + 1 for text in texts) / len(texts)
        steps.append({"rollout/round": number, "rollout/distinct_2": 0.9, "rollout/length": length})
    rows = run_steps(
        directory, [a | b for a, b in zip(steps, metrics or [{}] * len(steps), strict=True)], messages.append
    )
    assert len(messages) == len(rows), messages
    return rows
