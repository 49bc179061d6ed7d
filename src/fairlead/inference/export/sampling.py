"""Names a model's generation settings as llama.cpp and Ollama do."""

from __future__ import annotations

from typing import NamedTuple

from fairlead.models.loading.generation import GGUF_KEYS
from fairlead.models.loading.saved_model import SavedModel


class SamplingSetting(NamedTuple):
    gguf: str
    ollama: str
    value: float


def list_sampling_settings(model: SavedModel) -> list[SamplingSetting]:
    """Return all settings, also those without an effect, because both programs have other defaults for them."""
    generation = model.generation
    settings = [
        SamplingSetting(key, name.replace("repetition", "repeat"), getattr(generation, name))
        for name, key in GGUF_KEYS.items()
    ]
    if generation.repetition_penalty != 1:  # transformers penalises all earlier tokens, and llama.cpp the last 64.
        context_length = model.config.get_text_config().max_position_embeddings
        settings.append(SamplingSetting("general.sampling.penalty_last_n", "repeat_last_n", context_length))
    return settings
