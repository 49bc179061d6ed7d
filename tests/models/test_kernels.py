"""Tests that kernels match the modules they replace, save fewer activations and affect no other model."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from fairlead.errors import ConfigError
from fairlead.models.fast import kernels
from tests.families import build_plain_model, build_prepared_base
from tests.tiny import CPU

PATCHED = {
    "llama": {"LlamaRMSNorm", "LlamaMLP", "LlamaAttention"},
    "gemma2": {"Gemma2RMSNorm", "Gemma2MLP", "Gemma2Attention"},
    "gemma3_text": {"Gemma3RMSNorm", "Gemma3MLP", "Gemma3Attention"},
    "granite": {"GraniteRMSNorm", "GraniteMLP", "GraniteAttention"},
    "mistral": {"MistralRMSNorm", "MistralMLP", "MistralAttention"},
    "olmo2": {"Olmo2RMSNorm", "Olmo2MLP", "Olmo2Attention"},
    "qwen3": {"Qwen3RMSNorm", "Qwen3MLP", "Qwen3Attention"},
    "phi3": {"Phi3RMSNorm", "Phi3Attention"},
    "cohere": {"CohereMLP"},
    "gpt2": set(),
    "opt": set(),
}
"""Cohere keeps its own norm and its interleaved rotary embedding, and Phi-3 keeps its own MLP."""
IDS = torch.tensor([[3, 7, 5, 9, 40, 41, 2, 6, 8, 30, 31, 32]] * 2)


def _find_patched_modules(model: nn.Module) -> set[str]:
    return {type(module).__name__ for module in model.modules() if "forward" in vars(module)}


def _compute_logits_and_gradients(model: Any) -> tuple[Tensor, dict[str, Tensor]]:
    logits = model(IDS, attention_mask=torch.ones_like(IDS)).logits
    weights = torch.randn(logits.shape, generator=torch.Generator().manual_seed(0)).to(logits.dtype)
    (logits * weights).sum().backward()
    gradients = {name: p.grad for name, p in model.named_parameters() if p.grad is not None}
    model.zero_grad()
    return logits.detach(), gradients


@pytest.mark.sample("qwen3-ours")
@pytest.mark.parametrize("kernel_set", [kernels.CPU_KERNELS, kernels.GPU_KERNELS], ids=["ours", "torch"])
@pytest.mark.parametrize("family", sorted(PATCHED))
def test_a_model_with_kernels_gives_the_logits_and_gradients_of_the_plain_one(
    family: str, kernel_set: kernels.Kernels
) -> None:
    """The test runs in fp32, where Gemma's layers amplify each module's rounding. The reference is unpatched."""
    reference, fast = build_plain_model(family), build_plain_model(family)
    kernels.patch(fast, kernel_set)
    assert _find_patched_modules(fast) == PATCHED[family]
    (expected, expected_gradients), (actual, gradients) = (
        _compute_logits_and_gradients(reference),
        _compute_logits_and_gradients(fast),
    )
    assert float((actual - expected).abs().max() / expected.abs().max()) < 3e-5  # 1.2e-5 on a CPU without AVX-512
    assert gradients.keys() == expected_gradients.keys()
    for name, gradient in gradients.items():
        bound = 5e-5 * float(expected_gradients[name].norm()) + 1e-5  # Key bias gradients are only rounding noise.
        assert float((gradient - expected_gradients[name]).norm()) < bound, name


@pytest.mark.parametrize("family", sorted(kernels.FAMILIES))
def test_a_known_family_gets_all_its_kernels_in_every_release_of_transformers(family: str) -> None:
    assert kernels.install(build_plain_model(family), "auto", CPU) == ()


def test_a_kernel_that_does_not_match_a_known_family_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    import transformers

    monkeypatch.setattr(kernels, "supports_rotary_kernel", lambda kind: False)
    base = build_prepared_base("llama")
    assert _find_patched_modules(base.model) == PATCHED["llama"] - {"LlamaAttention"}
    assert base.notes == (
        f"llama: the faster rotary embedding kernels do not match transformers {transformers.__version__}, "
        "so the model's own code is used",
    )
    assert build_prepared_base("llama", kernel="none").notes == ()


def test_our_kernels_replace_those_that_transformers_installed(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    build_plain_model("llama").save_pretrained(tmp_path)
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    kernels.install(model, "auto", CPU)
    assert not model.use_kernels
    assert _find_patched_modules(model) == PATCHED["llama"]


@pytest.mark.parametrize("family", ["llama", "gemma2", "qwen3", "gemma3_text"])
def test_each_module_equals_the_plain_one_to_a_millionth(family: str) -> None:
    reference, fast = build_plain_model(family), build_plain_model(family)
    kernels.patch(fast, kernels.CPU_KERNELS)
    states, grad_output = torch.randn(2, 2, 12, 32, generator=torch.Generator().manual_seed(0)).unbind()
    compared = 0
    for ours, theirs in zip(fast.modules(), reference.modules(), strict=True):
        if "forward" not in vars(ours) or type(ours).__name__.endswith("Attention"):
            continue
        width = ours.weight.shape[0] if isinstance(getattr(ours, "weight", None), Tensor) else 32
        inputs = [states[..., :width].clone().requires_grad_(True) for _ in range(2)]
        out = [module(x) for module, x in zip((ours, theirs), inputs, strict=True)]
        torch.testing.assert_close(*out, rtol=1e-6, atol=1e-6)
        for y in out:
            y.backward(grad_output[..., : y.shape[-1]])
        torch.testing.assert_close(inputs[0].grad, inputs[1].grad, rtol=2e-6, atol=2e-6)
        for a, b in zip(ours.parameters(), theirs.parameters(), strict=True):
            torch.testing.assert_close(a.grad, b.grad, rtol=1e-5, atol=1e-5)
        compared += 1
    assert compared >= 7


def test_partial_rotary_embeddings_match_the_plain_model() -> None:
    reference, fast = (_build_partial_rotary_phi3() for _ in range(2))
    kernels.patch(fast, kernels.CPU_KERNELS)
    with torch.no_grad():
        torch.testing.assert_close(fast(IDS).logits, reference(IDS).logits, rtol=1e-5, atol=1e-5)


def _build_partial_rotary_phi3() -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    rope = {"rope_type": "default", "rope_theta": 10000.0, "partial_rotary_factor": 0.5}
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "intermediate_size": 32, "vocab_size": 64}
    return AutoModelForCausalLM.from_config(
        AutoConfig.for_model("phi3", **sizes, num_attention_heads=4, num_key_value_heads=4, rope_parameters=rope,
                             pad_token_id=0, bos_token_id=1, eos_token_id=1)
    )  # fmt: skip


@pytest.mark.sample("shape1-0.0")
@pytest.mark.parametrize("offset", [0.0, 1.0])
@pytest.mark.parametrize("shape", [(3, 4, 6), (5, 6)])
def test_each_kernel_passes_gradcheck(offset: float, shape: tuple[int, ...]) -> None:
    generator = torch.Generator().manual_seed(0)

    def normal(*sizes: int) -> Tensor:
        return torch.randn(*sizes, generator=generator, dtype=torch.float64, requires_grad=True)

    states, other = normal(*shape), normal(*shape)
    assert torch.autograd.gradcheck(lambda x, w: kernels.CPU_KERNELS.norm(x, w, 1e-6, offset), (states, normal(6)))
    for act in ("silu", "gelu_tanh"):
        assert torch.autograd.gradcheck(lambda g, u, act=act: kernels.CPU_KERNELS.gated(g, u, act), (states, other))
    cos, sin = normal(2, 3, 6).detach(), normal(2, 3, 6).detach()
    rotate = kernels.CPU_KERNELS.rotary
    assert torch.autograd.gradcheck(lambda q, k: rotate(q, k, cos, sin), (normal(2, 4, 3, 6), normal(2, 2, 3, 6)))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_cpu_kernels_fall_back_to_the_plain_modules_in_half_precision(dtype: torch.dtype) -> None:
    reference, fast = build_plain_model("llama", dtype), build_plain_model("llama", dtype)
    kernels.patch(fast, kernels.CPU_KERNELS)
    with torch.no_grad():
        assert torch.equal(reference(IDS).logits, fast(IDS).logits)


@pytest.mark.parametrize("family", ["llama", "gemma2", "qwen3"])
def test_half_precision_gpu_kernels_are_as_accurate_as_the_plain_modules(family: str) -> None:
    exact, reference, fast = (
        build_plain_model(family),
        build_plain_model(family, torch.bfloat16),
        build_plain_model(family, torch.bfloat16),
    )
    exact.load_state_dict(reference.state_dict())
    kernels.install(fast, "auto", torch.device("cuda"))
    assert _find_patched_modules(fast) == PATCHED[family]
    (expected, exact_gradients), *others = (_compute_logits_and_gradients(model) for model in (exact, reference, fast))
    errors = [
        (
            float((logits - expected).norm() / expected.norm()),
            sum(
                float((g - exact_gradients[name]).norm() / exact_gradients[name].norm())
                for name, g in gradients.items()
            )
            / len(gradients),
        )
        for logits, gradients in others
    ]
    for plain_error, own_error in zip(*errors, strict=True):
        assert 0 < own_error < 1.2 * plain_error


def test_gradients_match_the_plain_modules_under_autocast() -> None:
    reference, fast = build_plain_model("llama"), build_plain_model("llama")
    kernels.patch(fast, kernels.CPU_KERNELS)
    with torch.autocast("cpu", torch.bfloat16):
        (expected, expected_gradients), (actual, gradients) = (
            _compute_logits_and_gradients(reference),
            _compute_logits_and_gradients(fast),
        )
    assert float((actual - expected).abs().max() / expected.abs().max()) < 3e-2  # bfloat16 rounds at 4e-3
    for name, gradient in gradients.items():
        assert float((gradient - expected_gradients[name]).norm() / expected_gradients[name].norm()) < 5e-2, name


def test_kernels_save_fewer_bytes_for_the_backward_pass() -> None:
    saved_bytes = []
    for patch in (False, True):
        model, storages = build_plain_model("llama"), dict[int, int]()
        if patch:
            kernels.patch(model, kernels.CPU_KERNELS)
        weights = {p.untyped_storage().data_ptr() for p in model.parameters()}

        def record(tensor: Tensor, weights: set[int] = weights, storages: dict[int, int] = storages) -> Tensor:
            storage = tensor.untyped_storage()
            if storage.data_ptr() not in weights:
                storages[storage.data_ptr()] = storage.nbytes()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
            logits = model(IDS).logits
        saved_bytes.append(sum(storages.values()))
        del logits
    assert saved_bytes[1] < 0.9 * saved_bytes[0]


def test_patching_affects_one_model_and_a_deep_copy_uses_its_own_weights() -> None:
    fast, other = build_plain_model("llama"), build_plain_model("llama")
    kernels.patch(fast, kernels.CPU_KERNELS)
    assert not _find_patched_modules(other) and not _find_patched_modules(build_plain_model("llama"))
    twin = copy.deepcopy(fast)
    assert _find_patched_modules(twin) == _find_patched_modules(fast)
    with torch.no_grad():
        before = fast(IDS).logits
        for parameter in twin.parameters():
            parameter.zero_()
        assert torch.equal(fast(IDS).logits, before)
        assert not twin(IDS).logits.any()


def test_kernels_do_not_change_the_saved_files(tmp_path: Path) -> None:
    for name, kernel in (("plain", "none"), ("fast", "auto")):
        model = build_prepared_base("llama", kernel=kernel).model
        assert bool(_find_patched_modules(model)) == (kernel == "auto")
        model.save_pretrained(tmp_path / name)
    files = {path.name for path in (tmp_path / "plain").iterdir()}
    assert files == {path.name for path in (tmp_path / "fast").iterdir()}
    assert all((tmp_path / "plain" / f).read_bytes() == (tmp_path / "fast" / f).read_bytes() for f in files)


def test_kernels_apply_the_adapters_on_the_projections() -> None:
    from peft import LoraConfig, get_peft_model

    outcomes = []
    for patch in (False, True):
        model = build_plain_model("llama")
        if patch:
            kernels.patch(model, kernels.CPU_KERNELS)
        adapted = get_peft_model(model, LoraConfig(r=2, target_modules=["gate_proj", "up_proj", "down_proj", "q_proj"]))
        generator = torch.Generator().manual_seed(1)
        with torch.no_grad():
            for parameter in adapted.parameters():
                if parameter.requires_grad:
                    parameter.copy_(torch.randn(parameter.shape, generator=generator) * 0.3)
        outcomes.append(_compute_logits_and_gradients(adapted))
    (expected, expected_gradients), (actual, gradients) = outcomes
    assert float((actual - expected).abs().max() / expected.abs().max()) < 5e-6
    assert gradients.keys() == expected_gradients.keys() and len(gradients) == 16
    for name, gradient in gradients.items():
        assert float((gradient - expected_gradients[name]).norm() / expected_gradients[name].norm()) < 1e-5, name


def test_liger_without_a_gpu_is_refused_with_the_reason() -> None:
    with pytest.raises(ConfigError, match="needs a GPU, not cpu"):
        build_prepared_base("llama", kernel="liger")


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
@pytest.mark.parametrize("family", ["llama", "gemma2", "qwen3"])
def test_ligers_kernels_give_the_logits_and_gradients_of_the_plain_model(family: str) -> None:
    pytest.importorskip("liger_kernel", reason="needs liger-kernel")
    global IDS
    reference, fast = build_plain_model(family).cuda(), build_plain_model(family).cuda()
    kernels.install(fast, "liger", torch.device("cuda"))
    assert _find_patched_modules(fast) == PATCHED[family]
    ids, IDS = IDS, IDS.cuda()
    try:
        (expected, expected_gradients), (actual, gradients) = (
            _compute_logits_and_gradients(reference),
            _compute_logits_and_gradients(fast),
        )
    finally:
        IDS = ids
    assert float((actual - expected).abs().max() / expected.abs().max()) < 1e-3
    for name, gradient in gradients.items():
        assert float((gradient - expected_gradients[name]).norm() / expected_gradients[name].norm()) < 1e-2, name
