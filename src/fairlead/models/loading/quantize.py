"""Quantises a frozen base model to 8 or 4 bits with bitsandbytes, and prepares it for adapter training."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from fairlead.config import QuantizeSection
from fairlead.errors import ConfigError, ModelError
from fairlead.models import patches
from fairlead.models.loading.fp8 import is_fp8
from fairlead.models.patches import Patch
from fairlead.models.precision import get_half_dtype, has_fast_bf16
from fairlead.utils import devices

CLASSES = ("Linear8bitLt", "Linear4bit")


def build_bnb_config(section: QuantizeSection, device: torch.device) -> Any:
    """Return the `BitsAndBytesConfig` for ``section``. Output heads are not quantised.

    Raises ConfigError if bitsandbytes is not installed, and ModelError if it does not work on the device.
    """
    try:
        import bitsandbytes  # noqa: F401  # pyright: ignore[reportUnusedImport]
        from transformers import BitsAndBytesConfig
    except ImportError as error:
        raise ConfigError(
            f"model.quantize={section.bits}bit needs bitsandbytes, which is not installed: {error}",
            hint="pip install 'fairlead-align[quant]'",
        ) from error
    _require_working(section, device)
    if section.bits == 8:
        return BitsAndBytesConfig(load_in_8bit=True)
    return BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type=section.type,
        bnb_4bit_use_double_quant=section.double_quant,
        bnb_4bit_compute_dtype=compute_dtype(section, device),
    )


@contextmanager
def quantise_on(device: torch.device) -> Iterator[None]:
    """Within the block, bitsandbytes quantises weights that stay in host memory on ``device``, one at a time.

    On the one CPU thread that torchrun gives a rank, a 70B model would take more than an hour.
    """
    from bitsandbytes import functional

    quantize_4bit = functional.quantize_4bit
    quantize_8bit = functional.int8_vectorwise_quant

    def compute_4bit(weight: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Any]:
        codes, state = quantize_4bit(weight.to(device), *args, **kwargs)
        state.to(weight.device)
        return codes.to(weight.device), state

    def compute_8bit(weight: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor | None, ...]:
        results = quantize_8bit(weight.to(device), *args, **kwargs)
        return tuple(None if tensor is None else tensor.to(weight.device) for tensor in results)

    with patch.multiple(functional, quantize_4bit=compute_4bit, int8_vectorwise_quant=compute_8bit):
        yield


def compute_dtype(section: QuantizeSection, device: torch.device) -> torch.dtype:
    if section.compute_dtype != "auto":
        return getattr(torch, section.compute_dtype)
    return torch.bfloat16 if has_fast_bf16(device) else torch.float32


def choose_compute_dtype(section: QuantizeSection, device: torch.device, model_dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which the 4-bit layers of a model multiply."""
    if section.compute_dtype == "auto" and model_dtype == get_half_dtype(device):
        return model_dtype
    return compute_dtype(section, device)


def get_stored_quantisation(config: Any) -> Mapping[str, Any] | None:
    """Return the quantisation settings of a checkpoint, or None if its weights are not stored quantised."""
    settings = getattr(config, "quantization_config", None)
    return settings if settings is None or isinstance(settings, Mapping) else settings.to_dict()


def require_known_format(origin: str, stored: Mapping[str, Any] | None) -> None:
    """Raise ModelError for a checkpoint whose quantisation format Fairlead cannot train on."""
    if stored is not None and stored.get("quant_method") not in ("bitsandbytes", "mxfp4") and not is_fp8(stored):
        raise ModelError(
            f"{origin} is quantised with {stored.get('quant_method', 'an unknown method')}, which is not supported",
            hint="use the unquantised model with model.quantize=4bit or 8bit",
        )


def is_mxfp4(config: Any) -> bool:
    """Return whether a checkpoint is in gpt-oss's format, which has no backward pass and is dequantised on loading."""
    return (get_stored_quantisation(config) or {}).get("quant_method") == "mxfp4"


def require_same_quantisation(origin: str, found: Mapping[str, Any], section: QuantizeSection | None) -> None:
    """Raise ModelError if a checkpoint's quantisation ``found`` does not match ``section``."""
    require_known_format(origin, found)
    bits = 8 if found.get("load_in_8bit") else 4
    matches = section is not None and section.bits == bits
    if matches and section is not None and bits == 4:
        matches = (
            section.type == found["bnb_4bit_quant_type"] and section.double_quant == found["bnb_4bit_use_double_quant"]
        )
    if not matches:
        overrides = "" if bits == 8 else f" model.quantize.type={found['bnb_4bit_quant_type']}"
        overrides += (
            "" if bits == 8 else f" model.quantize.double_quant={str(found['bnb_4bit_use_double_quant']).lower()}"
        )
        raise ModelError(
            f"{origin} is stored in {bits} bits, "
            + ("but model.quantize is not set" if section is None else "which does not match model.quantize"),
            hint=f"set model.adapter=lora model.quantize.bits={bits}{overrides}, or use the unquantised model",
        )


def is_quantised(model: Any) -> bool:
    return any(type(module).__name__ in CLASSES for module in model.modules())


def multiplies_in_float32(model: Any) -> bool:
    """Return whether the quantised layers of a float32 model multiply in float32, whatever the number of rows.

    This is only known for CPUs. On GPUs, bitsandbytes chooses between kernels by the shape of the input.
    """
    if not devices.is_cpu(model.device):
        return False
    layers = [module for module in model.modules() if _is_4bit(module)]
    # peft's wrapper has the same class name as the layer that it wraps.
    return all(layer.compute_dtype == torch.float32 for layer in layers if not hasattr(layer, "base_layer"))


def _is_4bit(module: Any) -> bool:
    kind = type(module).__name__
    return kind == "Linear4bit" or (kind == "QuantisedLinear" and module.weight.dtype != torch.int8)


def is_norm(module: nn.Module) -> bool:
    return "norm" in type(module).__name__.lower() and any(True for _ in module.parameters(recurse=False))


def set_compute_dtype(model: Any, dtype: torch.dtype) -> None:
    """Set the compute dtype of all 4-bit layers."""
    for module in model.modules():
        if type(module).__name__ == "Linear4bit":
            module.compute_dtype = dtype
            module.compute_type_is_set = True


def prepare_quantised(model: Any) -> None:
    """Freeze the base model, run its norms in fp32, and stop its 8-bit layers from quantising their inputs.

    Unlike peft's `prepare_model_for_kbit_training`, this keeps the embeddings and heads in the dtype of the hidden
    states, and does not enable gradient checkpointing. Non-reentrant checkpointing does not need inputs that require
    gradients.
    """
    model.requires_grad_(False)
    keep_weight_layout(model)
    for module in list(model.modules()):
        if type(module).__name__ == "Linear8bitLt":
            _disable_input_quantisation(module)
        elif is_norm(module):
            run_in_fp32(module, model.dtype)


def keep_weight_layout(model: Any) -> None:
    """Stop bitsandbytes from repacking 4-bit weights on some CPUs, after which no gradient passes through them.

    That happens in the first forward pass without gradients, so it is undone for a model that has already generated.
    """
    for module in model.modules():
        if type(module).__name__ == "Linear4bit":
            module.support_avx512bf16_for_cpu = False
            _undo_repacking(module.weight)


def _undo_repacking(weight: Any) -> None:
    if (state := getattr(weight, "quant_state", None)) is None:
        return
    if getattr(state, "packing_format_for_cpu", False):
        from bitsandbytes.functional import _convert_weight_packed_for_cpu_inverse as unpack

        weight.data, _ = unpack(weight.data, state)

    # Without double quantisation, that function leaves the scales transposed. `state_dict` calls it too.
    if state.absmax.ndim == 2:
        state.absmax = state.absmax.T.flatten().float()


def _disable_input_quantisation(layer: Any) -> None:
    """Make an 8-bit layer quantise only its weights.

    bitsandbytes also quantises the inputs, except for outlier columns that it selects per batch. A text's
    log-probabilities would then depend on the other rows, and differ between sampler and trainer. That matmul is
    also 35 times slower on CPUs without int8 instructions.
    """
    if layer.weight.CB is not None:
        layer.init_8bit_state()
    patches.install(layer, Patch.INT8, _forward_int8)


def is_weight_only_int8(layer: Any) -> bool:
    """Return whether a layer multiplies its unquantised inputs by ``state.CB * state.SCB[:, None] / 127``."""
    return patches.has(layer, Patch.INT8)


def _forward_int8(layer: Any, states: Tensor) -> Tensor:
    output = Int8Linear.apply(states, layer.state.CB, layer.state.SCB)
    return output if layer.bias is None else output + layer.bias.to(output.dtype)


class Int8Linear(torch.autograd.Function):
    """Multiplies states [..., K] by int8 codes [N, K] with scales [N]. Each pass dequantises the weight again."""

    @staticmethod
    def forward(ctx: Any, states: Tensor, codes: Tensor, scales: Tensor) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        ctx.save_for_backward(codes, scales)
        ctx.dtype = states.dtype
        if states.is_cpu and states.dtype == torch.float32 and not torch.is_autocast_enabled("cpu"):
            # Scaling the outputs saves a pass over the weight. In half precision, the unscaled sums could overflow.
            return nn.functional.linear(states, codes.float()) * (scales / 127)
        return nn.functional.linear(states, dequantise_int8(codes, scales, states.dtype))

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        codes, scales = ctx.saved_tensors
        return (gradient @ dequantise_int8(codes, scales, gradient.dtype)).to(ctx.dtype), None, None


def dequantise_int8(codes: Tensor, scales: Tensor, dtype: torch.dtype, out: Tensor | None = None) -> Tensor:
    weight = codes.to(dtype) if out is None else out.copy_(codes)
    return weight.mul_((scales / 127)[:, None])


def run_in_fp32(module: nn.Module, model_dtype: torch.dtype) -> None:
    """Run a module in fp32, and cast its output back to ``model_dtype``."""
    if torch.promote_types(model_dtype, torch.float32) == model_dtype:
        return
    module.float()
    module.register_forward_pre_hook(lambda _, args: tuple(t.float() if isinstance(t, Tensor) else t for t in args))
    module.register_forward_hook(lambda _, __, result: result.to(model_dtype))


@torch.enable_grad()
def _require_working(section: QuantizeSection, device: torch.device) -> None:
    """Run one layer forward and backward, because bitsandbytes reports missing support only when it is used."""
    from bitsandbytes.nn.modules import Linear4bit, Linear8bitLt

    if section.bits == 8:
        layer: Any = Linear8bitLt(64, 64, bias=False, has_fp16_weights=False)
    else:
        dtype = compute_dtype(section, device)
        layer = Linear4bit(
            64, 64, bias=False, compute_dtype=dtype, compress_statistics=section.double_quant, quant_type=section.type
        )
    try:
        layer = layer.requires_grad_(False).to(device)
        if section.bits == 8:
            _disable_input_quantisation(layer)
        layer(torch.ones(2, 64, device=device, requires_grad=True)).sum().backward()
    # The exception for a missing kernel, library or operator depends on the device and the version of bitsandbytes.
    except (RuntimeError, NotImplementedError, AttributeError, AssertionError, TypeError) as error:
        raise ModelError(
            f"bitsandbytes cannot compute in {section.bits} bits on {device}: {str(error).splitlines()[0]}",
            hint="remove model.quantize, or use a different device",
        ) from error
