"""Makes this process look like a job's machine, and records what a run does on it."""

import copy
import warnings
from dataclasses import dataclass, field
from pathlib import Path

import torch
import transformers
from torch.utils._pytree import tree_map_only

from fairlead.config import ModelSection
from fairlead.images.processor import GPU_SIZE
from fairlead.models.lora import adapters, saved
from fairlead.models.lora.saved import read_adapter_score, read_adapter_settings
from fairlead.run.memory import meta, plan, sizes
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.other_models import count_weight_bytes
from fairlead.utils import devices


@dataclass
class Usage:
    """The bytes that the published weights would take where the shrunken ones were loaded."""

    on_gpu: dict = field(default_factory=dict)
    on_host: int = 0
    downloads: dict = field(default_factory=dict)


def read_published_config(model):
    config = transformers.AutoConfig.from_pretrained(model.name_or_path)
    if hasattr(model.config, "quantization_config"):
        config.quantization_config = copy.deepcopy(model.config.quantization_config)
    return config


def is_planning():
    return torch.get_default_device() == meta.META


def imitate(machine, patch):
    """Replace the questions about the hardware, and the reading of weights. Everything else is the real code."""
    usage = Usage()
    from_pretrained = transformers.PreTrainedModel.from_pretrained.__func__
    load_weights = adapters._load_weights

    def load_shrunken(cls, path, *args, config=None, **options):
        options["use_kernels"] = False  # The Hub's kernels refuse the simulated device.
        loaded = from_pretrained(cls, Path(path, "shrunken"), *args, **options)
        model = loaded[0] if isinstance(loaded, tuple) else loaded
        model.name_or_path = model.config.name_or_path = str(path)
        published = meta.build_meta_base(ModelSection(), meta.META, given=model).model
        usage.on_gpu[model.name_or_path] = count_weight_bytes(published) // machine.num_gpus
        usage.downloads[model.name_or_path] = 2 * published.num_parameters()
        # With a device map or with shards, only one tensor at a time passes through the host.
        largest = max(weight.nbytes for weight in published.parameters())
        is_mapped = options.get("device_map") or machine.num_gpus > 1
        usage.on_host = max(usage.on_host, largest if is_mapped else count_weight_bytes(published))
        return loaded

    def read_settings(folder):
        """An adapter on all layers of the shrunken model stands for one on all layers of the published model."""
        settings = read_adapter_settings(folder)
        names = sorted({name.rpartition(".")[2] for name in settings.target_modules})
        return settings.model_copy(update={"target_modules": tuple(names)})

    def read_score(folder):
        return (
            torch.empty(1, meta.model_config(str(folder)).hidden_size) if is_planning() else read_adapter_score(folder)
        )

    def read_memory(_):
        return int(machine.gpu) - CUDA_OVERHEAD_BYTES - sum(usage.on_gpu.values()), int(machine.gpu)

    patch.setattr(transformers.PreTrainedModel, "from_pretrained", classmethod(load_shrunken))
    patch.setattr(saved, "read_adapter_settings", read_settings)
    patch.setattr(adapters, "_load_weights", lambda *args: is_planning() or load_weights(*args))
    patch.setattr("fairlead.models.roles.role_layout.read_adapter_score", read_score)
    for module in ("run.memory.meta", "run.loading.preparation", "run.arguments"):
        patch.setattr(f"fairlead.{module}.copy_config", read_published_config)
    patch.setattr(plan, "pick_device", lambda _: meta.META)
    patch.setattr(
        plan, "count_resident_bytes", lambda model, _: 0 if model is None else usage.on_gpu[model.name_or_path]
    )
    patch.setattr(sizes, "read_available_memory", read_memory)
    patch.setattr(sizes, "read_host_share", lambda: int(machine.ram))
    for module in ("precision", "loading.quantize"):
        patch.setattr(f"fairlead.models.{module}.has_fast_bf16", lambda _: machine.has_bfloat16)
    patch.setattr(devices, "has_only_fast_fp16", lambda _: not machine.has_bfloat16)
    patch.setattr(devices, "has_own_memory", lambda _: True)
    patch.setattr("fairlead.images.processor.CPU_SIZE", GPU_SIZE)
    patch.setattr("fairlead.run.inputs.images.CPU_SIZE", GPU_SIZE)
    return usage


def widen_matmuls():
    """Compute 16-bit matmuls in float32 and round the results, for as long as the returned library exists.

    A GPU's tensor cores do much the same. A CPU without 16-bit instructions would take twenty times as long.
    """

    def wrap(kernel, num_rounded):
        def compute(keys, *args, **kwargs):
            dtype = args[0].dtype
            if dtype.itemsize > 2:
                return kernel.call_boxed(keys, *args, **kwargs)
            args, kwargs = tree_map_only(torch.Tensor, torch.Tensor.float, (args, kwargs))
            result = kernel.call_boxed(keys, *args, **kwargs)
            if isinstance(result, torch.Tensor):
                return result.to(dtype)
            return *(each.to(dtype) for each in result[:num_rounded]), *result[num_rounded:]

        return compute

    library = torch.library.Library("aten", "IMPL")
    attention = "_scaled_dot_product_flash_attention_for_cpu"
    with warnings.catch_warnings(action="ignore"):  # torch warns when a kernel is replaced.
        for name, num_rounded in {"mm": 1, "addmm": 1, "bmm": 1, attention: 1, f"{attention}_backward": 3}.items():
            library.impl(
                name, wrap(torch.library.get_kernel(f"aten::{name}", "CPU"), num_rounded), "CPU", with_keyset=True
            )
    return library
