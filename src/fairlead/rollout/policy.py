"""Loads a policy for inference. Every command that samples from a saved model, or scores text with it, uses this."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch

from fairlead.config import ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ModelError
from fairlead.models.architecture import get_max_positions
from fairlead.models.loading.folders import is_adapter, resolve_folder
from fairlead.models.loading.inference import read_run_settings
from fairlead.models.loading.load import load_base, load_recipe_tokenizer, read_meta
from fairlead.models.loading.reward_start import count_labels
from fairlead.models.lora.saved import has_base_weights, read_adapter_settings
from fairlead.models.precision import choose_autocast_dtype, choose_dtype
from fairlead.models.roles import Models
from fairlead.models.saving.save import SAMPLING
from fairlead.types import Sampling

NO_LIMIT = 2**20
"""The context length of a model that has no limit on its positions."""
SMALLEST_DIVISOR = 1e-5
"""A lower temperature or top-p means greedy decoding. Computing with it could overflow."""


@dataclass(frozen=True, slots=True)
class Policy:
    models: Models
    renderer: Renderer
    """Renders prompts in the model's own template."""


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
    folder = resolve_folder(path)
    tokenizer, template = load_recipe_tokenizer(section, (), "policy")
    template = template or ("chat" if tokenizer.chat_template else fallback_template)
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
    return Policy(models, Renderer(tokenizer, template=template, max_length=max_length))


def choose_sampling(models: Models, given: Mapping[str, Any], max_new_tokens: int) -> Sampling:
    """Return the sampling settings for a user's prompt. ``given`` overrides the model's generation config, which
    overrides the defaults.
    """
    config = getattr(models.causal, "generation_config", None)
    settings: dict[str, Any] = SAMPLING | {"top_k": 0}
    from_model = {name: getattr(config, name, None) for name in settings} if getattr(config, "do_sample", None) else {}
    for source in (from_model, given):
        settings |= {name: source[name] for name in settings if source.get(name) is not None}

    if min(settings["temperature"], settings["top_p"]) < SMALLEST_DIVISOR:
        return Sampling(max_new_tokens, top_k=1)
    top_k = max(0, int(settings["top_k"]))
    return Sampling(max_new_tokens, float(settings["temperature"]), top_k, float(settings["top_p"]))


def require_policy(path: str, setting: str | None = None) -> None:
    """Raise ModelError for a reward model. ``setting`` is the name under which the user gave the path."""
    folder = resolve_folder(path)
    if read_meta(folder).get("role", "policy") != "policy" or count_labels(str(folder or path)):
        name = f"{setting}={path}" if setting else path
        raise ModelError(f"{name} is a reward model and cannot generate text", hint="pass a policy instead")
