"""The commands and rewards of the runs in f1f64bb-stops.tar.gz, which that release stopped after step 5."""

import fairlead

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
    """Continue a run, and return its summary."""
    return fairlead.train("grpo", RUNS[name] | {"run.name": name}).summary
