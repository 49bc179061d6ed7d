"""The arithmetic on one chunk of logits. It works in place, which suits a CPU, and compiles to a single kernel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fairlead.ops.compilation import compile_function, mark_varying

Restrict = Callable[[Tensor], Tensor]
"""Sets the logits of the tokens that could not be sampled to -inf, in place."""


class LogitTransform(NamedTuple):
    """The scaling, soft-capping and temperature that are applied to hidden @ weight.T + bias."""

    scale: float = 1.0
    cap: float | None = None
    temperature: float = 1.0

    def apply(self, raw: Tensor) -> Tensor:
        """Turn the outputs of the head into logits that are divided by the temperature, in place."""
        if self.scale != 1.0:
            raw.mul_(self.scale)
        if self.cap is not None:
            raw.div_(self.cap).tanh_().mul_(self.cap)
        return raw if self.temperature == 1.0 else raw.div_(self.temperature)

    def compute_cap_derivative(self, logits: Tensor) -> Tensor | None:
        """Return d (cap tanh(raw / cap)) / d raw = 1 - tanh^2, given the result of `apply`."""
        return None if self.cap is None else logits.mul(self.temperature / self.cap).square_().neg_().add_(1)

    def backward(self, gradient: Tensor, cap_derivative: Tensor | None) -> Tensor:
        """Convert a gradient with respect to the logits into one with respect to the head's outputs, in place."""
        if self.temperature != 1.0:
            gradient.div_(self.temperature)
        if cap_derivative is not None:
            gradient.mul_(cap_derivative)
        return gradient if self.scale == 1.0 else gradient.mul_(self.scale)


class Scores(NamedTuple):
    """The results for the R rows of a chunk."""

    logprobs: Tensor
    log_total: Tensor
    """[R] The logsumexp of the logits."""
    is_top: Tensor
    entropy: Tensor | None = None
    mass: Tensor | None = None
    """[R, 1] The sum of exp(logit - largest logit). It is not computed together with the entropy."""
    gradient: Tensor | None = None
    """[R, V] The gradient of each log-probability with respect to the head's outputs."""


def score(
    raw: Tensor,
    targets: Tensor,
    *,
    transform: LogitTransform,
    restrict: Restrict | None,
    with_entropy: bool,
    gradient_dtype: torch.dtype | None,
) -> Scores:
    """Score the ``targets`` [R] under the head's outputs ``raw`` [R, V], which are overwritten.

    With a ``gradient_dtype``, the gradient is computed too. With neither that nor the entropy, ``raw`` ends as
    exp(logit - largest logit).
    """
    logits = transform.apply(raw)
    cap_derivative = None if gradient_dtype is None else transform.compute_cap_derivative(logits)
    if restrict is not None:
        restrict(logits)
    target_logits = logits.gather(1, targets[:, None])[:, 0]
    peak = logits.amax(1, keepdim=True)
    is_top = target_logits == peak[:, 0]

    if with_entropy:
        log_total = logits.logsumexp(1)
        logits.sub_(log_total[:, None])
        entropy = -(logits.exp() * logits).nan_to_num_(0.0).sum(1)
        return Scores(target_logits - log_total, log_total, is_top, entropy)

    mass = logits.sub_(peak).exp_().sum(1, keepdim=True)
    log_total = mass.log().add_(peak)[:, 0]
    gradient = None
    if gradient_dtype is not None:  # d logprob / d logits = onehot - p
        grad_logits = add_at_targets(logits.div_(-mass), targets, torch.ones_like(peak))
        gradient = transform.backward(grad_logits, cap_derivative).to(gradient_dtype)
    return Scores(target_logits - log_total, log_total, is_top, None, mass, gradient)


def differentiate(
    raw: Tensor,
    targets: Tensor,
    log_total: Tensor,
    grad_logprobs: Tensor,
    entropy: Tensor | None,
    grad_entropy: Tensor | None,
    *,
    transform: LogitTransform,
    restrict: Restrict | None,
    gradient_dtype: torch.dtype,
) -> Tensor:
    """Return the gradient with respect to ``raw`` [R, V], which is overwritten. The other tensors are [R]."""
    logits = transform.apply(raw)
    cap_derivative = transform.compute_cap_derivative(logits)
    if restrict is not None:
        restrict(logits)
    logits.sub_(log_total[:, None])

    # d logprob / d logits = onehot - p;   d entropy / d logits = -p (log p + entropy)
    upstream = grad_logprobs[:, None]
    if entropy is not None and grad_entropy is not None:
        probs = logits.exp()
        mixed = logits.add_(entropy[:, None]).mul_(grad_entropy[:, None]).add_(upstream)
        grad_logits = mixed.mul_(probs).nan_to_num_(0.0).neg_()
    else:
        grad_logits = logits.exp_().mul_(-upstream)
    return transform.backward(add_at_targets(grad_logits, targets, upstream), cap_derivative).to(gradient_dtype)


def add_at_targets(values: Tensor, targets: Tensor, addends: Tensor) -> Tensor:
    """Add ``addends`` [R, 1] to each row of ``values`` [R, V] in the column of its target."""
    if torch.compiler.is_compiling():  # A scatter would end the fused kernel, and write all values to memory.
        is_target = torch.arange(values.shape[1], device=values.device) == targets[:, None]
        return torch.where(is_target, values + addends, values)
    return values.scatter_add_(1, targets[:, None], addends.to(values.dtype))


def run_compiled[Result](function: Callable[..., Result], *tensors: Tensor | None, **options: Any) -> Result:
    """Call `score` or `differentiate` as one compiled graph, which leaves the head's outputs as they are."""
    # Copies are cheap for all but the first, and unlike slices, they have the same strides in every call.
    raw, *vectors = tensors
    inputs = [raw, *(None if each is None else each.clone(memory_format=torch.contiguous_format) for each in vectors)]
    inputs = [None if each is None else mark_varying(each, 0) for each in inputs]
    return compile_function(_call_on_copy)(function, inputs, options)


def _call_on_copy(function: Callable[..., Any], inputs: list[Any], options: dict[str, Any]) -> Any:
    """The compiler removes the copy. Without it, the kernel would have to write its intermediate results back."""
    return function(inputs[0].clone(), *inputs[1:], **options)
