"""Runs each generic recipe with nothing set but paths: with its memory plan, steering, safeguards and check."""

import json
import shutil

import pytest
import torch
from tests.end_to_end.rows import write_jsonl_rows
from tests.scripted import START, save_scripted_model
from transformers import AutoModelForCausalLM

import fairlead
from fairlead.algorithms import REGISTRY

pytestmark = pytest.mark.whole_runs

GOOD = "Here is one simple way in which you can do that."
BAD = "There are many books in which you can look that up."
PROMPTS = [{"prompt": f"Question {number}?"} for number in range(64)]
PAIRS = [row | {"chosen": GOOD, "rejected": BAD} for row in PROMPTS]
THUMBS = [row | {"response": text, "label": text == GOOD} for row in PROMPTS for text in (GOOD, BAD)]
ONLINE = ("ppo", "grpo", "rloo", "reinforce", "online-dpo", "raft", "rft", "rejection-sampling")
POLICY_ROWS = {
    "sft": [row | {"response": GOOD} for row in PROMPTS],
    **dict.fromkeys(("dpo", "cpo", "orpo", "simpo"), PAIRS),
    **dict.fromkeys(("kto", "bco"), THUMBS),
    **dict.fromkeys((*ONLINE, "distill"), PROMPTS),
}


def is_good(outputs, **_):
    return [float(text == GOOD) for text in outputs]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """A scripted chat model whose layer is not zero, so that an adapter can change its responses."""
    folder = save_scripted_model(tmp_path_factory.mktemp("base"), {START: {GOOD: 0.4, BAD: 0.6}})
    model = AutoModelForCausalLM.from_pretrained(folder).requires_grad_(False)
    generator = torch.Generator().manual_seed(0)
    model.get_input_embeddings().weight[:, 0].div_(2000)  # Only the choice of a phrase can change, not its end.
    model.lm_head.weight[-2:, 3:].normal_(std=0.3, generator=generator)
    for name, weight in model.model.layers.named_parameters():
        if "norm" in name:
            weight.fill_(1)
        elif "o_proj" not in name and "down_proj" not in name:
            weight.normal_(std=0.1, generator=generator)
    model.save_pretrained(folder)
    return folder


def train(recipe, base, folder, rows, settings=(), **inputs):
    settings = {"run.directory": str(folder), **dict(settings)}
    run = fairlead.train(recipe, settings, model=base, data=write_jsonl_rows(folder / "rows.jsonl", rows), **inputs)
    assert json.loads((run.path / "manifest.json").read_text())["fast_paths"]["memory_trace"]["used"]
    return run


@pytest.fixture(scope="module")
def reward_run(base, tmp_path_factory):
    """The head reads the end token, so its attention must copy a little of the response."""
    folder = shutil.copytree(base, tmp_path_factory.mktemp("reward") / "base")
    model = AutoModelForCausalLM.from_pretrained(base).requires_grad_(False)
    model.model.layers[0].self_attn.o_proj.weight.fill_diagonal_(0.1)
    model.save_pretrained(folder)
    return train("reward", folder, folder.parent, PAIRS)


def test_every_algorithm_has_a_recipe_here():
    assert set(REGISTRY) <= {name.replace("-", "_") for name in (*POLICY_ROWS, "reward", "pretrain")}


@pytest.mark.sample("sft", "dpo", "kto", "grpo", "online-dpo")
@pytest.mark.parametrize("recipe", POLICY_ROWS)
def test_a_policy_learns_the_preferred_response_and_is_checked(recipe, base, reward_run, tmp_path):
    settings = {}
    inputs = {}
    if recipe == "distill":
        settings["distill.teacher"] = str(save_scripted_model(tmp_path / "teacher", {START: {GOOD: 0.95, BAD: 0.05}}))
    elif recipe in ONLINE:
        inputs["reward"] = reward_run if recipe in ("ppo", "raft") else is_good

    run = train(recipe, base, tmp_path, POLICY_ROWS[recipe], settings, **inputs)

    verdict = run.summary["verdict"]
    # A function that one response always satisfies does not show that the model still answers its prompts.
    assert verdict["result"] == ("reward rose, quality unconfirmed" if inputs.get("reward") is is_good else "improved")
    assert {"greedy", "sampled", "everyday"} <= {finding["responses"] for finding in verdict["responses"]["findings"]}
    assert fairlead.generate(run, ["Why?"], top_k=1)[0]["response"] == GOOD
    assert not (run.path / "candidates").exists()


def test_a_run_that_has_nothing_left_to_learn_keeps_its_model(base, tmp_path):
    def reward(outputs, trainer_state):
        return is_good(outputs) if trainer_state.global_step == 0 else [1.0] * len(outputs)

    summary = train("online-dpo", base, tmp_path, PROMPTS, reward=reward).summary
    assert "gave no response to train on" in summary["ended"]
    assert summary["steps"] == summary["verdict"]["step"] == 1
    (log,) = tmp_path.glob("*/heldout.jsonl")
    assert [json.loads(line)["step"] for line in log.read_text().splitlines()] == [0, 1]


def test_a_reward_model_learns_the_preference(reward_run):
    verdict = reward_run.summary["verdict"]
    assert (verdict["result"], verdict["after"]) == ("improved", 1.0)


def test_pretraining_lowers_the_heldout_loss(base, tmp_path):
    rows = [{"text": f"Text number {number}. " * 40} for number in range(64)]
    verdict = train("pretrain", base, tmp_path, rows).summary["verdict"]
    assert verdict["after"] < verdict["before"]
