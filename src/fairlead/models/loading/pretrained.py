"""Loads checkpoints through transformers, from a folder or a Hub ID, optionally quantised to 8 or 4 bits.

Missing weights are an error instead of being initialised randomly, and custom code in a checkpoint is never run.
"""

from __future__ import annotations

from logging import ERROR
from pathlib import Path
from typing import Any, Literal

import torch

from fairlead.config import QuantizeSection
from fairlead.errors import ModelError
from fairlead.models.architecture import get_classifier_class, get_language_model_class, get_text_prefix, is_multimodal
from fairlead.models.fast.gpu_packages import route_by_device
from fairlead.models.loading import fp8, quantize
from fairlead.models.precision import get_half_dtype
from fairlead.utils import devices
from fairlead.utils.devices import is_out_of_memory

REMOTE_CODE_HINT = "use a model that transformers supports without custom code"
Kind = Literal["causal language model", "sequence classifier"]


def read_config(origin: str, kind: Kind = "causal language model") -> Any:
    """Return a model's configuration. Raises ModelError if it is missing or its architecture is unknown."""
    from transformers import AutoConfig

    try:
        return AutoConfig.from_pretrained(origin, trust_remote_code=False)
    except (OSError, ValueError, KeyError) as error:
        raise make_load_error(origin, kind, error) from error


def read_model(
    origin: str,
    dtype: torch.dtype,
    device: torch.device,
    *,
    section: QuantizeSection | None = None,
    kind: Kind = "causal language model",
    text_only: bool = False,
    needs_head: bool = True,
    **overrides: Any,
) -> Any:
    """Load a model. Each tensor is moved to ``device`` as it is read, so the weights are never in memory twice.

    Args:
        dtype: the dtype of the weights that are not quantised.
        section: how to quantise the weights while loading. A checkpoint that is already quantised must match it.
        text_only: see `get_language_model_class`.
        needs_head: if False, the checkpoint may lack the model's head or have one of a different size.
        overrides: configuration values to replace, such as ``num_labels``.

    Raises:
        ModelError: if the checkpoint is not of this ``kind``, has missing weights, or cannot be quantised.
        ConfigError: if bitsandbytes is needed and not installed.
    """
    config = read_config(origin, kind)
    stored = quantize.get_stored_quantisation(config)
    options = dict[str, Any](overrides)
    source = origin
    is_fp8 = fp8.is_fp8(stored)
    if stored is not None and is_fp8:
        source, further = fp8.prepare_loading(
            origin, stored, dtype, is_quantised_again=section is not None, helper=device
        )
        options |= further
        stored = None
    elif quantize.is_mxfp4(config):
        if section is not None:
            raise ModelError(f"{origin} is stored in MXFP4 and cannot be quantised again", hint="remove model.quantize")
        from transformers.utils.quantization_config import Mxfp4Config

        options["quantization_config"] = Mxfp4Config(dequantize=True)
    elif stored is not None:
        section = section or QuantizeSection.from_checkpoint(stored)
        quantize.require_same_quantisation(origin, stored, section)
    settings = None if section is None else quantize.build_bnb_config(section, device)
    if settings is not None and stored is None:
        options["quantization_config"] = settings
        if is_multimodal(config) and not text_only:  # A merged model must keep the exact vision tower.
            settings.llm_int8_skip_modules = [*_list_other_modules(config), "score"]
    try:
        is_classifier = kind == "sequence classifier"
        loader = (
            get_classifier_class(config) if is_classifier else get_language_model_class(config, text_only=text_only)
        )
        model, info = _load(
            loader,
            not needs_head,
            source,
            dtype=dtype,
            device_map={"": device},
            output_loading_info=True,
            ignore_mismatched_sizes=not needs_head,
            use_kernels=False,  # These would be code from the Hub. `model.kernels` installs Fairlead's own.
            **options,
        )
    except Exception as error:  # Each kind of damaged checkpoint raises a different exception.
        if is_out_of_memory(error):
            raise
        raise make_load_error(origin, kind, error) from error
    missing = sorted([*info["missing_keys"], *(name for name, *_ in info["mismatched_keys"])])
    if not needs_head:
        missing = [name for name in missing if name.startswith(f"{model.base_model_prefix}.") and "pooler" not in name]
    if missing:
        raise _make_incomplete_error(origin, kind, missing)
    if is_fp8:
        fp8.finish_loading(model, origin, dtype if source == origin else None)
    if section is not None and stored is not None:
        quantize.set_compute_dtype(model, quantize.compute_dtype(section, device))
    elif section is not None and devices.is_cpu(device):
        _detach_from_file(model)
    elif quantize.is_mxfp4(config):
        model._weight_conversions = []  # Otherwise save_pretrained would write the names of the MXFP4 blocks.
        for parameter in model.parameters():  # transformers dequantises the experts to bfloat16.
            parameter.data = parameter.data.to(dtype)
    if section and section.compute_dtype == "auto" and dtype == get_half_dtype(device):
        quantize.set_compute_dtype(model, dtype)
    route_by_device(model)
    return model


def _make_incomplete_error(origin: str, kind: Kind, missing: list[str]) -> ModelError:
    names = ", ".join(missing[:3])
    if len(missing) > 3:
        names += " ..."
    if any(name.startswith(("score", "classifier", "lm_head")) for name in missing):
        names = f"its head, {names}"
    hint = "use a model that was saved with all its weights"
    if kind == "sequence classifier":
        hint = "use a reward run, or a sequence classifier that was saved with its head"
    return ModelError(f"{origin} is not a complete {kind}: it is missing {names}", hint=hint)


def _list_other_modules(config: Any) -> list[str]:
    """Return the linear layers of a multimodal model that are outside its text decoder."""
    with torch.device("meta"):
        model = get_language_model_class(config).from_config(config)
    linears = (name for name, module in model.named_modules() if isinstance(module, torch.nn.Linear))
    prefix = get_text_prefix(model)
    return [name for name in linears if not name.startswith(prefix) or name.endswith("lm_head")]


def _load(loader: Any, is_quiet: bool, origin: str, **options: Any) -> tuple[Any, dict[str, Any]]:
    """With ``is_quiet``, hide transformers' report about a replaced head. The caller checks the missing weights."""
    from transformers.utils import logging

    verbosity = logging.get_verbosity()
    logging.set_verbosity(max(verbosity, ERROR) if is_quiet else verbosity)
    try:
        return loader.from_pretrained(origin, trust_remote_code=False, **options)
    finally:
        logging.set_verbosity(verbosity)


def _detach_from_file(model: Any) -> None:
    """Copy the unquantised tensors. While any tensor refers to the mapped checkpoint, the whole file stays resident."""
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.is_floating_point():
            tensor.data = tensor.data.clone()


def needs_remote_code(error: Exception) -> bool:
    """Return whether transformers failed because the model needs `trust_remote_code`."""
    return "trust_remote_code" in str(error)


def make_load_error(origin: str, kind: Kind, error: Exception) -> ModelError:
    """Translate an exception from loading a model into a ModelError."""
    if needs_remote_code(error):
        return ModelError(f"{origin} needs trust_remote_code, which Fairlead does not support", hint=REMOTE_CODE_HINT)
    if "Weights only load failed" in str(error):
        return ModelError(
            f"{origin} is a pickle that contains objects other than tensors, which is unsafe to load",
            hint="use its safetensors files or, if you trust it, convert it to safetensors",
        )
    reason = (str(error).strip() or type(error).__name__).splitlines()[0]
    return ModelError(
        f"{origin} cannot be loaded as a {kind}: {reason}",
        hint="use a finished run, or a folder saved by transformers or peft"
        if Path(origin).exists()
        else f"no folder {origin} exists, so it was treated as a Hub ID; check the path and the network connection",
    )
