"""Translates a recipe into the roles of its models: policy, reference, reward and value."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

import torch

from fairlead.algorithms.settings.ppo import ValueSettings
from fairlead.algorithms.settings.reward import Settings as RewardSettings
from fairlead.config import Recipe
from fairlead.errors import ConfigError
from fairlead.models.loading.folders import resolve_folder
from fairlead.models.loading.load import Base
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.precision import choose_autocast_dtype
from fairlead.models.roles import Models
from fairlead.models.roles.role_layout import RewardWeights, ValueTrunk
from fairlead.rollout.rewards import ModelSource, shared_reward, sources
from fairlead.run.interventions.catalog import Job, needs_reference
from fairlead.types import Algorithm
from fairlead.utils import devices


def build_models(
    recipe: Recipe,
    algorithm: Algorithm[Any],
    base: Base,
    device: torch.device,
    objects: Mapping[str, Any] | None = None,
) -> Models:
    """Build the roles of a run on its base model. With a base on the meta device, this plans a run on ``device``."""
    settings = recipe.settings
    section = recipe.model
    roles = tuple(algorithm.roles(settings))
    if "reference" not in roles and needs_reference(Job(recipe, objects or {})):
        roles = (*roles, "reference")
    reference = algorithm.reference(settings)
    copied = "reference" in roles and reference != "first"
    if section.roles == "shared" and copied and not (section.adapter or section.num_layers_unfrozen):
        raise ConfigError(
            "model.roles=shared does not work with full fine-tuning: there is no frozen base model to share",
            hint="set model.adapter=lora, or model.num_layers_unfrozen, or model.roles=auto",
        )
    if section.offload_activations and devices.is_cpu(device):
        raise ConfigError(
            "model.offload_activations moves activations from a GPU to the CPU, and this run is on the CPU",
            hint="set model.gradient_checkpointing=true, which reduces activation memory on any device",
        )
    first_reward = next(iter(algorithm.inputs(settings).rewards.values()), None)
    reward, unshared_reason = shared_reward(first_reward, section)
    models = Models(
        base,
        roles,
        adapter=section.adapter,
        num_layers_unfrozen=section.num_layers_unfrozen,
        reward=reward,
        separate=section.roles == "separate",
        reference=reference,
        reward_heads=settings.reward_heads if isinstance(settings, RewardSettings) else None,
        zero_score_head=isinstance(settings, RewardSettings) and settings.has_zero_head,
        compared=algorithm.disable_dropout,
        gradient_checkpointing=section.gradient_checkpointing,
        offload_activations=section.offload_activations,
        seed=recipe.seed,
        autocast=choose_autocast_dtype(section, device),
        **_read_value_options(recipe, reward, unshared_reason),
    )
    if unshared_reason:
        models.notes = (*models.notes, f"reward: loaded as a separate model, because {unshared_reason}")
    return models


class _ValueOptions(TypedDict, total=False):
    value_trunk: ValueTrunk
    num_value_layers: int
    value_start: Literal["policy", "reward"]
    value_weights: RewardWeights | None


def _read_value_options(recipe: Recipe, reward: StartAdapter | None, unshared_reason: str) -> _ValueOptions:
    """Translate the algorithm's `value` section into arguments of `Models`."""
    value = next((section for _, section in recipe.settings if isinstance(section, ValueSettings)), None)
    if value is None:
        return {}
    weights = None
    if value.init_from == "reward" and reward is None:
        weights = _find_reward_weights(recipe.common.reward) if value.backbone == "model" else None
        if weights is None:
            raise ConfigError(
                "value.init_from=reward needs a reward model that shares the policy's base model"
                + (f": {unshared_reason}" if unshared_reason else ""),
                hint="use a reward model that is an adapter on the same base, or a fully fine-tuned one with "
                "value.backbone=model, or set value.init_from=policy",
            )
    if value.backbone != "policy":
        trunk = value.backbone
    elif value.detach:
        trunk = "detached"
    else:
        trunk = "shared"
    return {
        "value_trunk": trunk,
        "num_value_layers": value.num_layers or 1,
        "value_start": value.init_from,
        "value_weights": weights,
    }


def _find_reward_weights(reward: Any) -> RewardWeights | None:
    """Return the weights of the first reward that is a full model and not an adapter."""
    for source in sources(reward):
        if not isinstance(source, ModelSource):
            continue
        for path in source.paths:
            folder = resolve_folder(path)
            if folder is not None and not (folder / "adapter_config.json").is_file():
                return RewardWeights(folder, 0.25 if source.use == "probability" else 1.0)
    return None
