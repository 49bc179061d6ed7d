"""Counts the memory of the models that a run loads beside its roles: reward models, a teacher and vLLM."""

from __future__ import annotations

import torch
from torch import nn

from fairlead.config import ModelSection, Recipe
from fairlead.memory import sizes as memory
from fairlead.memory.meta import META, build_meta_base, model_config
from fairlead.models.architecture import get_classifier_class, is_encoder
from fairlead.models.loading.load import read_meta, resolve_folder
from fairlead.models.lora.adapters import read_adapter_settings
from fairlead.models.roles import Models
from fairlead.rollout.rewards import classifier_dtype, model_paths
from fairlead.rollout.settings import choose_vllm_share
from fairlead.types import Inputs

VLLM = "vLLM"
"""The name of vLLM's share in `Plan.others`."""


def count_other_model_bytes(inputs: Inputs, models: Models, device: torch.device) -> dict[str, int]:
    """Return the weight bytes of the reward models and other models that are loaded in addition to ``models``."""
    shared = models.shared_reward and models.shared_reward.path
    reward_paths = {
        name: [path for path in model_paths(source) if shared is None or resolve_folder(path) != shared]
        for name, source in inputs.rewards.items()
    }
    reward_bytes = {
        name: sum(_count_reward_bytes(path, device) for path in paths) for name, paths in reward_paths.items() if paths
    }
    return reward_bytes | {
        name: count_weight_bytes(build_meta_base(ModelSection(path=path), device).model)
        for name, path in inputs.models.items()
    }


def _count_reward_bytes(path: str, device: torch.device) -> int:
    """Return the weight bytes of a reward model.

    An adapter is loaded with its own base model. A classifier is loaded in its saved dtype, or in fp32 on a CPU.
    """
    folder = resolve_folder(path)
    if folder is not None and (folder / "adapter_config.json").is_file() and not is_encoder(model_config(path)):
        quantize = read_meta(folder).get("base", {}).get("quantize")
        base = build_meta_base(
            ModelSection(path=path, adapter=read_adapter_settings(folder), quantize=quantize), device
        )
        with META:
            model: nn.Module = Models(base, (), reward=base.start)
    else:
        config = model_config(path)
        with META:
            model = get_classifier_class(config).from_config(config, dtype=classifier_dtype(config, device))
    return count_weight_bytes(model)


def count_weight_bytes(model: nn.Module) -> int:
    return sum(size for _, size in memory.parameter_sizes(model).values())


def count_vllm_bytes(recipe: Recipe, models: Models, device: torch.device, device_bytes: int) -> dict[str, int]:
    if recipe.common.local_engine != "vllm":
        return {}
    dtype = models.multiplies_in or models.causal.dtype
    weights = sum(weight.numel() for weight in models.causal.parameters()) * dtype.itemsize
    share = choose_vllm_share(recipe.common.vllm_memory_share, weights, device_bytes)
    return {VLLM: weights if device.type == "cpu" else round(share * device_bytes)}
