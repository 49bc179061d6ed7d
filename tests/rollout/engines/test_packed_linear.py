"""Tests that prepacked linear layers match the originals, apply the active adapters and are removed afterwards."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from torch import Tensor, nn

from fairlead.models.fast import lora_layers
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.quantize import keep_weight_layout
from fairlead.ops import onednn
from fairlead.rollout.engines import packed_linear as module
from fairlead.rollout.engines import quantised_linear
from fairlead.rollout.engines.packed_linear import build_plain_matmul, is_tiled, prepack_linears

WIDTHS = (24, 40)


class Network(nn.Module):
    """This network has linear layers with and without a bias, GPT-2's Conv1D, and an fp64 layer that is not packed."""

    def __init__(self) -> None:
        from transformers.pytorch_utils import Conv1D

        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(*WIDTHS), nn.Linear(*WIDTHS, bias=False)
        self.third, self.wide = Conv1D(WIDTHS[1], WIDTHS[0]), nn.Linear(*WIDTHS, dtype=torch.float64)
        nn.init.normal_(self.third.bias)

    def forward(self, states: Tensor) -> list[Tensor]:
        return [self.first(states), self.second(states), self.third(states), self.wide(states.double())]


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
    return model.eval()


@pytest.fixture(params=["reordered", "transposed", "preferred"])
def layout(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Force each weight layout in turn, regardless of the layer size and the processor."""
    monkeypatch.setattr(onednn, "is_faster", lambda: request.param == "preferred")
    monkeypatch.setattr(onednn, "MIN_WEIGHT_ELEMENTS", 1)
    for name in ("LARGE", "LARGE_FOR_FEW"):
        monkeypatch.setattr(module, name, 1 if request.param == "reordered" else 1 << 40)


def _assert_packed_matches_plain(network: Any, *shape: int) -> list[Tensor]:
    """Assert that packing does not change the outputs, and return the outputs of the plain network."""
    states = torch.randn(*shape, WIDTHS[0], generator=torch.Generator().manual_seed(2))
    with torch.no_grad():
        expected = network(states)
        with prepack_linears(network):
            actual = [network(states), network(states)][1]
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-5)
    assert [output.shape for output in actual] == [(*shape, WIDTHS[1])] * 4
    return expected


@pytest.mark.usefixtures("layout")
@pytest.mark.parametrize("shape", [(5,), (7, 1), (20, 1), (1, 1), (70, 1)])
def test_packed_layers_match_plain_layers_for_small_batches(shape: tuple[int, ...]) -> None:
    _assert_packed_matches_plain(Network(), *shape)


@pytest.mark.usefixtures("layout")
@pytest.mark.parametrize("settings", [{}, {"use_rslora": True}, {"use_dora": True}], ids=["lora", "rslora", "dora"])
def test_packed_layers_apply_the_active_adapter(settings: dict[str, Any]) -> None:
    model = _build_lora_network(**settings)
    first = _assert_packed_matches_plain(model, 6, 1)
    model.set_adapter("other")
    second = _assert_packed_matches_plain(model, 6, 1)
    model.base_model.disable_adapter_layers()
    none = _assert_packed_matches_plain(model, 6, 1)
    for pair in ((first, second), (first, none), (second, none)):
        assert min(float((a - b).abs().max()) for a, b in zip(*pair, strict=True) if a.dtype == torch.float32) > 0.1


def test_every_fp32_layer_is_packed_once_and_only_for_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    packed_shapes: list[tuple[int, ...]] = []
    build_matmul = module.build_packed_matmul
    monkeypatch.setattr(
        module, "build_packed_matmul", lambda *args: packed_shapes.append(tuple(args[0].shape)) or build_matmul(*args)
    )
    network = Network()
    with torch.no_grad(), prepack_linears(network):
        network(torch.randn(module.MAX_ROWS + 1, WIDTHS[0]))
        network(torch.randn(1, 2, WIDTHS[0]))
        assert not packed_shapes
        for rows in (module.MAX_ROWS, 3, 1):
            network(torch.randn(rows, WIDTHS[0]))
    assert packed_shapes == [WIDTHS[::-1]] * 3


def test_a_short_prompt_packs_no_layer_with_an_adapter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "build_packed_matmul", lambda *_: pytest.fail("a weight was copied"))
    model = _build_lora_network()
    lora_layers.install(model, FastPaths(), None)
    assert lora_layers.is_installed(model.first)
    with torch.no_grad(), prepack_linears(model):
        model(torch.randn(1, 5, WIDTHS[0]))


def test_a_network_above_the_size_limit_is_not_packed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_BYTES", 1000)
    network = Network()
    with prepack_linears(network):
        assert not any("forward" in vars(layer) for layer in network.modules())


def test_quantised_layers_are_not_packed() -> None:
    layers = pytest.importorskip("bitsandbytes").nn
    network = nn.ModuleList([layers.Linear4bit(8, 8), layers.Linear8bitLt(8, 8, has_fp16_weights=False)])
    with prepack_linears(network):
        assert not any("forward" in vars(layer) for layer in network)


@pytest.mark.parametrize("has_lora", [False, True])
@pytest.mark.parametrize(("kind", "is_nested", "has_bias"), [("nf4", True, False), ("fp4", False, True)])
@torch.no_grad()
def test_a_4bit_layer_is_computed_in_tiles_as_by_bitsandbytes(kind, is_nested, has_bias, has_lora, monkeypatch):
    layers = pytest.importorskip("bitsandbytes").nn
    monkeypatch.setattr(quantised_linear, "TILE_ELEMENTS", 16 * 128)
    options = {"compute_dtype": torch.float32, "quant_type": kind, "compress_statistics": is_nested}
    network = nn.ModuleDict({"layer": layers.Linear4bit(128, 40, bias=has_bias, **options)}).to("cpu")
    keep_weight_layout(network)
    if has_lora:
        network.is_loaded_in_4bit = True
        inject_adapter_in_model(LoraConfig(target_modules=["layer"], init_lora_weights=False), network)
    states = torch.randn(3, 128)
    assert is_tiled(network.layer, torch.float32) and not is_tiled(network.layer, torch.bfloat16)
    torch.testing.assert_close(build_plain_matmul(network.layer, torch.float32)(states), network.layer(states))
    assert not is_tiled(layers.Linear4bit(96, 40, **options).to("cpu"), torch.float32)


def test_layers_are_restored_after_an_error_and_changed_weights_are_repacked() -> None:
    network = _build_lora_network()
    with pytest.raises(ZeroDivisionError), torch.no_grad(), prepack_linears(network):
        network(torch.randn(2, WIDTHS[0]))
        raise ZeroDivisionError
    assert not any("forward" in vars(layer) for layer in network.modules())
    with torch.no_grad():
        network.get_base_model().second.base_layer.weight.add_(1.0)
    _assert_packed_matches_plain(network, 4, 1)


def test_the_plain_matmul_is_used_if_torch_cannot_reorder_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(*_: Any) -> Tensor:
        raise RuntimeError("no such operation")

    monkeypatch.setattr(module, "LARGE_FOR_FEW", 1)
    monkeypatch.setattr(torch.ops.mkldnn, "_reorder_linear_weight", missing)
    onednn.is_available.cache_clear()
    weight, states = torch.randn(5, 3), torch.randn(2, 3)
    try:
        torch.testing.assert_close(module.build_packed_matmul(weight, None, 8)(states), states @ weight.T)
    finally:
        onednn.is_available.cache_clear()


@pytest.mark.skipif(not onednn.is_available(), reason="this build of torch has no oneDNN")
@pytest.mark.parametrize(("rows", "uses_onednn"), [(4, False), (5, True)])
def test_a_large_weight_is_used_in_place_with_the_library_that_suits_the_rows(monkeypatch, rows, uses_onednn):
    calls, linear = [], onednn.linear
    monkeypatch.setattr(module, "LARGE_IN_PLACE", 1)
    monkeypatch.setattr(onednn, "is_available", lambda: True)  # The real check calls `linear` unless it is cached.
    monkeypatch.setattr(onednn, "is_faster", lambda: False)
    monkeypatch.setattr(onednn, "linear", lambda *args, **kwargs: calls.append(kwargs) or linear(*args, **kwargs))
    layer, states = torch.nn.Linear(24, 40), torch.randn(rows, 24)
    with torch.no_grad():
        torch.testing.assert_close(build_plain_matmul(layer, torch.float32)(states), layer(states))
    assert [call["weight"] is layer.weight for call in calls] == [True] * uses_onednn
