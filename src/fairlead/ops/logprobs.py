"""Computes token log-probabilities from hidden states in chunks, so that the full logits are never in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from fairlead.ops import logit_chunks, onednn
from fairlead.ops.convert import to_list
from fairlead.ops.half_precision import add_matmul, at_least_fp32, matmul_fp32
from fairlead.ops.logit_chunks import LogitTransform, Restrict
from fairlead.ops.sampling import unpack_masks

CHUNK_ELEMENTS = 1 << 22
"""The number of logits per chunk (16 MB in fp32)."""
MIN_CHUNK_ROWS = 128
"""A large vocabulary would otherwise give chunks of 27 rows, which take 50 % longer per row."""
KEPT_ELEMENTS = 1 << 24
"""The number of probabilities kept for the backward pass (64 MB in fp32). Those of later rows are recomputed."""
GPU_CHUNK_FACTOR = 16
"""Chunks are this many times larger on a GPU, which a matmul with few rows would leave mostly idle. A full chunk is
then too large to be kept for the backward pass.
"""

Support = tuple[Tensor, ...]
"""The tokens that each row could sample: the concatenated token IDs [M], the number of IDs per row [N] (0 means the
whole vocabulary), and the banned IDs [N] or [N, E] (-1 means none). With a grammar, these are followed by its distinct
bit masks [K, V / 8], and the index of each row's mask [N] (-1 means none).
"""


class Readout(NamedTuple):
    """Hidden states [N, H] and the output head that turns them into logits. See `token_logprobs` for the fields."""

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None = None
    low_rank: tuple[Tensor, Tensor] | None = None
    scale: float = 1.0
    cap: float | None = None


def token_logprobs(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    bias: Tensor | None = None,
    low_rank: tuple[Tensor, Tensor] | None = None,
    scale: float = 1.0,
    cap: float | None = None,
    temperature: float = 1.0,
    with_entropy: bool = False,
    support: Support | None = None,
    uniform: bool = False,
    is_top: Tensor | None = None,
    is_compiled: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return log softmax(logits / temperature) at the targets [N], and the entropy in nats [N].

    The logits are computed from the hidden states as follows::

        raw    = scale * (hidden @ weight.T + reduced @ up.T + bias)
        logits = cap * tanh(raw / cap), or raw without a cap        (Gemma Team 2024, section 2)

    Matmuls with ``weight`` use the dtype of ``hidden``. ``weight`` may be wider, and then gets a gradient in its own
    dtype. Everything else is computed in at least fp32.

    The result is differentiable in every float tensor. The backward pass recomputes the logits of all but the first
    rows, so peak memory is one chunk of logits (see `rows_per_chunk`; two chunks with a cap) plus `KEPT_ELEMENTS`.

    Args:
        hidden: Hidden states [N, H].
        weight: The output head's weight [V, H].
        targets: Token IDs [N].
        bias: The output head's bias [V].
        low_rank: An adapter on the output head, as (reduced [N, r], up [V, r]).
        with_entropy: Whether to compute the entropy. If False, an empty tensor is returned for it.
        support: Restricts each row's softmax to these tokens. A target outside the support gets -inf.
        uniform: A hint that the loss weights all rows equally. Gradients are then computed during the forward pass, and
            nothing is kept or recomputed. If the hint is wrong, the gradients are still correct.
        is_top: A tensor [N] that is filled with whether each target is the most likely token.
        is_compiled: Whether the arithmetic on each chunk is compiled. That is not possible with a ``support``.
    """
    reduced, up = low_rank or (None, None)
    transform = LogitTransform(scale, cap, temperature)
    allowed = _Allowed.of(support)
    return cast(Any, _TokenLogprobs).apply(
        hidden,
        weight,
        bias,
        reduced,
        up,
        targets,
        transform,
        allowed,
        with_entropy,
        uniform,
        torch.is_grad_enabled(),
        is_top,
        is_compiled and allowed is None,
    )


@torch.no_grad()
def logit_statistics(
    hidden: Tensor,
    weight: Tensor,
    *,
    bias: Tensor | None = None,
    low_rank: tuple[Tensor, Tensor] | None = None,
    scale: float = 1.0,
    cap: float | None = None,
    temperature: float = 1.0,
    support: Support | None = None,
) -> tuple[Tensor, Tensor]:
    """Return log sum_v p_v^2 [N] and the mean logit [N], over the vocabulary or over each row's support.

    The logits are those of `token_logprobs`. They are computed in chunks and without gradients.
    """
    reduced, up = low_rank or (None, None)
    transform = LogitTransform(scale, cap, temperature)
    allowed = _Allowed.of(support)
    dtype = at_least_fp32(hidden.dtype)
    weight = weight.to(hidden.dtype)
    collision, mean = (hidden.new_empty(hidden.shape[0], dtype=dtype) for _ in range(2))
    for chunk in _split_rows(hidden.shape[0], weight):
        logits = _restrict(_compute_logits(chunk, hidden, weight, bias, reduced, up, transform), chunk, allowed)
        if allowed is None:
            mean[chunk] = logits.mean(1)
        else:
            outside = logits == -torch.inf
            mean[chunk] = logits.masked_fill(outside, 0.0).sum(1) / (~outside).sum(1)
        total = logits.logsumexp(1)
        collision[chunk] = logits.mul_(2).logsumexp(1) - 2 * total
    return collision, mean


@torch.no_grad()
def full_kl(policy: Readout, reference: Readout, *, temperature: float = 1.0, support: Support | None = None) -> Tensor:
    """Return the exact KL from the policy p to the reference q, sum_v p_v (log p_v - log q_v), in nats [N].

    Both distributions use the same temperature and support. The result is in at least fp32 and has no gradient. Two
    chunks of logits are in memory at a time.
    """
    policy, reference = (
        readout._replace(weight=readout.weight.to(readout.hidden.dtype)) for readout in (policy, reference)
    )
    rows = policy.hidden.shape[0]
    allowed = _Allowed.of(support)
    kl = policy.hidden.new_empty(rows, dtype=at_least_fp32(policy.hidden.dtype))
    for chunk in _split_rows(rows, policy.weight, 2):
        log_p, log_q = (_log_softmax(chunk, readout, temperature, allowed) for readout in (policy, reference))
        ratio = torch.sub(log_p, log_q, out=log_q)
        probs = log_p.exp_()
        kl[chunk] = ratio.mul_(probs).masked_fill_(probs == 0, 0.0).sum(1)
    return kl


def restrict_logits(logits: Tensor, support: Support | None) -> Tensor:
    """Return ``logits`` [N, V] with -inf outside the support. This is differentiable."""
    if support is None:
        return logits
    return logits + _restrict(torch.zeros_like(logits), slice(0, len(logits)), _Allowed.of(support))


def raw_logits(
    hidden: Tensor, weight: Tensor, *, bias: Tensor | None = None, low_rank: tuple[Tensor, Tensor] | None = None
) -> Tensor:
    """Return the unscaled logits [R, V] for a few hidden states [R, H], in at least fp32."""
    return _compute_logits(slice(None), hidden, weight, bias, *(low_rank or (None, None)), LogitTransform())


def _log_softmax(chunk: slice, readout: Readout, temperature: float, allowed: _Allowed | None) -> Tensor:
    reduced, up = readout.low_rank or (None, None)
    transform = LogitTransform(readout.scale, readout.cap, temperature)
    logits = _restrict(
        _compute_logits(chunk, readout.hidden, readout.weight, readout.bias, reduced, up, transform), chunk, allowed
    )
    return logits.sub_(logits.logsumexp(1, keepdim=True))


class _TokenLogprobs(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        reduced: Tensor | None,
        up: Tensor | None,
        targets: Tensor,
        transform: LogitTransform,
        allowed: _Allowed | None,
        with_entropy: bool,
        uniform: bool,
        grad_enabled: bool,
        is_top: Tensor | None,
        is_compiled: bool,
    ) -> tuple[Tensor, Tensor]:
        """``grad_enabled`` is the caller's grad mode, which ``ctx.needs_input_grad`` does not reflect."""
        rows = hidden.shape[0]
        dtype = at_least_fp32(hidden.dtype)
        logprobs = hidden.new_empty(rows, dtype=dtype)
        log_total = hidden.new_empty(rows, dtype=dtype)
        entropy = hidden.new_empty(rows if with_entropy else 0, dtype=dtype)
        # Compute gradients for an upstream gradient of 1 per row while the softmax is in memory. If only `hidden` needs
        # a gradient, each row can later be rescaled for any upstream gradient.
        inputs = (hidden, weight.to(hidden.dtype), bias, reduced, up)
        hidden_only = not any(ctx.needs_input_grad[1:5])
        precompute = grad_enabled and ctx.needs_input_grad[0] and not with_entropy and (uniform or hidden_only)
        grads = _Gradients(inputs, ctx.needs_input_grad) if precompute else None
        leaves_exponentials = not (precompute or with_entropy or is_compiled)
        can_keep = grad_enabled and any(ctx.needs_input_grad) and leaves_exponentials and transform.cap is None
        max_kept_rows = KEPT_ELEMENTS // weight.shape[0] if can_keep else 0
        kept = list[tuple[Tensor, Tensor]]()
        for chunk in _split_rows(rows, weight):
            raw = _apply_head(chunk, *inputs)
            scores = _choose_version(logit_chunks.score, raw, is_compiled=is_compiled)(
                raw,
                targets[chunk],
                transform=transform,
                restrict=_bind_support(chunk, allowed),
                with_entropy=with_entropy,
                gradient_dtype=None if grads is None else grads.dtype,
            )
            logprobs[chunk] = scores.logprobs
            log_total[chunk] = scores.log_total
            if is_top is not None:
                is_top[chunk] = scores.is_top
            if scores.entropy is not None:
                entropy[chunk] = scores.entropy
            if grads is not None and scores.gradient is not None:
                grads.add(chunk, scores.gradient)
            elif scores.mass is not None and chunk.stop <= max_kept_rows:
                kept.append((raw, scores.mass))
            del raw, scores  # They would stay in memory while the next chunk is computed.

        ctx.is_compiled = is_compiled
        ctx.transform = transform
        ctx.allowed = allowed
        ctx.with_entropy = with_entropy
        ctx.precomputed = grads
        ctx.hidden_only = hidden_only
        ctx.kept = kept
        ctx.save_for_backward(hidden, weight, bias, reduced, up, targets, log_total, entropy)
        return logprobs, entropy

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        grad_logprobs, grad_entropy = gradients
        hidden, weight, bias, reduced, up, targets, log_total, entropy = ctx.saved_tensors
        grads: _Gradients | None = ctx.precomputed
        if grads is not None and (ctx.hidden_only or _is_uniform(grad_logprobs)):
            ctx.precomputed = None  # The gradients are scaled in place, so they can be used only once.
            return (*grads.rescale(grad_logprobs, uniform=not ctx.hidden_only), *[None] * 8)
        inputs = (hidden, weight.to(hidden.dtype), bias, reduced, up)
        grads = _Gradients(inputs, ctx.needs_input_grad)
        kept: list[tuple[Tensor, Tensor]] = ctx.kept
        for index, chunk in enumerate(_split_rows(hidden.shape[0], weight)):
            if index < len(kept):
                exponentials, mass = kept[index]
                upstream = grad_logprobs[chunk, None]
                grad_logits = logit_chunks.add_at_targets(exponentials * (-upstream / mass), targets[chunk], upstream)
                grads.add(chunk, ctx.transform.backward(grad_logits, None))
                continue

            raw = _apply_head(chunk, *inputs)
            entropies = (entropy[chunk], grad_entropy[chunk]) if ctx.with_entropy else (None, None)
            gradient = _choose_version(logit_chunks.differentiate, raw, is_compiled=ctx.is_compiled)(
                raw,
                targets[chunk],
                log_total[chunk],
                grad_logprobs[chunk],
                *entropies,
                transform=ctx.transform,
                restrict=_bind_support(chunk, ctx.allowed),
                gradient_dtype=grads.dtype,
            )
            grads.add(chunk, gradient)
            del raw, gradient
        return (*grads.values, *[None] * 8)


def _choose_version[Result](
    function: Callable[..., Result], raw: Tensor, *, is_compiled: bool
) -> Callable[..., Result]:
    """A chunk of a single row would need a graph of its own."""
    return partial(logit_chunks.run_compiled, function) if is_compiled and len(raw) > 1 else function


def _bind_support(chunk: slice, allowed: _Allowed | None) -> Restrict | None:
    return None if allowed is None else partial(_restrict, chunk=chunk, allowed=allowed)


def _is_uniform(upstream: Tensor) -> bool:
    """Return whether all rows have the same upstream gradient. Meta tensors have no values, so assume that they do."""
    return upstream.is_meta or bool((upstream == upstream[:1]).all())


class _Gradients:
    """Accumulates the required gradients of hidden, weight, bias, reduced and up, one chunk at a time.

    Rows of hidden and reduced are written once. The gradients of weight, bias and up are summed over chunks in at
    least fp32. Autograd casts each gradient to the dtype of its input.
    """

    def __init__(self, inputs: tuple[Tensor | None, ...], needs_grad: Sequence[bool]) -> None:
        self._inputs = inputs
        self.values: list[Tensor | None] = []
        names = ("hidden", "weight", "bias", "reduced", "up")
        for name, tensor, is_needed in zip(names, inputs, needs_grad, strict=False):
            if tensor is None or not is_needed:
                self.values.append(None)
            elif name in ("hidden", "reduced"):
                self.values.append(torch.empty_like(tensor))
            else:
                self.values.append(torch.zeros_like(tensor, dtype=at_least_fp32(tensor.dtype)))

    @property
    def dtype(self) -> torch.dtype:
        """The dtype in which `add` needs the gradient of the head's outputs."""
        hidden = cast(Tensor, self._inputs[0])
        has_only_matmuls = all(value is None for value in self.values[2:])
        return hidden.dtype if has_only_matmuls else at_least_fp32(hidden.dtype)

    def add(self, chunk: slice, grad_output: Tensor) -> None:
        hidden, weight, _, reduced, up = self._inputs
        grad_hidden, grad_weight, grad_bias, grad_reduced, grad_up = self.values
        assert hidden is not None and weight is not None
        factor = grad_output.to(hidden.dtype)
        uses_onednn = grad_weight is None and onednn.is_preferred(weight)
        if grad_hidden is not None and uses_onednn:
            grad_hidden[chunk] = onednn.matmul(factor, weight)
        elif grad_hidden is not None:
            torch.mm(factor, weight, out=grad_hidden[chunk])
        if grad_weight is not None:
            add_matmul(grad_weight, factor.t(), hidden[chunk])
        if grad_bias is not None:
            grad_bias += grad_output.sum(0)
        if grad_reduced is not None:
            torch.mm(grad_output.to(cast(Tensor, up).dtype), cast(Tensor, up), out=grad_reduced[chunk])
        if grad_up is not None:
            grad_up.addmm_(grad_output.t(), cast(Tensor, reduced)[chunk].to(grad_output.dtype))

    def rescale(self, upstream: Tensor, *, uniform: bool) -> tuple[Tensor | None, ...]:
        """Multiply by each row's ``upstream`` gradient [N] or, if ``uniform``, by the value that all rows share."""
        # The factor keeps one dimension, because a 0-dimensional tensor would be rounded to the gradient's dtype.
        factor = upstream[:1].sum(0, keepdim=True) if uniform else upstream[:, None]
        return tuple(None if g is None else g.mul_(factor) for g in self.values)


class _Allowed(NamedTuple):
    """A support, with the indices that locate each row's tokens in it."""

    rows: Tensor
    """[M] the row that each kept token belongs to."""
    kept: Tensor
    starts: list[int]
    """The offset of each row in ``kept``, followed by the total length."""
    truncated: Tensor | None
    """[N] bool mask of the rows that are limited to their ``kept`` tokens, or None if there are no such rows."""
    banned: Tensor
    """[N] or [N, E]"""
    masks: Tensor | None = None
    mask_ids: Tensor | None = None

    @classmethod
    def of(cls, support: Support | None) -> _Allowed | None:
        if support is None:
            return None
        kept, counts, *others = support
        index = torch.arange(len(counts), device=counts.device)
        rows = torch.repeat_interleave(index, counts, output_size=len(kept))
        return cls(rows, kept, [0, *to_list(counts.cumsum(0))], counts > 0 if len(kept) else None, *others)


def _restrict(logits: Tensor, chunk: slice, allowed: _Allowed | None) -> Tensor:
    """Set the logits of tokens outside the support to -inf, in place. ``logits`` are the rows in ``chunk``."""
    if allowed is None:
        return logits
    if allowed.truncated is not None:
        first, last = cast(tuple[int, int], (chunk.start, chunk.stop))
        span = slice(allowed.starts[first], allowed.starts[last])
        rows = allowed.rows[span] - first
        kept = allowed.kept[span]
        values = logits[rows, kept]
        logits.masked_fill_(allowed.truncated[chunk, None], -torch.inf)
        logits[rows, kept] = values
    if allowed.masks is not None and allowed.mask_ids is not None:
        ids = allowed.mask_ids[chunk]
        is_allowed = unpack_masks(allowed.masks[ids], logits.shape[1]) | (ids < 0)[:, None]
        logits.masked_fill_(~is_allowed, -torch.inf)
    banned = allowed.banned[chunk]
    banned = banned.view(len(banned), -1)
    column = banned.clamp(min=0)
    return logits.scatter_(1, column, logits.gather(1, column).masked_fill_(banned >= 0, -torch.inf))


def rows_per_chunk(logits: int, *, on_gpu: bool = False) -> int:
    """Return the number of rows per chunk, given the number of ``logits`` per row."""
    if not on_gpu:
        return max(MIN_CHUNK_ROWS, CHUNK_ELEMENTS // logits)
    rows = CHUNK_ELEMENTS * GPU_CHUNK_FACTOR // logits
    return max(MIN_CHUNK_ROWS, rows - rows % MIN_CHUNK_ROWS)  # A GPU computes whole tiles of rows.


def _split_rows(rows: int, weight: Tensor, heads: int = 1) -> list[slice]:
    size = rows_per_chunk(heads * weight.shape[0], on_gpu=not (weight.is_cpu or weight.is_meta))
    return [slice(start, min(rows, start + size)) for start in range(0, rows, size)]


def _compute_logits(
    chunk: slice,
    hidden: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    reduced: Tensor | None,
    up: Tensor | None,
    transform: LogitTransform,
) -> Tensor:
    """Return the logits of the rows in ``chunk``, divided by the temperature."""
    return transform.apply(_apply_head(chunk, hidden, weight, bias, reduced, up))


def _apply_head(
    chunk: slice, hidden: Tensor, weight: Tensor, bias: Tensor | None, reduced: Tensor | None, up: Tensor | None
) -> Tensor:
    """Return hidden @ weight.T + reduced @ up.T + bias for the rows in ``chunk``, in at least fp32."""
    rows = hidden[chunk]
    if onednn.is_preferred(weight):
        logits = onednn.linear(onednn.pad_rows(rows), weight)[: len(rows)]
    else:
        logits = matmul_fp32(rows, weight.t())
    if reduced is not None and up is not None:
        logits.addmm_(reduced[chunk].to(logits.dtype), up.to(logits.dtype).t())
    if bias is not None:
        logits += bias
    return logits
