"""Builds the `LayerStack` of a network, and checks it against the original layers in one pass over a probe."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models import patches
from fairlead.models.fast import attention, projections
from fairlead.models.fast.accuracy import Expected, computes_in_half
from fairlead.models.fast.fast_paths import MismatchError
from fairlead.models.fast.layer_stack import LayerStack, LayerTwin
from fairlead.models.lora.targets import find_decoder_layers
from fairlead.models.precision import use_matmul_precision
from fairlead.models.roles import Models
from fairlead.ops.compilation import count_graphs
from fairlead.types import TokenBatch
from fairlead.utils import devices

MAX_KINDS = 6
"""A model whose layers need more graphs than this would spend more time compiling than it saves."""


def build_stack(models: Models, probe: TokenBatch, *, compiles: bool) -> LayerStack:
    """Return the stack of the active role's network. Raises MismatchError unless it computes what the layers do."""
    network = models.active_network()
    layers = list(network.get_submodule(find_decoder_layers(network)[0]).children())
    if not all(hasattr(layer, "gradient_checkpointing") for layer in layers):
        raise MismatchError("the layers are not those of transformers")

    # Recurrent layers loop over the length in Python, or call kernels that the compiler cannot trace.
    kinds = attention.list_layer_types(network.config) or ["attention"] * len(layers)
    compiled = {layer for layer, kind in zip(layers, kinds, strict=False) if kind in attention.PACKABLE_LAYERS}
    if compiles and not compiled:
        raise MismatchError("the model has no layer with ordinary attention")

    check = _Check(models, compiled if compiles else set())
    with torch.no_grad(), devices.fork_rng(models.device), use_matmul_precision("highest"), models.autocast():
        forwards = {layer: partial(check.run_layer, layer, layer.forward) for layer in layers}
        with patches.replace_forwards(forwards):
            models.run_backbone(network, probe)

    if len(check.twins) != len(layers):
        raise MismatchError("the model does not call each of its layers once")
    return LayerStack(check.twins)


class _Check:
    """Works inside each call of a layer, because only then does a sharded layer have its weights."""

    def __init__(self, models: Models, compiled: set[nn.Module]) -> None:
        self.twins: list[LayerTwin] = []
        self._models = models
        self._compiled = compiled
        self._is_half = models.multiplies_in is not None or computes_in_half(models.causal)
        self._follows_mode: dict[Hashable, bool] = {}
        """For each kind of layer that has been compared, whether training mode changes its result."""
        self._num_kinds = 0

    def run_layer(self, layer: nn.Module, forward: patches.Forward, /, *args: Any, **kwargs: Any) -> Any:
        forest = kwargs.get("forest")
        if forest is not None:
            forest.backends.clear()
        with _record_linear_inputs(layer) as calls:
            output = forward(*args, **kwargs)

        groups = projections.build_groups(calls, self._models.multiplies_in)
        compiles = layer in self._compiled
        twin = LayerTwin(layer, groups, compiles=compiles, trains_weights=not self._models.is_peft)
        twin.uses_varlen = forest is not None and forest.backends == {"flash"}
        self.twins.append(twin)

        kind = _describe_layer(layer)
        is_new = kind not in self._follows_mode
        if is_new:
            self._follows_mode[kind] = _depends_on_mode(layer, partial(forward, *args, **kwargs))
        twin.follows_mode = self._follows_mode[kind]

        num_graphs = count_graphs() if compiles else 0
        if is_new:
            self._compare(twin, forward, args, kwargs)
        elif compiles:
            self._run_twin(twin, *args, **kwargs)  # A setting of the layer, such as its window, may need a graph.
        self._num_kinds += compiles and count_graphs() > num_graphs
        if self._num_kinds > MAX_KINDS:
            raise MismatchError("its layers differ too much to share their compiled graphs")
        return output

    def _run_twin(self, twin: LayerTwin, /, *args: Any, **kwargs: Any) -> Any:
        factors = [projections.join_factors([group], self._models.active_adapter)[0] for group in twin.groups]
        return twin.run(factors, None, *args, **kwargs)

    def _compare(
        self, twin: LayerTwin, forward: patches.Forward, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> None:
        """Compare the change that the layer makes to the hidden states, and its gradients."""
        kwargs = dict(kwargs)
        hidden, *others = args or [kwargs.pop("hidden_states")]
        plain_kwargs = dict(kwargs)
        if "forest" in kwargs:
            plain_kwargs["forest"] = replace(kwargs["forest"], way="sdpa")
        direction = torch.randn(hidden.shape, generator=torch.Generator().manual_seed(0)).to(hidden.device)

        def differentiate(compute: Callable[..., Any], arguments: Mapping[str, Any]) -> list[Tensor]:
            states = hidden.detach().clone().requires_grad_()
            weights = [weight for weight in twin.layer.parameters() if weight.requires_grad]
            output = _get_states(compute(states, *others, **arguments))
            grad_states, *gradients = torch.autograd.grad(
                output, [states, *weights], direction.to(output.dtype), materialize_grads=True
            )
            # The residual connection would hide an error of the layer behind its input.
            results = [output.detach() - hidden, grad_states - direction]
            return [*results, torch.cat([each.flatten() for each in gradients])] if gradients else results

        if self._models.is_peft:
            probe_weights = _draw_adapters(twin.layer)
        else:  # A frozen layer then shares the graph of a trained one, as it will in every later pass.
            probe_weights = {weight: nn.Parameter(weight.detach()) for weight in twin.layer.parameters()}
        with (
            torch.enable_grad(),
            patches.replace_parameters(twin.layer, probe_weights),
            _set_mode(twin.layer, is_training=False),
        ):
            expected = Expected.of(partial(differentiate, forward, plain_kwargs), is_half=self._is_half)
            expected.require(differentiate(partial(self._run_twin, twin), kwargs))


@contextmanager
def _record_linear_inputs(layer: nn.Module) -> Iterator[list[tuple[nn.Module, Tensor]]]:
    """Yield a list that receives each call of a linear layer that can be joined."""
    calls: list[tuple[nn.Module, Tensor]] = []
    with ExitStack() as stack:
        for module in projections.list_projections(layer, projections.can_join):
            stack.enter_context(module.register_forward_pre_hook(lambda each, args: calls.append((each, args[0]))))
        yield calls


def _describe_layer(layer: nn.Module) -> Hashable:
    weights = [(name, weight.shape, weight.requires_grad) for name, weight in layer.named_parameters()]
    return repr(([type(module) for module in layer.modules()], weights))


def _depends_on_mode(layer: nn.Module, compute: Callable[[], Any]) -> bool:
    outputs: list[Tensor] = []
    for is_training in (True, False):
        with _set_mode(layer, is_training=is_training):
            outputs.append(_get_states(compute()))
    return not torch.equal(*outputs)


def _get_states(output: Any) -> Tensor:
    return output if isinstance(output, Tensor) else output[0]


@contextmanager
def _set_mode(layer: nn.Module, *, is_training: bool) -> Iterator[None]:
    was_training = layer.training
    layer.train(is_training)
    try:
        yield
    finally:
        layer.train(was_training)


def _draw_adapters(layer: nn.Module) -> dict[nn.Parameter, nn.Parameter]:
    """A new adapter changes nothing, and would hide any fault. These change each output by about its own size."""
    generator = torch.Generator().manual_seed(0)
    replacements: dict[nn.Parameter, nn.Parameter] = {}
    for module in filter(projections.can_join, layer.modules()):
        for name, up in getattr(module, "lora_B", {}).items():
            spread = 1 / (module.scaling[name] * up.in_features**0.5)  # pyright: ignore
            values = spread * torch.randn(up.weight.shape, generator=generator)
            replacements[up.weight] = nn.Parameter(values.to(up.weight), up.weight.requires_grad)
    return replacements
