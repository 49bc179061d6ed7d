"""Derives `data.max_length` from the records and the model's context, for a generic recipe and for sampling."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fairlead.config import Recipe
from fairlead.config.automatic import replace_chosen
from fairlead.models.architecture import get_max_positions
from fairlead.run.inputs.rendering import build_renderer
from fairlead.run.memory.meta import model_config
from fairlead.types import Prompt, Text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SAMPLE_SIZE = 1000
COVERED_SHARE = 0.995
"""The share of the records that fit whole. The few longest would otherwise determine the memory of every run."""
LENGTH_MULTIPLE = 128
UNLIMITED = 2**30
AGENT_PROMPT_TOKENS = 1536
"""The rows do not show how long an agent's instructions and tools are, so its requests get at least this much room."""


def list_length_limits(
    recipe: Recipe,
    tokenizer: PreTrainedTokenizerBase,
    template: str,
    records: Sequence[Any],
    context_length: int | None,
    *,
    has_agent: bool = False,
) -> list[Recipe]:
    """Return the recipe with the limit that the records need, followed by ever lower ones in case memory is short.

    No limit is below the recipe's own. That would save nothing, and leave the response check less room.
    """
    if isinstance(records[0], Text):  # Plain text is split into rows, so none of it is lost.
        return [recipe]
    new_tokens = recipe.common.max_new_tokens or 0
    unlimited = build_renderer(_with_limit(recipe, UNLIMITED), tokenizer, template)
    indices = random.Random(0).sample(range(len(records)), min(SAMPLE_SIZE, len(records)))
    sample = [records[index] for index in sorted(indices)]
    if isinstance(sample[0], Prompt):
        lengths = [min(len(ids), unlimited.max_prompt_length) for ids in unlimited.prompt_ids(sample)]
    else:
        lengths = [tree.length for tree in unlimited.limited(sample)[0]] or [0]
    needed = sorted(lengths)[math.ceil(COVERED_SHARE * len(lengths)) - 1]
    needed = max(needed, AGENT_PROMPT_TOKENS) if has_agent else needed
    own_room = recipe.data.max_length - new_tokens
    if needed <= own_room:
        return [recipe]
    highest = min(context_length or UNLIMITED, unlimited.max_length) - new_tokens
    room = min(highest, math.ceil(needed / LENGTH_MULTIPLE) * LENGTH_MULTIPLE)
    limits: list[Recipe] = []
    while room > max(own_room, 0):
        limits.append(_with_limit(recipe, room + new_tokens))
        room = room * 3 // 4 // LENGTH_MULTIPLE * LENGTH_MULTIPLE
    return limits if limits and own_room < 1 else [*limits, recipe]


def fit_all_prompts(
    recipe: Recipe,
    tokenizer: PreTrainedTokenizerBase,
    template: str | None,
    prompts: Sequence[Prompt],
    context_length: int | None,
    *,
    has_agent: bool = False,
) -> Recipe:
    """Raise the limit until every prompt fits with its response, as far as the model's context allows.

    The context itself would be too high a limit, because vLLM needs the memory for a sequence of that length.
    """
    unlimited = build_renderer(_with_limit(recipe, UNLIMITED), tokenizer, template)
    chunks = (prompts[start : start + SAMPLE_SIZE] for start in range(0, len(prompts), SAMPLE_SIZE))
    longest = max(len(ids) for chunk in chunks for ids in unlimited.prompt_ids(chunk))
    longest = max(longest, AGENT_PROMPT_TOKENS) if has_agent else longest
    needed = min(longest, unlimited.max_prompt_length) + (recipe.common.max_new_tokens or 0)
    return _with_limit(recipe, max(recipe.data.max_length, min(needed, context_length or UNLIMITED)))


def extend_length_limit(trained: Recipe, new_tokens: int, model: str) -> int:
    """Return the length limit for sampling ``new_tokens`` from a finished run, whose weights are at ``model``.

    Responses that are longer than in training take no room from the prompts, as far as the model's context allows.
    """
    limit = trained.data.max_length
    wanted = limit + new_tokens - (trained.common.max_new_tokens or 0)
    if wanted <= limit:
        return limit
    return max(limit, min(wanted, get_max_positions(model_config(model)) or UNLIMITED))


def _with_limit(recipe: Recipe, length: int) -> Recipe:
    return replace_chosen(recipe, {"data.max_length": length})


def read_context_length(recipe: Recipe, loaded_model: Any = None) -> int | None:
    if loaded_model is not None:
        return get_max_positions(loaded_model.config)
    if recipe.model.scratch is not None:
        return recipe.model.scratch.context_length
    return get_max_positions(model_config(recipe.model.path or ""))
