"""Loads a policy for inference. Every command that samples from a saved model, or scores text with it, uses this."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import torch

from fairlead.config import ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ModelError
from fairlead.models.architecture import get_max_positions
from fairlead.models.loading.folders import is_adapter
from fairlead.models.loading.inference import read_run_settings
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.loading.reward_start import count_labels
from fairlead.models.loading.saved_model import NO_LIMIT, SavedModel, open_saved_model
from fairlead.models.lora.saved import has_base_weights, read_adapter_settings
from fairlead.models.precision import choose_autocast_dtype, choose_dtype
from fairlead.models.roles import Models
from fairlead.models.start import load_base


@dataclass(frozen=True, slots=True)
class Policy:
    models: Models
    renderer: Renderer
    """Renders prompts in the model's own template, and stops at its end tokens."""
    saved: SavedModel


def load_policy(
    path: str,
    *,
    device: torch.device,
    section: ModelSection | None = None,
    fallback_template: str = "plain",
    max_length: int | None = None,
    shares_weights: bool = True,
) -> Policy:
    """Load a run, a model folder, an adapter or a Hub id with the dtype, quantisation and attention of its run.

        policy = load_policy("runs/dpo", device=torch.device("cpu"))
        sampler = open_sampler("native", policy.models, policy.renderer)

    Args:
        section: replaces the settings of the run, which `read_run_settings` returns.
        fallback_template: used only if the model was not trained in a template and its tokenizer has none.
        max_length: the renderer's limit. The default is the model's context length.
        shares_weights: reuse the base weights of other loaded policies. The weights must then not be changed.

    Raises:
        ModelError: for a reward model, or anything else that cannot generate text.
    """
    require_policy(path)
    section = section or read_run_settings(path, device)
    saved = open_saved_model(path)
    folder = saved.folder
    tokenizer, template = load_recipe_tokenizer(section, (), "policy", saved)
    autocast = choose_autocast_dtype(section, device)
    adapter = None
    # Merging is faster, but it is exact only in float32.
    if folder and is_adapter(folder) and (section.quantize or choose_dtype(section, device, frozen=True).itemsize < 4):
        with suppress(ModelError):  # peft merges the kinds of adapter that Fairlead does not train.
            adapter = None if has_base_weights(folder) and not section.quantize else read_adapter_settings(folder)
    is_fully_trained = section.adapter is None and folder is not None and (folder.parent / "recipe.yaml").is_file()
    section = section.model_copy(update={"path": path, "adapter": adapter})
    base = load_base(
        section, tokenizer, template, seed=0, device=device, frozen=not is_fully_trained, shared=shares_weights
    )
    models = Models(base, ("policy",), adapter=adapter, autocast=autocast, frozen=True)
    max_length = max_length or get_max_positions(models.causal.config) or NO_LIMIT
    renderer = saved.create_renderer(tokenizer, fallback_template=fallback_template, max_length=max_length)
    return Policy(models, renderer, saved)


def require_policy(path: str, setting: str | None = None, *, hint: str = "pass a policy instead") -> None:
    """Raise ModelError for a reward model. ``setting`` is the name under which the user gave the path."""
    saved = open_saved_model(path)
    if saved.meta.get("role", "policy") != "policy" or count_labels(saved.origin):
        name = f"{setting}={path}" if setting else path
        raise ModelError(f"{name} is a reward model and cannot generate text", hint=hint)
