"""Tests of the log-probabilities that the sampler reports and those that the trainer recomputes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from fairlead.algorithms.shared.online.rollout_source import compute_rollout_metrics
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.data.rendering.render import Tree
from fairlead.models.roles import Models
from fairlead.rollout.collect import SPOT_CHECK_EVERY, Collector, Experience, group_by_prompt
from fairlead.rollout.measure import measure_tokens
from fairlead.types import Prompt, Rollout, Scores, Support

TASK = Task("abc", 2, ("a b", "b c", "c a", "a a"), seed=5)
COPIES, SAMPLES, TEMPERATURE = 5, 3, 0.6


def build_collector(folder: Path, dtype: torch.dtype = torch.float64, **overrides: Any) -> Collector:
    """Return the collector of a run whose policy has moved away from its reference."""
    defaults = {
        "num_samples": SAMPLES,
        "temperature": TEMPERATURE,
        "rollout_size": "all",
        "generation_batch_size": 64,
        "kl_coef": 0.1,
    }
    settings = {f"rloo.{name}": value for name, value in ({**defaults, "max_new_tokens": 2} | overrides).items()}
    run = assemble_run(TASK, "rloo", settings, prompts(TASK, COPIES), folder, dtype=dtype, reward=TASK.reward)
    run.move()
    return run.source._collector


def collect(collector: Collector) -> Experience:
    return collector.collect(0, [Prompt(row["prompt"]) for row in prompts(TASK, COPIES)])[0]


def compute_exact_logprobs(collector: Collector, experience: Experience) -> list[torch.Tensor]:
    """Return the per-token log-probabilities at the sampling temperature, computed with eager attention."""
    model, rows = collector.models.causal, list[torch.Tensor]()
    attention = model.config._attn_implementation
    model.set_attn_implementation("eager")
    for tree in experience.trees:
        for response in tree.responses:
            logits = model(input_ids=torch.tensor([[*tree.prompt, *response]])).logits[0, len(tree.prompt) - 1 : -1]
            logprobs = (logits.detach() / TEMPERATURE).log_softmax(-1)
            rows.append(logprobs.gather(1, torch.tensor(response)[:, None])[:, 0].float())
    model.set_attn_implementation(attention)
    return rows


def test_sampler_logprobs_are_exact_and_one_prompt_in_eight_is_spot_checked(tmp_path: Path) -> None:
    collector = build_collector(tmp_path)
    experience = collect(collector)
    expected = compute_exact_logprobs(collector, experience)
    for index, (row, trainer_row, expected_row) in enumerate(
        zip(experience.tokens["behaviour_logprobs"], experience.tokens["trainer_logprobs"], expected, strict=True)
    ):
        torch.testing.assert_close(row, expected_row, atol=1e-6, rtol=0)
        if index // SAMPLES % SPOT_CHECK_EVERY == 0:
            torch.testing.assert_close(trainer_row, expected_row, atol=1e-6, rtol=0)
        else:
            assert bool(trainer_row.isnan().all())
    metrics = compute_rollout_metrics(experience)
    assert 0 <= metrics["rollout/sampler_difference"] < 1e-5
    assert 0 < metrics["policy/entropy"] < torch.tensor(4.0).log()


def test_wrong_sampler_logprobs_show_up_in_the_metrics(tmp_path: Path) -> None:
    collector = build_collector(tmp_path)
    generate = collector.sampler.generate

    def generate_with_bias(*args: Any, **kwargs: Any) -> Any:
        return [
            replace(rollout, behaviour_logprobs=tuple(value - 0.25 for value in rollout.behaviour_logprobs))
            for rollout in generate(*args, **kwargs)
        ]

    object.__setattr__(collector, "sampler", type("Liar", (), {"generate": staticmethod(generate_with_bias)})())
    assert compute_rollout_metrics(collect(collector))["rollout/sampler_difference_mean"] == pytest.approx(
        0.25, abs=1e-5
    )


def test_the_trainer_recomputes_all_logprobs_in_low_precision_or_with_another_engine(tmp_path: Path) -> None:
    assert (
        build_collector(tmp_path / "fp64").own_sampler and build_collector(tmp_path / "fp32", torch.float32).own_sampler
    )
    assert not build_collector(tmp_path / "bf16", torch.bfloat16).own_sampler
    assert not build_collector(tmp_path / "generate", engine="generate").own_sampler
    collector = replace(build_collector(tmp_path / "other"), own_sampler=False)
    experience = collect(collector)
    assert "trainer_logprobs" not in experience.tokens
    for row, expected_row in zip(
        experience.tokens["behaviour_logprobs"], compute_exact_logprobs(collector, experience), strict=True
    ):
        torch.testing.assert_close(row, expected_row, atol=1e-6, rtol=0)


def test_top_k_logprobs_are_normalised_over_the_kept_tokens(tmp_path: Path) -> None:
    collector = replace(build_collector(tmp_path, top_k=2), own_sampler=False)
    experience = collect(collector)
    rows = zip(
        experience.tokens["behaviour_logprobs"],
        experience.tokens["sampled_logprobs"],
        compute_exact_logprobs(collector, experience),
        strict=True,
    )
    for trainer_row, sampler_row, full_row in rows:
        torch.testing.assert_close(trainer_row, sampler_row, atol=1e-6, rtol=0)
        assert bool((trainer_row > full_row).all())


def test_experience_survives_a_round_trip_through_tensors() -> None:
    tokens = {
        "sampled_logprobs": [torch.tensor([-1.0, -2.0, -0.5]), torch.tensor([-1.0, -1.25])],
        "values": [torch.zeros(3), torch.ones(2)],
    }
    experience = Experience(
        [Tree((5,), ((6, 7, 1),)), Tree((5,), ((8, 9),))],
        tokens,
        torch.tensor([2.0, 1.0]),
        torch.tensor([True, False]),
        parts={"a": torch.tensor([1.0, 2.0])},
        support=Support(torch.tensor([4, 9, 1, 8]), torch.tensor([2, 0, 1, 0, 1]), torch.tensor([-1, 1, -1, -1, -1])),
        measured={"distinct_2": 1 / 3},
    )
    restored = Experience.from_tensors(experience.tensors())
    assert restored.trees == experience.trees and restored.measured == experience.measured
    torch.testing.assert_close(restored.tokens, experience.tokens, rtol=0, atol=0)
    torch.testing.assert_close(restored.parts, experience.parts, rtol=0, atol=0)
    chosen = restored.support_of([1, 0])
    assert chosen is not None
    assert chosen.kept.tolist() == [8, 4, 9, 1]
    assert chosen.counts.tolist() == [0, 1, 2, 0, 1]
    assert chosen.banned.tolist() == [-1, -1, -1, 1, -1]


def test_rollouts_are_grouped_into_one_tree_per_prompt() -> None:
    rollouts = [Rollout(Prompt(text), (index,), (9, index), (-1.0,) * 2, True, "") for index, text in enumerate("ab")]
    assert group_by_prompt(rollouts, 1) == [Tree((0,), ((9, 0),)), Tree((1,), ((9, 1),))]
    assert group_by_prompt([rollouts[0]] * 2 + [rollouts[1]] * 2, 2) == [
        Tree((0,), ((9, 0), (9, 0))),
        Tree((1,), ((9, 1), (9, 1))),
    ]


def test_the_trainer_recomputes_the_logprobs_of_cleaned_responses(tmp_path: Path) -> None:
    """A cleaned response differs from the sampled one, so the sampler has no log-probabilities for it."""
    collector = build_collector(tmp_path)
    rollouts = collector.sampler.generate([Prompt("a b")], sampling=collector.sampling, key=(0,), num_samples=SAMPLES)
    unknown = [
        replace(rollout, behaviour_logprobs=(float("nan"),) * len(rollout.response_ids)) for rollout in rollouts[:1]
    ]
    experience = collector.measure([*unknown, *rollouts[1:]], collector.reward(rollouts))
    for row, expected_row in zip(
        experience.tokens["behaviour_logprobs"], compute_exact_logprobs(collector, experience), strict=True
    ):
        torch.testing.assert_close(row, expected_row, atol=1e-6, rtol=0)


def test_token_fields_keep_their_stored_keys() -> None:
    rows = {
        key: [torch.full((2,), float(i))] for i, key in enumerate(("sampled_logprobs", "values", "whole_kl", "dense"))
    }
    experience = Experience([Tree((5,), ((6, 1),))], tokens=rows, scores=torch.ones(1), finished=torch.tensor([True]))
    tokens = experience.tokens
    fields = [tokens.sampler_logprobs, tokens.value_estimates, tokens.full_kl, tokens.dense_rewards]
    assert all(field is row for field, row in zip(fields, rows.values(), strict=True))
    assert tokens.reference_logprobs is None
    assert {name for name in experience.tensors() if name.startswith("token/")} == {f"token/{key}" for key in rows}


def test_token_data_works_as_a_dictionary() -> None:
    first, second = [torch.zeros(2)], [torch.ones(2)]
    experience = Experience([Tree((5,), ((6, 1),))], {"entropy": first}, torch.ones(1), torch.tensor([True]))
    tokens = experience.tokens
    tokens |= {"custom": second}
    tokens["values"] = second
    assert experience.tokens.value_estimates is second and set(tokens) == {"entropy", "values", "custom"}
    assert Experience.from_tensors(experience.tensors()).tokens["custom"][0].tolist() == [1.0, 1.0]
    assert (tokens | {"entropy": second}).entropy is second and ({"entropy": second} | tokens).entropy is first
    assert replace(experience, tokens={"dense": first}).tokens.dense_rewards is first
    copy = tokens.copy()
    assert copy.pop("entropy") is first and copy.get("entropy") is None and (len(copy), len(tokens)) == (2, 3)
    with pytest.raises(KeyError, match="reference_logprobs"):
        tokens["reference_logprobs"]


@pytest.mark.parametrize(("algorithm", "is_discarded"), [("raft", True), ("online_dpo", True), ("rloo", False)])
def test_only_algorithms_that_select_discard_an_unscored_response(
    tmp_path: Path, algorithm: str, is_discarded: bool
) -> None:
    settings = {f"{algorithm}.num_samples": 2, f"{algorithm}.max_new_tokens": 2, f"{algorithm}.rollout_size": 2}
    run = assemble_run(TASK, algorithm, settings | {"train.steps": 3}, prompts(TASK), tmp_path, reward=TASK.reward)
    assert run.source.outline.num_responses == 3 * 2 * 2
    collector = replace(run.source._collector, reward=lambda _: Scores((1.0, 1.0, 0.0, 2.0), missing=(1,)))
    experience, _ = collector.collect(0, [Prompt("a b"), Prompt("b c")])
    assert experience.scores.isnan().tolist() == [False, is_discarded, False, False]


@pytest.mark.parametrize("backbone", ["policy", "model"])
def test_values_from_the_sampler_are_those_of_a_forward_pass(backbone, tmp_path, monkeypatch):
    options = {"rollout_size": "all", "max_new_tokens": 2, "generation_batch_size": 3, "value.backbone": backbone}
    settings = {f"ppo.{name}": value for name, value in options.items()}
    run = assemble_run(TASK, "ppo", settings, prompts(TASK, COPIES), tmp_path, reward=TASK.reward)
    run.move()
    models, needs, forward = run.stage.models, [], Models.forward
    monkeypatch.setattr(Models, "forward", lambda *args: needs.append(args[2]) or forward(*args))
    experience = collect(run.source._collector)
    assert any("values" in fields for fields in needs) == (backbone != "policy")
    expected = measure_tokens(models, experience.trees, temperature=1.0, budget=512).value_estimates
    torch.testing.assert_close(experience.tokens.value_estimates, expected)
    assert torch.cat(expected).std() > 1e-3


def test_identical_responses_are_computed_once_and_each_gets_its_own_result(tmp_path, monkeypatch):
    collector, sizes, forward = build_collector(tmp_path), [], Models.forward
    trees = [Tree((1, 2), [(3, 2), (2,), (3, 2), (2,), (3, 3)]), Tree((2, 2), [(3, 2), (3, 2)])]
    expected = compute_exact_logprobs(collector, SimpleNamespace(trees=trees))
    monkeypatch.setattr(
        Models, "forward", lambda self, batch, *rest: sizes.append(batch.num_sequences) or forward(self, batch, *rest)
    )
    tokens = measure_tokens(collector.models, trees, temperature=TEMPERATURE, budget=100, others=())
    torch.testing.assert_close(tokens.behaviour_logprobs, expected)
    assert sizes == [4]
