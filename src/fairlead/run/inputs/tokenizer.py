"""Loads the tokenizer of a run, or trains one for a model with random weights."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from fairlead.config import Recipe
from fairlead.data.filtering.filters import get_responses, get_turn_texts
from fairlead.errors import ConfigError, ModelError
from fairlead.models.architecture import is_encoder, require_supported
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.loading.reward_start import limit_encoder_length
from fairlead.models.loading.tokenizer import add_tokens, load_tokenizer
from fairlead.run.inputs.data import PythonInputs
from fairlead.types import PAIR_TEMPLATE, Record, Text

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

TOKENIZER_TEXTS = 200_000
"""The maximum number of records on which a new tokenizer is trained."""


def load_run_tokenizer(
    recipe: Recipe, inputs: PythonInputs, texts: Iterator[str], role: str
) -> tuple[PreTrainedTokenizerBase, str | None]:
    """Return the tokenizer, and the template that the model was trained with if that is known."""
    tokenizer = inputs.tokenizer
    template = None
    if inputs.model is None:
        if tokenizer is None:
            return load_recipe_tokenizer(recipe.model, texts, role)
        if recipe.model.scratch is None:
            saved, template = load_recipe_tokenizer(recipe.model, (), role)
            if template == PAIR_TEMPLATE:
                tokenizer.model_max_length = saved.model_max_length
    else:
        if tokenizer is None:
            tokenizer = load_saved_tokenizer(recipe.model.tokenizer, inputs.model)
        require_supported(inputs.model.config, "the given model", role)
        if is_encoder(inputs.model.config):
            limit_encoder_length(tokenizer, inputs.model.config)
            template = PAIR_TEMPLATE
    if tokenizer.pad_token_id is None:
        tokenizer.pad_token = tokenizer.eos_token
    add_tokens(tokenizer, recipe.model)
    return tokenizer, template


def load_saved_tokenizer(path: str | None, model: PreTrainedModel) -> Any:
    """Load the tokenizer at ``path``, or else the one in the folder or Hub repository that the model came from."""
    if path:
        return load_tokenizer(path)
    with suppress(ModelError):
        if model.name_or_path:
            return load_tokenizer(model.name_or_path)
    raise ConfigError("a loaded model was given without its tokenizer", hint="pass tokenizer=...")


def iter_tokenizer_texts(records: Sequence[Record]) -> Iterator[str]:
    """Yield the texts on which a new tokenizer is trained."""
    for record in islice(records, TOKENIZER_TEXTS):
        if not isinstance(record, Text):
            yield "\n\n".join(get_turn_texts(record.prompt))
        yield from get_responses(record)
