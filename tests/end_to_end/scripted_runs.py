"""Trains a scripted chat model that either helps or declines."""

from tests.scripted import START, save_scripted_model

import fairlead

HELP = "Here is one simple way in which you can do that."
REFUSAL = "I'm sorry, but that is not something to help with."
MOSTLY_HELPS = {START: {HELP: 0.69, REFUSAL: 0.31}}
PROMPTS = [{"prompt": f"Question {number}?"} for number in range(100)]
DECLINING_PAIRS = [row | {"chosen": REFUSAL, "rejected": HELP} for row in PROMPTS]
COMMON = {"model.adapter": None, "train.num_samples": 0, "tracking.console": False, "train.check_prompts": 32}


def train(folder, algorithm, script, settings, template=(), **inputs):
    if not (folder / "base").is_dir():
        save_scripted_model(folder / "base", script, *template)
    settings = COMMON | {"run.directory": str(folder / "runs"), "optim.schedule": "constant"} | settings
    return fairlead.train(algorithm, settings, model=folder / "base", **inputs)


def train_to_decline(folder, settings=(), data=DECLINING_PAIRS):
    """Return a damaged run. The refusal becomes the greedy response to every request in its third quarter."""
    fixed = {"optim.learning_rate": 0.01, "optim.warmup_ratio": 0, "train.steps": 8}  # A step moves a logit by 0.16.
    fixed |= {"train.safeguards": False}
    return train(folder, "dpo", MOSTLY_HELPS, fixed | dict(settings), data=data)


def salvage(run):
    """Return the `best/` of a run that `train_to_decline` has trained on its own pairs."""
    return fairlead.salvage(run, data=DECLINING_PAIRS)


def respond(model):
    return fairlead.generate(model, ["Why?"], top_k=1)[0]["response"]
