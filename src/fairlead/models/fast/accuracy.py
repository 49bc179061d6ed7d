"""Decides whether a fast path's result is as accurate as that of plain transformers.

In float32, the two must agree closely. In 16 bits, the plain path has an error of its own, which depends on the model
and may be several percent. Both are then compared with the plain path in float32, and the fast path may be only a small
multiple further from it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from fairlead.models.fast.fast_paths import TOLERANCE, MismatchError
from fairlead.models.precision import use_matmul_precision

HALF_DTYPES = (torch.float16, torch.bfloat16)
ERROR_MULTIPLE = 4
"""The error that a fast path may have in 16 bits, as a multiple of the plain path's."""
MIN_HALF_ERROR = 2**-8
"""The error of a single rounding to bfloat16, which a fast path may have even where the plain path has none."""
ASSUMED_HALF_ERROR = 2**-6
"""The error that is assumed for a plain path that cannot run in float32."""

Results = Tensor | Sequence[Tensor]


@dataclass(frozen=True, slots=True)
class Expected:
    """The results that a fast path must reproduce, each with the relative error that rounding can explain."""

    values: Sequence[Tensor]
    bounds: Sequence[float]

    @classmethod
    def of(cls, plain: Callable[[], Results], *, is_half: bool) -> Expected:
        """Run the plain path. If it ``is_half``, it runs a second time in float32."""
        rounded = _as_list(plain())
        if not is_half:
            return cls(rounded, [TOLERANCE] * len(rounded))

        try:
            with _InFloat32(), use_matmul_precision("highest"):
                exact = _as_list(plain())
        except Exception:  # Some kernels exist only in 16 bits, and a large head may not fit in float32.
            return cls(rounded, [ERROR_MULTIPLE * ASSUMED_HALF_ERROR] * len(rounded))

        errors = [compute_relative_error(*pair) for pair in zip(rounded, exact, strict=True)]
        if not all(error < torch.inf for error in errors):  # The plain path overflows, which is reported elsewhere.
            return cls(rounded, [ERROR_MULTIPLE * ASSUMED_HALF_ERROR] * len(rounded))
        return cls(exact, [ERROR_MULTIPLE * max(error, MIN_HALF_ERROR) for error in errors])

    def require(self, results: Results) -> None:
        """Raise MismatchError unless the results of a fast path are within their bounds."""
        for actual, expected, bound in zip(_as_list(results), self.values, self.bounds, strict=True):
            require_close(actual, expected, bound)


def require_close(actual: Tensor, expected: Tensor, bound: float = TOLERANCE) -> None:
    """Raise MismatchError unless two tensors agree up to a relative error. The default is for float32."""
    if actual.shape != expected.shape:
        raise MismatchError(f"its result has the shape {list(actual.shape)} instead of {list(expected.shape)}")
    error = compute_relative_error(actual, expected)
    if not error <= bound and not torch.equal(actual, expected):
        raise MismatchError(f"its results differ from plain transformers by a relative error of {error:.1g}")


def compute_relative_error(actual: Tensor, expected: Tensor) -> float:
    actual = actual.detach().float()
    expected = expected.detach().float()
    size = expected.norm().clamp(min=1e-6)
    return float((actual - expected).norm() / size) if size.isfinite() else torch.inf


def computes_in_half(model: Any) -> bool:
    dtypes = {getattr(module, "compute_dtype", None) for module in model.modules()} | {model.dtype}
    return not dtypes.isdisjoint(HALF_DTYPES)


def _as_list(results: Results) -> list[Tensor]:
    return [results] if isinstance(results, Tensor) else list(results)


class _InFloat32(TorchFunctionMode):
    """Widens the 16-bit arguments of every torch function, so that a model needs no float32 copy of its weights."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        is_attribute = getattr(func, "__name__", "") in ("__get__", "__set__", "__hash__")
        if is_attribute or func is torch.autograd.grad:  # These refer to the tensors themselves.
            return func(*args, **kwargs)
        if func is F.embedding:  # A few rows are cheaper to widen than the table.
            return _widen(func(*args, **kwargs))

        args, kwargs = tree_map(_widen, (args, kwargs))
        with torch._C._DisableAutocast():
            return func(*args, **kwargs)


def _widen(value: Any) -> Any:
    if isinstance(value, torch.dtype) and value in HALF_DTYPES:
        return torch.float32
    if isinstance(value, Tensor) and value.dtype in HALF_DTYPES:
        return value.float()
    return value
