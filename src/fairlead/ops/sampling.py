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
from torch.nn import functional as F

from fairlead.ops.convert import to_list

BLOCK_SIZE = 64
"""Tokens per block of the vocabulary."""
TOP_P_CANDIDATES = 256
"""On a CPU, top-p looks at this many of the most likely tokens, and at the others only if these are too few."""
DIGIT_BASE = 1 << 12
MAX_DISTANCE = 32.0
"""Top-p tells logits apart up to this far below the highest, in steps of 2e-6. That is about their rounding error."""
MASS_UNIT = 1 << 30
"""Top-p adds probabilities as multiples of the inverse of this number."""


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
    """Return the concatenated IDs of the tokens whose logits are finite [M], and their number per row [R]."""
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
    return F.pad(flags, (0, size - flags.shape[-1]))


def _split_into_blocks(values: Tensor, padding: float) -> Tensor:
    """Reshape ``values`` [R, V] to [R, blocks, `BLOCK_SIZE`], and fill up the last block with ``padding``."""
    if missing := -values.shape[1] % BLOCK_SIZE:
        values = F.pad(values, (0, missing), value=padding)
    return values.view(len(values), values.shape[1] // BLOCK_SIZE, BLOCK_SIZE)


def keep_top_k(logits: Tensor, counts: Tensor, largest: int) -> Tensor:
    """Set all but the highest ``counts`` [R] of ``logits`` [R, V] to -inf. Logits that tie with the last one stay.

    A count of 0 keeps the whole row. ``largest`` is a bound on the counts.
    """
    highest = logits.amax(1, keepdim=True) if largest == 1 else logits.topk(largest, dim=1).values
    floors = F.pad(highest, (1, 0), value=-torch.inf).gather(1, counts[:, None])
    return logits.masked_fill(logits < floors, -torch.inf)


def keep_top_p(logits: Tensor, top_p: Tensor) -> Tensor:
    """Keep the fewest ``logits`` [R, V] whose probabilities sum to at least ``top_p`` [R]. Ties go to the lower ID.

    A CPU skips the work that turns out to be unnecessary. On an accelerator, finding that out would make the host wait.
    """
    probs = logits.softmax(1)
    keeps_all = top_p >= 1
    if logits.is_cpu:
        values, ids = logits.topk(min(TOP_P_CANDIDATES, logits.shape[1]), dim=1)
        certain_mass = (probs.gather(1, ids) * (values > values[:, -1:])).sum(1)  # The last may tie with others.
        ids = ids.sort(1).values
        kept = torch.zeros_like(logits, dtype=torch.bool)
        kept.scatter_(1, ids, _find_nucleus(logits.gather(1, ids), probs.gather(1, ids), top_p))

        rest = ((certain_mass < top_p) & ~keeps_all).nonzero()[:, 0]
        if len(rest):
            kept[rest] = _find_nucleus(logits[rest], probs[rest], top_p[rest])
    else:
        kept = _find_nucleus(logits, probs, top_p)
    return logits.where(kept | keeps_all[:, None], -torch.inf)


def _find_nucleus(logits: Tensor, probs: Tensor, top_p: Tensor) -> Tensor:
    """Return whether top-p keeps each token [R, N], without sorting them.

    A token's level is its distance from the highest logit, as an integer of two digits. A histogram of the probability
    by the first digit gives that digit of the last level that is kept, and a second histogram gives the other digit.
    Probabilities are integers too, so that their sums do not depend on the order in which a GPU adds them.
    """
    num_levels = DIGIT_BASE**2
    distances = logits.amax(1, keepdim=True) - logits
    levels = (distances * (num_levels / MAX_DISTANCE)).clamp_(max=num_levels - 1).nan_to_num_().long()
    masses = (probs * MASS_UNIT).round_().int()
    missing = torch.minimum((top_p[:, None] * MASS_UNIT).ceil().long(), masses.sum(1, keepdim=True))

    last_level = torch.zeros_like(missing)
    for digits in (levels // DIGIT_BASE, levels % DIGIT_BASE):
        histogram = masses.new_zeros(len(masses), DIGIT_BASE).scatter_add_(1, digits, masses)
        is_before = histogram.cumsum(1) < missing
        last_digit = is_before.sum(1, keepdim=True)
        last_level = last_level * DIGIT_BASE + last_digit
        missing = missing - (histogram * is_before).sum(1, keepdim=True)
        masses = masses * (digits == last_digit)

    # Only the tokens of the last level still have their mass.
    is_needed = masses.cumsum(1, dtype=torch.int32) - masses < missing
    return (levels < last_level) | ((levels == last_level) & is_needed)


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
