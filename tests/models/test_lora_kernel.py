"""The faster LoRA layer gives peft's outputs and gradients."""

import copy

import pytest
import torch
from peft.tuners import lora

from fairlead.config import AdapterSection
from fairlead.data.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast import lora_kernel
from fairlead.models.roles import Models
from fairlead.ops import onednn
from tests.tiny import build_tiny_base, randomize_weights, relative_error


@pytest.fixture(autouse=True)
def small_layers(monkeypatch):
    monkeypatch.setattr(lora_kernel, "MIN_ELEMENTS", 1)
    monkeypatch.setattr(onednn, "MIN_WEIGHT_ELEMENTS", 1)


def build_models(architecture="llama", *, notices=None, checkpointing=False, **adapter):
    loaded = build_tiny_base(architecture)
    loaded.fast_paths.notify = pytest.fail if notices is None else notices.append
    section = AdapterSection(rank=3, **adapter)
    models = Models(
        loaded, ("policy", "reference"), adapter=section, compared=False, gradient_checkpointing=checkpointing
    )
    randomize_weights(models, 0.1)
    return models


def count_fast_layers(models):
    return sum(type(module) is lora_kernel.Linear for module in models.modules())


def compute_logprobs_and_gradients(models, length):
    batch = token_batch([Tree((5, 6, 7), [tuple(range(8, 8 + length)), (9, 4)])] * 3, packed=True, pad_id=0)
    torch.manual_seed(0)
    with models.use("reference"), torch.no_grad():
        reference = models(batch, frozenset({"logprobs"})).logprobs
    with models.use("policy"):
        logprobs = models(batch, frozenset({"logprobs"})).logprobs
        gradients = torch.autograd.grad(logprobs.square().sum(), list(models.trainable.values()))
    return {"reference": reference, "policy": logprobs.detach(), **dict(zip(models.trainable, gradients, strict=True))}


@pytest.mark.sample("gpt2-2-options3-False", "gpt2-2-options3-True")
@pytest.mark.parametrize("uses_onednn", [False, True])
@pytest.mark.parametrize(
    ("architecture", "length", "options"),
    [
        ("llama", 2, {}),
        ("llama", 30, {"dropout": 0.2, "checkpointing": True}),
        ("gpt2", 30, {"method": "rslora"}),
        ("gpt2", 2, {}),
        ("llama", 2, {"method": "dora"}),
    ],
)
def test_outputs_and_gradients_match_peft(architecture, length, options, uses_onednn, monkeypatch):
    monkeypatch.setattr(onednn, "is_faster", lambda: uses_onednn)
    models = build_models(architecture, **options)
    assert count_fast_layers(models) >= 8
    actual = compute_logprobs_and_gradients(copy.deepcopy(models), length)
    lora_kernel.uninstall(models)
    assert relative_error(actual, compute_logprobs_and_gradients(models, length)) < 1e-4


def test_a_wrong_gradient_falls_back_to_peft_layers_with_one_notice(monkeypatch):
    monkeypatch.setattr(onednn, "is_faster", lambda: True)
    monkeypatch.setattr(onednn, "matmul", lambda left, right: 2 * left @ right)
    notices = []
    assert count_fast_layers(build_models(notices=notices)) == 0
    assert len(notices) == 1 and "peft's own forward method (fused_lora: its results differ" in notices[0]


def test_restoring_the_model_brings_back_the_peft_layers():
    models = build_models()
    models.restore_attention()
    assert {type(module) for module in models.modules() if isinstance(module, lora.Linear)} == {lora.Linear}
