"""Tests of which model families have fused layers, and that these match the transformers implementation."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from tests.families import CONFIGS, build_prepared_base
from tests.tiny import CPU, build_tiny_models, build_tiny_tokenizer, check_sampler, randomize_weights

from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer
from fairlead.models import patches
from fairlead.models.loading.load import Base, prepare
from fairlead.models.patches import Patch
from fairlead.models.roles import Models
from fairlead.rollout.engines import fused_layers as module
from fairlead.rollout.engines.fused_layers import fuse_for_decoding, is_fusible
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Rollout, Sampling

PROMPTS = [Prompt(text) for text in ("why?", "the lamp", "Question: why does the lamp flicker?", "a")]
FUSIBLE_FAMILIES = {"gemma", "llama", "mistral", "qwen2", "qwen3"}


def _count_fusible_layers(base: Base) -> int:
    return sum(is_fusible(item, base.model.config._attn_implementation) for item in base.model.modules())


def _sample(policy: Models, role: str = "policy") -> list[Rollout]:
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)
    return NativeSampler(policy, renderer, role=role).generate(PROMPTS, sampling=Sampling(16), key=(0,), num_samples=2)


def _build_llama_with_biases() -> Base:
    """Return a Llama model with a bias in every linear layer."""
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = CONFIGS["llama"] | {"attention_bias": True, "mlp_bias": True, "vocab_size": 320}
    torch.manual_seed(0)
    ids = {"pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model("llama", **sizes, **ids))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn_like(parameter) * 0.3)
    return prepare(model, build_tiny_tokenizer(), None, CPU)


@pytest.mark.parametrize("text", ["a", "why?"])
def test_a_prompt_gets_the_same_responses_alone_and_in_a_batch_even_if_it_is_one_token(text: str) -> None:
    policy = build_tiny_models(("policy",))
    randomize_weights(policy, 0.2)
    sampler = NativeSampler(policy, Renderer(build_tiny_tokenizer(), template="plain", max_length=200))
    alone, batched = (
        sampler.generate([Prompt(item) for item in prompts], sampling=Sampling(8), key=(0,), num_samples=2)[:2]
        for prompts in ([text], [text, "lamp"])
    )
    assert len(alone[0].prompt_ids) == 1 or text != "a"
    assert [item.response_ids for item in alone] == [item.response_ids for item in batched]


def test_only_the_supported_families_have_fusible_layers() -> None:
    counts = {family: _count_fusible_layers(build_prepared_base(family)) for family in CONFIGS}
    assert {family for family, number in counts.items() if number} == FUSIBLE_FAMILIES
    assert all(number in (0, 2) for number in counts.values())


@pytest.mark.sample("biases")
@pytest.mark.parametrize(
    "build_models",
    [
        *(
            pytest.param(lambda f=family: Models(build_prepared_base(f), ("policy",)), id=family)
            for family in sorted(FUSIBLE_FAMILIES)
        ),
        pytest.param(lambda: Models(_build_llama_with_biases(), ("policy",)), id="biases"),
        pytest.param(
            lambda: Models(build_prepared_base("llama"), ("policy", "reference"), adapter=AdapterSection(rank=2)),
            id="adapter",
        ),
    ],
)
def test_fused_layers_sample_the_same_responses_as_unfused_layers(
    build_models: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    models = build_models()
    if "reference" in models.roles:
        randomize_weights(models, 0.3)
    check_sampler(models)
    input_lengths: list[int] = []
    mlp = next(m for name, m in models.causal.named_modules() if name.endswith("layers.1.mlp"))
    mlp.register_forward_hook(lambda _, inputs, __: input_lengths.append(inputs[0].shape[-2]))
    fused_rollouts = {role: _sample(models, role) for role in models.roles}
    assert input_lengths and 1 not in input_lengths  # Only the prompts went through the unfused code.
    monkeypatch.setattr(module, "is_fusible", lambda *_: False)
    for role, rollouts in fused_rollouts.items():
        for one, other in zip(rollouts, _sample(models, role), strict=True):
            assert one.response_ids == other.response_ids
            assert one.behaviour_logprobs == pytest.approx(other.behaviour_logprobs, abs=2e-5)
    assert input_lengths.count(1) == 15 * len(fused_rollouts)


@pytest.mark.parametrize(
    "base",
    [
        pytest.param(lambda: build_prepared_base("llama", torch.float64), id="fp64"),
        pytest.param(lambda: build_prepared_base("llama", torch.bfloat16), id="bf16"),
    ],
)
def test_layers_are_not_fused_in_float64_or_bfloat16(base: Any) -> None:
    assert _count_fusible_layers(base()) == 0


def test_a_layer_with_a_patched_forward_or_pefts_own_dora_is_not_fused() -> None:
    base = build_prepared_base("llama")
    with fuse_for_decoding(base.model):
        assert all("forward" in vars(layer) for layer in base.model.model.layers)
        assert _count_fusible_layers(base) == 0
    assert _count_fusible_layers(base) == 2
    models = Models(base, ("policy",), adapter=AdapterSection(rank=2, method="dora"))
    assert _count_fusible_layers(base) == 2
    patches.remove(models, Patch.LORA)
    assert _count_fusible_layers(base) == 0
