"""Loads the tokenizer and template that `fairlead inspect` renders records with. Importing this module loads torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.models.loading.load import load_recipe_tokenizer, load_tokenizer
from fairlead.run.build import build_renderer
from fairlead.run.tokenizer import iter_tokenizer_texts


def load_renderer(recipe: Recipe, records: Sequence[Any]) -> Renderer:
    """Return the renderer for the recipe's model, or for `model.tokenizer` if the recipe has no model."""
    model = recipe.model
    if model.path or model.scratch:
        return build_renderer(recipe, *load_recipe_tokenizer(model, iter_tokenizer_texts(records)), records)
    return build_renderer(recipe, load_tokenizer(model.tokenizer or ""), None, records)
