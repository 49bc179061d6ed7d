"""Installs faster norms, rotary embeddings, gated MLPs and linear layers on the modules of one model, without changing
their classes.

A kernel replaces only a module's forward method, so weights, adapters and saved files are unaffected. It is
installed only on modules that are verified to compute the same function. CPUs use Fairlead's kernels. GPUs use
Liger's if they are installed, and otherwise Fairlead's with torch's fused norm.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import inspect
import sys
import types
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fairlead.errors import ConfigError
from fairlead.models import patches
from fairlead.models.patches import Patch
from fairlead.ops import onednn_training
from fairlead.utils import devices

Rotary = Callable[..., tuple[Tensor, Tensor]]


@dataclass(frozen=True, slots=True)
class Kernels:
    """A set of kernel implementations.

    - ``norm(x, weight, eps, offset)`` computes x / rms(x) * (offset + weight).
    - ``gated(gate, up, act)`` computes act(gate) * up, where act is "silu" or "gelu_tanh".
    - ``rotary(q, k, cos, sin)`` matches transformers' `apply_rotary_pos_emb`.
    """

    norm: Callable[[Tensor, Tensor, float, float], Tensor]
    gated: Callable[[Tensor, Tensor, str], Tensor]
    rotary: Rotary
    takes_half: bool
    """Whether the kernels support half precision. If not, such inputs use the original modules."""


FAMILIES = {
    **dict.fromkeys(
        ("gemma", "gemma2", "gemma3_text", "granite", "llama", "mistral", "olmo2", "qwen2", "qwen3", "smollm3"),
        ("norm", "MLP", "rotary embedding"),
    ),
    "phi3": ("norm", "rotary embedding"),
    "cohere": ("MLP",),
    "gpt_neox": ("rotary embedding",),
    "phi": ("rotary embedding",),
}
"""The modules that are expected to be replaced in each model type. Other types get whichever kernels match."""
ACTIVATIONS = {"SiLU": "silu", "SiLUActivation": "silu", "GELUTanh": "gelu_tanh"}


def install(model: Any, wanted: str, device: torch.device) -> tuple[str, ...]:
    """Install the kernels that `model.kernels` selects, and return notes about any expected ones that did not match.

    Raises ConfigError if Liger is requested and cannot run.
    """
    require_available(wanted, device)
    if getattr(model, "use_kernels", False):
        model.use_kernels = False  # These are the kernels that transformers downloads from the Hub.
    if wanted == "none":
        return ()
    replaced = patch(model, choose_kernels(device))
    model_type = model.config.model_type
    if missing := [part for part in FAMILIES.get(model_type, ()) if part not in replaced]:
        import transformers

        return (
            f"{model_type}: the faster {' and '.join(missing)} kernels do not match "
            f"transformers {transformers.__version__}, so the model's own code is used",
        )
    return ()


def require_available(wanted: str, device: torch.device) -> None:
    """Raise ConfigError if `model.kernels` asks for liger and it cannot run."""
    has_liger = importlib.util.find_spec("liger_kernel") is not None
    if wanted == "liger" and (not devices.has_cuda_kernels(device) or not has_liger):
        reason = "it is not installed" if devices.has_cuda_kernels(device) else f"it needs a GPU, not {device}"
        raise ConfigError(f"model.kernels=liger: {reason}", hint="pip install liger-kernel, or set model.kernels=auto")


def choose_kernels(device: torch.device) -> Kernels:
    if not devices.has_cuda_kernels(device):
        return CPU_KERNELS
    return GPU_KERNELS if importlib.util.find_spec("liger_kernel") is None else _load_liger()


@contextlib.contextmanager
def use_kernels(model: Any, wanted: str) -> Iterator[None]:
    """Install the kernels temporarily."""
    try:
        install(model, wanted, model.device)
        yield
    finally:
        patches.remove(model, Patch.KERNEL)


def patch(model: nn.Module, kernels: Kernels) -> set[str]:
    """Replace the forward method of each module that a kernel matches. Return the kinds replaced, as in `FAMILIES`."""
    replaced: set[str] = set()
    head = cast(Any, model).get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    for module in model.modules():
        if patches.is_replaced(module):  # It is already wrapped, for example by accelerate's hooks.
            continue
        offset = _find_norm_offset(type(module))
        if offset is not None and isinstance(getattr(module, "weight", None), nn.Parameter):
            patches.install(module, Patch.KERNEL, functools.partial(_norm_forward, kernels, offset))
            replaced.add("norm")
        elif is_gated_mlp(module):
            patches.install(module, Patch.KERNEL, functools.partial(_mlp_forward, kernels))
            replaced.add("MLP")
        elif supports_rotary_kernel(type(module)):
            patches.install(module, Patch.KERNEL, _replace_rotary(type(module), kernels))
            replaced.add("rotary embedding")
        elif kernels is CPU_KERNELS and module is not head and _is_slow_linear(module):  # The head has its own path.
            patches.install(module, Patch.KERNEL, _linear_forward)
            replaced.add("linear layer")
    return replaced


def _call_original(module: nn.Module, states: Tensor) -> Tensor:
    return cast(Any, type(module)).forward(module, states)


# --- linear layers ---


def _is_slow_linear(module: Any) -> bool:
    is_linear = type(module) is nn.Linear or type(module).__name__ == "Conv1D"
    return is_linear and onednn_training.is_preferred(module.weight)


def _linear_forward(module: Any, states: Tensor) -> Tensor:
    if not onednn_training.suits(states, module.weight):
        return _call_original(module, states)
    weight = module.weight if isinstance(module, nn.Linear) else module.weight.t()
    return onednn_training.linear(states, weight, module.bias)


# --- root mean square norms ---


@functools.cache
def _find_norm_offset(module_class: type[nn.Module]) -> float | None:
    """Test a norm class. Return 0 for x / rms(x) * weight, 1 for Gemma's x / rms(x) * (1 + weight), or None."""
    if not module_class.__name__.endswith("RMSNorm"):
        return None
    with contextlib.suppress(TypeError, AttributeError, RuntimeError), torch.no_grad(), torch.device("cpu"):
        probe = cast(Any, module_class)(8)
        generator = torch.Generator().manual_seed(0)
        states = torch.randn(4, 8, generator=generator)
        probe.weight.copy_(torch.randn(8, generator=generator))
        for offset in (0.0, 1.0):
            if torch.allclose(probe(states), _norm(states, probe.weight, _get_eps(probe), offset), atol=1e-6):
                return offset
    return None


def _get_eps(module: Any) -> float:
    return module.variance_epsilon if hasattr(module, "variance_epsilon") else module.eps


def _norm_forward(kernels: Kernels, offset: float, module: Any, states: Tensor) -> Tensor:
    weight = module.weight
    if states.dtype != weight.dtype or not (kernels.takes_half or states.dtype.itemsize >= 4):
        return _call_original(module, states)
    return kernels.norm(states, weight, _get_eps(module), offset)


class _Norm(torch.autograd.Function):
    """RMSNorm that saves its input and one value per row. The plain module saves four input-sized tensors."""

    @staticmethod
    def forward(ctx: Any, states: Tensor, weight: Tensor, eps: float, offset: float) -> Tensor:
        out, inverse = _normalise(states, weight, eps, offset)
        ctx.save_for_backward(states, weight, inverse)
        ctx.offset = offset
        return out

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        states, weight, inverse = ctx.saved_tensors
        (gradient,) = gradients
        normed = states * inverse
        grad_weight = None
        if ctx.needs_input_grad[1]:
            grad_weight = (gradient * normed).sum(tuple(range(states.dim() - 1)))
        # The gradient of x / rms(x) is the component orthogonal to the normalised states, divided by the rms.
        grad_normed = gradient * (weight + ctx.offset if ctx.offset else weight)
        projection = torch.linalg.vecdot(grad_normed, normed).unsqueeze(-1).div_(states.shape[-1])
        return grad_normed.addcmul_(normed, projection, value=-1).mul_(inverse), grad_weight, None, None


def _normalise(states: Tensor, weight: Tensor, eps: float, offset: float) -> tuple[Tensor, Tensor]:
    norms = torch.linalg.vector_norm(states, dim=-1, keepdim=True)
    inverse = norms.square_().div_(states.shape[-1]).add_(eps).rsqrt_()
    return (states * inverse).mul_(weight + offset if offset else weight), inverse


def _norm(states: Tensor, weight: Tensor, eps: float, offset: float) -> Tensor:
    if not (_is_decoding(states) and states.is_cpu):
        return cast(Any, _Norm).apply(states, weight, eps, offset)
    norms = torch.linalg.vector_norm(states, dim=-1, keepdim=True)
    inverse = torch.addcmul(_wrap_number(eps, states.dtype), norms, norms, value=1 / states.shape[-1]).rsqrt_()
    return (states * inverse).mul_(weight + offset if offset else weight)


@functools.cache
def _wrap_number(number: float, dtype: torch.dtype) -> Tensor:
    """torch takes longer to wrap a number than to add it to a few others."""
    return torch.tensor(number, dtype=dtype, device="cpu")


# --- gated MLPs ---


def is_gated_mlp(module: nn.Module) -> bool:
    """Return whether a module has Llama's bytecode for down(act(gate(x)) * up(x)) and a supported activation."""
    if type(getattr(module, "act_fn", None)).__name__ not in ACTIVATIONS:
        return False
    return get_forward_code(type(module)) == _get_mlp_code()


def get_forward_code(kind: type[nn.Module]) -> tuple[bytes, tuple[str, ...]]:
    """Return the bytecode and names of a class's forward method, which identify what it computes."""
    code = unwrap_forward(kind).__code__
    return code.co_code, code.co_names


def unwrap_forward(kind: type[nn.Module]) -> types.FunctionType:
    """Return a class's forward function without the decorators that rename arguments or load Hub kernels."""
    return cast(types.FunctionType, inspect.unwrap(kind.forward))


@functools.cache
def _get_mlp_code() -> tuple[bytes, tuple[str, ...]]:
    from transformers.models.llama.modeling_llama import LlamaMLP

    return get_forward_code(LlamaMLP)


def _mlp_forward(kernels: Kernels, module: Any, states: Tensor) -> Tensor:
    gate = module.gate_proj(states)  # Calling the modules applies their adapters.
    up = module.up_proj(states)
    if not kernels.takes_half and gate.dtype.itemsize < 4:
        return module.down_proj(module.act_fn(gate) * up)
    return module.down_proj(kernels.gated(gate, up, ACTIVATIONS[type(module.act_fn).__name__]))


class _Gated(torch.autograd.Function):
    """A gated activation that saves only its inputs, and recomputes the activation in the backward pass."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor, act: str) -> Tensor:
        ctx.save_for_backward(gate, up)
        ctx.act = act
        return _activate(gate, act).mul_(up)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        gate, up = ctx.saved_tensors
        (gradient,) = gradients
        grad_gate = gradient * up
        if ctx.act == "silu":
            torch.ops.aten.silu_backward.grad_input(grad_gate, gate, grad_input=grad_gate)
        else:
            torch.ops.aten.gelu_backward.grad_input(grad_gate, gate, approximate="tanh", grad_input=grad_gate)
        return grad_gate, _activate(gate, ctx.act).mul_(gradient), None


def _activate(gate: Tensor, act: str) -> Tensor:
    return F.silu(gate) if act == "silu" else F.gelu(gate, approximate="tanh")


# --- rotary embeddings ---

ROTARY = "apply_rotary_pos_emb"


@functools.cache
def supports_rotary_kernel(kind: type[nn.Module]) -> bool:
    """Return whether a class's forward method calls a rotary function that matches Fairlead's on a test input."""
    function = getattr(sys.modules[kind.__module__], ROTARY, None)
    if function is None or ROTARY not in get_forward_code(kind)[1]:
        return False
    generator = torch.Generator().manual_seed(0)
    inputs = [torch.randn(1, *shape, generator=generator) for shape in ((2, 3, 8), (1, 3, 8), (3, 8), (3, 8))]
    try:
        pairs = zip(function(*inputs), _rotary(*inputs), strict=True)
        return all(torch.allclose(expected, actual, atol=1e-6) for expected, actual in pairs)
    except (TypeError, ValueError, RuntimeError):
        return False


@functools.cache
def _replace_rotary(module_class: type[nn.Module], kernels: Kernels) -> types.FunctionType:
    """Return a copy of a class's forward function that calls the rotary kernel.

    The copy has its own globals, so the attention of other models is unaffected.
    """
    plain = getattr(sys.modules[module_class.__module__], ROTARY)
    forward = unwrap_forward(module_class)

    def rotary(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor, **options: Any) -> tuple[Tensor, Tensor]:
        if options or q.dtype != k.dtype or q.shape[-1] != cos.shape[-1]:  # The last case is partial rotation.
            return plain(q, k, cos, sin, **options)
        if q.dtype == cos.dtype:
            return (kernels.rotary if kernels.takes_half or q.dtype.itemsize >= 4 else plain)(q, k, cos, sin)
        # Under autocast, the states are in half precision and the tables are in fp32.
        return (_rotary if kernels.takes_half else plain)(q, k, cos, sin)

    namespace = {**forward.__globals__, ROTARY: rotary}
    copy = types.FunctionType(forward.__code__, namespace, forward.__name__, forward.__defaults__, forward.__closure__)
    copy.__kwdefaults__ = forward.__kwdefaults__
    return copy


class _Rotary(torch.autograd.Function):
    """Rotates the two halves (a, b) of each head to (a cos - b sin, b cos + a sin).

    It saves only the tables, and returns the dtype of the states even if the tables have higher precision.
    """

    @staticmethod
    def forward(ctx: Any, states: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        ctx.save_for_backward(cos, sin)
        return _apply_rotary(states, cos, sin).to(states.dtype)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        cos, sin = ctx.saved_tensors
        (a, b), (sin_a, sin_b) = (t.chunk(2, -1) for t in (gradients[0], sin))
        out = gradients[0] * cos
        first, second = out.chunk(2, -1)
        first.addcmul_(b, sin_b)
        second.addcmul_(a, sin_a, value=-1)
        return out.to(gradients[0].dtype), None, None


def _apply_rotary(states: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply rotary embeddings to ``states`` [..., D]. ``cos`` and ``sin`` must broadcast to that shape."""
    half = states.shape[-1] // 2
    out = states * cos
    out[..., :half].addcmul_(states[..., half:], sin[..., :half], value=-1)
    out[..., half:].addcmul_(states[..., :half], sin[..., half:])
    return out


def _rotary(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
    """Rotate ``q`` [B, heads, T, D] and ``k`` [B, key heads, T, D] by ``cos`` and ``sin`` [B, T, D]."""
    if _is_decoding(q):
        return _rotate_single_tokens(q, cos, sin), _rotate_single_tokens(k, cos, sin)
    cos = cos.unsqueeze(1)
    sin = sin.unsqueeze(1)
    return cast(Any, _Rotary).apply(q, cos, sin), cast(Any, _Rotary).apply(k, cos, sin)


def _rotate_single_tokens(states: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """All layers get the same tables, so the form that needs the fewest calls is computed once and kept with them."""
    if (tables := vars(sin).get("for_single_tokens")) is None:
        first, second = sin.chunk(2, -1)
        tables = vars(sin)["for_single_tokens"] = (cos.unsqueeze(1), torch.cat([-first, second], -1).unsqueeze(1))
    rotated = (states * tables[0]).addcmul_(states.roll(states.shape[-1] // 2, -1), tables[1])
    return rotated if rotated.dtype == states.dtype else rotated.to(states.dtype)


def _is_decoding(states: Tensor) -> bool:
    """With one token per row, the number of calls decides the time, and not their arithmetic."""
    return not torch.is_grad_enabled() and states.ndim > 2 and states.shape[-2] == 1


def _gated(gate: Tensor, up: Tensor, act: str) -> Tensor:
    if not torch.is_grad_enabled():
        return _activate(gate, act).mul_(up)
    return cast(Any, _Gated).apply(gate, up, act)


def _fused_norm(states: Tensor, weight: Tensor, eps: float, offset: float) -> Tensor:
    if not offset:
        return torch.rms_norm(states, weight.shape, weight, eps)
    dtype = torch.promote_types(states.dtype, torch.float32)  # offset + weight would be imprecise in 16 bits.
    return F.rms_norm(states.to(dtype), weight.shape, weight.to(dtype) + offset, eps).to(states.dtype)


CPU_KERNELS = Kernels(_norm, _gated, _rotary, takes_half=False)
GPU_KERNELS = Kernels(_fused_norm, _gated, _rotary, takes_half=True)
"""The GPU kernels without Liger. torch has fused forward and backward operations for RMSNorm on GPUs."""


@functools.cache
def _load_liger() -> Kernels:
    """Return Liger's operations. Its own patching is not used, because it changes every model in the process."""
    from liger_kernel.ops.geglu import LigerGELUMulFunction  # pyright: ignore[reportMissingImports]
    from liger_kernel.ops.rms_norm import LigerRMSNormFunction  # pyright: ignore[reportMissingImports]
    from liger_kernel.ops.swiglu import LigerSiLUMulFunction  # pyright: ignore[reportMissingImports]
    from liger_kernel.transformers.rope import liger_rotary_pos_emb  # pyright: ignore[reportMissingImports]

    def norm(states: Tensor, weight: Tensor, eps: float, offset: float) -> Tensor:
        return LigerRMSNormFunction.apply(states, weight, eps, offset, "gemma" if offset else "llama", False)

    def gated(gate: Tensor, up: Tensor, act: str) -> Tensor:
        return (LigerSiLUMulFunction if act == "silu" else LigerGELUMulFunction).apply(gate, up)

    return Kernels(norm, gated, liger_rotary_pos_emb, takes_half=True)
