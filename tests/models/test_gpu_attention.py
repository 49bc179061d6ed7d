"""Tests how the GPU attention backend and kernel options are chosen. No GPU is needed."""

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
from fairlead.data.rendering.render import Tree
from fairlead.errors import ConfigError
from fairlead.models.fast import attention, gpu_attention
from fairlead.models.fast.attention import Forest, forest_attention
from fairlead.models.fast.fast_paths import FastPaths
from tests.operations import Operations
from tests.tiny import TREES, build_tiny_base

GPU = torch.device("cuda")


@pytest.fixture(autouse=True)
def _clear_caches() -> Iterator[None]:
    """Clear the cached results of probing for kernels."""
    yield
    gpu_attention.load_flash_function.cache_clear()
    gpu_attention.find_kernel_options.cache_clear()


UNSHARED_TREES = [Tree((number, 3), ((4, 5, 6) * number,)) for number in range(1, 6)]
"""Trees that share no tokens."""


def _choose_backend(backend: str = "auto", width: int = 64, trees: list[Tree] = TREES) -> str:
    """Return the backend that is chosen for bfloat16 heads on a GPU."""
    value: Any = SimpleNamespace(device=GPU, dtype=torch.bfloat16, shape=(1, 2, 8, width))
    return attention._choose_backend(Forest.of(token_batch(trees, packed=True, pad_id=0), backend), value, 0.0)


# --- flash-attn ---


def _install_fake_flash_attn(monkeypatch: pytest.MonkeyPatch, **functions: Any) -> None:
    """Install a fake flash_attn package with the given attributes."""
    package = ModuleType("flash_attn")
    vars(package).update(functions)
    monkeypatch.setitem(sys.modules, "flash_attn", package)
    gpu_attention.load_flash_function.cache_clear()


def test_flash_attn_4_is_not_mistaken_for_flash_attn_2(monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 4 has the same package name, but its functions are in flash_attn.cute."""
    _install_fake_flash_attn(monkeypatch, cute=SimpleNamespace(flash_attn_varlen_func=None))
    assert _choose_backend(trees=UNSHARED_TREES) == "flex"
    with pytest.raises(ConfigError, match="flash-attn 2 is not installed"):
        attention.require_device("flash", GPU)
    _install_fake_flash_attn(monkeypatch, flash_attn_varlen_func=_compute_varlen_attention)
    assert _choose_backend(trees=UNSHARED_TREES) == "flash" and _choose_backend() == "flex"
    attention.require_device("flash", GPU)


def _compute_varlen_attention(
    q: Tensor, k: Tensor, v: Tensor, q_ends: Tensor, k_ends: Tensor, longest_q: int, longest_k: int, **kwargs: Any
) -> Tensor:
    """Compute the result of flash-attn 2, one sequence at a time."""
    assert kwargs["causal"] and q_ends.dtype == k_ends.dtype == torch.int32
    assert (longest_q, longest_k) == (int(q_ends.diff().max()), int(k_ends.diff().max()))
    out = []
    for (a, b), (c, d) in zip(_get_spans(q_ends), _get_spans(k_ends), strict=True):
        mask = torch.ones(b - a, d - c, dtype=torch.bool).tril(d - c - b + a)
        parts = (states.transpose(0, 1) for states in (q[a:b], k[c:d], v[c:d]))
        out.append(F.scaled_dot_product_attention(*parts, attn_mask=mask).transpose(0, 1))
    return torch.cat(out)


def _get_spans(ends: Tensor) -> list[tuple[int, int]]:
    return list(zip(ends.tolist(), ends[1:].tolist(), strict=False))


@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("shared", [True, False])
def test_flash_attn_matches_sdpa_and_gathers_only_for_shared_or_padded_rows(
    monkeypatch: pytest.MonkeyPatch, packed: bool, shared: bool
) -> None:
    """Gathering is avoided where possible, because its backward pass would sort in every layer."""
    _install_fake_flash_attn(monkeypatch, flash_attn_varlen_func=_compute_varlen_attention)
    batch = token_batch(TREES if shared else UNSHARED_TREES, packed=packed, pad_id=0)
    states = [torch.randn(*batch.input_ids.shape, 2, 8).transpose(1, 2) for _ in range(3)]
    outputs, paths = list[Tensor](), FastPaths()
    for backend in ("sdpa", "flash"):
        monkeypatch.setattr(attention, "_choose_backend", lambda *_, backend=backend, **__: backend)
        forest = Forest.of(batch, backend, paths)
        forest_attention(torch.nn.Module(), *states, None, forest=forest)  # The first call also checks the kernel.
        with Operations() as operations:
            outputs.append(forest_attention(torch.nn.Module(), *states, None, forest=forest)[0])
    assert paths.as_dict()["compiled_attention"]["used"]
    real = batch.subtree_end > 0
    torch.testing.assert_close(outputs[1][real], outputs[0][real])
    gathered = [o for o in operations.seen if o.name in ("index", "index_put") and o.given[0].is_floating_point()]
    assert bool(gathered) == (shared or not packed)


# --- flex attention ---


class FakeFlexKernel:
    """Imitates compiled flex attention on a GPU whose shared memory fits blocks of ``max_block_size`` tokens."""

    def __init__(
        self, max_block_size: int, error: type[Exception] = RuntimeError, message: str = "No valid triton configs. "
    ) -> None:
        self.max_block_size, self.error, self.message, self.tried = max_block_size, error, message, list[int]()

    def __call__(self, query: Tensor, key: Tensor, value: Tensor, *, kernel_options: dict[str, int]) -> Tensor:
        self.tried.append(kernel_options.get("BLOCK_M", 128))
        if self.tried[-1] > self.max_block_size:
            raise self.error(
                f"{self.message}OutOfMemoryError: out of resource: triton_tem_fused_flex_attention_0 Required: 139776 "
                "Hardware limit: 101376 Reducing block sizes or `num_stages` may help."
            )
        return query + key + value


@pytest.mark.parametrize(("max_block_size", "tried"), [(128, [128]), (64, [128, 32]), (16, [128, 32, 16])])
def test_wide_heads_get_a_block_size_that_fits_in_shared_memory(
    monkeypatch: pytest.MonkeyPatch, max_block_size: int, tried: list[int]
) -> None:
    kernel = FakeFlexKernel(max_block_size)
    monkeypatch.setattr(gpu_attention, "_compiled", lambda: kernel)
    for _ in range(2):
        options = gpu_attention.find_kernel_options(256, torch.bfloat16, torch.device("cpu"))
        assert options is not None and options.get("BLOCK_M1", 128) == tried[-1]
    assert kernel.tried == tried
    assert gpu_attention.find_kernel_options(128, torch.bfloat16, torch.device("cpu")) == options


def test_other_errors_of_a_kernel_are_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_attention, "_compiled", lambda: lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        gpu_attention.find_kernel_options(256, torch.bfloat16, torch.device("cpu"))


# --- PyTorch SDPA ----------------------------------------------------------------------------------------------------


def test_cudnn_attention_is_disabled_on_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """cuDNN builds a new execution plan for every input shape."""
    before = torch.backends.cuda.cudnn_sdp_enabled()
    try:
        torch.backends.cuda.enable_cudnn_sdp(True)
        attention.install(build_tiny_base().model, "auto", torch.device("cpu"))
        assert torch.backends.cuda.cudnn_sdp_enabled()
        attention.install(build_tiny_base().model, "auto", GPU)
        assert not torch.backends.cuda.cudnn_sdp_enabled()
    finally:
        torch.backends.cuda.enable_cudnn_sdp(before)
