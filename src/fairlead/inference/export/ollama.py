"""Writes an Ollama Modelfile with the model's chat template, end tokens and generation settings."""

from __future__ import annotations

from dataclasses import dataclass

from fairlead.inference.export.go_template import translate_template
from fairlead.inference.export.sampling import list_sampling_settings
from fairlead.models.loading.saved_model import SavedModel


@dataclass(frozen=True, slots=True)
class Modelfile:
    text: str
    changes: tuple[str, ...]
    """A line for each way in which Ollama prompts the model differently."""


def build_modelfile(model: SavedModel, file: str) -> Modelfile:
    """Return the Modelfile of a model whose GGUF file is named ``file``.

    Raises ModelError if the chat template cannot be translated, for example because it drops earlier turns.
    """
    lines = [f"FROM ./{file}"]
    template = translate_template(model.tokenizer) if model.tokenizer.chat_template else None
    if template is not None:
        lines.append(f'TEMPLATE """{template.text}"""')
        lines += [f"PARSER {template.parser}"] if template.parser else []

    # A Modelfile has no escapes, so each token is written as it is.
    lines += [f'PARAMETER stop "{token}"' for token in model.tokenizer.convert_ids_to_tokens(list(model.ends))]
    lines += [f"PARAMETER {setting.ollama} {setting.value}" for setting in list_sampling_settings(model)]
    return Modelfile("\n".join(lines) + "\n", template.changes if template else ())
