"""Records every torch operation with the dtypes and shapes of its tensors.

This lets tests on the CPU check which operations a GPU would run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from fairlead.ops import half_precision

aten = torch.ops.aten
MATMULS = {"mm", "addmm", "addmm_", "bmm", "baddbmm", "addbmm", "dot", "mv"}


VIEWS = {
    *("_reshape_alias", "_unsafe_view", "alias", "as_strided", "detach", "expand", "permute", "scalar_tensor"),
    *("select", "slice", "split", "split_with_sizes", "squeeze", "t", "transpose", "unbind", "unsqueeze", "view"),
}
"""These operations do not launch a GPU kernel."""


class Operation(NamedTuple):
    name: str
    given: tuple[Tensor, ...]
    """The input tensors. They are stored on the meta device, so that no memory is kept alive."""
    made: tuple[Tensor, ...]

    @property
    def is_product(self) -> bool:
        return self.name in MATMULS

    @property
    def factors(self) -> tuple[Tensor, ...]:
        """Return the two operands of a matmul, without the tensor that the result is added to."""
        return self.given[1:3] if "add" in self.name else self.given[:2]

    @property
    def is_cast(self) -> bool:
        return self.name == "_to_copy" and self.given[0].dtype != self.made[0].dtype


class Operations(TorchDispatchMode):
    def __init__(self, overrides: Mapping[Any, Any] = {}) -> None:
        super().__init__()
        self.seen: list[Operation] = []
        self._overrides = overrides

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = self._overrides.get(func, func)(*args, **(kwargs or {}))
        self.seen.append(
            Operation(func.overloadpacket.__name__, _to_meta_tensors((args, kwargs)), _to_meta_tensors(result))
        )
        return result


def _to_meta_tensors(tree: Any) -> tuple[Tensor, ...]:
    return tuple(torch.empty_like(t, device="meta") for t in tree_leaves(tree) if isinstance(t, Tensor))


@contextmanager
def record_fp32_matmuls() -> Iterator[Operations]:
    """Record operations, and let half-precision matmuls on the CPU return fp32, as they can on a GPU."""
    with patch.object(half_precision, "supports_fp32_output", lambda *_: True), Operations(FP32_MATMULS) as operations:
        yield operations


def _mm(left: Tensor, right: Tensor, out_dtype: torch.dtype) -> Tensor:
    return left.to(out_dtype) @ right.to(out_dtype)


def _baddbmm(total: Tensor, left: Tensor, right: Tensor, out_dtype: torch.dtype, *, out: Tensor) -> Tensor:
    assert left.dtype == right.dtype and total is out and out.dtype == out_dtype
    return out.baddbmm_(left.to(out_dtype), right.to(out_dtype))


FP32_MATMULS = {aten.mm.dtype: _mm, aten.baddbmm.dtype_out: _baddbmm}
"""Replacements for the matmuls with an `out_dtype`, which torch does not implement on the CPU."""
