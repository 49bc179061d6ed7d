"""Online DPO selects a pair from the sampled responses and trains on it in the same way as offline DPO."""

from __future__ import annotations

import json
import math
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.tiny import build_tiny_base, build_tiny_models, build_tiny_tokenizer, collect_gradients, relative_error

import fairlead
from fairlead.algorithms import dpo, online_dpo
from fairlead.algorithms.shared.online.reward_shaping import NoKLSettings, Shaper
from fairlead.data.batching.pack import preference_batch, split_by_response, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.rollout.collect import Experience
from fairlead.rollout.measure import measure_tokens
from fairlead.training.gradient import backward

NAN = float("nan")
KEYS = torch.tensor([0.2, 0.9, -1.0, 0.5])
TREES = [
    Tree((5, 6, 7), ((8, 9, 1), (8, 4, 5, 6, 1), (4, 1))),
    Tree(tuple(range(3, 14)), ((20, 21, 22, 1), tuple(range(30, 41)), (9, 8, 1))),
]
SCORES = [0.3, -1.0, 2.0, 0.5, 0.1, NAN]
"""The best and worst responses form the pairs (2, 1) and (3, 4)."""


def test_each_pair_selection_strategy_selects_the_expected_pair() -> None:
    assert online_dpo.select_pair(KEYS, "max_min", 0) == (1, 2)
    assert online_dpo.select_pair(KEYS, "max_max", 0) == (1, 3)
    counts = Counter(online_dpo.select_pair(KEYS, "max_random", key) for key in range(3000))
    assert {pair[0] for pair in counts if pair} == {1}
    assert {pair[1]: round(count / 1000, 1) for pair, count in counts.items() if pair} == {0: 1.0, 2: 1.0, 3: 1.0}
    counts = Counter(online_dpo.select_pair(KEYS, "random", key) for key in range(6000))
    ordered_pairs = {(1, 0), (1, 2), (1, 3), (0, 2), (3, 0), (3, 2)}
    assert counts.keys() == ordered_pairs
    assert all(abs(count - 1000) < 120 for count in counts.values())  # Four standard deviations.


@pytest.mark.parametrize("strategy", ["max_min", "max_max", "max_random", "random"])
def test_a_tie_or_fewer_than_two_responses_give_no_pair(strategy: Any) -> None:
    assert online_dpo.select_pair(torch.tensor([1.0, 1.0]), strategy, 0) is None
    assert online_dpo.select_pair(torch.tensor([NAN, 1.0, NAN]), strategy, 0) is None
    assert online_dpo.select_pair(torch.tensor([NAN, NAN]), strategy, 0) is None
    assert online_dpo.select_pair(torch.tensor([NAN, 1.0, 3.0]), strategy, 0) == (2, 1)


def _estimate_round(model: Any, **settings: Any) -> tuple[Any, Any, Experience]:
    tokens = measure_tokens(model, TREES, temperature=1.0, budget=4096, entropy=True)
    tokens["sampled_logprobs"] = tokens["behaviour_logprobs"]
    experience = Experience(TREES, tokens, torch.tensor(SCORES), torch.ones(6, dtype=torch.bool))
    config = online_dpo.Settings(num_samples=3, **settings)
    estimate = online_dpo.estimate(experience, Shaper(NoKLSettings())(experience), settings=config, seed=0)
    return config, estimate, experience


def _make_batch(estimate: Any, packed: bool) -> Any:
    assert estimate.keep.tolist() == [False, True, True, True, True, False]
    trees = [Tree(TREES[0].prompt, TREES[0].responses[1:]), Tree(TREES[1].prompt, TREES[1].responses[:2])]
    tokens = {name: [rows[i] for i in (1, 2, 3, 4)] for name, rows in estimate.tokens.items()}
    return online_dpo.collate(trees, tokens, packed=packed, pad_id=0)


@pytest.mark.sample("True")
@pytest.mark.parametrize("packed", [True, False])
def test_the_loss_and_gradient_match_offline_dpo(packed: bool) -> None:
    """The offline batch has the chosen response first, as in a dataset, and the reference differs from the policy."""
    model = build_tiny_models(("policy", "reference"), lora=True)
    settings, estimate, experience = _estimate_round(
        model, loss={"sigmoid": 1.0, "sft": 0.5}, margin_coef=0.1, beta=0.3
    )
    metrics = backward(model, online_dpo.passes(settings), [_make_batch(estimate, packed)])
    ours = collect_gradients(model)
    pairs = [(TREES[0], 2, 1), (TREES[1], 0, 1)]
    reference = experience.tokens["reference_logprobs"]
    expected_model = build_tiny_models(("policy", "reference"), lora=True)
    batch = preference_batch(
        [Tree(tree.prompt, (tree.responses[good], tree.responses[bad])) for tree, good, bad in pairs],
        packed=packed,
        pad_id=0,
        margins=[3.0, 0.4],
        reference_logprobs=[reference[i] for i in (2, 1, 3, 4)],
    )
    dpo_settings = dpo.Settings(loss={"sigmoid": 1.0, "sft": 0.5}, margin_coef=0.1, beta=0.3)
    expected = backward(expected_model, dpo.passes(dpo_settings), [batch])
    assert relative_error(ours, collect_gradients(expected_model)) < 1e-5
    assert metrics["loss"] == pytest.approx(expected["loss"], rel=1e-5)
    assert metrics["rewards/margins"] == pytest.approx(expected["rewards/margins"], rel=1e-4)


def test_with_a_per_round_reference_the_first_step_raises_chosen_and_lowers_rejected() -> None:
    """The loss is log 2, its gradient is -beta/2 times that of log p(chosen) - log p(rejected), and there is no
    reference model.
    """
    settings = online_dpo.Settings(reference="round")
    assert online_dpo.roles(settings) == ("policy",)
    model = build_tiny_models(("policy",))
    settings, estimate, _ = _estimate_round(model, reference="round", beta=0.4)
    metrics = backward(model, online_dpo.passes(settings), [_make_batch(estimate, True)])
    assert metrics["loss"] == pytest.approx(math.log(2), abs=1e-6)
    assert metrics["rewards/margins"] == pytest.approx(0.0, abs=1e-6)
    expected_model = build_tiny_models(("policy",))
    batch = token_batch(TREES, packed=True, pad_id=0)
    with expected_model.use("policy"):
        rows = split_by_response(expected_model(batch, frozenset({"logprobs"})).logprobs, batch)
    difference = torch.stack([rows[good].sum() - rows[bad].sum() for good, bad in ((2, 1), (3, 4))]).sum()
    (-0.4 / 2 * difference / 2).backward()  # two pairs
    assert relative_error(collect_gradients(model), collect_gradients(expected_model)) < 1e-4


@pytest.mark.sample("start-fresh1")
@pytest.mark.parametrize(("reference", "fresh"), [("round", {0: 1.0, 4: 1.0}), ("start", {})])
def test_a_round_logs_when_its_reference_is_reset_to_the_policy(reference: str, fresh: Any, tmp_path: Path) -> None:
    """In two rounds of four steps, the rewards are zero right after each reset, and no alarm is raised."""
    settings = {
        "run.directory": str(tmp_path),
        "data.template": "plain",
        "data.max_length": 32,
        "train.batch_size": 1,
        "train.steps": 8,
    }
    settings |= {"online_dpo.reference": reference, "online_dpo.rollout_size": 2, "online_dpo.epochs": 2}
    settings |= {"online_dpo.max_new_tokens": 4, "online_dpo.pairs": "random", "train.log_every": 1, "threads": 1}
    settings |= {"optim.learning_rate": 1e-2, "train.num_samples": 0, "tracking.console": False}
    model = build_tiny_base("llama", hidden_size=16, num_layers=1, num_heads=2, context_length=64).model
    rows = [{"prompt": "one two"}, {"prompt": "three four"}]
    result = fairlead.train(
        {"algorithm": "online_dpo"},
        settings,
        model=model,
        tokenizer=build_tiny_tokenizer(),
        data=rows,
        reward=lambda samples, **_: [float(len(each)) + i / 10 for i, each in enumerate(samples)],
    )
    lines = [json.loads(line) for line in (result.path / "metrics.jsonl").read_text("utf-8").splitlines()]
    print([(line["step"], line["rewards/chosen"], line.get("rewards/fresh_reference")) for line in lines])
    assert {
        line["step"] - 1: line["rewards/fresh_reference"] for line in lines if "rewards/fresh_reference" in line
    } == fresh
    for line in lines:
        assert (abs(line["rewards/chosen"]) < 1e-6) == (line["step"] - 1 in (fresh or {0})), line
    alarms = result.path / "alarms.jsonl"
    assert not alarms.exists() or "rewards_stuck" not in alarms.read_text("utf-8")


def test_truncated_responses_get_the_missing_eos_penalty() -> None:
    model = build_tiny_models(("policy",))
    tokens = measure_tokens(model, TREES, temperature=1.0, budget=4096, entropy=True)
    finished = torch.tensor([True, True, False, True, True, True])
    experience = Experience(TREES, tokens, torch.tensor([0.3, -1.0, 2.0, 0.5, 0.1, 0.2]), finished)
    settings = online_dpo.Settings(num_samples=3, reference="round", missing_eos_penalty=5.0)
    shaped = Shaper(NoKLSettings(missing_eos_penalty=5.0))(experience)
    keep = online_dpo.estimate(experience, shaped, settings=settings, seed=0).keep
    assert keep is not None and keep.tolist() == [True, False, True, True, True, False]


def test_random_pairs_differ_between_rounds_and_are_reproducible() -> None:
    model = build_tiny_models(("policy",))
    _, _, experience = _estimate_round(model, reference="round")
    experience = replace(experience, scores=torch.tensor([0.3, -1.0, 2.0, 0.5, 0.1, 0.2]))
    settings = online_dpo.Settings(num_samples=3, reference="round", pairs="random")

    def select(number: int) -> Any:
        this_round = replace(experience, number=number)
        estimate = online_dpo.estimate(this_round, Shaper(NoKLSettings())(this_round), settings=settings, seed=0)
        assert estimate.keep is not None
        return tuple(estimate.keep.tolist())

    assert [select(number) for number in range(8)] == [select(number) for number in range(8)]
    assert len({select(number) for number in range(8)}) > 2
