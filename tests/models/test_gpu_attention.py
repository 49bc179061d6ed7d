"""What is taken on a GPU, by what is installed and what the card has, found without one."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.data.pack import token_batch
from fairlead.data.render import Tree
from fairlead.errors import ConfigError
from fairlead.models.fast import attention, gpu_attention
from fairlead.models.fast.attention import Forest, forest_attention
from fairlead.models.fast.fast_paths import FastPaths
from tests.operations import Operations
from tests.tiny import TREES, base

GPU = torch.device("cuda")


@pytest.fixture(autouse=True)
def _forget() -> Iterator[None]:
    """What was found by trying."""
    yield
    gpu_attention.load_flash_function.cache_clear()
    gpu_attention.find_kernel_options.cache_clear()


APART = [Tree((number, 3), ((4, 5, 6) * number,)) for number in range(1, 6)]
"""Nothing is shared."""


def _way(way: str = "auto", width: int = 64, trees: list[Tree] = TREES) -> str:
    """Of heads in bfloat16 on a GPU."""
    value: Any = SimpleNamespace(device=GPU, dtype=torch.bfloat16, shape=(1, 2, 8, width))
    return attention._choose_backend(Forest.of(token_batch(trees, packed=True, pad_id=0), way), value, 0.0)


# --- flash-attn ---


def _install(monkeypatch: pytest.MonkeyPatch, **functions: Any) -> None:
    """A package flash_attn that has these."""
    package = ModuleType("flash_attn")
    vars(package).update(functions)
    monkeypatch.setitem(sys.modules, "flash_attn", package)
    gpu_attention.load_flash_function.cache_clear()


def test_flash_attn_4_is_not_taken_for_flash_attn_2(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is a package of the same name, whose functions are in flash_attn.cute."""
    _install(monkeypatch, cute=SimpleNamespace(flash_attn_varlen_func=None))
    assert _way(trees=APART) == "flex"
    with pytest.raises(ConfigError, match="flash-attn 2 is not installed"):
        attention.require_device("flash", GPU)
    _install(monkeypatch, flash_attn_varlen_func=_varlen)
    assert _way(trees=APART) == "flash" and _way() == "flex"
    attention.require_device("flash", GPU)


def _varlen(
    q: Tensor, k: Tensor, v: Tensor, q_ends: Tensor, k_ends: Tensor, longest_q: int, longest_k: int, **how: Any
) -> Tensor:
    """What flash-attn 2 computes, sequence by sequence."""
    assert how["causal"] and q_ends.dtype == k_ends.dtype == torch.int32
    assert (longest_q, longest_k) == (int(q_ends.diff().max()), int(k_ends.diff().max()))
    out = []
    for (a, b), (c, d) in zip(_spans(q_ends), _spans(k_ends), strict=True):
        mask = torch.ones(b - a, d - c, dtype=torch.bool).tril(d - c - b + a)
        parts = (states.transpose(0, 1) for states in (q[a:b], k[c:d], v[c:d]))
        out.append(F.scaled_dot_product_attention(*parts, attn_mask=mask).transpose(0, 1))
    return torch.cat(out)


def _spans(ends: Tensor) -> list[tuple[int, int]]:
    return list(zip(ends.tolist(), ends[1:].tolist(), strict=False))


@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("shared", [True, False])
def test_flash_attn_is_given_the_runs_and_packed_rows_as_they_are(
    monkeypatch: pytest.MonkeyPatch, packed: bool, shared: bool
) -> None:
    """Where no prompt is shared nothing is gathered: its backward pass would sort, in every layer."""
    _install(monkeypatch, flash_attn_varlen_func=_varlen)
    batch = token_batch(TREES if shared else APART, packed=packed, pad_id=0)
    states = [torch.randn(*batch.input_ids.shape, 2, 8).transpose(1, 2) for _ in range(3)]
    found, paths = list[Tensor](), FastPaths()
    for way in ("sdpa", "flash"):
        monkeypatch.setattr(attention, "_choose_backend", lambda *_, way=way: way)
        forest = Forest.of(batch, way, paths)
        forest_attention(torch.nn.Module(), *states, None, forest=forest)  # The first call also checks the kernel.
        with Operations() as operations:
            found.append(forest_attention(torch.nn.Module(), *states, None, forest=forest)[0])
    assert paths.as_dict()["compiled_attention"]["used"]
    real = batch.subtree_end > 0
    torch.testing.assert_close(found[1][real], found[0][real])
    gathered = [o for o in operations.seen if o.name in ("index", "index_put") and o.given[0].is_floating_point()]
    assert bool(gathered) == (shared or not packed)


# --- flex attention ---


class Card:
    """Compiled flex attention on a card whose shared memory takes blocks of ``most`` tokens."""

    def __init__(
        self, most: int, error: type[Exception] = RuntimeError, said: str = "No valid triton configs. "
    ) -> None:
        self.most, self.error, self.said, self.tried = most, error, said, list[int]()

    def __call__(self, query: Tensor, key: Tensor, value: Tensor, *, kernel_options: dict[str, int]) -> Tensor:
        self.tried.append(kernel_options.get("BLOCK_M", 128))
        if self.tried[-1] > self.most:
            raise self.error(
                f"{self.said}OutOfMemoryError: out of resource: triton_tem_fused_flex_attention_0 Required: 139776 "
                "Hardware limit: 101376 Reducing block sizes or `num_stages` may help."
            )
        return query + key + value


@pytest.mark.parametrize(("most", "tried"), [(128, [128]), (64, [128, 32]), (16, [128, 32, 16])])
def test_wide_heads_get_blocks_that_the_card_has_room_for(
    monkeypatch: pytest.MonkeyPatch, most: int, tried: list[int]
) -> None:
    card = Card(most)
    monkeypatch.setattr(gpu_attention, "_compiled", lambda: card)
    for _ in range(2):
        options = gpu_attention.find_kernel_options(256, torch.bfloat16, torch.device("cpu"))
        assert options is not None and options.get("BLOCK_M1", 128) == tried[-1]
    assert card.tried == tried
    assert gpu_attention.find_kernel_options(128, torch.bfloat16, torch.device("cpu")) == options


def test_other_errors_of_a_kernel_are_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_attention, "_compiled", lambda: lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        gpu_attention.find_kernel_options(256, torch.bfloat16, torch.device("cpu"))


# --- torch's own ---


def test_on_a_gpu_torch_does_not_plan_its_attention_for_every_shape(monkeypatch: pytest.MonkeyPatch) -> None:
    """As cuDNN does."""
    before = torch.backends.cuda.cudnn_sdp_enabled()
    try:
        torch.backends.cuda.enable_cudnn_sdp(True)
        attention.install(base().model, "auto", torch.device("cpu"))
        assert torch.backends.cuda.cudnn_sdp_enabled()
        attention.install(base().model, "auto", GPU)
        assert not torch.backends.cuda.cudnn_sdp_enabled()
    finally:
        torch.backends.cuda.enable_cudnn_sdp(before)
