"""Model outputs and metrics."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(init=False, slots=True, eq=False)
class Outputs:
    """The outputs of a model call. Accessing a field that was not requested raises AttributeError."""

    _tensors: dict[str, Tensor]

    def __init__(self, **tensors: Tensor) -> None:
        self._tensors = tensors

    @property
    def zero_loss(self) -> Tensor:
        """A scalar zero that depends on all outputs, so that its backward pass produces zero gradients."""
        return torch.stack([(values * 0).sum() for values in self._tensors.values() if values.requires_grad]).sum()

    def has(self, name: str) -> bool:
        return name in self._tensors

    def _get(self, name: str) -> Tensor:
        if name not in self._tensors:
            raise AttributeError(f"this pass did not compute {name!r}; its Pass.needs lists {sorted(self._tensors)}")
        return self._tensors[name]

    @property
    def logprobs(self) -> Tensor:
        """[B, T] natural log-probabilities, zero outside the mask."""
        return self._get("logprobs")

    @property
    def entropy(self) -> Tensor:
        """[B, T] entropy in nats, zero outside the mask."""
        return self._get("entropy")

    @property
    def is_top(self) -> Tensor:
        """[B, T] whether each token is the one that the model finds most likely, false outside the mask."""
        return self._get("is_top")

    @property
    def divergence(self) -> Tensor:
        """[B, T] the divergence from the teacher of a `DistillationBatch`, zero outside the mask."""
        return self._get("divergence")

    @property
    def values(self) -> Tensor:
        """[B, T] value estimates, zero outside the mask."""
        return self._get("values")

    @property
    def scores(self) -> Tensor:
        """[S] the reward at each sequence's last token. The scores of several heads are combined into one."""
        return self._get("scores")

    @property
    def head_scores(self) -> Tensor:
        """[S, K] the score of each reward head."""
        return self._get("head_scores") if self.has("head_scores") else self.scores[:, None]

    @property
    def router_loss(self) -> Tensor:
        """The unweighted scalar load-balancing loss of a mixture of experts on this micro-batch."""
        return self._get("router_loss")

    @property
    def collision(self) -> Tensor:
        """[B, T] the log-probability that two samples agree. It is zero outside the mask and has no gradient."""
        return self._get("collision")

    @property
    def mean_logit(self) -> Tensor:
        """[B, T] the mean logit over the vocabulary. It is zero outside the mask and has no gradient."""
        return self._get("mean_logit")


@dataclass(frozen=True, slots=True)
class Mean:
    """A metric, stored as a sum and a count so that it can be added across micro-batches and processes."""

    sum: Tensor | float
    count: Tensor | float

    def __add__(self, other: Mean) -> Mean:
        return Mean(self.sum + other.sum, self.count + other.count)

    @property
    def value(self) -> float:
        """The mean, or NaN if the count is zero."""
        count = float(self.count)
        return float(self.sum) / count if count else float("nan")


Metrics = dict[str, Mean]
