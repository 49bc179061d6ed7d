"""Reads the settings of a generation_config.json that decide how the next token is chosen."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

from fairlead.errors import ModelError
from fairlead.types import Sampling

SMALLEST_DIVISOR = 1e-5
"""A lower temperature or top-p means greedy decoding. Computing with it could overflow."""
RANGES = {
    "temperature": (0, math.inf),
    "top_k": (-1, math.inf),
    "top_p": (0, 1),
    "min_p": (0, 1),
    "repetition_penalty": (SMALLEST_DIVISOR, math.inf),
}
TRANSFORMERS_ONLY: dict[str, object] = {
    **dict.fromkeys(("num_beams", "typical_p", "guidance_scale", "encoder_repetition_penalty"), 1),
    **dict.fromkeys(("no_repeat_ngram_size", "encoder_no_repeat_ngram_size", "min_length", "min_new_tokens"), 0),
    **dict.fromkeys(("epsilon_cutoff", "eta_cutoff", "penalty_alpha"), 0),
    **dict.fromkeys(("top_h", "dola_layers", "exponential_decay_length_penalty", "watermarking_config")),
    **dict.fromkeys(("bad_words_ids", "suppress_tokens", "begin_suppress_tokens", "sequence_bias", "stop_strings")),
    **dict.fromkeys(("forced_bos_token_id", "forced_eos_token_id")),
}
"""The other settings that change a response in transformers, each with the value at which it has no effect."""
GGUF_KEYS = {
    "temperature": "general.sampling.temp",
    "top_k": "general.sampling.top_k",
    "top_p": "general.sampling.top_p",
    "min_p": "general.sampling.min_p",
    "repetition_penalty": "general.sampling.penalty_repeat",
}
"""The key of each setting in a GGUF file."""


@dataclass(frozen=True, slots=True)
class GenerationSettings:
    """How a model responds unless a request says otherwise. The defaults are greedy decoding, as in transformers."""

    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    max_new_tokens: int | None = None
    differences: tuple[str, ...] = ()
    """A line for each way in which these settings differ from what transformers does with the generation config."""

    @classmethod
    def from_config(cls, config: Mapping[str, Any], model: str) -> Self:
        """Read the contents of the generation_config.json of ``model``. Raises ModelError for an invalid value."""
        for name, (lowest, highest) in RANGES.items():
            value = config.get(name)
            if value is not None and not (isinstance(value, int | float) and lowest <= value <= highest):
                raise ModelError(
                    f"the generation config of {model} has {name}={value!r}, which is not a number from {lowest} to "
                    f"{highest}",
                    hint="correct it in generation_config.json",
                )

        differences = list[str]()
        unused = [name for name, neutral in TRANSFORMERS_ONLY.items() if config.get(name) not in (None, neutral, [])]
        if unused:
            values = ", ".join(f"{name}={config[name]}" for name in unused)
            differences.append(f"the generation config's {values} is not applied outside transformers")

        # Whoever sets a temperature wants sampling, and gets it from vLLM.
        implies_sampling = config.get("do_sample") is None and config.get("temperature") not in (None, 0, 1)
        if implies_sampling:
            differences.append(
                f"the generation config's temperature={config['temperature']} is applied, although transformers "
                "ignores it without do_sample"
            )

        settings = cls(1.0, max_new_tokens=config.get("max_new_tokens"), differences=tuple(differences))
        settings = settings.override(config)
        if config.get("do_sample") or implies_sampling:
            return settings
        return replace(settings, temperature=0.0)

    def override(self, given: Mapping[str, Any]) -> Self:
        """Return these settings with the values of a request. Other keys of ``given`` are ignored."""
        values: dict[str, Any] = {name: float(given[name]) for name in RANGES if given.get(name) is not None}
        if "top_k" in values:
            values["top_k"] = max(0, int(values["top_k"]))
        return replace(self, **values)

    @property
    def is_greedy(self) -> bool:
        return min(self.temperature, self.top_p) < SMALLEST_DIVISOR or self.top_k == 1

    def as_sampling(self, max_new_tokens: int) -> Sampling:
        if self.is_greedy:
            return Sampling(max_new_tokens, top_k=1)
        return Sampling(max_new_tokens, self.temperature, self.top_k, self.top_p)
