"""Convert the configurations of other toolkits to recipes, and report the settings that cannot be converted."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fairlead.apps.migration.axolotl import import_axolotl
from fairlead.apps.migration.draft import Imported
from fairlead.apps.migration.llama_factory import import_llama_factory
from fairlead.apps.migration.read import read_configuration
from fairlead.apps.migration.recognise import check_known, check_toolkit
from fairlead.apps.migration.trl import import_trl
from fairlead.apps.migration.trlx import import_trlx
from fairlead.config.files import suggest
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve


@dataclass(frozen=True, slots=True)
class SourceConfig:
    """A parsed configuration file and the options of the import."""

    settings: Mapping[str, Any]
    path: Path
    trainer: str | None
    script: str


TOOLKITS: dict[str, Callable[[SourceConfig], Imported]] = {
    "trl": lambda config: import_trl(config.settings, config.path.name, trainer=config.trainer, script=config.script),
    "axolotl": lambda config: import_axolotl(config.settings, config.path.name),
    "llama-factory": lambda config: import_llama_factory(config.settings, config.path.name, config.path.parent),
    "trlx": lambda config: import_trlx(config.settings, config.path.name),
}


def import_config(toolkit: str, file: str | Path, trainer: str | None = None) -> Imported:
    """Convert a configuration file of ``toolkit``, a key of TOOLKITS, to a recipe.

    ``file`` contains YAML, JSON or a command line. ``trainer`` names the TRL trainer if the file does not identify
    it. Raises ConfigError if the file is not a configuration of that toolkit, if Fairlead does not support its
    method, or if the resulting recipe is invalid.
    """
    if toolkit not in TOOLKITS:
        raise ConfigError(f"cannot import configurations of {toolkit!r}", hint=suggest(toolkit, TOOLKITS))
    if trainer is not None and toolkit != "trl":
        raise ConfigError(f"--trainer applies only to trl, not to {toolkit}", "remove the option")

    path = Path(file)
    settings, script = read_configuration(path)
    check_toolkit(toolkit, settings, path)

    imported = TOOLKITS[toolkit](SourceConfig(settings, path, trainer, script))
    check_known(toolkit, settings, imported, path)
    resolve(imported.recipe)  # This raises ConfigError if the recipe is invalid.
    return imported
