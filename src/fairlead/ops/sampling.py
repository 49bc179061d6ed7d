"""Counter-based random numbers and token sampling.

Every uniform is a hash of (seed, purpose, step, item, token) instead of the next value of a shared generator, so a
response does not depend on the other rows in its batch. A token is sampled with two independent uniforms: the first
picks a block of the vocabulary by inverse CDF, and the second picks a token in that block. Rounding errors that vary
with the batch change the outcome far less often with these two short CDFs than with one CDF over all V tokens.
"""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor

from fairlead.ops.convert import to_list

BLOCK_SIZE = 64
"""Tokens per block of the vocabulary."""
TOP_P_CANDIDATES = 256
"""On a CPU, top-p sorts this many of the most likely tokens, and the whole vocabulary only if they are too few."""


def stream_key(*parts: int | str) -> int:
    """Hash integers and strings into a 63-bit key that is the same in every process and Python version."""
    digest = hashlib.sha256("\x1f".join(f"{type(part).__name__}:{part}" for part in parts).encode()).digest()
    return int.from_bytes(digest[:8], "little") >> 1


def keyed_uniform(key: int, items: Tensor, tokens: Tensor, draw: int) -> Tensor:
    """Return one float64 uniform in [0, 1) per (item, token). The inputs are int64 tensors of the same shape."""
    state = _mix(_mix(_mix(items + _to_signed(key)) + tokens) + draw)
    return ((state >> 11) & ((1 << 53) - 1)).to(torch.float64) * 2.0**-53


def permutation(key: int, length: int) -> list[int]:
    """Return range(length) in a random order that depends only on ``key``."""
    index = torch.arange(length)
    order = torch.argsort(keyed_uniform(key, index, torch.zeros_like(index), 0), stable=True)
    return to_list(order)


def token_uniforms(key: int, items: Tensor, tokens: Tensor) -> Tensor:
    """Return the two uniforms that sample each (item, token). [...] -> [2, ...]"""
    return torch.stack([keyed_uniform(key, items, tokens, draw) for draw in (0, 1)])


def sample_tokens(logits: Tensor, uniforms: Tensor) -> tuple[Tensor, Tensor]:
    """Sample one token per row from softmax(logits). Return the IDs [R] and their log-probabilities [R].

    ``logits`` [R, V] must already be divided by the temperature, and a logit of -inf is never sampled. ``uniforms``
    is [2, R]. The log-probabilities are in at least fp32.
    """
    probs = logits.softmax(1, dtype=torch.promote_types(logits.dtype, torch.float32))
    blocked = _split_into_blocks(probs, 0.0)
    block = _inverse_cdf(blocked.sum(2), uniforms[0])
    block_probs = blocked[torch.arange(len(logits), device=logits.device), block]
    token = block * BLOCK_SIZE + _inverse_cdf(block_probs, uniforms[1])
    return token, probs.gather(1, token[:, None])[:, 0].log()


def kept_tokens(logits: Tensor) -> tuple[Tensor, Tensor]:
    """Return the concatenated IDs of the tokens that `keep_top` kept [M], and their number per row [R]."""
    if not logits.is_cpu:  # Every `nonzero` and `bincount` would make the host wait for the device.
        is_kept = logits > -torch.inf
        return is_kept.nonzero()[:, 1], is_kept.sum(1)
    # Few blocks contain a kept token, and finding those blocks is much faster than searching the whole vocabulary.
    blocked = _split_into_blocks(logits, -torch.inf)
    rows, blocks = (blocked.amax(2) > -torch.inf).nonzero().unbind(1)
    hits, offsets = (blocked[rows, blocks] > -torch.inf).nonzero().unbind(1)
    return blocks[hits] * BLOCK_SIZE + offsets, torch.bincount(rows[hits], minlength=len(logits))


def unpack_masks(packed: Tensor, size: int) -> Tensor:
    """Turn the bytes [..., B] of bit masks, lowest bit first, into booleans [..., size]. Missing bits are False."""
    bits = 1 << torch.arange(8, dtype=torch.uint8, device=packed.device)
    flags = (packed[..., None] & bits).bool().flatten(-2)
    return torch.nn.functional.pad(flags, (0, size - flags.shape[-1]))


def _split_into_blocks(values: Tensor, padding: float) -> Tensor:
    """Reshape ``values`` [R, V] to [R, blocks, `BLOCK_SIZE`], and fill up the last block with ``padding``."""
    if missing := -values.shape[1] % BLOCK_SIZE:
        values = torch.nn.functional.pad(values, (0, missing), value=padding)
    return values.view(len(values), values.shape[1] // BLOCK_SIZE, BLOCK_SIZE)


def keep_top(logits: Tensor, *, top_k: int, top_p: float) -> Tensor:
    """Apply top-k and then top-p filtering to ``logits`` [R, V], by setting the other logits to -inf.

    ``top_k=0`` disables top-k. Top-p keeps the fewest tokens whose probabilities sum to at least ``top_p``.
    """
    if top_k and top_k < logits.shape[1]:
        floor = logits.amax(1, keepdim=True) if top_k == 1 else logits.topk(top_k, dim=1).values[:, -1:]
        logits = logits.masked_fill(logits < floor, -torch.inf)
    return _keep_nucleus(logits, top_p) if top_p < 1.0 else logits


def _keep_nucleus(logits: Tensor, top_p: float) -> Tensor:
    """Apply top-p filtering. Ties go to the lower token ID.

    A CPU skips the work that turns out to be unnecessary. On an accelerator, finding that out would make the host wait.
    """
    is_on_host = logits.is_cpu
    total = logits.logsumexp(1, keepdim=True)
    if is_on_host:
        values = logits.topk(min(TOP_P_CANDIDATES, logits.shape[1]), dim=1).values
        num_kept, floor, is_enough = _find_cutoff(values, total, top_p)
        rest = (~is_enough).nonzero()[:, 0]
        if len(rest):
            ordered = logits[rest].sort(dim=1, descending=True).values
            num_kept[rest], floor[rest], _ = _find_cutoff(ordered, total[rest], top_p)
    else:
        num_kept, floor, _ = _find_cutoff(logits.sort(dim=1, descending=True).values, total, top_p)

    kept = logits >= floor
    surplus = kept.sum(1) - num_kept
    if not is_on_host or bool(surplus.any()):
        equal = logits == floor
        kept &= ~equal | (equal.cumsum(1, dtype=torch.int32) <= (equal.sum(1) - surplus)[:, None])
    return logits.masked_fill(~kept, -torch.inf)


def _find_cutoff(ordered: Tensor, total: Tensor, top_p: float) -> tuple[Tensor, Tensor, Tensor]:
    """Find the top-p cutoff in descending logits [R, N], given the logsumexp ``total`` [R, 1] of the whole row.

    Returns the number of tokens to keep [R], the smallest kept logit [R, 1], and whether N tokens were enough [R].
    """
    probs = (ordered - total).exp()
    cumulative = probs.cumsum(1)
    num_kept = (cumulative - probs < top_p).sum(1)
    return num_kept, ordered.gather(1, num_kept[:, None] - 1), cumulative[:, -1] >= top_p


def _inverse_cdf(weights: Tensor, uniforms: Tensor) -> Tensor:
    """Return the index [R] at which each of ``uniforms`` [R] falls in the cumulative ``weights`` [R, N].

    An index with zero weight is never returned. This runs on the device of the uniforms, because not every device
    supports float64.
    """
    cumulative = weights.to(uniforms.device).cumsum(1, dtype=torch.float64)
    total = cumulative[:, -1:]
    targets = torch.minimum(uniforms[:, None] * total, torch.nextafter(total, torch.zeros_like(total)))
    return torch.searchsorted(cumulative, targets, right=True)[:, 0].to(weights.device)


def _mix(x: Tensor) -> Tensor:
    """Apply the SplitMix64 finaliser, relying on int64 multiplication to wrap around (Steele, Lea and Flood 2014)."""
    x = x + _to_signed(0x9E3779B97F4A7C15)
    x = (x ^ _shift(x, 30)) * _to_signed(0xBF58476D1CE4E5B9)
    x = (x ^ _shift(x, 27)) * _to_signed(0x94D049BB133111EB)
    return x ^ _shift(x, 31)


def _shift(x: Tensor, bits: int) -> Tensor:
    """Shift right logically, filling with zeros."""
    return (x >> bits) & ((1 << (64 - bits)) - 1)


def _to_signed(value: int) -> int:
    return value - (1 << 64) if value >= 1 << 63 else value
