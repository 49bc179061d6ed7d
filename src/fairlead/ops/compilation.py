"""Compiles functions with the options that all of Fairlead's compiled code shares."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

MAX_GRAPHS = 64
"""The number of graphs that one function may have in a process. torch's limit of 8 is less than some runs need."""
OPTIONS = {
    # A fused kernel rounds wherever separate kernels would, so that training computes what sampling does.
    "emulate_precision_casts": True,
    # No timing may choose between kernels that round differently, or a resumed run could get other ones.
    "deterministic": True,
    # These try several versions of each kernel, which takes longer than the best of them saves.
    "shape_padding": False,
    "triton.autotune_pointwise": False,
}
HARMLESS_WARNINGS = (r"\s*Online softmax is disabled on the fly", r"Dynamo detected a call to a `functools\.lru_cache`")
"""The compiler's remarks about its own choices and about code of transformers. A user can do nothing about them."""


def raise_graph_limit() -> None:
    from torch._dynamo import config

    config.recompile_limit = max(config.recompile_limit, MAX_GRAPHS)


@functools.cache
def compile_function[F: Callable[..., Any]](function: F) -> F:
    """Return ``function`` compiled to a single graph. Only the sizes that `mark_varying` names may vary in it."""
    raise_graph_limit()
    for text in HARMLESS_WARNINGS:
        warnings.filterwarnings("ignore", text, UserWarning)
    return torch.compile(function, fullgraph=True, dynamic=False, options=OPTIONS)  # pyright: ignore


def mark_varying(tensor: Tensor, dimension: int) -> Tensor:
    """Let one compiled graph serve every size of this dimension, from 2 on."""
    torch._dynamo.maybe_mark_dynamic(tensor, dimension)  # pyright: ignore
    return tensor


def count_graphs() -> int:
    """Return the number of graphs that this process has compiled."""
    from torch._dynamo.utils import counters

    return counters["stats"]["unique_graphs"]


def create_handle(target: object) -> Tensor:
    """Return a tensor that carries any object through a compiled graph, to a custom operator.

    The graph does not depend on the object. The storage owns it, because autograd may save an alias of the tensor.
    """
    handle = torch.zeros(1, device="cpu")
    vars(handle.untyped_storage())["target"] = target
    return handle


def resolve_handle(handle: Tensor) -> Any:
    return vars(handle.untyped_storage())["target"]
