"""Tests that an adapter whose updates are smaller than the spacing of 16-bit weights survives merging."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from fairlead.config import AdapterSection, ModelSection
from fairlead.models.loading.load import load_causal
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.lora.rounding import round_weights
from fairlead.models.merge import merge
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.vllm.weights import iter_policy_weights
from tests.models.merge.helpers import load_plain, load_with_peft, save_adapter, save_base


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_rounding_is_unbiased_and_keeps_representable_values(dtype: torch.dtype) -> None:
    exact = torch.randn(1000).to(dtype).float()
    assert torch.equal(round_weights(exact, dtype, "a").float(), exact)
    step = torch.finfo(dtype).eps
    for fraction in (0.1, 0.5, 0.9):
        for sign in (1, -1):
            rounded = round_weights(torch.full((100_000,), sign * (1 + fraction * step)), dtype, "a").double()
            assert set(rounded.tolist()) == {sign * 1.0, sign * (1 + step)}
            assert float((rounded.mean() * sign - 1) / step) == pytest.approx(fraction, abs=0.01)
    assert torch.equal(round_weights(exact + 1e-4, dtype, "a"), round_weights(exact + 1e-4, dtype, "a"))
    assert not torch.equal(round_weights(exact + 1e-4, dtype, "a"), round_weights(exact + 1e-4, dtype, "b"))
    assert torch.equal(round_weights(exact, torch.float32, "a"), exact)


def merge_to_folder(adapter: Path) -> dict[str, Tensor]:
    merge(adapter, adapter.parent / "out")
    return load_file(adapter.parent / "out" / "model.safetensors")


def merge_on_loading(adapter: Path) -> dict[str, Tensor]:
    return load_causal(str(adapter), torch.bfloat16).state_dict()


def merge_for_vllm(adapter: Path) -> dict[str, Tensor]:
    section = ModelSection(path=str(adapter), adapter=AdapterSection(rank=4, alpha=0.003), dtype="bfloat16")
    base = load_base(section, load_tokenizer(str(adapter.parent / "base")), None, seed=0, device=torch.device("cpu"))
    return dict(iter_policy_weights(Models(base, ("policy",), adapter=section.adapter)))


@pytest.mark.sample("merge_to_folder")
@pytest.mark.parametrize("merge_weights", [merge_to_folder, merge_on_loading, merge_for_vllm])
def test_an_adapter_below_the_16_bit_resolution_keeps_its_effect(
    merge_weights: Callable[[Path], dict[str, Tensor]], tmp_path: Path
) -> None:
    base = save_base(tmp_path / "base", dtype=torch.bfloat16)
    adapter = save_adapter(base, tmp_path / "adapter", lora_alpha=0.003)
    stored = load_plain(base, dtype=torch.float32)
    before = {name: tensor.clone() for name, tensor in stored.state_dict().items()}
    expected, actual = load_with_peft(stored, adapter).merge_and_unload().state_dict(), merge_weights(adapter)
    changed = [name for name in before if not torch.equal(before[name], expected[name])]
    assert changed and all(torch.equal(actual[name], before[name]) for name in before.keys() - {*changed})

    def measure_effect(weights: Callable[[str], Tensor]) -> float:
        """Return the least-squares estimate of the fraction of the adapter's update that is kept."""
        effect = torch.cat([(expected[name] - before[name]).flatten() for name in changed])
        return float(
            effect @ torch.cat([(weights(name) - before[name]).flatten() for name in changed]) / effect.square().sum()
        )

    assert measure_effect(lambda name: expected[name].bfloat16().float()) < 0.8
    assert measure_effect(lambda name: actual[name].float()) == pytest.approx(1, abs=0.05)
