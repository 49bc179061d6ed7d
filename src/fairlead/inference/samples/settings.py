"""Parses the settings of the commands that work on files: their own settings, and the recipe settings that apply."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fairlead.config import Recipe, Section
from fairlead.config.files import parse_override, suggest
from fairlead.config.resolve import load_recipe
from fairlead.errors import ConfigError
from fairlead.utils.files import refuse_overwrite

Settings = Sequence[str] | Mapping[str, Any]
"""A list of `key=value` strings, or a mapping from dotted keys to values."""


def parse_command_settings(
    verb: str, settings: Settings, own: type[Section], others: Sequence[str] = (), start: Mapping[str, Any] = {}
) -> Recipe:
    """Return the recipe ``start`` with ``settings`` applied. The fields of ``own`` become the recipe's ``settings``.

    ``verb`` is the command's name. Raises ConfigError for a key that is neither a field of ``own`` nor in
    ``others``.
    """
    pairs = settings.items() if isinstance(settings, Mapping) else map(parse_override, settings)
    overrides: dict[str, Any] = {}
    for key, value in pairs:
        is_own = key.split(".")[0] in own.model_fields
        if not is_own and not any(key == other or key.startswith(f"{other}.") for other in others):
            raise ConfigError(f"{key} is not a setting of {verb}", hint=suggest(key, [*own.model_fields, *others]))
        overrides[f"{verb}.{key}" if is_own else key] = value
    return load_recipe({"algorithm": verb, **start}, overrides, settings_of=lambda _: (verb, own)).recipe


def require_jsonl(out: str | Path | None) -> None:
    """Raise ConfigError unless ``out`` is None or the name of a new JSON Lines file."""
    if out is None:
        return
    if Path(out).is_dir() or Path(out).suffix not in (".jsonl", ".ndjson"):
        problem = "is a folder" if Path(out).is_dir() else "does not end in .jsonl"
        raise ConfigError(f"{out} {problem}", hint="the output is JSON Lines, so name it FILE.jsonl")
    refuse_overwrite(Path(out))
