"""Runs a model whose weights are still in host memory on its device, one decoder layer at a time.

A sharded run checks its model before it takes its shards. torchrun gives each rank one CPU thread, on which those few
passes over a 70B model would take many minutes, and would not test the kernels that the run is going to use.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.config import QuantizeSection
from fairlead.models.loading.quantised_linear import QuantisedLinear
from fairlead.models.loading.quantize import CLASSES, get_stored_quantisation, is_quantised
from fairlead.models.lora.targets import find_decoder_layers
from fairlead.models.patches import replace_forwards


@dataclass(frozen=True, slots=True)
class ShardTarget:
    """The device and dtype to which each rank will move its shards. Until then, the weights stay on the CPU."""

    device: torch.device
    dtype: torch.dtype


@contextmanager
def stream_layers(model: Any, target: ShardTarget | None) -> Iterator[None]:
    """Within the block, passes without gradients compute on the target. Without one, the model is used as it is."""
    if target is None:
        yield
        return

    mover = _Mover(model, target)
    layers = list(model.get_submodule(find_decoder_layers(model)[0]).children())
    in_layers = {module for layer in layers for module in layer.modules()}
    with ExitStack() as stack:
        stack.enter_context(mover.lend(module for module in model.modules() if module not in in_layers))
        during_call = stack.enter_context(ExitStack())

        def fetch(layer: nn.Module, *_: object) -> None:
            during_call.enter_context(mover.lend(layer.modules()))

        for layer in layers:
            stack.enter_context(layer.register_forward_pre_hook(fetch))
            stack.enter_context(layer.register_forward_hook(lambda *_: during_call.close(), always_call=True))
        yield


class _Mover:
    def __init__(self, model: Any, target: ShardTarget) -> None:
        self._target = target
        self._quantize = None
        """It is set if bitsandbytes has loaded the model, whose other weights then have their final dtypes."""
        if is_quantised(model):
            self._quantize = QuantizeSection.from_checkpoint(get_stored_quantisation(model.config))

    @contextmanager
    def lend(self, modules: Iterable[nn.Module]) -> Iterator[None]:
        """Replace the modules' own tensors by copies on the target within the block."""
        copies: dict[Tensor, Tensor] = {}  # Tied weights stay tied.
        with ExitStack() as stack:
            for module in modules:
                if type(module).__name__ in CLASSES:
                    stack.enter_context(replace_forwards({module: partial(self._call_quantised, module)}))
                    continue

                tables: tuple[Any, ...] = (module._parameters, module._buffers)
                for table in tables:
                    originals = {name: tensor for name, tensor in table.items() if tensor is not None}
                    stack.callback(table.update, originals)
                    for name, tensor in originals.items():
                        if tensor not in copies:
                            copies[tensor] = self._copy(tensor)
                        table[name] = copies[tensor]
            yield

    def _copy(self, tensor: Tensor) -> Tensor:
        copy = tensor.detach().to(self._target.device)
        if not isinstance(tensor, nn.Parameter):
            return copy
        if self._quantize is None and copy.is_floating_point():
            copy = copy.to(self._target.dtype)
        return nn.Parameter(copy, requires_grad=False)

    def _call_quantised(self, layer: Any, states: Tensor) -> Tensor:
        assert self._quantize is not None
        return QuantisedLinear(layer, self._quantize, self._target.device, self._target.dtype)(states)
