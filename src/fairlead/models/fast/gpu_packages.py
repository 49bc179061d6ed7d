"""Keeps the kernels of optional packages, such as flash-linear-attention, away from tensors that are not on a GPU.

Once such a package is installed, older versions of transformers call it on every device. Its kernels refuse tensors in
host memory, and they would be launched with the null pointers of the meta tensors on which a run is planned.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from fairlead.utils import devices

Function = Callable[..., Any]


@dataclass(frozen=True, slots=True)
class _ByDevice:
    """Calls a package's kernel on a GPU, and transformers' own implementation on any other device."""

    kernel: Function
    reference: Function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        tensor = next(value for value in (*args, *kwargs.values()) if isinstance(value, Tensor))
        function = self.kernel if devices.is_discrete_gpu(tensor.device) else self.reference
        return function(*args, **kwargs)

    @property
    def __wrapped__(self) -> Function:
        return self.kernel


def route_by_device(model: nn.Module) -> None:
    """Make the model's family choose between such kernels and their references by the device of their inputs.

    This applies to every model of the family in the process, and changes only calls that would have failed.
    """
    for module_name in {type(module).__module__ for module in model.modules()}:
        if not module_name.startswith("transformers.models."):
            continue
        namespace = vars(sys.modules[module_name])
        for name, value in list(namespace.items()):
            if reference := _find_reference(value):
                namespace[name] = _ByDevice(value, reference)


def _find_reference(value: Any) -> Function | None:
    """Return the function that transformers has replaced by a package's kernel, if ``value`` is such a replacement."""
    if isinstance(value, nn.Module):  # If the package `kernels` is installed, it wraps the function in a module.
        value = _read_closure(type(value).forward).get("func")
    variables = _read_closure(value)
    return variables["torch_function"] if variables.get("is_new_implementation") else None


def _read_closure(function: Any) -> dict[str, Any]:
    if not inspect.isfunction(function) or function.__closure__ is None:
        return {}
    cells = zip(function.__code__.co_freevars, function.__closure__, strict=True)
    return {name: cell.cell_contents for name, cell in cells}
