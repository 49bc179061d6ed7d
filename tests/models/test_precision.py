"""Tests the weight and compute dtypes that are chosen on a CPU, on a GPU and on devices that lack a dtype."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import torch

from fairlead.config import ModelSection
from fairlead.data.batching.pack import token_batch
from fairlead.errors import ModelError
from fairlead.models.precision import (
    choose_autocast_dtype,
    choose_dtype,
    choose_matmul_precision,
    describe_precision_risks,
)
from fairlead.models.roles import Models
from fairlead.run.settings.resolve import resolve
from fairlead.run.train import choose_precision
from tests.operations import Operations, record_fp32_matmuls
from tests.tiny import (
    CPU,
    TREES,
    build_tiny_base,
    build_tiny_models,
    collect_gradients,
    randomize_weights,
    relative_error,
)

FP16, BF16, FP32, FP64 = torch.float16, torch.bfloat16, torch.float32, torch.float64
LOGPROBS = frozenset({"logprobs"})


def build_section(dtype: str, adapter: str | None = None) -> ModelSection:
    return ModelSection.model_validate({"path": "x", "dtype": dtype, "adapter": adapter})


@pytest.mark.parametrize(
    ("dtype", "adapter", "weights", "autocast_dtype"),
    [
        ("auto", None, FP32, None),
        ("auto", "lora", FP32, None),
        ("float32", "lora", FP32, None),
        ("float64", None, FP64, None),
        ("bfloat16", None, BF16, None),
        ("bfloat16", "lora", BF16, BF16),
        ("float16", None, FP32, FP16),
        ("float16", "lora", FP16, FP16),
    ],
)
def test_weight_and_autocast_dtypes_on_a_cpu(
    dtype: str, adapter: str | None, weights: torch.dtype, autocast_dtype: torch.dtype | None
) -> None:
    section = build_section(dtype, adapter)
    assert (choose_dtype(section, CPU), choose_autocast_dtype(section, CPU)) == (weights, autocast_dtype)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_auto_uses_bfloat16_on_a_gpu_that_supports_it() -> None:
    if torch.cuda.get_device_capability() < (8, 0):
        pytest.skip("needs a GPU of the Ampere generation or later")
    device = torch.device("cuda")
    assert (choose_dtype(build_section("auto"), device), choose_autocast_dtype(build_section("auto"), device)) == (
        FP32,
        BF16,
    )
    assert (
        choose_dtype(build_section("auto", "lora"), device),
        choose_autocast_dtype(build_section("auto", "lora"), device),
    ) == (
        BF16,
        BF16,
    )


def test_a_dtype_that_the_device_does_not_support_is_refused() -> None:
    """No build of torch supports both CUDA and MPS, so one of them is always missing."""
    missing = "mps" if torch.cuda.is_available() else "cuda"
    with pytest.raises(ModelError, match=rf"model\.dtype=bfloat16 is not supported on the device {missing}") as caught:
        choose_dtype(build_section("bfloat16"), torch.device(missing))
    assert caught.value.hint == "set model.dtype=auto"


def test_training_all_weights_in_half_precision_gives_a_warning() -> None:
    (note,) = describe_precision_risks(build_section("bfloat16"), BF16)
    assert "all weights are trained in bfloat16: updates smaller than 1/256 of a weight are lost" in note
    assert torch.tensor(1.0, dtype=BF16) + 1 / 257 == 1  # The threshold in the warning is correct.
    assert torch.tensor(1.0, dtype=BF16) + 1 / 255 > 1
    assert describe_precision_risks(build_section("bfloat16", "lora"), BF16) == ()
    assert describe_precision_risks(build_section("auto"), FP32) == ()


@pytest.mark.parametrize("dtype", [BF16, FP16])
@pytest.mark.parametrize("architecture", ["llama", "opt"])
def test_autocast_logprobs_are_close_to_fp32(dtype: torch.dtype, architecture: str) -> None:
    results: list[torch.Tensor] = []
    for autocast in (None, dtype):
        role_models = build_tiny_models(("policy",), architecture=architecture, autocast=autocast)
        randomize_weights(role_models)
        with role_models.use("policy"):
            logprobs = role_models(token_batch(TREES, packed=True, pad_id=0), LOGPROBS).logprobs
            logprobs.sum().backward()
        results.append(logprobs.detach())
        assert {p.dtype for p in role_models.trainable.values()} == {FP32}
        assert {gradient.dtype for gradient in collect_gradients(role_models).values()} == {FP32}
        assert logprobs.dtype == FP32
    difference = (results[0] - results[1]).abs().max().item()
    assert 0 < difference < {BF16: 3e-2, FP16: 4e-3}[dtype]


@pytest.mark.parametrize("dtype", [BF16, FP16])
def test_adapters_are_fp32_on_a_half_precision_base(dtype: torch.dtype) -> None:
    adapter = build_section("auto", "lora").adapter
    models = Models(build_tiny_base(dtype=dtype), ("policy",), adapter=adapter, autocast=dtype)
    plain = Models(build_tiny_base(dtype=FP32), ("policy",), adapter=adapter)
    batch, logprobs = token_batch(TREES, packed=True, pad_id=0), list[Any]()
    for each in (models, plain):
        randomize_weights(each)
        with each.use("policy"):
            logprobs.append(each(batch, LOGPROBS).logprobs)
            logprobs[-1].sum().backward()
        assert {p.dtype for p in each.trainable.values()} == {FP32}
        assert {gradient.dtype for gradient in collect_gradients(each).values()} == {FP32}
    assert models.causal.dtype == dtype
    assert (logprobs[0] - logprobs[1]).abs().max().item() < {BF16: 5e-2, FP16: 1e-2}[dtype]


@pytest.mark.parametrize("uniform", [True, False])
def test_the_head_multiplies_in_the_autocast_dtype_and_accumulates_in_fp32(uniform: bool) -> None:
    """On a GPU, fp32 matmuls would take most of a step. The logits and the weight gradient stay in fp32."""
    results = list[dict[str, torch.Tensor]]()
    for autocast in (BF16, None):
        role_models = build_tiny_models(("policy",), autocast=autocast)
        randomize_weights(role_models)
        vocabulary = role_models.causal.get_output_embeddings().weight.shape[0]
        with record_fp32_matmuls() as operations, role_models.use("policy"):
            role_models(token_batch(TREES, packed=True, pad_id=0), LOGPROBS, uniform=uniform).logprobs.sum().backward()
        results.append(collect_gradients(role_models))
        matmuls = [o for o in operations.seen if o.is_product and any(vocabulary in t.shape for t in o.given)]
        assert len(matmuls) == 3
        assert {t.dtype for o in matmuls for t in o.factors} == {autocast or FP32}
        logits, _, weight = (o.made[0].dtype for o in matmuls)
        assert logits == weight == FP32
        casts = [o for o in operations.seen if o.is_cast and o.given[0].shape == (vocabulary, 32)]
        assert len(casts) == (0 if autocast is None else 1 if uniform else 2)
    assert relative_error(*results) < 3e-2


def test_wide_models_use_medium_matmul_precision_on_a_cpu_that_is_faster_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def choose(width: int, device: str = "cpu", dtype: str = "auto", **settings: str) -> str:
        section = ModelSection.model_validate({"path": "x", "dtype": dtype, **settings})
        return choose_matmul_precision(section, width, torch.device(device))

    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: True, raising=False)
    assert [choose(511), choose(512), choose(512, "cuda"), choose(512, dtype="float32")] == [
        "highest", "medium", "highest", "highest",
    ]  # fmt: skip
    assert choose(512, matmul_precision="highest") == "highest" and choose(64, matmul_precision="medium") == "medium"
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: False, raising=False)
    monkeypatch.setattr("fairlead.ops.onednn_training.is_bfloat16_faster", lambda _: False)
    assert choose(512) == "highest"
    monkeypatch.setattr("fairlead.ops.onednn_training.is_bfloat16_faster", lambda _: True)
    assert [choose(511), choose(512), choose(512, kernels="none")] == ["highest", "medium", "highest"]


def test_adapters_do_not_upcast_hidden_states_under_autocast() -> None:
    """By default, peft upcasts at each linear layer in both passes, which is a fifth of a GPU's memory traffic."""
    counts = list[int]()
    for layers in (1, 2):
        adapter = build_section("auto", "lora").adapter
        models = Models(build_tiny_base(dtype=BF16, num_layers=layers), ("policy",), adapter=adapter, autocast=BF16)
        with Operations() as operations, models.use("policy"):
            batch = token_batch(TREES, packed=True, pad_id=0)
            models(batch, LOGPROBS).logprobs.sum().backward()
        upcasts = [o.made[0] for o in operations.seen if o.is_cast and o.made[0].dtype == FP32]
        counts.append(sum(t.numel() >= batch.input_ids.numel() * 32 for t in upcasts))
    assert counts[1] - counts[0] <= 8  # These come from the norms.


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([], "medium"),
        (["grpo.engine=vllm"], "highest"),
        (["grpo.engine=vllm", "grpo.vllm_servers=[http://127.0.0.1:1]"], "highest"),
        (["grpo.engine=vllm", "model.matmul_precision=medium"], "medium"),
    ],
)
def test_a_run_that_samples_with_vllm_does_not_round_its_matmuls(
    settings: list[str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: True, raising=False)
    stage = Mock(recipe=resolve("grpo", settings).recipe)
    stage.models.device = torch.device("cpu")
    stage.models.causal.config.get_text_config().hidden_size = 512
    assert choose_precision(stage, {}) == expected
