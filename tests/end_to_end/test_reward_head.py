"""Tests of how the score head of a new reward model is initialised, and at which token it is trained."""

import json
import math

import pytest
import torch
from tests.end_to_end.rows import DEMONSTRATIONS, PAIRS, SCRATCH, build_run_settings

import fairlead
from fairlead.rollout.rewards import open_model

HELDOUT = [row | {"prompt": f"{number}: {row['prompt']}"} for number, row in enumerate(PAIRS)]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    overrides = build_run_settings(
        "sft", tmp_path_factory.mktemp("base"), **{"model.scratch": SCRATCH, "train.steps": 1}
    )
    return fairlead.train({"algorithm": "sft"}, overrides, data=DEMONSTRATIONS).path


def train(model, folder, overrides=(), data=PAIRS, heldout=HELDOUT):
    """Train the generic recipe, and return the result and its held-out losses."""
    common = {"model.path": str(model), "data.max_length": 48, "run.directory": str(folder), "train.steps": 12}
    result = fairlead.train("reward", common | dict(overrides), data=data, eval_data=heldout)
    rows = map(json.loads, (result.path / "metrics.jsonl").read_text().splitlines())
    return result, [row["eval/loss"] for row in rows if "eval/loss" in row]


def test_a_new_head_starts_at_zero_and_a_continued_one_is_kept(base, tmp_path):
    first, (before, after) = train(base, tmp_path / "first")
    assert before == pytest.approx(math.log(2), abs=1e-6) and after < before - 0.01
    assert first.summary["verdict"]["before"] == 0.5
    _, (continued, _) = train(first.path, tmp_path / "second", {"train.steps": 1})
    assert continued == pytest.approx(after, abs=1e-5)


@pytest.mark.parametrize("overrides", [{"reward.head_init": "random"}, {"reward.ensemble_size": 2}])
def test_a_head_is_random_on_request_and_in_an_ensemble(base, tmp_path, overrides):
    _, (before, _) = train(base, tmp_path, overrides | {"train.steps": 1})
    assert before != pytest.approx(math.log(2), abs=1e-4)


def test_scores_that_stay_close_to_zero_are_not_an_improvement(base, tmp_path):
    result, _ = train(base, tmp_path, {"optim.learning_rate": 1e-8})
    assert result.summary["verdict"]["result"] == "no measurable change"


@pytest.mark.parametrize(
    "change", [{"chosen": "the fuse is loose " * 20}, {"finished": [False, True]}], ids=["truncated", "unfinished"]
)
def test_training_reads_every_score_at_the_end_token_as_scoring_does(base, tmp_path, change):
    data, heldout = ([row | change for row in rows[:4]] for rows in (PAIRS, HELDOUT))
    result, _ = train(base, tmp_path, {"reward.head_init": "random", "train.steps": 1}, data, heldout)
    reward = open_model(str(result.path), device=torch.device("cpu"))
    rows = reward.ids([(row["prompt"], row[side]) for row in heldout for side in ("chosen", "rejected")])
    scores = torch.tensor(reward.score_ids([(*ids[:-1][:47], ids[-1]) for ids in rows]))
    margins = json.loads((result.path / "heldout.jsonl").read_text().splitlines()[-1])["values"]
    assert margins == pytest.approx((scores[::2] - scores[1::2]).tolist(), abs=1e-4)
