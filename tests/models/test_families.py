"""Tests a tiny random model of each family against transformers and peft.

They cover packed log-probabilities, agreement between the sampler and the trainer, and saved adapters. Gradients are
tested in test_gradients.py.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling
from tests.families import CONFIGS, build_plain_model, build_prepared_base
from tests.tiny import CPU, TREES, build_tiny_tokenizer, randomize_weights, separate_responses

LOGPROBS = frozenset({"logprobs"})


def _compute_logprobs(models: Models, trees: list[Tree], temperature: float = 1.0) -> list[Tensor]:
    """Return the log-probabilities of each response, with shared prompts and packing if the family supports them."""
    batch = token_batch(trees, packed=models.forest, pad_id=0)
    with torch.no_grad(), models.use("policy"):
        return split_by_response(models(batch, LOGPROBS, temperature).logprobs, batch)


def _compute_plain_logprobs(model: Any, tree: Tree) -> Tensor:
    ids = torch.tensor([[*tree.prompt, *tree.responses[0]]])
    with torch.no_grad():
        logprobs = model(ids, attention_mask=torch.ones_like(ids)).logits.log_softmax(-1)[0, :-1]
    return logprobs.gather(1, ids[0, 1:, None])[:, 0][max(len(tree.prompt) - 1, 0) :]


@pytest.mark.sample("auto-opt")
@pytest.mark.parametrize("family", sorted(CONFIGS))
@pytest.mark.parametrize("kernel", ["auto", "none"])
def test_logprobs_match_transformers_on_each_sequence(family: str, kernel: str) -> None:
    """The test runs in fp64, so the only remaining difference comes from the models' own casts to fp32."""
    models = Models(build_prepared_base(family, torch.float64, kernel=kernel), ("policy",))
    model = build_plain_model(family, torch.float64)
    for tree, actual in zip(separate_responses(TREES), _compute_logprobs(models, TREES), strict=True):
        torch.testing.assert_close(
            actual, _compute_plain_logprobs(model, tree), atol=2e-5 if kernel == "auto" else 1e-6, rtol=0
        )


def test_a_family_without_packing_support_falls_back_to_padded_rows_with_a_note() -> None:
    """GPT-Neo computes its local attention window from the index in the row, not from the position IDs."""
    base = build_prepared_base("gpt_neo")
    assert not base.forest
    assert any("attention interface" in note and "rows are padded" in note for note in base.notes)
    assert not any("padded" in note for note in build_prepared_base("llama").notes)


@pytest.mark.sample("0.7-opt")
@pytest.mark.parametrize("family", ["cohere", "gemma2", "gemma3_text", "granite", "gpt_neo", "mistral", "opt"])
@pytest.mark.parametrize("temperature", [1.0, 0.7])
def test_sampler_and_trainer_logprobs_match_when_logits_are_capped_or_scaled(family: str, temperature: float) -> None:
    models = Models(build_prepared_base(family, torch.float64), ("policy",))
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200))
    prompts = [Prompt(text) for text in ("why?", "Question: why does the lamp flicker?", "a")]
    rollouts = sampler.generate(prompts, sampling=Sampling(12, temperature=temperature), key=(0,))
    trees = [Tree(rollout.prompt_ids, (rollout.response_ids,)) for rollout in rollouts]
    for rollout, expected in zip(rollouts, _compute_logprobs(models, trees, temperature), strict=True):
        actual = torch.tensor(rollout.behaviour_logprobs, dtype=torch.float64)
        torch.testing.assert_close(actual, expected, atol=1e-6, rtol=0)


@pytest.mark.sample("phi3")
@pytest.mark.parametrize("family", sorted(CONFIGS))
def test_a_trained_adapter_loads_in_plain_peft_with_the_same_logprobs(family: str, tmp_path: Path) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    build_plain_model(family).save_pretrained(tmp_path / "base")
    section = ModelSection(path=str(tmp_path / "base"), adapter=AdapterSection(rank=2))
    models = Models(
        load_base(section, build_tiny_tokenizer(), None, seed=0, device=CPU), ("policy",), adapter=section.adapter
    )
    randomize_weights(models, 0.05)
    save_model(models, tmp_path / "run", template="plain")
    loaded = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), tmp_path / "run")
    model = build_plain_model(family)
    changed = 0.0
    for tree, actual in zip(separate_responses(TREES), _compute_logprobs(models, TREES), strict=True):
        torch.testing.assert_close(actual, _compute_plain_logprobs(loaded, tree), atol=2e-5, rtol=1e-5)
        changed = max(changed, float((actual - _compute_plain_logprobs(model, tree)).abs().max()))
    assert changed > 0.01
