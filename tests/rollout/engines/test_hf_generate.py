"""Tests that the transformers `generate` engine has the interface and the distribution of the native engine."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
import torch
from tests.families import build_prepared_base
from tests.tiny import build_tiny_models, build_tiny_tokenizer, randomize_weights

from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.roles import Models
from fairlead.rollout.collect import support_of
from fairlead.rollout.engines import open_sampler
from fairlead.rollout.engines.hf_generate import GenerateSampler
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling

PROMPTS = [Prompt(text) for text in ("why?", "the lamp", "Question: why does the lamp flicker?")]
TRUNCATED = Sampling(10, temperature=0.9, top_k=12, top_p=0.8, min_new_tokens=4)


def _make_sampler(rows: int = 64, spread: float = 0.2, **options: Any) -> tuple[Models, GenerateSampler]:
    policy = build_tiny_models(("policy",), **options)
    randomize_weights(policy, spread)
    return policy, GenerateSampler(
        policy, Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200), rows=rows
    )


@pytest.mark.sample("opt-whole", "llama-minimum")
@pytest.mark.parametrize(
    "sampling",
    [Sampling(10, temperature=0.7), TRUNCATED, Sampling(10, min_new_tokens=4)],
    ids=["whole", "cut", "minimum"],
)
@pytest.mark.parametrize("family", ["llama", "gemma2", "gpt_neo", "opt"])
def test_generate_logprobs_match_the_trainer(family: str, sampling: Sampling) -> None:
    policy = Models(build_prepared_base(family), ("policy",))
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)
    rollouts = open_sampler("generate", policy, renderer).generate(PROMPTS, sampling=sampling, key=(0,), num_samples=2)
    assert [r.prompt for r in rollouts] == [prompt for prompt in PROMPTS for _ in range(2)]
    trees = [Tree(r.prompt_ids, (r.response_ids,)) for r in rollouts]
    batch = replace(token_batch(trees, packed=policy.forest, pad_id=0), support=support_of(rollouts))
    with torch.no_grad(), policy.use("policy"):
        trainer_logprobs = split_by_response(
            policy(batch, frozenset({"logprobs"}), sampling.temperature).logprobs, batch
        )
    for rollout, expected in zip(rollouts, trainer_logprobs, strict=True):
        torch.testing.assert_close(torch.tensor(rollout.behaviour_logprobs), expected, atol=1e-4, rtol=0)
        assert rollout.banned == (
            (1, 1, 1, 1, *[-1] * (len(rollout.response_ids) - 4)) if sampling.min_new_tokens else None
        )


@pytest.mark.slow
def test_both_engines_sample_first_tokens_from_the_same_distribution() -> None:
    policy, reference = _make_sampler(rows=4000, spread=0.8)
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)
    native = NativeSampler(policy, renderer, rows=4000)
    sampling = Sampling(1, temperature=0.8, top_k=30, top_p=0.9)
    native_counts, reference_counts = (
        Counter(r.response_ids[0] for r in sampler.generate(PROMPTS[:1], sampling=sampling, key=(0,), num_samples=4000))
        for sampler in (native, reference)
    )
    assert set(native_counts) == set(reference_counts) and len(native_counts) > 5
    counts = torch.tensor(
        [[native_counts[token], reference_counts[token]] for token in native_counts], dtype=torch.float64
    )
    expected = counts.sum(1, keepdim=True) / 2
    statistic = ((counts - expected) ** 2 / expected).sum()
    p = torch.special.gammaincc(torch.tensor((len(counts) - 1) / 2).double(), statistic / 2)
    assert float(p) > 1e-3


def test_equal_keys_give_equal_samples_regardless_of_the_global_random_state() -> None:
    _, sampler = _make_sampler()
    texts: list[list[tuple[int, ...]]] = []
    for key, seed in (((0,), 1), ((0,), 2), ((1,), 1)):
        torch.manual_seed(seed)
        state = torch.random.get_rng_state()
        texts.append([r.response_ids for r in sampler.generate(PROMPTS, sampling=Sampling(8), key=key)])
        assert torch.equal(torch.random.get_rng_state(), state)
    assert texts[0] == texts[1] != texts[2]


def test_responses_end_at_the_end_token_the_length_limit_or_a_stop_string() -> None:
    policy, sampler = _make_sampler(rows=4)
    eos = build_tiny_tokenizer().eos_token_id
    with torch.no_grad():
        policy.causal.get_output_embeddings().weight[eos] *= 8
    sampling = Sampling(24, shortest_limit=3, stop=("e", "a"))
    rollouts = sampler.generate(PROMPTS, sampling=sampling, key=(0,), num_samples=12)
    ends = Counter[str]()
    for rollout in rollouts:
        text = build_tiny_tokenizer().decode(rollout.response_ids, skip_special_tokens=True)
        before = build_tiny_tokenizer().decode(rollout.response_ids[:-1], skip_special_tokens=True)
        assert eos not in rollout.response_ids[:-1] and not {"e", "a"} & set(before)
        kind = "stop" if {"e", "a"} & set(text) else "end" if rollout.response_ids[-1] == eos else "limit"
        assert rollout.finished == (kind != "limit")
        assert kind != "limit" or 3 <= len(rollout.response_ids) <= 24
        assert not {"e", "a"} & set(rollout.text)
        ends[kind] += 1
    assert min(ends[kind] for kind in ("stop", "end", "limit")) > 0


def test_no_response_ends_before_the_minimum_length() -> None:
    policy, sampler = _make_sampler()
    with torch.no_grad():
        policy.causal.get_output_embeddings().weight[build_tiny_tokenizer().eos_token_id] *= 8

    def find_shortest_length(minimum):
        rollouts = sampler.generate(PROMPTS, sampling=Sampling(8, min_new_tokens=minimum), key=(0,), num_samples=12)
        return min(len(rollout.response_ids) for rollout in rollouts)

    assert find_shortest_length(0) <= 4 < find_shortest_length(4)


def test_sampling_restores_the_attention_implementation_and_generation_config() -> None:
    policy, sampler = _make_sampler()
    policy.causal.generation_config.repetition_penalty = 3.0
    generation_config = policy.causal.generation_config
    sampler.generate(PROMPTS, sampling=Sampling(2), key=(0,))
    assert policy.causal.config._attn_implementation == "fairlead"
    assert policy.causal.generation_config is generation_config and generation_config.repetition_penalty == 3.0
    assert policy.network.training
