"""A fake accelerator for testing device placement on any machine.

Its tensors store their data in CPU memory, but cannot be combined with CPU tensors. As on a GPU, there are only two
exceptions: an operand may be a zero-dimensional CPU tensor, and tensors may be copied between the devices.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

FAKE_DEVICE = torch.device("meta")
"""Torch has no device for testing. The meta device stores no data, so any data on it comes from this module."""
COPY_OPS = (torch.ops.aten._to_copy.default, torch.ops.aten.copy_.default)
CONCAT_OPS = (torch.ops.aten.cat.default, torch.ops.aten.stack.default)
"""These operations do not accept even a zero-dimensional tensor from another device."""
SYNCHRONISING = {"_local_scalar_dense", "nonzero", "masked_select", "bincount", "equal"}
"""These operations return a Python scalar, or a tensor whose shape depends on the input values."""
sync_counts: Counter[str] = Counter()
"""The number of times, per operation, that the CPU waited for a result of the device since `FakeDevice` was entered."""


class FakeDeviceTensor(Tensor):
    """A tensor on the fake device. It wraps the CPU tensor that stores its data."""

    cpu_tensor: Tensor

    @staticmethod
    def __new__(cls, cpu_tensor: Tensor) -> FakeDeviceTensor:
        wrapper: Any = Tensor._make_wrapper_subclass(  # pyright: ignore[reportAttributeAccessIssue]
            cls,
            cpu_tensor.shape,
            strides=cpu_tensor.stride(),
            storage_offset=cpu_tensor.storage_offset(),
            dtype=cpu_tensor.dtype,
            device=FAKE_DEVICE,
        )
        wrapper.cpu_tensor = cpu_tensor
        return wrapper

    __torch_function__: Any = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise RuntimeError(f"{func} outside of FakeDevice()")

    def tolist(self) -> Any:
        sync_counts["tolist"] += 1
        return self.cpu_tensor.tolist()

    def __repr__(self, **_: Any) -> str:  # pyright: ignore[reportIncompatibleMethodOverride]
        return f"FakeDeviceTensor({self.cpu_tensor})"


class MoveNewTensors(TorchFunctionMode):
    """Makes `torch.tensor` and `torch.as_tensor` create their result on the CPU and then move it to the device."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func in (torch.tensor, torch.as_tensor) and kwargs.get("device") is not None:
            device = kwargs.pop("device")
            return func(*args, **kwargs).to(device)
        return func(*args, **kwargs)


class FakeDevice(TorchDispatchMode):
    """Enables the fake device. As on a GPU, mixing tensors from two devices raises a RuntimeError."""

    def __enter__(self) -> Any:
        sync_counts.clear()
        self._function_mode = MoveNewTensors()
        self._function_mode.__enter__()
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._function_mode.__exit__(*error)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        on_device = [leaf for leaf in tensors if isinstance(leaf, FakeDeviceTensor)]
        on_cpu = [leaf for leaf in tensors if not isinstance(leaf, FakeDeviceTensor)]
        if on_device and on_cpu and func not in COPY_OPS and (func in CONCAT_OPS or any(leaf.dim() for leaf in on_cpu)):
            description = ", ".join(f"{list(leaf.shape)} {_name_device(leaf)}" for leaf in tensors)
            raise RuntimeError(f"{func}: tensors of two devices: {description}")
        assert all(leaf.device.type == "cpu" for leaf in on_cpu), f"{func}: numbers were lost on the way"
        output_on_device = (
            isinstance(args[0], FakeDeviceTensor) if func is torch.ops.aten.copy_.default else bool(on_device)
        )
        if (device := kwargs.get("device")) is not None:
            output_on_device, kwargs["device"] = torch.device(device) == FAKE_DEVICE, torch.device("cpu")
        name = func.overloadpacket.__name__
        indices = tree_leaves(args[1]) if name.startswith("index") else []
        uses_mask = any(isinstance(leaf, Tensor) and leaf.dtype == torch.bool for leaf in indices)
        if on_device and (name in SYNCHRONISING or uses_mask or not output_on_device):
            sync_counts[name] += 1
        result = func(*tree_map(_unwrap, args), **tree_map(_unwrap, kwargs))
        wrappers = {id(leaf.cpu_tensor): leaf for leaf in on_device}  # In-place operations return their input.

        def wrap(leaf: Any) -> Any:
            if not isinstance(leaf, Tensor):
                return leaf
            return wrappers[id(leaf)] if id(leaf) in wrappers else FakeDeviceTensor(leaf)

        return tree_map(wrap, result) if output_on_device else result


def _name_device(leaf: Tensor) -> str:
    return "elsewhere" if isinstance(leaf, FakeDeviceTensor) else "cpu"


def _unwrap(leaf: Any) -> Any:
    return leaf.cpu_tensor if isinstance(leaf, FakeDeviceTensor) else leaf


def move_to_fake_device(module: nn.Module) -> None:
    """Move a module's parameters and buffers to the fake device. Shared tensors remain shared."""
    moved: dict[int, Tensor] = {}
    for submodule in module.modules():
        for tensors in (submodule._parameters, submodule._buffers):
            for name, tensor in tensors.items():
                if tensor is None:
                    continue
                if id(tensor) not in moved:
                    wrapper: Any = FakeDeviceTensor(tensor.detach())
                    is_parameter = isinstance(tensor, nn.Parameter)
                    moved[id(tensor)] = nn.Parameter(wrapper, tensor.requires_grad) if is_parameter else wrapper
                tensors[name] = moved[id(tensor)]  # pyright: ignore[reportArgumentType]
