"""Tests of streaming the tokens of one response as they are sampled."""

from __future__ import annotations

import torch
from tests.tiny import build_tiny_models, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.sampling.decoding import decoding
from fairlead.types import Prompt, Sampling


def test_a_stream_yields_the_tokens_of_generate_and_leaves_gradients_enabled() -> None:
    policy = build_tiny_models(("policy",), spread=0.5)
    sampler = NativeSampler(policy, Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200))
    sampling, prompt = Sampling(20, temperature=0.8, top_k=30), Prompt("Why?")
    expected = sampler.generate([prompt], sampling=sampling, key=(3, "x"))[0].response_ids
    with decoding(policy, "policy") as prepared:
        stream = sampler.stream(prepared, prompt, sampling=sampling, key=(3, "x"))
        first = next(stream)
        assert torch.is_grad_enabled()
        assert (first, *stream) == expected
        abandoned = sampler.stream(prepared, prompt, sampling=sampling, key=(3, "x"))
        next(abandoned)
        abandoned.close()
    assert torch.is_grad_enabled()
