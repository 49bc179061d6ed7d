"""Compares the chunked head, the fused kernels and the memory-saving options with the plain computation."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Iterator

import torch
from benchmarks.gpu.check_attention import TIMES
from benchmarks.gpu.checks import Found, Place, Skipped
from benchmarks.gpu.little import gradients_of, largest, policy, relative, trees
from torch import Tensor

from fairlead.data.batching.pack import token_batch
from fairlead.ops.logprobs import token_logprobs

ROWS, VOCABULARY = 300, 20_000
"""A shape whose logits need several chunks."""


def head(place: Place) -> Iterator[Found | Skipped]:
    """Compare chunked log-probabilities, entropies and their gradients with plain logits in fp64. The bf16 error is
    reported as a multiple of the error of plain bf16 logits.
    """
    generator = torch.Generator().manual_seed(0)
    hidden = torch.randn(ROWS, 64, generator=generator, dtype=torch.float64)
    weight = torch.randn(VOCABULARY, 64, generator=generator, dtype=torch.float64) * 0.3
    targets = torch.randint(VOCABULARY, (ROWS,), generator=generator).to(place.device)
    grad_output = torch.randn(2, ROWS, generator=generator, dtype=torch.float64).to(place.device)

    def plain(hidden: Tensor, weight: Tensor, cap: float | None) -> tuple[Tensor, Tensor]:
        logits = (hidden @ weight.t()).to(torch.promote_types(hidden.dtype, torch.float32)) / 0.7
        if cap is not None:
            logits = cap / 0.7 * torch.tanh(logits * 0.7 / cap)
        logs = logits.log_softmax(-1)
        return logs.gather(1, targets[:, None])[:, 0], -(logs.exp() * logs).sum(-1)

    def ours(hidden: Tensor, weight: Tensor, cap: float | None) -> tuple[Tensor, Tensor]:
        return token_logprobs(hidden, weight, targets, cap=cap, temperature=0.7, with_entropy=True)

    def evaluate(function: Callable[..., tuple[Tensor, Tensor]], dtype: torch.dtype, cap: float | None) -> list[Tensor]:
        inputs = [t.to(place.device, dtype).requires_grad_(True) for t in (hidden, weight)]
        outputs = torch.stack(function(*inputs, cap))
        return [outputs, *torch.autograd.grad(outputs, inputs, grad_output.to(outputs.dtype))]

    for cap in (None, 2.0):
        case = "plain head" if cap is None else "capped head"
        exact = by_name(evaluate(plain, torch.float64, cap))
        yield Found(f"{case}, float64", largest(by_name(evaluate(ours, torch.float64, cap)), exact), 1e-12)
        yield Found(f"{case}, float32", largest(by_name(evaluate(ours, torch.float32, cap)), exact), 1e-5)
        error = largest(by_name(evaluate(ours, place.half, cap)), exact)
        baseline_error = largest(by_name(evaluate(plain, place.half, cap)), exact)
        note = f"error {error:.1e}; with plain logits {baseline_error:.1e}"
        yield Found(f"{case}, {place.half_name}: error in that of plain logits", error / baseline_error, 1.5, note)


def by_name(tensors: list[Tensor]) -> dict[str, Tensor]:
    return dict(zip(("values", "hidden", "weight"), tensors, strict=True))


def kernels(place: Place) -> Iterator[Found | Skipped]:
    """Compare the norms, rotary embeddings and gated MLPs of `model.kernels` with transformers' modules."""
    name = "liger" if place.on_gpu and importlib.util.find_spec("liger_kernel") else "our own"
    batch = token_batch(trees(shared=False), packed=True, pad_id=0)
    for family in ("llama", "gemma2"):
        expected = gradients_of(policy(family, place.device, way="sdpa"), batch)
        actual = gradients_of(policy(family, place.device, way="sdpa", kernel="auto"), batch)
        yield Found(f"{name}, {family}, float32: loss", relative(actual[0], expected[0]), 1e-5)
        yield Found(f"{name}, {family}, float32: gradients", largest(actual[1], expected[1]), 1e-5)
        if not place.on_gpu:
            yield Skipped(f"{name}, {family}, {place.half_name}", "needs CUDA")
            continue
        half = [
            gradients_of(policy(family, place.device, way="sdpa", kernel=kernel, autocast=place.half), batch)
            for kernel in ("auto", "none")
        ]
        error, baseline_error = (largest(result[1], expected[1]) for result in half)
        note = f"gradient error {error:.1e}; with plain modules {baseline_error:.1e}"
        yield Found(
            f"{name}, {family}, {place.half_name}: error in that of plain modules", error / baseline_error, TIMES, note
        )


def memory_savers(place: Place) -> Iterator[Found | Skipped]:
    """Check that recomputing or offloading activations does not change the gradients."""
    batch = token_batch(trees(), packed=True, pad_id=0)
    expected = gradients_of(policy("llama", place.device), batch)[1]
    recomputed = gradients_of(policy("llama", place.device, gradient_checkpointing=True), batch)[1]
    yield Found("gradient checkpointing", largest(recomputed, expected), 1e-6)
    if not place.on_gpu:
        yield Skipped("offloaded activations", "needs CUDA")
        return
    offloaded = gradients_of(policy("llama", place.device, offload_activations=True), batch)[1]
    yield Found("offloaded activations", largest(offloaded, expected), 1e-6)
    both = gradients_of(policy("llama", place.device, gradient_checkpointing=True, offload_activations=True), batch)[1]
    yield Found("both", largest(both, expected), 1e-6)
