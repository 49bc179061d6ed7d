"""Moves the memory-mapped weights of a sharded run to the device, a part at a time, and quantises them there."""

from __future__ import annotations

from typing import cast

from torch import nn
from torch.distributed.tensor import DTensor

from fairlead.models.architecture import get_text_prefix
from fairlead.models.loading.quantised_linear import QuantisedLinear
from fairlead.models.loading.quantize import CLASSES, is_norm, is_quantised, run_in_fp32
from fairlead.models.loading.streaming import ShardTarget
from fairlead.models.roles import Models
from fairlead.models.roles.role_layout import unwrap_peft


class Placement:
    """Gives parts of the models the device, dtype and quantisation that loading gives to an unsharded model."""

    def __init__(self, models: Models, target: ShardTarget, replicated: set[nn.Parameter]) -> None:
        self._target = target
        self._replicated = replicated
        self._quantize = models.quantize
        self._has_final_dtypes = is_quantised(models)
        """A model that bitsandbytes has loaded is only moved."""
        self._linears = self._list_quantisable(models) if models.quantize else set[nn.Module]()

        for parameter in replicated:
            parameter.data = parameter.data.to(target.device)

    def _list_quantisable(self, models: Models) -> set[nn.Module]:
        """Return the linear layers of the text models, without their output heads and adapters."""
        kinds = CLASSES if self._has_final_dtypes else ("Linear", "Conv1D")
        linears = set[nn.Module]()
        for network in filter(None, (models.network, models.reference, models.value)):
            model = unwrap_peft(network)
            head = model.get_output_embeddings()
            in_head = set() if head is None else set(head.modules())
            prefix = "" if self._has_final_dtypes else get_text_prefix(model)
            for name, module in model.named_modules():
                # peft's wrappers have the class names of the layers that they wrap, but no weight of their own.
                weight = module._parameters.get("weight")
                is_base_linear = (
                    type(module).__name__ in kinds and weight is not None and weight not in self._replicated
                )
                if is_base_linear and name.startswith(prefix) and name != "score" and module not in in_head:
                    linears.add(module)
        return linears

    def move(self, part: nn.Module) -> None:
        """Replace the parameters of ``part`` that are neither sharded nor replicated."""
        target = self._target
        for name, module in list(part.named_modules()):
            if self._quantize is not None and module in self._linears:
                self._linears.remove(module)
                part.set_submodule(name, QuantisedLinear(module, self._quantize, target.device, target.dtype))

        moved: dict[nn.Parameter, nn.Parameter] = {}  # Tied weights are moved only once.
        for module in part.modules():
            if not isinstance(module, QuantisedLinear):
                self._move_own_parameters(module, moved)

    def _move_own_parameters(self, module: nn.Module, moved: dict[nn.Parameter, nn.Parameter]) -> None:
        parameters = cast("dict[str, nn.Parameter | None]", module._parameters)
        has_moved = False
        for name, parameter in parameters.items():
            if parameter is None or isinstance(parameter, DTensor) or parameter in self._replicated:
                continue
            if parameter not in moved:
                dtype = parameter.dtype if self._has_final_dtypes else self._target.dtype
                tensor = parameter.detach().to(self._target.device).to(dtype)
                moved[parameter] = nn.Parameter(tensor, parameter.requires_grad)
            parameters[name] = moved[parameter]
            has_moved = True

        if has_moved and self._quantize is not None and not self._has_final_dtypes and is_norm(module):
            run_in_fp32(module, self._target.dtype)
