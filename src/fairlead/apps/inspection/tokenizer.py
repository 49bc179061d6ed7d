"""Loads the tokenizer and template that `fairlead inspect` renders records with. Importing this module loads torch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ModelError
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.run.inputs.data_length import list_length_limits, read_context_length
from fairlead.run.inputs.rendering import build_renderer, choose_template, restore_rendered_prompts
from fairlead.run.inputs.tokenizer import iter_tokenizer_texts


def load_renderer(
    recipe: Recipe, records: Sequence[Any], *, derives_length: bool = False
) -> tuple[Renderer, Sequence[Any]]:
    """Return the renderer for the recipe's model or `model.tokenizer`, and the records as a run would render them."""
    model = recipe.model
    has_model = bool(model.path or model.scratch)
    if has_model:
        tokenizer, trained = load_recipe_tokenizer(model, iter_tokenizer_texts(records))
    else:
        tokenizer, trained = load_tokenizer(model.tokenizer or ""), None

    records = restore_rendered_prompts(recipe, tokenizer, records)
    if has_model and derives_length:
        template = choose_template(recipe, tokenizer, trained, records)
        with suppress(ModelError):  # The base of an adapter need not be on this machine.
            recipe = list_length_limits(recipe, tokenizer, template, records, read_context_length(recipe))[0]
    return build_renderer(recipe, tokenizer, trained, records), records
