"""Tells whether a run may raise its length limits by itself, because the user has not set them."""

from __future__ import annotations

from fairlead.config.automatic import replace_chosen
from fairlead.config.resolve import ResolvedRecipe
from fairlead.config.schema import Recipe


def is_length_automatic(resolved: ResolvedRecipe) -> bool:
    return bool(resolved.recipe.auto) and not resolved.is_chosen("data.max_length")


def has_automatic_limit(resolved: ResolvedRecipe) -> bool:
    """Return whether a run samples responses, and the user has set neither their length nor that of a whole row."""
    is_chosen = resolved.is_chosen(f"{resolved.section}.max_new_tokens")
    return resolved.recipe.common.max_new_tokens is not None and is_length_automatic(resolved) and not is_chosen


def mark_automatic_limit(recipe: Recipe, resolved: ResolvedRecipe) -> Recipe:
    """Record an automatic `max_new_tokens` as such, because the stored recipe does not show who set a value."""
    if not has_automatic_limit(resolved):
        return recipe
    return replace_chosen(recipe, {f"{resolved.section}.max_new_tokens": recipe.common.max_new_tokens})
