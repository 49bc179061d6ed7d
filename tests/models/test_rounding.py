"""An adapter lighter than the steps between weights of 16 bits is whole in what it is merged into."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from fairlead.config import AdapterSection, ModelSection
from fairlead.models.loading.load import load_base, load_causal, load_tokenizer
from fairlead.models.lora.rounding import round_weights
from fairlead.models.merge import merge
from fairlead.models.roles import Models
from fairlead.rollout.engines.vllm import merge_policy_weights
from tests.models.merge.made import plain, save_adapter, save_base, with_adapter


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_mean_stays_and_what_the_type_holds_is_left_as_it_is(dtype: torch.dtype) -> None:
    exact = torch.randn(1000).to(dtype).float()
    assert torch.equal(round_weights(exact, dtype, "a").float(), exact)
    step = torch.finfo(dtype).eps
    for share in (0.1, 0.5, 0.9):
        for sign in (1, -1):
            found = round_weights(torch.full((100_000,), sign * (1 + share * step)), dtype, "a").double()
            assert set(found.tolist()) == {sign * 1.0, sign * (1 + step)}
            assert float((found.mean() * sign - 1) / step) == pytest.approx(share, abs=0.01)
    assert torch.equal(round_weights(exact + 1e-4, dtype, "a"), round_weights(exact + 1e-4, dtype, "a"))
    assert not torch.equal(round_weights(exact + 1e-4, dtype, "a"), round_weights(exact + 1e-4, dtype, "b"))
    assert torch.equal(round_weights(exact, torch.float32, "a"), exact)


def merged_as_a_folder(adapter: Path) -> dict[str, Tensor]:
    merge(adapter, adapter.parent / "out")
    return load_file(adapter.parent / "out" / "model.safetensors")


def merged_on_loading(adapter: Path) -> dict[str, Tensor]:
    return load_causal(str(adapter), torch.bfloat16).state_dict()


def merged_for_vllm(adapter: Path) -> dict[str, Tensor]:
    section = ModelSection(path=str(adapter), adapter=AdapterSection(rank=4, alpha=0.003), dtype="bfloat16")
    base = load_base(section, load_tokenizer(str(adapter.parent / "base")), None, seed=0, device=torch.device("cpu"))
    return merge_policy_weights(Models(base, ("policy",), adapter=section.adapter))


@pytest.mark.parametrize("merged", [merged_as_a_folder, merged_on_loading, merged_for_vllm])
def test_an_adapter_lighter_than_the_steps_is_whole(
    merged: Callable[[Path], dict[str, Tensor]], tmp_path: Path
) -> None:
    base = save_base(tmp_path / "base", dtype=torch.bfloat16)
    adapter = save_adapter(base, tmp_path / "adapter", lora_alpha=0.003)
    stored = plain(base, dtype=torch.float32)
    before = {name: tensor.clone() for name, tensor in stored.state_dict().items()}
    wanted, found = with_adapter(stored, adapter).merge_and_unload().state_dict(), merged(adapter)
    changed = [name for name in before if not torch.equal(before[name], wanted[name])]
    assert changed and all(torch.equal(found[name], before[name]) for name in before.keys() - {*changed})

    def kept(weights: Callable[[str], Tensor]) -> float:
        """The share of what the adapter changes, by least squares."""
        effect = torch.cat([(wanted[name] - before[name]).flatten() for name in changed])
        return float(
            effect @ torch.cat([(weights(name) - before[name]).flatten() for name in changed]) / effect.square().sum()
        )

    assert kept(lambda name: wanted[name].bfloat16().float()) < 0.8
    assert kept(lambda name: found[name].float()) == pytest.approx(1, abs=0.05)
