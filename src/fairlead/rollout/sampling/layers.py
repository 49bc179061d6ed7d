"""Decodes single tokens with a model's own layers, in which linear layers with the same input share one matmul.

As in training, each layer gets a twin that has the same modules, apart from its linear layers. A compiled twin calls
its matmuls and its attention as opaque operators, so one graph serves every layer, role and number of rows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from fairlead.models.fast.fast_paths import make_probe_ids, probe_mode
from fairlead.models.fast.frozen_product import get_weight_shape
from fairlead.models.fast.layer_stack import copy_layer
from fairlead.models.fast.projections import get_base, is_4bit, list_projections
from fairlead.models.fast.recurrent import is_mixer
from fairlead.models.generic import run_model
from fairlead.models.precision import get_compute_dtype
from fairlead.models.roles import Models
from fairlead.ops.compilation import compile_function, create_handle, mark_varying, resolve_handle
from fairlead.rollout.sampling import linears
from fairlead.rollout.sampling.linears import Matmul
from fairlead.rollout.sampling.slot_attention import DecodingStep

Prepare = Callable[[Sequence[Any], torch.dtype], Matmul]
"""Returns the matmul of some linear layers, in a dtype."""


class GroupPlan(NamedTuple):
    """Linear layers of one decoder layer that get the same input."""

    names: tuple[str, ...]
    dtype: torch.dtype
    output_dtype: torch.dtype


def plan_groups(models: Models, network: Any) -> dict[nn.Module, tuple[GroupPlan, ...]]:
    """Return the groups of each decoder layer, as a plain pass over one token shows them."""
    layers = _list_layers(network.get_decoder())
    calls: dict[nn.Module, tuple[Tensor, torch.dtype, torch.dtype]] = {}

    def record(module: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> None:
        base = get_base(module)
        calls[module] = (args[0], base.compute_dtype if is_4bit(base) else get_compute_dtype(args[0]), output.dtype)

    ids = make_probe_ids(network, 1)[None]
    with ExitStack() as stack, probe_mode(network), models.plain_attention(), models.autocast():
        for module in [module for layer in layers for module in list_projections(layer, linears.is_supported)]:
            stack.enter_context(module.register_forward_hook(record))
        run_model(network, input_ids=ids, attention_mask=torch.ones_like(ids))

    def list_groups(layer: nn.Module) -> Iterator[GroupPlan]:
        by_input: dict[tuple[Any, ...], list[str]] = defaultdict(list)
        for name, module in layer.named_modules():
            if module in calls:
                states, *dtypes = calls[module]
                by_input[id(states), type(get_base(module)), *dtypes].append(name)
        return (GroupPlan(tuple(names), *key[-2:]) for key, names in by_input.items())

    return {layer: tuple(list_groups(layer)) for layer in layers}


def _list_layers(module: nn.Module) -> list[nn.Module]:
    """Return the members of the outermost module lists. A few families have several, or repeat their layers."""
    if isinstance(module, nn.ModuleList):
        return [layer for layer in module if list_projections(layer, linears.is_supported)]
    return [layer for child in module.children() for layer in _list_layers(child)]


def select_kinds(plans: Mapping[nn.Module, tuple[GroupPlan, ...]]) -> dict[nn.Module, tuple[GroupPlan, ...]]:
    """Return one layer of each kind, which is enough for a check: the others have the same code."""
    kinds: dict[Hashable, nn.Module] = {(type(layer), groups): layer for layer, groups in plans.items()}
    return {layer: plans[layer] for layer in kinds.values()}


class DecodingLayer:
    """The forward method of a decoder layer while it decodes. Prompts go through the layer's own method."""

    def __init__(self, layer: nn.Module, plans: Sequence[GroupPlan], prepare: Prepare, *, compiles: bool) -> None:
        self._own_forward = layer.forward
        self._groups: list[_Group] = []
        replacements: dict[nn.Module, nn.Module] = {}
        for plan in plans:
            members = [layer.get_submodule(name) for name in plan.names]
            if all(map(linears.is_supported, members)):
                self._groups.append(_Group(members, plan, prepare(members, plan.dtype)))
                replacements |= {each: _Member(each, self._groups[-1], index) for index, each in enumerate(members)}

        # The operator for attention must be told its layer. Recurrent layers call kernels that cannot be traced.
        numbers = {getattr(module, "layer_idx", None) for module in layer.modules()} - {None}
        self._compiles = compiles and len(numbers) == 1 and not any(map(is_mixer, layer.modules()))
        self._number = next(iter(numbers), None)
        copies = copy_layer(layer, replacements, keeps_kernels=not self._compiles)
        self._twin = copies[layer]
        for twin in () if self._compiles else copies.values():  # Python finds plain attributes much sooner.
            vars(twin).update(twin._modules | twin._parameters)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        hidden = args[0] if args else kwargs["hidden_states"]
        step = kwargs.get("cache_attention")
        is_step = hidden.shape[-2] == 1 if step is None else isinstance(step, DecodingStep)
        if not is_step:
            return self._own_forward(*args, **kwargs)
        if step is None or not self._compiles:
            return _call_twin(self._twin, self._groups, args, kwargs)

        def attend(query: Tensor, key: Tensor, value: Tensor, _dropout: float, *options: Any) -> Tensor:
            return step(self._number, query, key, value, *options)

        del kwargs["cache_attention"]
        for tensor in tree_leaves((args, kwargs)):
            if isinstance(tensor, Tensor) and len(hidden) > 1 and len(hidden) in tensor.shape[:2]:
                mark_varying(tensor, tensor.shape.index(len(hidden)))
        kwargs["forest"] = create_handle(attend)
        return compile_function(_call_twin)(self._twin, self._groups, args, kwargs)


def _call_twin(twin: nn.Module, groups: Sequence[_Group], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    try:
        return twin.forward(*args, **kwargs)  # The original layer has run the hooks.
    finally:
        for group in groups:
            group.input = None
            group.outputs = ()


class _Group:
    def __init__(self, members: Sequence[Any], plan: GroupPlan, matmul: Matmul) -> None:
        self._widths = [get_weight_shape(get_base(member))[0] for member in members]
        self._dtype = plan.dtype
        self._output_dtype = plan.output_dtype
        self._matmul = matmul
        self._handle = create_handle(matmul)
        self.input: Tensor | None = None
        self.outputs: Sequence[Tensor] = ()

    def compute(self, states: Tensor) -> Sequence[Tensor]:
        """Return the output of each member. The first member to be called computes them all."""
        if states is not self.input:
            rows = _cast(states.flatten(0, -2), self._dtype)
            if torch.compiler.is_compiling():
                product = torch.ops.fairlead.project(rows, self._handle, sum(self._widths))
            else:
                product = self._matmul(rows)

            product = _cast(product, self._output_dtype).view(*states.shape[:-1], product.shape[1])
            self.input = states
            self.outputs = product.split_with_sizes(self._widths, -1) if len(self._widths) > 1 else (product,)
        return self.outputs


def _cast(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """On a CPU, even the calls that change nothing are a noticeable part of a step."""
    return tensor if tensor.dtype == dtype else tensor.to(dtype)


class _Member(nn.Module):
    """Takes the place of one linear layer. Some families read its dtype or its device from its weight."""

    def __init__(self, module: Any, group: _Group, index: int) -> None:
        super().__init__()
        vars(self).update(weight=module.weight, bias=get_base(module).bias, group=group, index=index)

    def forward(self, states: Tensor) -> Tensor:
        return self.group.compute(states)[self.index]  # pyright: ignore

    __call__ = forward


def _project(rows: Tensor, handle: Tensor, _width: int) -> Tensor:
    return resolve_handle(handle)(rows).to(rows.dtype).contiguous()


_LIBRARY = torch.library.Library("fairlead", "FRAGMENT")
_LIBRARY.define("project(Tensor rows, Tensor handle, int width) -> Tensor")
_LIBRARY.impl("project", _project, "CompositeExplicitAutograd")
torch.library.register_fake(
    "fairlead::project", lambda rows, _, width: rows.new_empty(rows.shape[0], width), lib=_LIBRARY
)
