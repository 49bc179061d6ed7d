"""The oneDNN kernel of linear layers computes what torch does. These tests use it on any processor."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch.nn import functional as F

from fairlead.config import ModelSection
from fairlead.models.fast import kernels
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.ops import onednn, onednn_training
from fairlead.rollout.sampling.linears import is_supported
from tests.families import build_plain_model
from tests.tiny import CPU, build_tiny_tokenizer

pytestmark = pytest.mark.skipif(not onednn.is_available(), reason="this build of torch has no oneDNN")
IDS = torch.arange(3, 45).view(2, 21)


@pytest.fixture(autouse=True)
def shapes(monkeypatch):
    """Prefer oneDNN for every weight, and record the shapes of the inputs that it multiplies."""
    monkeypatch.setattr(onednn, "MIN_WEIGHT_ELEMENTS", 1)
    monkeypatch.setattr(onednn, "is_faster", lambda: True)
    monkeypatch.setattr(onednn_training, "is_faster", lambda: True)
    seen, multiply = [], onednn.multiply
    monkeypatch.setattr(onednn, "multiply", lambda states, *rest: seen.append(states.shape) or multiply(states, *rest))
    return seen


@pytest.mark.parametrize("leading", [(32,), (1, 33), (3, 200)])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_outputs_and_gradients_are_those_of_torch(leading, is_transposed):
    weight = torch.randn(12, 20).t() if is_transposed else torch.randn(20, 12)
    inputs = [tensor.requires_grad_() for tensor in (torch.randn(*leading, 12), weight, torch.randn(20))]
    direction = torch.randn(*leading, 20)

    results = []
    for linear in (onednn_training.linear, F.linear):
        output = linear(*inputs).mul_(2)  # Some models change the output in place.
        results.append([output, *torch.autograd.grad(output, inputs, direction)])
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-3)


def test_any_number_of_rows_needs_few_kernels_and_little_padding(shapes):
    counts = range(32, 4097)
    for count in counts:
        onednn_training.linear(torch.ones(count, 2), torch.ones(2, 2), None)
    assert len(set(shapes)) <= 40
    assert all(count <= shape[0] <= max(count + 31, 1.125 * count) for count, shape in zip(counts, shapes, strict=True))


@pytest.mark.parametrize("family", ["llama", "gpt2"])
@pytest.mark.parametrize("uses_checkpointing", [False, True])
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated")
def test_a_model_keeps_its_gradient(family, uses_checkpointing, shapes):
    plain = build_plain_model(family).eval()
    fast = copy.deepcopy(plain)
    assert "linear layer" in kernels.patch(fast, kernels.CPU_KERNELS)
    if uses_checkpointing:
        fast.gradient_checkpointing_enable({"use_reentrant": False})
        for layer in fast.modules():
            layer.training = bool(getattr(layer, "gradient_checkpointing", False))

    for model in (plain, fast):
        model(IDS, labels=IDS, use_cache=False).loss.backward()
    assert shapes
    gradients = ([weight.grad for weight in model.parameters()] for model in (plain, fast))
    torch.testing.assert_close(*gradients, rtol=1e-3, atol=1e-5)


def test_autocast_uses_torch(shapes):
    model = build_plain_model("llama")
    kernels.patch(model, kernels.CPU_KERNELS)
    with torch.autocast("cpu", torch.bfloat16):
        model(IDS)
    assert not shapes


def test_the_sampler_still_knows_the_layers():
    base = prepare(build_plain_model("llama"), build_tiny_tokenizer(), None, CPU)
    layer = base.model.model.layers[0].mlp.up_proj
    assert "forward" in vars(layer) and is_supported(layer)

    Models(base, ("policy",), adapter=ModelSection(adapter={"rank": 2}).adapter)
    assert is_supported(base.model.model.layers[0].mlp.up_proj)


def test_a_wrong_gradient_disables_the_kernels_with_one_notice(monkeypatch):
    monkeypatch.setattr(onednn_training, "_compute_weight_gradient", lambda *tensors: torch.zeros_like(tensors[-1]))
    base = prepare(build_plain_model("llama"), build_tiny_tokenizer(), None, CPU)
    (note,) = base.notes
    assert "its gradient differs from plain torch" in note
    assert "forward" not in vars(base.model.model.layers[0].mlp.up_proj)


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("has_bfloat16", [False, True])
def test_medium_precision_rounds_to_bfloat16_only_on_a_processor_that_has_it(is_transposed, has_bfloat16, monkeypatch):
    monkeypatch.setattr(onednn_training, "has_bfloat16", lambda: has_bfloat16)
    monkeypatch.setattr(onednn_training, "get_matmul_precision", lambda: "medium")  # With AMX, torch would round too.
    weight = torch.randn(48, 20).t() if is_transposed else torch.randn(20, 48)
    inputs = [tensor.requires_grad_() for tensor in (torch.randn(3, 15, 48), weight, torch.randn(20))]
    direction = torch.randn(3, 15, 20)

    def compute(linear):
        output = linear(*inputs).mul_(2)
        return [output.detach(), *torch.autograd.grad(output, inputs, direction)]

    actual, expected = compute(onednn_training.linear), compute(F.linear)
    errors = [float((one - other).norm() / other.norm()) for one, other in zip(actual, expected, strict=True)]
    assert {each.dtype for each in actual} == {torch.float32} and max(errors) < 2**-7
    assert [error > 1e-4 for error in errors] == [has_bfloat16, has_bfloat16, False, False]


@pytest.mark.parametrize(
    ("has_bfloat16", "seconds", "expected"), [(True, 5, True), (True, 9, False), (False, 5, False)]
)
def test_bfloat16_is_chosen_if_it_is_clearly_faster(has_bfloat16, seconds, expected, monkeypatch):
    durations = []
    monkeypatch.setattr(onednn_training, "has_bfloat16", lambda: has_bfloat16)
    monkeypatch.setattr(onednn_training, "time", SimpleNamespace(perf_counter=lambda: sum(durations)))
    monkeypatch.setattr(
        onednn_training, "_multiply", lambda *_, is_rounded: durations.append(seconds if is_rounded else 10)
    )
    assert onednn_training.is_bfloat16_faster.__wrapped__(8) is expected
