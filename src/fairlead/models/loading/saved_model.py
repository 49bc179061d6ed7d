"""Opens a path as a model: its weights, tokenizer, template, end tokens, generation settings and fingerprint."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from fairlead.data.rendering.chat_template import ChatTemplate
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.templates import TEMPLATES
from fairlead.errors import DataError, ModelError
from fairlead.models.loading.fingerprint import fingerprint_model
from fairlead.models.loading.folders import list_chain, resolve_folder
from fairlead.models.loading.generation import GenerationSettings
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.pretrained import read_config
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_model_name, get_run_folder
from fairlead.types import Message, Tools

NO_LIMIT = 2**20
"""The context length of a model that has no limit on its positions."""
GENERATION_CONFIG = "generation_config.json"


def open_saved_model(path: str | os.PathLike[str]) -> SavedModel:
    """Open a run, a model or adapter folder, a GGUF file or a Hub ID. Raises ModelError if the path has no model.

        model = open_saved_model("runs/dpo")
        print(model.chain, model.ends, model.generation.temperature, model.fingerprint)

    Every command gets these values from here, so a model responds in the same way in all of them.
    """
    folder = resolve_folder(os.fspath(path))
    return SavedModel(os.fspath(path), folder, read_meta(folder))


@dataclass(frozen=True)
class SavedModel:
    """All that decides the outputs of a saved model. Each part is read when it is first used, and no weights are."""

    path: str
    folder: Path | None
    """The folder of the model or its last adapter, or None for a Hub ID."""
    meta: Mapping[str, Any]
    """The contents of fairlead.json, which only a model that Fairlead trained has."""

    # --- Weights ---

    @property
    def name(self) -> str:
        return get_model_name(get_run_folder(Path(self.path)))

    @property
    def origin(self) -> str:
        """The folder or Hub ID to pass to transformers or peft."""
        return str(self.folder or self.path)

    @property
    def run(self) -> Path | None:
        """The directory of the run that saved the model, if it is in one."""
        return self.folder.parent if self.folder and get_run_folder(self.folder) != self.folder else None

    @cached_property
    def chain(self) -> tuple[str, ...]:
        """The model's own folder or Hub ID, followed by its bases. The last one has full weights."""
        return tuple(list_chain(self.origin))

    @cached_property
    def config(self) -> Any:
        """The transformers configuration of the full weights."""
        return read_config(self.chain[-1])

    @cached_property
    def fingerprint(self) -> str:
        return fingerprint_model(self.origin)

    # --- Prompts ---

    @cached_property
    def tokenizer(self) -> Any:
        return load_tokenizer(self.origin)

    @property
    def template(self) -> str | None:
        """The name of the template that Fairlead trained the model with."""
        return self.meta.get("template")

    @cached_property
    def tools(self) -> Tools:
        """The tools that the run gave to every prompt without its own."""
        if self.run is None:
            return tuple(self.meta.get("tools", ()))
        data = RunDirectory(self.run).read_recipe().get("data") or {}
        return tuple((data.get("chat_template_kwargs") or {}).get("tools") or ())

    @cached_property
    def renderer(self) -> Renderer:
        return self.create_renderer(self.tokenizer)

    def create_renderer(
        self, tokenizer: Any, *, fallback_template: str = "plain", max_length: int = NO_LIMIT, **options: Any
    ) -> Renderer:
        """Return a renderer that has the model's template and stops at its end tokens.

        ``fallback_template`` is used if neither the model nor ``tokenizer`` has one. ``options`` are those of
        `Renderer`.
        """
        template = self.template or ("chat" if tokenizer.chat_template else fallback_template)
        arguments = {"tools": self.tools} | options.pop("chat_template_kwargs", {})
        renderer = Renderer(
            tokenizer, template=template, max_length=max_length, chat_template_kwargs=arguments, **options
        )
        return renderer.stopping_at(self.configured_ends)

    def compare_templates(self) -> str | None:
        """Return a notice if other programs, which use the tokenizer's chat template, prompt the model differently."""
        if self.template not in TEMPLATES or not self.tokenizer.chat_template:
            return None
        question = (Message(role="user", content="Why?"),)
        with suppress(DataError):
            own = self.renderer.prompt_text(question)
            theirs = ChatTemplate(self.tokenizer, {}).render(question, (), opens=True)
            if theirs.removeprefix(self.tokenizer.bos_token or "") == own:
                return None
        return f"the tokenizer's chat template is used, but the model was trained with the template {self.template}"

    # --- Responses ---

    @cached_property
    def generation_config(self) -> Mapping[str, Any]:
        """The contents of the first generation_config.json in the chain, or else what config.json implies."""
        from transformers import GenerationConfig

        for origin in self.chain:
            if (content := _read_json(origin, GENERATION_CONFIG)) is not None:
                return content
        return GenerationConfig.from_model_config(self.config).to_diff_dict()

    @cached_property
    def generation(self) -> GenerationSettings:
        return GenerationSettings.from_config(self.generation_config, self.path)

    @property
    def configured_ends(self) -> tuple[int, ...]:
        """The tokens at which transformers stops."""
        ends = self.generation_config.get("eos_token_id")
        return (ends,) if isinstance(ends, int) else tuple(ends or ())

    @cached_property
    def ends(self) -> tuple[int, ...]:
        """The tokens that end a response: those of the template, the tokenizer and the generation config."""
        with suppress(DataError):  # A model without any end token can still be merged.
            return self.renderer.ends
        return self.configured_ends

    @property
    def unconfigured_ends(self) -> list[str]:
        """The end tokens that only the tokenizer or the template names."""
        return self.tokenizer.convert_ids_to_tokens([end for end in self.ends if end not in self.configured_ends])

    def complete_generation_config(self) -> dict[str, Any]:
        """Return the generation config with which transformers stops at all of the model's end tokens."""
        ends = {"eos_token_id": list(dict.fromkeys((*self.ends, *self.configured_ends)))}
        return {**self.generation_config, **(ends if self.unconfigured_ends else {})}


def _read_json(origin: str, name: str) -> dict[str, Any] | None:
    """Return the contents of a file in a folder or a Hub repository, or None if there is no such file."""
    from transformers.utils.hub import cached_file

    try:
        file = Path(cached_file(origin, name) or "")
        return dict(json.loads(file.read_text("utf-8")))
    except OSError:
        return None
    except (ValueError, TypeError) as error:
        raise ModelError(f"{name} of {origin} is damaged: {error}", hint="correct it, or remove it") from error
