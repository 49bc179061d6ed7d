"""Tests how the GPU attention backend and kernel options are chosen. No GPU is needed."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast import attention, gpu_attention
from fairlead.models.fast.attention import Forest, forest_attention
from fairlead.models.fast.fast_paths import FastPaths
from tests.devices.cuda_stand_ins import register_varlen_kernels
from tests.tiny import TREES, build_tiny_base

GPU = torch.device("cuda")


@pytest.fixture(autouse=True)
def _clear_caches() -> Iterator[None]:
    """Clear the cached results of probing for kernels."""
    yield
    gpu_attention.find_kernel_options.cache_clear()


UNSHARED_TREES = [Tree((number, 3), ((4, 5, 6) * number,)) for number in range(1, 6)]
"""Trees that share no tokens."""


def _choose_backend(backend: str = "auto", width: int = 64, trees: list[Tree] = TREES) -> str:
    """Return the backend that is chosen for bfloat16 heads on a GPU."""
    value: Any = SimpleNamespace(device=GPU, dtype=torch.bfloat16, shape=(1, 2, 8, width))
    return attention._choose_backend(Forest.of(token_batch(trees, packed=True, pad_id=0), backend), value, 0.0)


# --- flash attention ---


@pytest.mark.parametrize(
    ("width", "options", "expected"),
    [
        (64, {}, "flash"),
        (64, {"softcap": 30.0}, "flex"),
        (64, {"has_sinks": True}, "flex"),
        (512, {}, "flex"),
        (64, {"dropout": 0.1}, "sdpa"),
    ],
)
@pytest.mark.parametrize("way", ["auto", "flash"])
def test_flash_attention_is_chosen_wherever_it_can_compute_the_layer(way, width, options, expected) -> None:
    value: Any = SimpleNamespace(device=GPU, dtype=torch.bfloat16, shape=(1, 2, 8, width))
    forest = Forest.of(token_batch(TREES, packed=True, pad_id=0), way)
    assert attention._choose_backend(forest, value, **{"dropout": 0.0} | options) == expected


@pytest.mark.parametrize("window", [None, 4])
@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("shared", [True, False])
def test_flash_attention_matches_sdpa(monkeypatch, packed, shared, window) -> None:
    register_varlen_kernels()
    batch = token_batch(TREES if shared else UNSHARED_TREES, packed=packed, pad_id=0)
    states = [torch.randn(*batch.input_ids.shape, heads, 8, requires_grad=True) for heads in (4, 2, 2)]
    real = batch.subtree_end > 0
    results, paths = [], FastPaths()
    for backend in ("sdpa", "flash"):
        monkeypatch.setattr(attention, "_choose_backend", lambda *_, backend=backend, **__: backend)
        options = {"forest": Forest.of(batch, backend, paths), "sliding_window": window}
        output, _ = forest_attention(torch.nn.Module(), *(each.transpose(1, 2) for each in states), None, **options)
        results.append([output[real], *torch.autograd.grad(output[real].square().sum(), states)])
    assert paths.as_dict()["compiled_attention"]["used"]
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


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
