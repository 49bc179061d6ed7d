"""Tests that count, on the CPU, the operations that decoding would run on a GPU for each token."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import pairwise

import pytest
import torch
from tests.fake_device import FakeDevice, move_to_fake_device, sync_counts
from tests.operations import VIEWS, Operation, record_fp32_matmuls
from tests.tiny import build_tiny_base, build_tiny_models, build_tiny_tokenizer, check_sampler

from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling

PROMPTS = [Prompt("why?"), Prompt("Question: why does the lamp flicker?")]
ROWS, TOKENS = 16, 12


def _record_decoding_steps(policy: Models) -> list[list[Operation]]:
    """Return the operations of each decoding step after the first token."""
    renderer, step_starts = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200), list[int]()
    sampling = Sampling(TOKENS, min_new_tokens=TOKENS)
    check_sampler(policy)
    with record_fp32_matmuls() as operations:
        embeddings = policy.causal.get_input_embeddings()
        handle = embeddings.register_forward_pre_hook(lambda *_: step_starts.append(len(operations.seen)))
        NativeSampler(policy, renderer).generate(PROMPTS, sampling=sampling, key=(0,), num_samples=ROWS // 2)
        handle.remove()
    assert len(step_starts) == TOKENS
    return [operations.seen[a:b] for a, b in pairwise(step_starts[1:])]


@pytest.mark.sample("llama")
@pytest.mark.parametrize("architecture", ["llama", "stablelm"])
def test_decoding_steps_do_not_cast_the_weights_or_the_cache(architecture: str) -> None:
    policy = build_tiny_models(("policy",), architecture=architecture, autocast=torch.bfloat16)
    config = policy.causal.config
    for operations in _record_decoding_steps(policy):
        attention = [o for o in operations if "scaled_dot_product" in o.name]
        assert len(attention) == config.num_hidden_layers
        assert {t.dtype for o in attention for t in o.given[:3]} == {torch.bfloat16}
        assert {t.dtype for o in operations if o.is_product for t in o.factors} == {torch.bfloat16}
        assert max(o.given[0].numel() for o in operations if o.is_cast) <= ROWS * config.intermediate_size


@pytest.mark.sample("False-40")
@pytest.mark.parametrize(("lora", "limit"), [(False, 40), (True, 55)])
def test_a_layer_launches_few_operations_per_token(lora: bool, limit: int) -> None:
    """Launches dominate GPU time in small batches. The transformers modules need 46, or 83 with adapters."""
    counts = list[int]()
    for layers in (1, 2):
        adapter, dtype = (AdapterSection(rank=2), torch.bfloat16) if lora else (None, torch.float32)
        policy = Models(
            build_tiny_base(num_layers=layers, dtype=dtype), ("policy",), adapter=adapter, autocast=torch.bfloat16
        )
        counts.append(sum(operation.name not in VIEWS for operation in _record_decoding_steps(policy)[1]))
    assert counts[1] - counts[0] <= limit


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"top_k": 1}, {"top_k": 20}, {"top_p": 0.9}])
def test_decoding_waits_for_the_device_only_when_it_reads_a_block_of_tokens(
    monkeypatch: pytest.MonkeyPatch, options: dict
) -> None:
    monkeypatch.setattr(torch, "autocast", lambda *_, **__: nullcontext())  # Autocast needs a real device.
    monkeypatch.setattr("fairlead.utils.devices.get_float64_device", lambda device: device)  # As on a CUDA device.
    monkeypatch.setattr("fairlead.rollout.sampling.loop.READ_EVERY", 2 * TOKENS)
    monkeypatch.setattr("fairlead.utils.devices.is_accelerator", lambda device: device.type != "cpu")
    counts = dict[int, int]()
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)
    for tokens in (TOKENS, 2 * TOKENS):
        policy = build_tiny_models(("policy",))
        policy.fast_paths.notify = pytest.fail
        with FakeDevice():
            move_to_fake_device(policy)
            fixed_length = Sampling(tokens, min_new_tokens=tokens, **options)
            actual = NativeSampler(policy, renderer).generate(PROMPTS, sampling=fixed_length, key=(0,))
        counts[tokens] = sync_counts.total()
    expected = NativeSampler(build_tiny_models(("policy",)), renderer).generate(
        PROMPTS, sampling=fixed_length, key=(0,)
    )
    assert [(each.response_ids, each.kept) for each in actual] == [(each.response_ids, each.kept) for each in expected]
    assert counts[2 * TOKENS] == counts[TOKENS]
