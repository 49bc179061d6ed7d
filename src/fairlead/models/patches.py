"""Replaces the forward methods of modules. No other code assigns `module.forward`.

A patch changes only what one module computes with, so its class, its weights and its saved files stay as they are. A
module may have several patches. They always apply in the same order, whichever was installed first, and each can be
removed on its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from types import MethodType
from typing import Any

from torch import nn

Forward = Callable[..., Any]


class Patch(IntEnum):
    """The kinds of patches, from the innermost to the outermost. A call goes to the outermost one."""

    FOREIGN = 0
    """A forward method that the module already had in place of its class's, such as a hook of accelerate."""
    INT8 = 1
    KERNEL = 2
    LORA = 3
    EXPERTS = 4
    TILES = 5
    SEQUENCES = 6
    TEMPORARY = 7
    """The first rank of `replace_forwards`. Nested blocks get the following ones."""


_TABLE = "_fairlead_patches"
"""The attribute of a patched module that maps the rank of each patch to its forward method."""


def install(module: nn.Module, patch: Patch, function: Forward) -> None:
    """Give a module the forward method ``function(module, ...)``."""
    # Unlike a closure, a bound method is rebound when the module is copied.
    _add(module, patch, MethodType(function, module))


def remove(network: nn.Module, *patches: Patch) -> None:
    """Remove these patches from a module and all of its submodules."""
    for module in network.modules():
        for patch in patches:
            discard(module, patch)


@contextmanager
def replace_forwards(forwards: Mapping[Any, Forward]) -> Iterator[None]:
    """Within the block, call ``forwards[module](...)`` in place of each module's forward method."""
    ranks = {module: max([Patch.TEMPORARY - 1, *_get_table(module)]) + 1 for module in forwards}
    for module, forward in forwards.items():
        _add(module, ranks[module], forward)
    try:
        yield
    finally:
        for module, rank in ranks.items():
            discard(module, rank)


def rebind(copy: nn.Module) -> None:
    """Make the patches of a module's shallow copy compute with that copy."""
    table = _get_table(copy)
    own = {rank: forward for rank, forward in table.items() if rank < Patch.TEMPORARY}
    _apply(copy, {rank: _bind_to(copy, forward) for rank, forward in own.items()})


def _bind_to(module: nn.Module, forward: Forward) -> Forward:
    return MethodType(forward.__func__, module) if isinstance(forward, MethodType) else forward


@contextmanager
def replace_parameters(network: nn.Module, replacements: Mapping[nn.Parameter, nn.Parameter]) -> Iterator[None]:
    """Within the block, the modules of a network compute with other parameters in place of these."""
    places = [
        (module._parameters, name, parameter)
        for module in network.modules()
        for name, parameter in module._parameters.items()
        if parameter is not None and parameter in replacements
    ]
    for table, name, parameter in places:
        table[name] = replacements[parameter]
    try:
        yield
    finally:
        for table, name, parameter in places:
            table[name] = parameter


def has(module: nn.Module, patch: Patch) -> bool:
    return patch in _get_table(module)


def is_replaced(module: nn.Module, *, besides: tuple[Patch, ...] = ()) -> bool:
    """Return whether a module's forward method is neither its class's nor one of the patches ``besides``."""
    return any(rank not in besides for rank in _get_table(module))


def get_inner_forward(module: nn.Module, patch: Patch) -> Forward:
    """Return the forward method that a module would have without ``patch`` and the patches outside it."""
    table = _get_table(module)
    inner_ranks = [rank for rank in table if rank < patch]
    return table[max(inner_ranks)] if inner_ranks else partial(type(module).forward, module)


def _get_table(module: nn.Module) -> dict[int, Forward]:
    attributes = vars(module)
    if _TABLE in attributes:
        return attributes[_TABLE]
    return {Patch.FOREIGN: attributes["forward"]} if "forward" in attributes else {}


def _add(module: nn.Module, rank: int, forward: Forward) -> None:
    _apply(module, _get_table(module) | {rank: forward})


def discard(module: nn.Module, rank: int) -> None:
    """Remove a patch from one module, if it has it."""
    table = _get_table(module)
    if rank in table:
        _apply(module, {other: forward for other, forward in table.items() if other != rank})


def _apply(module: nn.Module, table: dict[int, Forward]) -> None:
    attributes = vars(module)
    attributes.pop(_TABLE, None)
    attributes.pop("forward", None)
    if table:
        attributes["forward"] = table[max(table)]
    if table.keys() - {Patch.FOREIGN}:
        attributes[_TABLE] = table
