"""Remembers the shapes that operators return on the meta device.

torch infers most of them in Python, which takes longer than everything else in a trace. A plan repeats the same few
operations in every layer and in every trace.
"""

from __future__ import annotations

import functools
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

MAX_ENTRIES = 50_000

_Layout = tuple[torch.Size, tuple[int, ...], torch.dtype]
_layouts: dict[Hashable, _Layout] = {}


def call_operator(operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return ``operator(*args, **kwargs)``, or a new meta tensor like the one that an equal call has returned."""
    if not (args and isinstance(args[0], Tensor) and args[0].is_meta and _is_functional(operator)):
        return operator(*args, **kwargs)
    try:
        key = (operator, _describe(args), _describe(list(kwargs.items())), torch.get_default_dtype())
        layout = _layouts.get(key)
    except TypeError:
        return operator(*args, **kwargs)
    if layout is not None:
        return _create(layout)

    result = operator(*args, **kwargs)
    if isinstance(result, Tensor) and result.is_meta:
        layout = (result.shape, result.stride(), result.dtype)
        storage = result.untyped_storage()
        # A few operators return a view, although their schema does not say so.
        is_new = all(storage is not each.untyped_storage() for each in args if isinstance(each, Tensor))
        if is_new and storage.nbytes() == _create(layout).untyped_storage().nbytes():
            if len(_layouts) == MAX_ENTRIES:
                _layouts.clear()
            _layouts[key] = layout
    return result


@functools.cache
def _is_functional(operator: Any) -> bool:
    return all(argument.alias_info is None for argument in operator._schema.arguments)


def _describe(value: Any) -> Hashable:
    """Return what the result's layout can depend on. Raises TypeError if that includes the values of a tensor."""
    if isinstance(value, Tensor):
        if not value.is_meta:
            raise TypeError("the tensor has values")
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_describe, value))
    return type(value), value  # 1 and 1.0 are equal, but promote a tensor to different dtypes.


def _create(layout: _Layout) -> Tensor:
    shape, strides, dtype = layout
    return torch.empty_strided(shape, strides, dtype=dtype, device="meta")
