"""Loads the model that a run starts from, and works around an end token that the model was never trained on."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from fairlead.algorithms.settings.reward import Settings as RewardSettings
from fairlead.config import ModelSection, QuantizeSection, Recipe
from fairlead.data.rendering.render import END_TOKEN_KEY, Renderer
from fairlead.errors import ModelError
from fairlead.models.architecture import convert_model, find_score_head, get_lm_head, is_encoder
from fairlead.models.fast.device_checks import check_float16
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.heads import build_label_config
from fairlead.models.loading.load import Base, prepare
from fairlead.models.loading.streaming import ShardTarget, stream_layers
from fairlead.models.precision import tries_float16
from fairlead.models.start import load_base
from fairlead.utils import devices
from fairlead.utils.devices import pick_device
from fairlead.utils.messages import WarningText

if TYPE_CHECKING:
    from transformers import PreTrainedModel

SAME_ROW = 0.03
"""Rows of the output head count as equal if their distance is below this share of the median distance."""


def choose_device(section: ModelSection, manifest: Mapping[str, Any]) -> torch.device:
    """Resolve `model.device`. On a Mac, `auto` stays on the CPU for float64 and for a run that began there."""
    device = pick_device(section.device)
    needs_cpu = section.dtype == "float64" or manifest.get("hardware", {}).get("device") == "cpu"
    return devices.get_float64_device(device) if section.device == "auto" and needs_cpu else device


def load_start(
    recipe: Recipe,
    model: PreTrainedModel | None,
    renderer: Renderer,
    role: str,
    paths: FastPaths,
    device: torch.device,
    *,
    in_shards: bool,
    text_only: bool,
) -> Base:
    """Load `model.path`, or prepare the ``model`` object if there is one."""
    section = recipe.model
    tokenizer = renderer.tokenizer
    template = renderer.template
    heads = recipe.settings.reward_heads if isinstance(recipe.settings, RewardSettings) else None
    if model is None:
        return load_base(
            section,
            tokenizer,
            template,
            seed=recipe.seed,
            device=device,
            in_shards=in_shards,
            role=role,
            reward_heads=heads,
            fast_paths=paths,
            text_only=text_only,
        )
    is_classifier = type(model).__name__.endswith("SequenceClassification")
    num_labels = build_label_config(heads)["num_labels"]
    if is_classifier and role != "reward":
        raise ModelError(
            "the given model is a sequence classifier and cannot generate text",
            hint="load it with AutoModelForCausalLM, or pass it as reward=",
        )
    if (is_classifier or is_encoder(model.config)) and not (is_classifier and model.config.num_labels == num_labels):
        raise ModelError(
            f"the given {type(model).__name__} does not have a classification head with {num_labels} outputs",
            hint=f"load it with AutoModelForSequenceClassification and num_labels={num_labels}, or give its path",
        )
    place = ShardTarget(device, model.dtype) if in_shards else None
    if tries_float16(section, device):
        checked = model if in_shards else convert_model(model, device)
        with stream_layers(checked, None if is_encoder(model.config) else place):
            paths.check("float16", partial(check_float16, checked, tokenizer))
    base = prepare(
        model,
        tokenizer,
        template,
        device,
        added=section.add_tokens,
        seed=recipe.seed,
        way=section.attention,
        kernel=section.kernels,
        place=place,
        fast_paths=paths,
    )
    base = replace(base, quantize=QuantizeSection.from_checkpoint(model.config.to_dict().get("quantization_config")))
    if section.quantize is not None and base.quantize is None:
        warning = "warning: model.quantize has no effect on a loaded model; pass its path, or load it quantised"
        base = replace(base, notes=(*base.notes, WarningText(warning)))
    head = find_score_head(model)
    return base if head is None else replace(base, score=head.requires_grad_(False).weight)


@torch.no_grad()
def is_untrained(model: PreTrainedModel, token: int) -> bool:
    """Return whether the token's row of the output head equals other rows, as those of unused tokens do.

    No hidden state can then make this token more likely than those, so training the layers below cannot teach it.
    """
    weight = get_lm_head(model).weight
    if not weight.is_floating_point() or token >= len(weight):
        return False
    columns = weight[:, :: max(1, weight.shape[1] // 64)].float()
    distances = (columns - columns[token]).norm(dim=1)
    return int((distances < SAME_ROW * distances.median()).sum()) > 2


def handle_untrained_end(recipe: Recipe, base: Base, renderer: Renderer) -> tuple[Recipe, tuple[str, ...]]:
    """Make sure that an adapter can learn to stop. Return the recipe to build the roles from, and notes.

    Responses end with the tokenizer's end-of-sequence token if that one is trained. This costs nothing, and the
    tokenizer stores the choice for later stages. Otherwise the output head is trained too.
    """
    adapter = recipe.model.adapter
    model = base.model
    tokenizer = renderer.tokenizer
    if adapter is None or base.start is not None or not is_untrained(model, renderer.eos):
        return recipe, ()
    head = next(name for name, module in model.named_modules() if module is model.get_output_embeddings())
    if head in adapter.modules_to_save or head in adapter.target_modules:
        return recipe, ()
    problem = f"the end token {tokenizer.convert_ids_to_tokens(renderer.eos)} is untrained, and LoRA cannot learn it"
    if tokenizer.eos_token_id is not None and not is_untrained(model, tokenizer.eos_token_id):
        tokenizer.init_kwargs[END_TOKEN_KEY] = tokenizer.eos_token
        remedy = f"responses end with {tokenizer.eos_token} instead (or set model.adapter.modules_to_save=[{head}])"
        return recipe, (f"{problem}: {remedy}",)
    adapter = adapter.model_copy(update={"modules_to_save": (*adapter.modules_to_save, head)})
    recipe = recipe.model_copy(update={"model": recipe.model.model_copy(update={"adapter": adapter})})
    return recipe, (f"{problem}: {head} is trained too, which needs more memory than the forecast",)
