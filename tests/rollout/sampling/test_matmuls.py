"""The matmuls of decoding match the linear layers that they replace, and apply their active adapters."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from torch import Tensor, nn

from fairlead.models.fast import lora_layers
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.fast.frozen_product import JoinedWeights
from fairlead.models.loading.quantize import keep_weight_layout
from fairlead.ops import onednn
from fairlead.rollout.sampling import cpu, linears, products, tiled_4bit
from fairlead.rollout.sampling.static_memory import StaticMemory
from fairlead.utils.devices import CPU

WIDTHS = (24, 40)


class Network(nn.Module):
    """This network has linear layers with and without a bias, and GPT-2's Conv1D."""

    def __init__(self) -> None:
        from transformers.pytorch_utils import Conv1D

        super().__init__()
        torch.manual_seed(0)
        self.first, self.second, self.third = nn.Linear(*WIDTHS), nn.Linear(*WIDTHS, bias=False), Conv1D(*WIDTHS[::-1])
        nn.init.normal_(self.third.bias)


def _build_lora_network(**settings: Any) -> Any:
    from peft import LoraConfig, get_peft_model

    names = ["first", "second", "third"]
    config = LoraConfig(r=3, lora_alpha=7, target_modules=names, fan_in_fan_out=False, **settings)
    with pytest.warns(UserWarning, match="fan_in_fan_out"):
        model = get_peft_model(Network(), config)  # pyright: ignore[reportArgumentType]
        model.add_adapter("other", config)
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_" in name:
                parameter.copy_(torch.randn(parameter.shape, generator=generator))
    lora_layers.install(model, FastPaths(), None)
    return model.eval()


@pytest.fixture(params=["reordered", "transposed", "preferred", "in place", "merged", "separate", "adjacent"])
def build_matmul(request, monkeypatch):
    """Force each way in turn, regardless of the layer size and the processor."""
    way = request.param
    monkeypatch.setattr(onednn, "is_faster", lambda: way == "preferred")
    monkeypatch.setattr(onednn, "MIN_WEIGHT_ELEMENTS", 1)
    for name in ("LARGE", "LARGE_FOR_FEW"):
        monkeypatch.setattr(cpu, name, 1 if way == "reordered" else 1 << 40)
    memory = StaticMemory(FastPaths(), CPU)

    def build(members, num_rows):
        if way == "adjacent":
            JoinedWeights([getattr(member, "base_layer", member) for member in members]).make_adjacent()
        if way in ("merged", "separate", "adjacent"):
            return products.build_matmul(members, torch.float32, memory, may_merge=way == "merged")
        return cpu.CpuMatmuls().build(members, num_rows, may_copy=way != "in place")

    return build


@torch.no_grad()
def compare_groups(network, build_matmul, num_rows):
    states = torch.randn(num_rows, WIDTHS[0], generator=torch.Generator().manual_seed(2))
    groups = ([network.first, network.second], [network.third])
    expected = [torch.cat([member(states) for member in members], 1) for members in groups]
    actual = [build_matmul(members, num_rows)(states) for members in groups]
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=2e-5)
    return expected


@pytest.mark.parametrize("num_rows", [1, 5, 70])
def test_a_group_gives_the_concatenated_outputs_of_its_layers(num_rows, build_matmul):
    compare_groups(Network(), build_matmul, num_rows)


@pytest.mark.parametrize("settings", [{}, {"use_rslora": True}, {"use_dora": True}], ids=["lora", "rslora", "dora"])
def test_a_group_applies_the_active_adapter(settings, build_matmul):
    model = _build_lora_network(**settings)
    first = compare_groups(model, build_matmul, 6)
    model.set_adapter("other")
    second = compare_groups(model, build_matmul, 6)
    model.base_model.disable_adapter_layers()
    none = compare_groups(model, build_matmul, 6)
    for pair in ((first, second), (first, none), (second, none)):
        assert min(float((a - b).abs().max()) for a, b in zip(*pair, strict=True)) > 0.1


def test_a_layer_with_a_hook_or_a_merged_adapter_keeps_its_own_code():
    model = _build_lora_network()
    model.first.register_forward_hook(lambda *_: None)
    model.second.merge()
    assert [linears.is_supported(each) for each in (model.first, model.second, model.third)] == [False, False, True]


@pytest.mark.parametrize("has_lora", [False, True])
@pytest.mark.parametrize(("kind", "is_nested", "has_bias"), [("nf4", True, False), ("fp4", False, True)])
@torch.no_grad()
def test_a_4bit_layer_is_computed_in_tiles_as_by_bitsandbytes(kind, is_nested, has_bias, has_lora, monkeypatch):
    layers = pytest.importorskip("bitsandbytes").nn
    monkeypatch.setattr(tiled_4bit, "TILE_ELEMENTS", 16 * 128)
    options = {"compute_dtype": torch.float32, "quant_type": kind, "compress_statistics": is_nested}
    network = nn.ModuleDict({"layer": layers.Linear4bit(128, 40, bias=has_bias, **options)}).to("cpu")
    keep_weight_layout(network)
    if has_lora:
        network.is_loaded_in_4bit = True
        inject_adapter_in_model(LoraConfig(target_modules=["layer"], init_lora_weights=False), network)
    states = torch.randn(3, 128)
    base = getattr(network.layer, "base_layer", network.layer)
    assert tiled_4bit.can_tile(base, torch.float32) and not tiled_4bit.can_tile(base, torch.bfloat16)
    torch.testing.assert_close(cpu.CpuMatmuls().build([network.layer], 3, may_copy=True)(states), network.layer(states))
    assert not tiled_4bit.can_tile(layers.Linear4bit(96, 40, **options).to("cpu"), torch.float32)


def test_the_plain_matmul_is_used_if_torch_cannot_reorder_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(*_: Any) -> Tensor:
        raise RuntimeError("no such operation")

    monkeypatch.setattr(cpu, "LARGE_FOR_FEW", 1)
    monkeypatch.setattr(torch.ops.mkldnn, "_reorder_linear_weight", missing)
    onednn.is_available.cache_clear()
    weight, states = torch.randn(5, 3), torch.randn(2, 3)
    try:
        torch.testing.assert_close(cpu._build_packed(weight, None, 8)(states), states @ weight.T)
    finally:
        onednn.is_available.cache_clear()


@pytest.mark.skipif(not onednn.is_available(), reason="this build of torch has no oneDNN")
@pytest.mark.parametrize(("rows", "uses_onednn"), [(4, False), (5, True)])
def test_a_large_weight_is_used_in_place_with_the_library_that_suits_the_rows(monkeypatch, rows, uses_onednn):
    calls, linear = [], onednn.linear
    monkeypatch.setattr(cpu, "LARGE_IN_PLACE", 1)
    monkeypatch.setattr(onednn, "is_available", lambda: True)  # The real check calls `linear` unless it is cached.
    monkeypatch.setattr(onednn, "is_faster", lambda: False)
    monkeypatch.setattr(onednn, "linear", lambda *args, **kwargs: calls.append(kwargs) or linear(*args, **kwargs))
    layer, states = torch.nn.Linear(24, 40), torch.randn(rows, 24)
    with torch.no_grad():
        torch.testing.assert_close(cpu._build_in_place(layer)(states), layer(states))
    assert [call["weight"].is_set_to(layer.weight) for call in calls] == [True] * uses_onednn
