"""Summarises a model as a tree of modules, with the shapes, parameter counts and bytes of each node.

Consecutive identical modules are collapsed into one range. Heads and adapters are counted like any other module.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace

from torch import nn


@dataclass(frozen=True, slots=True)
class Node:
    """A module, or a range of identical modules. The counts cover the whole range, including children."""

    name: str
    """The module's name, such as `layers.0-23` for a range. A module with only one child is merged with it."""
    kind: str
    """The module's class name."""
    shapes: tuple[str, ...]
    """The shapes of the module's direct parameters."""
    parameters: int
    """The number of parameters. A shared parameter is counted only at its first occurrence."""
    trainable: int
    bytes: int
    children: tuple[Node, ...] = ()
    tied: bool = False
    """Whether all parameters were already counted elsewhere, in which case the children are omitted."""


def build_tree(
    module: nn.Module, trainable: Collection[nn.Parameter], sizes: Mapping[int, tuple[int, int]], name: str = ""
) -> Node:
    """Return the tree of a module.

    ``trainable`` parameters are matched by identity. ``sizes`` maps the id of each parameter to its number of values
    and its bytes, which cannot be derived from the shape of a quantised parameter.
    """
    return _build_node(module, name, {id(p) for p in trainable}, sizes, set())


def iter_tree_lines(node: Node) -> Iterator[tuple[str, Node]]:
    """Yield each node from top to bottom, with the branch characters to print before its name."""
    yield "", node
    yield from _walk_children(node, "")


def _build_node(
    module: nn.Module, name: str, trainable: set[int], sizes: Mapping[int, tuple[int, int]], seen: set[int]
) -> Node:
    """Return the node of a module, and add the ids of the parameters that it counts to ``seen``."""
    kind = type(module).__name__
    direct = list(module.named_parameters(recurse=False))
    shapes = tuple(_format_shape(parameter_name, parameter) for parameter_name, parameter in direct)
    if all(id(p) in seen for p in module.parameters()):
        return Node(name, kind, shapes, parameters=0, trainable=0, bytes=0, tied=True)

    unseen = [p for _, p in direct if id(p) not in seen]
    seen.update(id(p) for p in unseen)
    children = [
        _build_node(child, child_name, trainable, sizes, seen)
        for child_name, child in module.named_children()
        if next(child.parameters(), None) is not None
    ]

    own_parameters = sum(sizes[id(p)][0] for p in unseen)
    own_trainable = sum(sizes[id(p)][0] for p in unseen if id(p) in trainable)
    own_bytes = sum(sizes[id(p)][1] for p in unseen)
    node = Node(
        name=name,
        kind=kind,
        shapes=shapes,
        parameters=own_parameters + sum(child.parameters for child in children),
        trainable=own_trainable + sum(child.trainable for child in children),
        bytes=own_bytes + sum(child.bytes for child in children),
        children=tuple(_collapse(children)),
    )

    if not direct and len(node.children) == 1 and name:
        only_child = node.children[0]
        return replace(only_child, name=f"{name}.{only_child.name}")
    return node


def _format_shape(name: str, parameter: nn.Parameter) -> str:
    shape = " x ".join(map(str, parameter.shape)) or "1"
    return shape if name == "weight" else f"{name} {shape}"


def _collapse(nodes: list[Node]) -> Iterator[Node]:
    """Merge consecutive numbered nodes that differ only in their names into one range node."""
    start = 0
    while start < len(nodes):
        first = nodes[start]
        end = start + 1
        while first.name.isdigit() and end < len(nodes) and replace(nodes[end], name=first.name) == first:
            end += 1

        count = end - start
        if count == 1:
            yield first
        else:
            range_name = f"{first.name}-{nodes[end - 1].name}"
            yield _multiply_counts(replace(first, name=range_name), count)
        start = end


def _multiply_counts(node: Node, count: int) -> Node:
    return replace(
        node,
        parameters=node.parameters * count,
        trainable=node.trainable * count,
        bytes=node.bytes * count,
        children=tuple(_multiply_counts(child, count) for child in node.children),
    )


def _walk_children(node: Node, indent: str) -> Iterator[tuple[str, Node]]:
    for child in node.children:
        is_last = child is node.children[-1]
        yield indent + ("└─ " if is_last else "├─ "), child
        yield from _walk_children(child, indent + ("   " if is_last else "│  "))
