"""Tiny models and token trees for tests.

The models have random weights and a tokenizer trained on two sentences, so they take seconds to build.
"""

from __future__ import annotations

import copy
import functools
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.config import AdapterSection, ScratchSection
from fairlead.data.rendering.render import Tree
from fairlead.models.loading.load import Base, prepare
from fairlead.models.loading.scratch import build, train_tokenizer
from fairlead.models.roles import Models
from fairlead.rollout.sampling.decoding import decoding

CPU = torch.device("cpu")


class HostSyncCounter(TorchDispatchMode):
    """Counts the reads of a scalar from a tensor. On a GPU, each read waits for all queued operations."""

    number = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.number += func is torch.ops.aten._local_scalar_dense.default
        return func(*args, **(kwargs or {}))


TREES = [
    Tree(tuple(range(3, 14)), ((20, 21, 22, 1), tuple(range(30, 41)))),
    Tree((5, 6, 7), ((8, 9, 1), (8, 4, 5, 6, 1), (9,))),
    Tree((), ((5, 6, 7, 8),)),
]
"""A prompt with two responses, a prompt with three responses, and a text without a prompt."""


def separate_responses(trees: list[Tree]) -> list[Tree]:
    """Return one tree per response, each with its own copy of the prompt."""
    return [Tree(tree.prompt, (response,)) for tree in trees for response in tree.responses]


def build_tiny_tokenizer() -> Any:
    """Return a new copy of the tokenizer, which the caller may modify."""
    return copy.deepcopy(_tokenizer())


@functools.cache
def _tokenizer() -> Any:
    return train_tokenizer(["Question: why does the lamp flicker?\n\nAnswer: the fuse is loose."] * 20, 300, 256)


def build_tiny_base(
    architecture: str = "llama", dtype: torch.dtype = torch.float32, seed: int = 0, **sizes: int
) -> Base:
    dimensions = {"hidden_size": 32, "num_layers": 2, "num_heads": 4, "vocab_size": 300, "context_length": 256} | sizes
    scratch = ScratchSection(architecture=architecture, **dimensions)  # pyright: ignore[reportArgumentType]
    return prepare(build(scratch, _tokenizer(), seed, dtype), build_tiny_tokenizer(), None, CPU)


def build_tiny_models(
    roles: tuple[str, ...],
    *,
    architecture: str = "llama",
    dtype: torch.dtype = torch.float32,
    lora: bool = False,
    spread: float = 0.05,
    **options: Any,
) -> Models:
    """Build the roles on a tiny base model. All trainable weights are random, including adapters and heads."""
    adapter = AdapterSection(rank=4) if lora else None
    models = Models(build_tiny_base(architecture, dtype), roles, adapter=adapter, **options)
    if lora:
        randomize_weights(models, spread)
    return models


def randomize_weights(models: Models, spread: float = 0.05, seed: int = 1) -> None:
    """Fill the trainable weights with random values. Models with the same parameters get the same values."""
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for parameter in models.trainable.values():
            parameter.copy_(torch.randn(parameter.shape, generator=generator, dtype=torch.float64) * spread)


def collect_gradients(models: Models) -> dict[str, torch.Tensor]:
    return {name: parameter.grad.clone() for name, parameter in models.trainable.items() if parameter.grad is not None}


def relative_error(actual: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> float:
    """Return the largest ``||actual - expected|| / ||expected||`` over all tensors.

    Key biases are excluded: softmax is invariant to them, so their gradients contain only rounding error.
    """
    assert actual.keys() == expected.keys()
    compared = [name for name in expected if not name.endswith("k_proj.bias") and float(expected[name].norm()) > 0]
    assert all(float(actual[name].norm()) == 0 for name in expected if float(expected[name].norm()) == 0)
    return max(float((actual[n] - expected[n]).norm() / expected[n].norm()) for n in compared)


def check_sampler(models):
    """Run the sampler's one-time check now, so that a test can count the operations of sampling alone."""
    with decoding(models, "policy"):
        assert models.fast_paths.allows("joined_decoding")
