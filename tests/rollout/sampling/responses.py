"""Samples responses and compares them."""

import pytest
from tests.tiny import build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling

TEXTS = ("a", "why?", "the lamp", "Question: why does the lamp flicker?", "why?", "loose fuse is " * 5, "the fuse")
PROMPTS = [Prompt(text) for text in TEXTS]
UNEVEN = Sampling(14, shortest_limit=1)


def sample(models, sampling=UNEVEN, rows=5, num_samples=2):
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=200), rows=rows)
    return sampler.generate(PROMPTS, sampling=sampling, key=(0,), first_item=3, num_samples=num_samples)


def assert_same(actual, expected, tolerance):
    for field in ("response_ids", "text", "finished", "kept", "banned"):
        assert [getattr(rollout, field) for rollout in actual] == [getattr(rollout, field) for rollout in expected]
    for one, other in zip(actual, expected, strict=True):
        assert one.behaviour_logprobs == pytest.approx(other.behaviour_logprobs, abs=tolerance)
