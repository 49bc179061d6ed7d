"""Checks attention over packed rows: the block masks, and the losses and gradients compared with separate rows."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from benchmarks.gpu.checks import Found, Place, Skipped
from benchmarks.gpu.little import gradients_of, largest, policy, relative, trees
from torch import Tensor

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast.attention import Forest, forest_attention
from fairlead.models.fast.gpu_attention import BLOCK, build_block_mask

WAYS = [
    ("llama", "sdpa", torch.float32),
    ("llama", "sdpa", torch.float64),
    ("llama", "flex", torch.float32),
    ("llama", "flex", torch.bfloat16),
    ("llama", "flash", torch.bfloat16),
    ("llama", "auto", torch.bfloat16),
    ("mistral", "sdpa", torch.float32),
    ("mistral", "flex", torch.float32),
    ("mistral", "flash", torch.bfloat16),
    ("gemma2", "sdpa", torch.float32),
    ("gemma2", "flex", torch.float32),
    ("gemma2", "auto", torch.bfloat16),
]
"""The model family, attention implementation and dtype. bfloat16 means fp32 weights under autocast in the device's
16-bit type, as in full fine-tuning.
"""
BOUNDS = {torch.float32: 1e-5, torch.float64: 1e-7}
"""The maximum relative gradient error of any tensor. The norm layers of these families always compute in fp32."""
TIMES = 2.0
"""The allowed error of a fused kernel in bf16, as a multiple of the error of separate rows with a dense mask."""


def masks(place: Place) -> Iterator[Found | Skipped]:
    """Count the token pairs in which flex attention's block mask differs from the dense definition."""
    for shared in (True, False):
        batch = token_batch(trees(shared), packed=True, pad_id=0).to(torch.device(place.device))
        for window in (None, 20, 280):
            expected = Forest.of(batch).dense(window)[0, 0]
            block_mask = build_block_mask(batch.subtree_end, batch.position_ids, window)
            actual = expand_mask(block_mask, expected.shape[0], torch.device(place.device))
            row = "shared prompts" if shared else "separate prompts"
            yield Found(f"{row}, window {window}", float((actual != expected).sum()), 0.0)


def expand_mask(mask: Any, width: int, device: torch.device) -> Tensor:
    """Expand a block mask to the [T, T] boolean mask that the kernel applies."""
    blocks = -(-width // BLOCK)
    index = torch.arange(width, device=device)
    pairs = mask.mask_mod(torch.tensor(0, device=device), torch.tensor(0, device=device), index[:, None], index[None])

    def listed(counts: Tensor, indices: Tensor) -> Tensor:
        visible = torch.zeros(blocks, blocks, dtype=torch.bool, device=device)
        for q in range(blocks):
            visible[q, indices[0, 0, q, : int(counts[0, 0, q])].long()] = True
        return visible.repeat_interleave(BLOCK, 0).repeat_interleave(BLOCK, 1)[:width, :width]

    partial_blocks = listed(mask.kv_num_blocks, mask.kv_indices)
    return listed(mask.full_kv_num_blocks, mask.full_kv_indices) | (partial_blocks & pairs)


def forest(place: Place) -> Iterator[Found | Skipped]:
    """Compare the losses and gradients of shared-prompt and packed rows with separate rows that use a dense mask in
    fp32.
    """
    for family in dict.fromkeys(family for family, _, _ in WAYS):
        separate = token_batch(trees(shared=False), packed=False, pad_id=0)
        exact = gradients_of(policy(family, place.device, way="eager"), separate)
        half = None
        for _, implementation, dtype in (entry for entry in WAYS if entry[0] == family):
            is_half = dtype == torch.bfloat16
            name = f"{family}, {implementation}, {place.half_name if is_half else str(dtype).removeprefix('torch.')}"
            if reason := skip_reason(place, implementation, dtype):
                yield Skipped(name, reason)
                continue
            autocast = place.half if is_half else None
            weights = torch.float64 if dtype == torch.float64 else torch.float32
            expected = exact
            if weights == torch.float64:
                expected = gradients_of(policy(family, place.device, dtype=weights, way="eager"), separate)
            if autocast and half is None:
                half = gradients_of(policy(family, place.device, way="eager", autocast=autocast), separate)
            for shared in (True, False):
                row = token_batch(trees(shared), packed=True, pad_id=0)
                actual = gradients_of(
                    policy(family, place.device, dtype=weights, way=implementation, autocast=autocast), row
                )
                case = f"{name}, {'shared prompts' if shared else 'packed'}"
                yield from compare_gradients(case, actual, expected, half if autocast else None, BOUNDS.get(dtype, 0.0))


Gradients = tuple[float, dict[str, Tensor]]


def compare_gradients(
    case: str, actual: Gradients, expected: Gradients, half: Gradients | None, bound: float
) -> Iterator[Found | Skipped]:
    """Compare a loss and gradients with the expected ones. For bf16 matmuls, ``half`` provides the baseline error."""
    if half is None:
        yield Found(f"{case}: loss", relative(actual[0], expected[0]), bound)
        yield Found(f"{case}: gradients", largest(actual[1], expected[1]), bound)
        return
    error, baseline_error = largest(actual[1], expected[1]), largest(half[1], expected[1])
    note = f"gradient error {error:.1e}; with separate rows {baseline_error:.1e}"
    yield Found(f"{case}: error of gradients, in that of separate rows", error / baseline_error, TIMES, note)


def skip_reason(place: Place, implementation: str, dtype: torch.dtype) -> str:
    if implementation in ("flex", "flash") and not place.on_gpu:
        return "needs CUDA"
    if implementation in ("flex", "flash") and place.half == torch.float16:
        return "runs use SDPA on this GPU"
    if dtype == torch.bfloat16 and not place.on_gpu:
        return "needs CUDA"
    return ""


def compiling(place: Place) -> Iterator[Found | Skipped]:
    """Count how often flex attention is compiled for rows of varying lengths. It should compile once for a static
    and once for a dynamic length, each with and without gradients. Above torch's limit of 8, it would materialise
    all scores.
    """
    if reason := skip_reason(place, "flex", place.half):
        yield Skipped("flex", reason)
        return
    from torch._dynamo.utils import counters

    torch._dynamo.reset()  # pyright: ignore[reportPrivateImportUsage]
    counters.clear()
    device = torch.device(place.device)
    for number in range(6):
        shortened = [Tree(tree.prompt[number:], tree.responses) for tree in trees()]
        batch = token_batch(shortened, packed=True, pad_id=0).to(device)
        width = batch.input_ids.shape[1]
        for with_gradient in (True, False):
            states = [
                torch.randn(1, heads, width, 32, device=device, dtype=torch.bfloat16, requires_grad=with_gradient)
                for heads in (4, 2, 2)
            ]
            out, _ = forest_attention(torch.nn.Module(), *states, attention_mask=None, forest=Forest.of(batch, "flex"))
            if with_gradient:
                out.sum().backward()
    num_graphs = int(counters["stats"]["unique_graphs"])
    yield Found("flex, 6 lengths, with and without gradients", num_graphs, 4.0)
