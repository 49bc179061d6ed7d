"""Tests of the native sampler: its distribution, its log-probabilities and its independence of the batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
import torch
from tests.families import CONFIGS, build_plain_model, build_prepared_base
from tests.operations import Operations
from tests.tiny import build_tiny_base, build_tiny_models, build_tiny_tokenizer, check_sampler, randomize_weights
from torch import Tensor

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.backend import Backend
from fairlead.models.roles import Models
from fairlead.rollout.collect import support_of
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Rollout, Sampling

PROMPTS = [Prompt(text) for text in ("why?", "the lamp", "Question: why does the lamp flicker?", "a", "loose fuse is")]
TRUNCATED = Sampling(24, temperature=0.9, top_k=12, top_p=0.8)


def _make_renderer() -> Renderer:
    return Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)


def _make_sampler(dtype: torch.dtype = torch.float32, rows: int = 64, spread: float = 0.2, **options: Any):
    policy = build_tiny_models(("policy",), dtype=dtype, **options)
    randomize_weights(policy, spread)
    return policy, NativeSampler(policy, _make_renderer(), rows=rows)


def _compute_trainer_logprobs(policy: Models, rollouts: Sequence[Rollout], temperature: float, role: str = "policy"):
    trees = [Tree(r.prompt_ids, (r.response_ids,)) for r in rollouts]
    batch = replace(token_batch(trees, packed=policy.forest, pad_id=0), support=support_of(rollouts))
    with torch.no_grad(), policy.use(role):
        return split_by_response(policy(batch, frozenset({"logprobs"}), temperature).logprobs, batch)


def _assert_logprobs_match_trainer(
    policy: Models, rollouts: Sequence[Rollout], temperature: float, bound: float = 1e-4
) -> None:
    for rollout, expected in zip(rollouts, _compute_trainer_logprobs(policy, rollouts, temperature), strict=True):
        actual = torch.tensor(rollout.behaviour_logprobs, dtype=expected.dtype)
        torch.testing.assert_close(actual, expected, atol=bound, rtol=0)


def _boost_eos(policy: Models) -> int:
    """Make the end-of-sequence token likely and return its ID."""
    eos = build_tiny_tokenizer().eos_token_id
    with torch.no_grad():
        policy.causal.get_output_embeddings().weight[eos] *= 8
    return eos


def _compute_next_logits(policy: Models, ids: Sequence[int]) -> Tensor:
    """Return the next-token logits from the SDPA attention of transformers, converted to float64."""
    policy.causal.set_attn_implementation("sdpa")
    with torch.no_grad():
        logits = policy.causal(torch.tensor([ids])).logits[0, -1].double()
    policy.causal.set_attn_implementation("fairlead")
    return logits


# --- the distribution ----------------------------------------------------------------------------------------------


@pytest.mark.sample("whole-cohere", "whole-gemma", "whole-gpt_neo", "cut-cohere")
@pytest.mark.parametrize("family", sorted(CONFIGS))
@pytest.mark.parametrize("sampling", [Sampling(24, temperature=0.7), TRUNCATED], ids=["whole", "cut"])
def test_sampler_logprobs_match_the_trainer(family: str, sampling: Sampling) -> None:
    policy = Models(build_prepared_base(family), ("policy",))
    rollouts = NativeSampler(policy, _make_renderer()).generate(PROMPTS, sampling=sampling, key=(0, "t"), num_samples=2)
    assert len(rollouts) == 10 and policy.fast_paths.allows("joined_decoding")
    _assert_logprobs_match_trainer(policy, rollouts, sampling.temperature)


@pytest.mark.sample("opt")
@pytest.mark.parametrize("family", sorted(CONFIGS))
def test_greedy_decoding_matches_transformers(family: str) -> None:
    policy = Models(build_prepared_base(family, torch.float64), ("policy",))
    model = build_plain_model(family, torch.float64)
    rollouts = NativeSampler(policy, _make_renderer()).generate(PROMPTS, sampling=Sampling(12, top_k=1), key=(0,))
    for rollout in rollouts:
        ids = torch.tensor([rollout.prompt_ids])
        expected = model.generate(
            ids, attention_mask=torch.ones_like(ids), do_sample=False, max_new_tokens=12, eos_token_id=1, pad_token_id=1
        )
        assert list(rollout.response_ids) == expected[0, ids.shape[1] :].tolist()


def _compute_chi_square_p_value(sampled: Sequence[int], probs: Tensor) -> float:
    """Return the p-value of a chi-square test. Cells with an expected count below five are pooled."""
    counts, expected = torch.bincount(torch.tensor(sampled), minlength=len(probs)).double(), probs * len(sampled)
    small = expected < 5
    counts = torch.cat([counts[~small], counts[small].sum()[None]])
    expected = torch.cat([expected[~small], expected[small].sum()[None]])
    counts, expected = counts[expected > 0], expected[expected > 0]
    statistic = ((counts - expected) ** 2 / expected).sum()
    return float(torch.special.gammaincc(torch.tensor((len(counts) - 1) / 2).double(), statistic / 2))


@pytest.mark.sample("sampling2-9")
@pytest.mark.parametrize(
    ("sampling", "kept"),
    [
        (Sampling(2), None),
        (Sampling(2, temperature=1.5, min_new_tokens=2), None),
        (Sampling(2, top_k=9), 9),
        (Sampling(2, top_p=0.6), 40),
        (Sampling(2, temperature=1.2, top_k=20, top_p=0.9, min_new_tokens=2), 20),
    ],
)
def test_sampled_tokens_follow_the_models_probabilities(sampling: Sampling, kept: int | None) -> None:
    """Compare first tokens, and second tokens after the most frequent first one, with the exact distribution."""
    policy, sampler = _make_sampler(spread=0.5)
    rollouts = sampler.generate([PROMPTS[1]], sampling=sampling, key=(3,), num_samples=6000)
    first = max(set(firsts := [r.response_ids[0] for r in rollouts]), key=firsts.count)
    seconds = [r.response_ids[1] for r in rollouts if r.response_ids[0] == first and len(r.response_ids) > 1]
    assert len(seconds) > 200
    for sampled, prefix in ((firsts, []), (seconds, [first])):
        logits = _compute_next_logits(policy, [*rollouts[0].prompt_ids, *prefix]) / sampling.temperature
        if sampling.min_new_tokens:
            logits[build_tiny_tokenizer().eos_token_id] = -torch.inf
        order = logits.argsort(descending=True)[: sampling.top_k or len(logits)]
        probs = logits[order].softmax(0)
        order = order[probs.cumsum(0) - probs < sampling.top_p]
        assert kept is None or 1 < len(order) <= kept
        expected = torch.zeros_like(logits)
        expected[order] = logits[order].softmax(0)
        assert _compute_chi_square_p_value(sampled, expected) > 1e-3
        assert set(sampled) <= set(order.tolist())


def test_kept_tokens_match_the_definition_of_top_k_and_top_p() -> None:
    policy, sampler = _make_sampler(spread=0.5)
    rollouts = sampler.generate(PROMPTS, sampling=TRUNCATED, key=(0,))
    sizes = set[int]()
    for rollout in rollouts:
        assert rollout.kept is not None and len(rollout.kept) == len(rollout.response_ids)
        for index, kept in enumerate(rollout.kept):
            logits = (
                _compute_next_logits(policy, [*rollout.prompt_ids, *rollout.response_ids[:index]])
                / TRUNCATED.temperature
            )
            order = logits.argsort(descending=True)[: TRUNCATED.top_k]
            probs = logits[order].softmax(0)
            expected = order[probs.cumsum(0) - probs < TRUNCATED.top_p].tolist()
            assert sorted(kept) == sorted(expected) and rollout.response_ids[index] in kept
            logprob = torch.log(probs[expected.index(rollout.response_ids[index])] / probs[: len(expected)].sum())
            assert rollout.behaviour_logprobs[index] == pytest.approx(float(logprob), abs=5e-5)
            sizes.add(len(kept))
    assert len(sizes) > 3


# --- randomness ----------------------------------------------------------------------------------------------------


def test_in_fp64_a_response_does_not_depend_on_the_rest_of_the_batch() -> None:
    _, sampler = _make_sampler(torch.float64)
    together = sampler.generate(PROMPTS, sampling=Sampling(24), key=(1,))
    for index, prompt in enumerate(PROMPTS):
        alone = sampler.generate([prompt], sampling=Sampling(24), key=(1,), first_item=index)[0]
        assert alone.response_ids == together[index].response_ids


@pytest.mark.sample("64")
@pytest.mark.parametrize("rows", [2, 3, 64])
def test_in_fp64_several_samples_per_prompt_equal_sampling_repeated_prompts(rows: int) -> None:
    """The responses are in prompt order and do not depend on how they are split into batches."""
    _, sampler = _make_sampler(torch.float64, rows=rows)
    rollouts = sampler.generate(PROMPTS[:3], sampling=Sampling(12), key=(1,), first_item=2, num_samples=5)
    repeated = [prompt for prompt in PROMPTS[:3] for _ in range(5)]
    expected = sampler.generate(repeated, sampling=Sampling(12), key=(1,), first_item=10)
    assert [r.response_ids for r in rollouts] == [r.response_ids for r in expected]
    assert [r.prompt for r in rollouts] == repeated
    assert len({r.response_ids for r in rollouts}) == 15


@pytest.mark.slow
def test_in_fp32_the_batch_size_changes_at_most_one_token_in_ten_thousand() -> None:
    _, large_batches = _make_sampler(rows=128)
    _, small_batches = _make_sampler(rows=7)
    prompts = PROMPTS * 20
    first = large_batches.generate(prompts, sampling=Sampling(32), key=(2,))
    second = small_batches.generate(prompts, sampling=Sampling(32), key=(2,))
    tokens = sum(len(rollout.response_ids) for rollout in first)
    differing = sum(a.response_ids != b.response_ids for a, b in zip(first, second, strict=True))
    assert tokens > 2000
    assert differing <= tokens * 1e-4


def test_repeated_prompts_get_different_samples_and_equal_keys_reproduce_them() -> None:
    _, sampler = _make_sampler()
    one = sampler.generate([PROMPTS[0]] * 3, sampling=Sampling(12), key=(0,))
    again = sampler.generate([PROMPTS[0]] * 3, sampling=Sampling(12), key=(0,))
    other = sampler.generate([PROMPTS[0]] * 3, sampling=Sampling(12), key=(1,))
    assert [r.response_ids for r in one] == [r.response_ids for r in again]
    assert len({r.response_ids for r in one + other}) == 6


# --- stopping ------------------------------------------------------------------------------------------------------


def test_a_response_ends_at_its_first_eos_token() -> None:
    policy, sampler = _make_sampler()
    eos = _boost_eos(policy)
    rollouts = sampler.generate(PROMPTS * 8, sampling=Sampling(24), key=(0,))
    assert any(r.finished for r in rollouts) and any(not r.finished for r in rollouts)
    for rollout in rollouts:
        assert rollout.finished == (rollout.response_ids[-1] == eos)
        assert eos not in rollout.response_ids[:-1]
        assert rollout.finished or len(rollout.response_ids) == 24
        assert len(rollout.response_ids) == len(rollout.behaviour_logprobs)
        assert "<eos>" not in rollout.text


def test_no_response_ends_before_min_new_tokens_and_the_banned_tokens_are_recorded() -> None:
    policy, sampler = _make_sampler()
    eos = _boost_eos(policy)
    unconstrained = sampler.generate(PROMPTS * 8, sampling=Sampling(24), key=(0,))
    rollouts = sampler.generate(PROMPTS * 8, sampling=Sampling(24, min_new_tokens=5), key=(0,))
    assert min(len(r.response_ids) for r in unconstrained) < 5 and all(
        r.banned is None and r.kept is None for r in unconstrained
    )
    assert any(5 < len(r.response_ids) < 24 for r in rollouts)
    for rollout in rollouts:
        assert eos not in rollout.response_ids[:5] and rollout.kept is None
        assert rollout.banned == (*[eos] * 5, *[-1] * (len(rollout.response_ids) - 5))
    _assert_logprobs_match_trainer(policy, rollouts, 1.0)


def test_per_response_length_limits_are_uniform_and_determined_by_the_key() -> None:
    _, sampler = _make_sampler()
    sampling = Sampling(9, shortest_limit=4, min_new_tokens=9)
    rollouts = sampler.generate(PROMPTS, sampling=sampling, key=(0,), num_samples=120)
    lengths = [len(r.response_ids) for r in rollouts]
    assert _compute_chi_square_p_value([length - 4 for length in lengths], torch.full((6,), 1 / 6).double()) > 1e-3
    assert set(lengths) == {4, 5, 6, 7, 8, 9} and not any(r.finished for r in rollouts)
    part = sampler.generate(PROMPTS[1:2], sampling=sampling, key=(0,), first_item=1, num_samples=120)
    assert [len(r.response_ids) for r in part] == lengths[120:240]


def test_finished_rows_leave_the_batch_immediately_and_each_prompt_is_processed_once() -> None:
    policy, sampler = _make_sampler()
    _boost_eos(policy)
    check_sampler(policy)
    input_sizes: list[int] = []
    policy.causal.get_input_embeddings().register_forward_hook(
        lambda _, inputs, __: input_sizes.append(inputs[0].numel())
    )
    rollouts = sampler.generate(PROMPTS, sampling=Sampling(24), key=(0,), num_samples=6)
    prompt_ids = sorted((r.prompt_ids for r in rollouts[::6]), key=len)
    shared = sum(before[:n] == ids[:n] for before, ids in pairwise(prompt_ids) for n in range(1, len(ids)))
    assert shared
    prompt_tokens = sum(map(len, prompt_ids)) - shared
    active_rows = [sum(len(r.response_ids) > t for r in rollouts) for t in range(1, 24)]
    assert input_sizes == [prompt_tokens, *[number for number in active_rows if number]]
    assert len(set(active_rows)) > 5


# --- the models ----------------------------------------------------------------------------------------------------


@pytest.mark.sample("policy-lora on the head")
@pytest.mark.parametrize(
    "settings",
    [{}, {"modules_to_save": ("lm_head",)}, {"target_modules": ("q_proj", "lm_head")}, {"method": "dora"}],
    ids=["lora", "head in full", "lora on the head", "dora"],
)
@pytest.mark.parametrize("role", ["policy", "reference"])
def test_with_an_adapter_each_role_samples_from_its_own_weights(role: str, settings: dict[str, Any]) -> None:
    policy = Models(build_tiny_base(), ("policy", "reference"), adapter=AdapterSection(rank=4, **settings))
    randomize_weights(policy, 0.3)
    rollouts = NativeSampler(policy, _make_renderer(), role=role).generate(PROMPTS, sampling=Sampling(16), key=(0,))
    logprobs = {name: _compute_trainer_logprobs(policy, rollouts, 1.0, name) for name in ("policy", "reference")}
    for rollout, expected in zip(rollouts, logprobs[role], strict=True):
        # The logits are large, so the fp32 rounding error reaches 1.4e-4 on some CPUs.
        torch.testing.assert_close(torch.tensor(rollout.behaviour_logprobs), expected, atol=5e-4, rtol=0)
    assert max(float((a - b).abs().max()) for a, b in zip(*logprobs.values(), strict=True)) > 0.1


def test_sampling_uses_weights_that_were_updated_between_calls() -> None:
    policy, sampler = _make_sampler()
    sampler.generate(PROMPTS, sampling=Sampling(8), key=(0,))
    randomize_weights(policy, 0.2, seed=5)
    _assert_logprobs_match_trainer(policy, sampler.generate(PROMPTS, sampling=Sampling(8), key=(0,)), 1.0)


def test_sampling_leaves_modules_training_mode_and_gradients_unchanged() -> None:
    policy, sampler = _make_sampler()
    before = {name: set(vars(module)) for name, module in policy.named_modules()}
    sampler.generate(PROMPTS[:1], sampling=Sampling(3), key=(0,))
    handle = policy.causal.get_input_embeddings().register_forward_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        sampler.generate(PROMPTS[:1], sampling=Sampling(3), key=(0,))
    handle.remove()
    assert {name: set(vars(module)) for name, module in policy.named_modules()} == before
    assert policy.network.training
    assert all(p.requires_grad and p.grad is None for p in policy.trainable.values())


def test_decoding_matmuls_use_the_training_dtype() -> None:
    policy, sampler = _make_sampler(autocast=torch.bfloat16)
    check_sampler(policy)
    with Operations() as operations:
        rollouts = sampler.generate(PROMPTS, sampling=Sampling(8), key=(0,))
    assert {t.dtype for o in operations.seen if o.is_product for t in o.factors} == {torch.bfloat16}
    _assert_logprobs_match_trainer(policy, rollouts, 1.0, bound=5e-3)


@pytest.mark.sample("mistral")
@pytest.mark.parametrize("family", ["gemma2", "llama", "mistral"])
def test_padding_the_kv_cache_as_on_a_gpu_does_not_change_the_responses(
    monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    results, lengths = list[list[Rollout]](), set[int]()
    for step in (1, 16):
        monkeypatch.setattr(Backend, "key_multiple", step)
        policy = Models(build_prepared_base(family, torch.float64), ("policy",))
        check_sampler(policy)
        with Operations() as operations:
            sampler = NativeSampler(policy, _make_renderer())
            results.append(sampler.generate(PROMPTS, sampling=Sampling(24), key=(0,), num_samples=2))
        lengths = {o.given[1].shape[2] for o in operations.seen if "scaled_dot" in o.name and o.given[0].shape[2] < 3}
    assert [r.response_ids for r in results[0]] == [r.response_ids for r in results[1]]
    for one, other in zip(*results, strict=True):
        assert one.behaviour_logprobs == pytest.approx(other.behaviour_logprobs, abs=1e-9)
    assert family != "llama" or lengths == {16, 32, 48}


@pytest.mark.sample("llama")
@pytest.mark.parametrize("family", ["llama", "mistral", "qwen3"])
def test_half_precision_sampling_applies_adapters_and_sliding_windows(family: str) -> None:
    policy = Models(
        build_prepared_base(family, torch.bfloat16), ("policy", "reference"), adapter=AdapterSection(rank=4),
        autocast=torch.bfloat16,
    )  # fmt: skip
    randomize_weights(policy, 0.3)
    rollouts = NativeSampler(policy, _make_renderer()).generate(PROMPTS, sampling=Sampling(24), key=(0,), num_samples=4)
    sampled = torch.cat([torch.tensor(rollout.behaviour_logprobs) for rollout in rollouts])
    policy_logprobs, reference_logprobs = (
        torch.cat(_compute_trainer_logprobs(policy, rollouts, 1.0, role)) for role in ("policy", "reference")
    )
    assert float((sampled - policy_logprobs).abs().mean()) < 0.05 * float((sampled - reference_logprobs).abs().mean())
