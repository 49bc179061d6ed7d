"""Counts the memory of the models that a run loads in addition to its roles: reward models, a teacher and vLLM."""

from __future__ import annotations

import torch
from torch import nn

from fairlead.config import AdapterSection, ModelSection, QuantizeSection, Recipe
from fairlead.models.architecture import get_classifier_class, is_encoder
from fairlead.models.loading.folders import resolve_folder
from fairlead.models.loading.inference import read_run_settings
from fairlead.models.loading.location import read_meta
from fairlead.models.lora.saved import read_adapter_settings
from fairlead.models.roles import Models
from fairlead.rollout.rewards import classifier_dtype, model_paths
from fairlead.rollout.settings import choose_vllm_share
from fairlead.run.memory import sizes as memory
from fairlead.run.memory.meta import META, build_meta_base, find_bundled_config, model_config
from fairlead.types import Inputs
from fairlead.utils import devices

VLLM = "vLLM"
"""The name of vLLM's share in `Plan.others`."""
SLEEPING_VLLM_BYTES = 10**9
"""An allowance for its CUDA graphs and workspaces, which it keeps while it sleeps."""


def count_other_model_bytes(
    inputs: Inputs, models: Models, device: torch.device, quantize: QuantizeSection | None = None
) -> dict[str, int]:
    """Return the weight bytes of the reward models and other models that are loaded in addition to ``models``."""
    shared_path = models.shared_reward.path if models.shared_reward else None
    bytes_by_name: dict[str, int] = {}
    for name, source in inputs.rewards.items():
        # A reward model that shares the base model is already counted as one of the roles.
        paths = [path for path in model_paths(source) if shared_path is None or resolve_folder(path) != shared_path]
        if paths:
            bytes_by_name[name] = sum(_count_reward_bytes(path, device) for path in paths)

    for name, path in inputs.models.items():
        bytes_by_name[name] = _count_teacher_bytes(path, device, quantize)
    return bytes_by_name


def _count_teacher_bytes(path: str, device: torch.device, quantize: QuantizeSection | None) -> int:
    """Return the weight bytes of a model as `load_policy` loads it.

    It is loaded as a frozen model, except that a fully trained run keeps its dtype.
    """
    folder = None if find_bundled_config(path) else resolve_folder(path)
    if folder is None:
        section = ModelSection(path=path)
        is_run = False
    else:
        section = read_run_settings(path, device)
        is_run = (folder.parent / "recipe.yaml").is_file()

    if quantize is not None or not is_run:  # A base under an adapter is loaded like a frozen model.
        section = section.model_copy(update={"adapter": AdapterSection(), "quantize": quantize or section.quantize})
    return count_weight_bytes(build_meta_base(section, device).model)


def _count_reward_bytes(path: str, device: torch.device) -> int:
    """Return the weight bytes of a reward model.

    An adapter is loaded with its own base model. A classifier is loaded in its saved dtype, or in fp32 on a CPU.
    """
    folder = resolve_folder(path)
    if folder is not None and (folder / "adapter_config.json").is_file() and not is_encoder(model_config(path)):
        quantize = read_meta(folder).get("base", {}).get("quantize")
        section = ModelSection(path=path, adapter=read_adapter_settings(folder), quantize=quantize)
        base = build_meta_base(section, device)
        with META:
            model: nn.Module = Models(base, (), reward=base.start)
    else:
        config = model_config(path)
        with META:
            model = get_classifier_class(config).from_config(config, dtype=classifier_dtype(config, device))
    return count_weight_bytes(model)


def count_weight_bytes(model: nn.Module) -> int:
    return sum(size for _, size in memory.parameter_sizes(model).values())


def count_vllm_bytes(recipe: Recipe, models: Models, device: torch.device, device_bytes: int) -> tuple[int, int]:
    """Return the bytes that a local vLLM holds throughout the run, and those that it adds while it samples."""
    if recipe.common.local_engine != "vllm":
        return 0, 0

    weights = models.count_copy_bytes()
    if devices.is_cpu(device):
        return weights, 0
    awake = round(choose_vllm_share(recipe.common.vllm_memory_share, weights, device_bytes) * device_bytes)
    return min(awake, SLEEPING_VLLM_BYTES), max(0, awake - SLEEPING_VLLM_BYTES)
