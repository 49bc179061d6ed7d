"""Behaviour of GPUs in half precision that a CPU can reproduce."""

import pytest
import torch

from fairlead.models.backend import Backend
from fairlead.models.fast.checks import PATHS, install_fast_paths
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.quantize import prepare_quantised
from fairlead.ops import half_precision
from fairlead.rollout.sampling import cuda_graphs
from tests.census.models import build_model
from tests.tiny import CPU, build_tiny_base


def test_attention_scores_beyond_the_range_of_float16_keep_the_fast_paths():
    model, paths = build_model("qwen2"), FastPaths()
    attention = model.model.layers[0].self_attn
    channel = attention.head_dim // 2 - 1  # It rotates most slowly.
    with torch.no_grad():
        for layer in (attention.q_proj, attention.k_proj):
            layer.weight[channel], layer.bias[channel] = 0, 300
    model.half().set_attn_implementation("eager")
    assert not model(torch.tensor([[3, 4, 5]])).logits.isfinite().all()
    install_fast_paths(model, paths, Backend(CPU, model.dtype))
    assert [name for name in PATHS if not paths.allows(name)] == []


@pytest.mark.parametrize(("dtype", "is_supported"), [(torch.float16, True), (torch.bfloat16, False)])
def test_float32_output_is_probed_for_each_dtype(monkeypatch, dtype, is_supported):
    def accumulate_as_a_t4(total, left, right):
        if left.dtype == torch.bfloat16:
            raise RuntimeError("compute capability 8.0 is required")
        total += left.float() @ right.float()

    monkeypatch.setattr(half_precision, "_accumulate_in_fp32", accumulate_as_a_t4)
    monkeypatch.setattr(torch, "mm", lambda left, right, out_dtype: left.float() @ right.float())
    assert half_precision.supports_fp32_output.__wrapped__("cpu", dtype) is is_supported


def test_the_casts_of_a_quantised_model_allow_cuda_graphs_and_other_hooks_do_not(monkeypatch):
    monkeypatch.setattr(Backend, "captures_graphs", True)
    model = build_tiny_base(dtype=torch.bfloat16).model
    prepare_quantised(model)
    assert model.model.norm._forward_pre_hooks and cuda_graphs.can_capture(model, Backend(CPU, model.dtype))
    model.register_forward_pre_hook(lambda *_: None)
    assert not cuda_graphs.can_capture(model, Backend(CPU, model.dtype))
