"""A simulated accelerator. It computes on the CPU, but refuses to mix its tensors with CPU tensors, as a GPU does.

Importing this module registers the device for the whole process.
"""

import torch
from torch.utils import _device, backend_registration
from torch.utils._pytree import tree_leaves, tree_map_only

aten = torch.ops.aten
INDEXING = (aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_)
FACTORIES = (aten.empty.memory_format, aten.empty_strided.default, aten.eye.default, aten.eye.m)
RANGES = (aten.arange.default, aten.arange.start, aten.arange.start_step)
AUTOCAST = ("linear", "mm", "bmm", "matmul", "addmm", "baddbmm", "conv2d", "conv3d")
unsupported_dtypes = set()


class Backend(backend_registration._DummyBackendModule):
    def get_amp_supported_dtype(self):
        return [torch.bfloat16, torch.float16]


backend_registration._setup_privateuseone_for_python_backend("simulated", Backend())
torch.autograd.set_multithreading_enabled(False)
DEVICE, CPU = torch.device("simulated", 0), torch.device("cpu")


class SimulatedTensor(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, inner):
        if inner.dtype in unsupported_dtypes:
            raise TypeError(f"the device does not support {inner.dtype}")
        layout = {"strides": inner.stride(), "storage_offset": inner.storage_offset()}
        tensor = torch.Tensor._make_wrapper_subclass(cls, inner.shape, **layout, dtype=inner.dtype, device=DEVICE)
        tensor.inner = inner
        return tensor

    def __tensor_flatten__(self):
        return ["inner"], None

    @staticmethod
    def __tensor_unflatten__(tensors, *_):
        return SimulatedTensor(tensors["inner"])

    @property
    def data(self):
        return self.detach()

    @data.setter
    def data(self, value):
        torch.Tensor.data.__set__(self, value)
        self.inner = value.inner

    def __format__(self, specification):
        return format(self.inner, specification)

    def tolist(self):
        return self.inner.tolist()

    def untyped_storage(self):
        return self.inner.untyped_storage()

    def data_ptr(self):
        return self.inner.data_ptr()

    def __deepcopy__(self, memo):
        copy = SimulatedTensor(self.inner.clone())
        return torch.nn.Parameter(copy, self.requires_grad) if isinstance(self, torch.nn.Parameter) else copy

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        indices = set(map(id, tree_leaves(args[1]))) if operator.overloadpacket in INDEXING else ()
        allows_scalars, is_copy = operator.overloadpacket not in (aten.cat, aten.stack), operator is aten.copy_.default
        for tensor in () if is_copy else tensors:
            if not (isinstance(tensor, cls) or id(tensor) in indices or (allows_scalars and not tensor.dim())):
                raise RuntimeError(f"{operator} received tensors on two devices")
        stays = isinstance(args[0], cls) or not is_copy
        if kwargs.get("device") is not None and (stays := kwargs["device"].type == DEVICE.type):
            kwargs["device"] = CPU
        args, kwargs = tree_map_only(cls, lambda tensor: tensor.inner, (args, kwargs))
        if operator is aten.histc.default:  # A GPU also counts integers.
            return cls(operator(args[0].float(), *args[1:], **kwargs).to(args[0].dtype))
        if operator is aten.convolution_overrideable.default:
            operator = aten.convolution.default
        result, inputs = operator(*args, **kwargs), {id(each.inner): each for each in tensors if isinstance(each, cls)}
        if not stays:
            return result
        return tree_map_only(torch.Tensor, lambda out: inputs[id(out)] if id(out) in inputs else cls(out), result)


def _unwrap(value):
    return value.inner if isinstance(value, SimulatedTensor) else value


def _wrap_factory(operator):
    return lambda *args, **kwargs: SimulatedTensor(operator(*args, **kwargs | {"device": CPU, "pin_memory": False}))


def _wrap_constructor(function):
    def construct(*args, device=None, **kwargs):
        if device is None:
            return function(*args, **kwargs)
        if torch.device(device).type == DEVICE.type:
            if args and isinstance(args[0], list):  # A GPU accepts a list of its scalars.
                args = (list(map(_unwrap, args[0])), *args[1:])
            return function(*args, **kwargs).to(device)
        return function(*args, device=device, **kwargs)

    return construct


def _copy(source, target, non_blocking=False):
    _unwrap(target).copy_(_unwrap(source))
    return target


def _wrap_autocast(operator):
    def cast(tensor):
        is_eligible = tensor.is_floating_point() and tensor.dtype != torch.float64
        return tensor.to(torch.get_autocast_dtype(DEVICE.type)) if is_eligible else tensor

    def compute(*args, **kwargs):
        with torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)):
            args, kwargs = tree_map_only(torch.Tensor, cast, (args, kwargs))
            return operator(*args, **kwargs)

    return compute


def _attend(*args, **kwargs):
    """Use the CPU's fused attention. torch would otherwise store all scores, which is too slow for long rows."""
    args, kwargs = tree_map_only(torch.Tensor, _move_to_cpu, (args, kwargs))
    return aten.scaled_dot_product_attention(*args, **kwargs).to(DEVICE)


def _move_to_cpu(tensor):
    assert tensor.device == DEVICE, "attention received tensors on two devices"
    return tensor.cpu()


_fallbacks = torch.library.Library("_", "IMPL")
_fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
_library = torch.library.Library("aten", "IMPL")
_library.impl("_copy_from", _copy, "PrivateUse1")
for _operator in (*FACTORIES, *RANGES):
    _library.impl(_operator, _wrap_factory(_operator), "PrivateUse1")
for _name in AUTOCAST:
    _library.impl(_name, _wrap_autocast(getattr(aten, _name).default), "AutocastPrivateUse1")
_library.impl("scaled_dot_product_attention", _wrap_autocast(_attend), "AutocastPrivateUse1")
# torch caches which functions obey `with torch.device(...)`, and must see the originals. Otherwise transformers
# does not notice that it builds a model on the meta device, and leaves its rotary frequencies uninitialised.
_device._device_constructors()
torch.tensor, torch.as_tensor = _wrap_constructor(torch.tensor), _wrap_constructor(torch.as_tensor)
