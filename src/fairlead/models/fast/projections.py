"""Joins the frozen linear layers that read the same input, such as the query, key and value projections.

A group takes three matmuls, however many layers and adapters it has. Its LoRA factors are arguments of a pass: the
first factors are stacked, and the second ones form a block-diagonal matrix. They have the same shapes for every role,
with zeros where a role has no adapter, so that one compiled graph serves all roles.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fairlead.models import patches
from fairlead.models.fast import frozen_product, lora_layers
from fairlead.models.fast.frozen_product import JoinedWeights
from fairlead.models.loading.quantised_linear import find_dequantiser
from fairlead.models.patches import Patch
from fairlead.ops.compilation import create_handle

RANK_MULTIPLE = 16
"""Ranks are padded to a multiple of this. It suits tensor cores, and the default ranks then share a compiled graph."""


class Factors(NamedTuple):
    """The active adapter of a group, in the dtype of its matmuls."""

    down: Tensor
    """[R, I]"""
    up: Tensor
    """[sum of O, R], including the adapter's scaling."""
    dropout: float


class ProjectionGroup:
    """Linear layers that get the same input, each with or without LoRA."""

    def __init__(self, members: Sequence[Any], dtype: torch.dtype) -> None:
        self.members = members
        self.weights = JoinedWeights([get_base(member) for member in members])
        self.widths = [width for width, _ in self.weights.shapes]
        self.ranks = [_pad_rank(member) for member in members]
        self.dtype = dtype
        self._handle = create_handle(self.weights)

        # The state of one call of the decoder layer.
        self._factors: Factors | None = None
        self._input: Tensor | None = None
        self._outputs: Sequence[Tensor] = ()

    def reset(self, factors: Factors | None = None) -> None:
        self._factors = factors
        self._input = None
        self._outputs = ()

    def compute(self, states: Tensor) -> Sequence[Tensor]:
        """Return the output of each member without its bias. The first member to be called computes them all."""
        if states is self._input:
            return self._outputs

        rows = states.flatten(0, -2).to(self.dtype)
        reduced = up = None
        if self._factors is not None:
            down, up, dropout = self._factors
            reduced = F.linear(F.dropout(rows, dropout) if dropout else rows, down)
        product = frozen_product.multiply(rows, reduced, up, self._handle, sum(self.widths))

        product = product.view(*states.shape[:-1], sum(self.widths))
        self._input = states
        self._outputs = product.split(self.widths, -1) if len(self.widths) > 1 else (product,)
        return self._outputs

    def describe(self) -> Hashable:
        """Return a key that is the same for groups whose factors can be stacked."""
        adapters = [(getattr(member, "r", None), getattr(member, "scaling", None)) for member in self.members]
        return repr((self.weights.shapes, self.dtype, adapters))


class Projection(nn.Module):
    """Takes the place of one member of a group."""

    def __init__(self, group: ProjectionGroup, index: int) -> None:
        super().__init__()
        self.group = group
        self.index = index
        self.base = get_base(group.members[index])
        self.keeps_dtype = is_4bit(self.base)  # As in bitsandbytes.

    @property
    def weight(self) -> Tensor:
        """Some families read the dtype or the device of a projection from its weight."""
        return self.base.weight

    def forward(self, states: Tensor) -> Tensor:
        output = self.group.compute(states)[self.index]
        if self.base.bias is not None:
            output = output + self.base.bias.to(output.dtype)
        return output.to(states.dtype) if self.keeps_dtype else output


def can_join(module: Any) -> bool:
    """Return whether a module is a frozen linear layer, with plain LoRA or without an adapter."""
    if hasattr(module, "lora_A"):
        is_plain = not (module.lora_variant or module.merged or any(module.lora_bias.values()))
        if not (is_plain and lora_layers.is_installed(module)):
            return False
    base = get_base(module)
    is_known = type(base) is nn.Linear or type(base).__name__ == "Conv1D" or is_quantised(base)
    is_wrapped = patches.is_replaced(base, besides=(Patch.INT8, Patch.KERNEL))
    has_hooks = any(each._forward_hooks or each._forward_pre_hooks for each in (module, base))
    return is_known and not (is_wrapped or has_hooks or base.weight.requires_grad)


def list_projections(module: nn.Module, is_wanted: Callable[[Any], bool]) -> list[nn.Module]:
    """Return the wanted linear layers in a module. Any other layer of peft keeps its own code, and its parts."""
    if is_wanted(module):
        return [module]
    children = () if hasattr(module, "base_layer") else module.children()
    return [projection for child in children for projection in list_projections(child, is_wanted)]


def build_groups(calls: Iterable[tuple[Any, Tensor]], autocast: torch.dtype | None) -> list[ProjectionGroup]:
    """Group the linear layers of one decoder layer, given each with the input that it got in a pass."""
    by_input: dict[Hashable, list[Any]] = defaultdict(list)
    for module, states in dict(calls).items():
        base = get_base(module)
        # peft draws a separate dropout mask for each layer.
        owner = module if _has_dropout(module) else None
        by_input[id(states), owner, type(base), autocast or _get_dtype(base, states)].append(module)

    return [
        ProjectionGroup(members, key[-1])  # pyright: ignore[reportIndexIssue]
        for key, members in by_input.items()
        if any(hasattr(member, "lora_A") or is_quantised(member) for member in members)
    ]


def join_factors(groups: Sequence[ProjectionGroup], adapter: str | None) -> list[Factors | None]:
    """Return the factors of groups that are alike, or None if they have no adapters.

    This handles all decoder layers together, so the number of kernels does not grow with the depth of the model.
    """
    first = groups[0]
    total_rank = sum(first.ranks)
    if not total_rank:
        return [None] * len(groups)

    downs: list[Tensor] = []
    ups: list[Tensor] = []
    dropout = 0.0
    for index, member in enumerate(first.members):
        width, in_features = first.weights.shapes[index]
        if adapter in getattr(member, "lora_A", ()):
            down = torch.stack([group.members[index].lora_A[adapter].weight for group in groups])
            up = torch.stack([group.members[index].lora_B[adapter].weight for group in groups])
            up = up * member.scaling[adapter]
            dropout = getattr(member.lora_dropout[adapter], "p", 0.0) * member.training
        else:
            down = torch.zeros(len(groups), 0, in_features, device=member.weight.device)
            up = torch.zeros(len(groups), width, 0, device=member.weight.device)

        rank = down.shape[1]
        offset = sum(first.ranks[:index])
        downs.append(F.pad(down.to(first.dtype), (0, 0, 0, first.ranks[index] - rank)))
        ups.append(F.pad(up.to(first.dtype), (offset, total_rank - offset - rank)))
    return [Factors(down, up, dropout) for down, up in zip(torch.cat(downs, 1), torch.cat(ups, 1), strict=True)]


def get_base(module: Any) -> Any:
    return module.base_layer if hasattr(module, "lora_A") else module


def _pad_rank(module: Any) -> int:
    """Return the columns that a layer has in the factors of its group, which suffice for each of its adapters."""
    rank = max(getattr(module, "r", {}).values(), default=0)
    return rank + -rank % RANK_MULTIPLE


def _has_dropout(module: Any) -> bool:
    return any(isinstance(each, nn.Dropout) and each.p > 0 for each in module.modules())


def is_quantised(base: Any) -> bool:
    return find_dequantiser(base, torch.float32) is not None


def is_4bit(base: Any) -> bool:
    return type(base).__name__ == "Linear4bit" or getattr(base, "bits", None) == 4


def _get_dtype(base: Any, states: Tensor) -> torch.dtype:
    return base.compute_dtype if is_4bit(base) else states.dtype
