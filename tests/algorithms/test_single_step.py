"""A round with one step takes the old log-probabilities from that step's pass, which gives the same gradient."""

from dataclasses import replace

import pytest
import torch
from tests.algorithms.letters import TASK, score_letter

from fairlead.algorithms.shared.online import sampling
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.rollout import collect
from fairlead.rollout.store import RolloutStore

SETTINGS = {"train.steps": 1, "train.batch_size": 8, "grpo.rollout_size": 8, "grpo.max_new_tokens": 2}
SETTINGS |= {"grpo.engine": "generate", "grpo.kl_coef": 0.0, "grpo.num_samples": 4}


@pytest.fixture(autouse=True)
def _distort_the_sampler(monkeypatch):
    """The importance weights then differ from 1, and some are capped."""
    sample = RolloutStore.sample

    def distort(*arguments, **options):
        return [
            replace(each, behaviour_logprobs=tuple(value - 0.3 * (index % 4) for value in each.behaviour_logprobs))
            for index, each in enumerate(sample(*arguments, **options))
        ]

    monkeypatch.setattr(RolloutStore, "sample", distort)


def take_step(folder, monkeypatch, settings):
    """Return the gradient of the first step, and the number of prompts that were measured before it."""
    num_measured = []
    measure_tokens = collect.measure_tokens

    def count(models, trees, **options):
        num_measured.append(len(trees) * options.get("policy", True))
        return measure_tokens(models, trees, **options)

    with monkeypatch.context() as patch:
        patch.setattr(collect, "measure_tokens", count)
        run = assemble_run(TASK, "grpo", SETTINGS | settings, prompts(TASK, 8), folder, reward=score_letter)
        return run.gradients(next(run.steps())), sum(num_measured)


@pytest.mark.parametrize(
    "settings",
    [{}, {"grpo.importance_sampling_clip_max": None}, {"grpo.importance_sampling_level": "sequence", "grpo.top_k": 3}],
    ids=["weighted", "unweighted", "by sequence"],
)
def test_the_gradient_equals_that_with_a_separate_pass(tmp_path, monkeypatch, settings):
    gradient, num_measured = take_step(tmp_path / "single", monkeypatch, settings)
    monkeypatch.setattr(sampling, "_needs_no_old_logprobs", lambda *_: False)
    expected, num_expected = take_step(tmp_path / "separate", monkeypatch, settings)

    assert (num_measured, num_expected) == (1, 8) and any(each.any() for each in expected.values())
    torch.testing.assert_close(gradient, expected, rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize("settings", [{"grpo.epochs": 2}, {"train.batch_size": 4}, {"grpo.kl_coef": 0.1}], ids=str)
def test_a_round_that_needs_them_earlier_or_again_measures_every_prompt(tmp_path, monkeypatch, settings):
    assert take_step(tmp_path, monkeypatch, settings)[1] == 8
