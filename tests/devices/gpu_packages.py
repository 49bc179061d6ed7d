"""Stand-ins for the packages of GPU kernels that transformers uses as soon as they can be imported.

Like the real kernels, they refuse tensors that are not on an accelerator. Otherwise they compute as transformers does.
Call `install` before a model's family is imported.
"""

import importlib.machinery
import inspect
import sys
from collections import Counter
from contextlib import contextmanager
from types import ModuleType

import torch

PACKAGES = ("fla", "causal_conv1d", "mamba_ssm")
refused_devices = {"cpu", "meta"}
calls = Counter()
"""The number of calls of any kernel, by the type of its inputs' device."""


def install():
    from transformers.integrations import hub_kernels

    for name in PACKAGES:
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__spec__ = importlib.machinery.ModuleSpec(name, None)

    # Recent versions of transformers check the device themselves. Without that check, the stand-ins test Fairlead's.
    getattr(hub_kernels, "_PACKAGE_SUPPORTED_DEVICES", {}).clear()

    resolve = hub_kernels.resolve_internal_import

    def find_kernel(module, path):
        if module.__name__ not in PACKAGES:
            return resolve(module, path)
        return _build_kernel(sys._getframe(1).f_locals["torch_function"])

    hub_kernels.resolve_internal_import = find_kernel


def _build_kernel(reference):
    def kernel(*args, **kwargs):
        device = next(value for value in (*args, *kwargs.values()) if isinstance(value, torch.Tensor)).device
        calls[device.type] += 1
        if device.type in refused_devices:
            raise ValueError(f"the kernel {reference.__name__} cannot read a tensor on {device}")
        return reference(*args, **kwargs)

    kernel.__signature__ = inspect.signature(reference)
    return kernel


@contextmanager
def allow_any_device():
    """Let plain transformers run on the CPU, and forget its calls afterwards."""
    refused_devices.discard("cpu")
    try:
        yield
    finally:
        refused_devices.add("cpu")
        calls.clear()


def require_only_accelerators():
    """A caller may have hidden the kernel's error behind a fallback. On a GPU, the process would be unusable."""
    assert not calls["cpu"] and not calls["meta"], f"kernels were called with tensors on these devices: {dict(calls)}"
