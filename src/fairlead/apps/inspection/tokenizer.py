"""Loads the tokenizer and template that `fairlead inspect` renders records with. Importing this module loads torch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ModelError
from fairlead.models.loading.load import load_recipe_tokenizer, load_tokenizer
from fairlead.run.inputs.data_length import list_length_limits, read_context_length
from fairlead.run.inputs.rendering import choose_template
from fairlead.run.inputs.tokenizer import iter_tokenizer_texts
from fairlead.run.loading.build import build_renderer


def load_renderer(recipe: Recipe, records: Sequence[Any], *, derives_length: bool = False) -> Renderer:
    """Return the renderer for the recipe's model, or for `model.tokenizer` if the recipe has no model."""
    model = recipe.model
    if model.path or model.scratch:
        tokenizer, trained = load_recipe_tokenizer(model, iter_tokenizer_texts(records))
        if derives_length:
            template = choose_template(recipe, tokenizer, trained, records)
            with suppress(ModelError):  # The base of an adapter need not be on this machine.
                recipe = list_length_limits(recipe, tokenizer, template, records, read_context_length(recipe))[0]
        return build_renderer(recipe, tokenizer, trained, records)
    return build_renderer(recipe, load_tokenizer(model.tokenizer or ""), None, records)
