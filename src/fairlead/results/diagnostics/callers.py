"""Words a change of settings for the place where the user reads it: a command, a pipeline, a call or a TRL script."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from fairlead.config.files import read_mapping
from fairlead.errors import FairleadError
from fairlead.results.diagnostics.runs import Run
from fairlead.utils import system

TRL_FIELDS = {
    "data.path": "train_dataset",
    "data.eval_path": "eval_dataset",
    "data.max_length": "max_length",
    "optim.learning_rate": "learning_rate",
    "train.steps": "max_steps",
}
TRL_ALGORITHM_FIELDS = {
    "beta": "beta",
    "kl_coef": "beta",
    "max_new_tokens": "max_completion_length",
    "num_samples": "num_generations",
    "reward": "reward_funcs",
    "temperature": "temperature",
}
TRL_ARGUMENTS = {
    "model.adapter=lora": 'peft_config=LoraConfig(target_modules="all-linear")',
    "optim.name=adamw-8bit": 'optim="adamw_8bit"',
    "engine=native": "use_vllm=False",
}
"""The changes that TRL expresses with other values."""


def format_fix(fix: Mapping[str, Any]) -> list[str]:
    """Return the settings as `key=value` strings, which the command line and `fairlead.train` accept."""
    options: dict[str, Any] = {"default_flow_style": True, "width": math.inf, "sort_keys": False, "allow_unicode": True}
    # Inside a list, a scalar is written without YAML's end-of-document marker.
    return [f"{key}={yaml.safe_dump([value], **options).strip()[1:-1]}" for key, value in fix.items()]


def format_settings(fix: Mapping[str, Any]) -> str:
    """Return the settings as they are typed in a shell."""
    return system.join_command(format_fix(fix))


def find_free_name(path: Path) -> str:
    return next(name for number in itertools.count(2) if not (path.parent / (name := f"{path.name}-{number}")).exists())


@dataclass(frozen=True, slots=True)
class Caller:
    """The way in which the run in ``folder`` was started."""

    folder: Path
    is_trl_script: bool = False

    @classmethod
    def of(cls, run: Run) -> Caller:
        return cls(run.path, run.manifest.get("caller") == "trl")

    def format_change(self, fix: Mapping[str, Any], *, is_shared: bool = False) -> str:
        """Return what the user adds to their command or configuration, to train again with the ``fix``.

        With ``is_shared``, it applies to all stages of `align`.
        """
        if self.is_trl_script:
            return format_for_trl(fix)

        stage = self.folder.name
        match self._read_pipeline():
            case None:
                return format_settings({**fix, "run.name": find_free_name(self.folder)})
            case {"about": _}:  # It is a plan of `align`, which never replaces a trained stage.
                settings = {key if key.startswith(f"{stage}.") else f"{stage}.{key}": fix[key] for key in fix}
                return format_settings(
                    {**(fix if is_shared else settings), "run.name": find_free_name(self.folder.parent)}
                )
            case _:
                return format_settings({f"stages.{stage}.{key}": value for key, value in fix.items()})

    def _read_pipeline(self) -> dict[str, Any] | None:
        """Return the pipeline of which the run is a stage."""
        file = self.folder.parent / "pipeline.yaml"
        with suppress(FairleadError):
            if file.is_file() and self.folder.name in (pipeline := read_mapping(file)[0]).get("stages", ()):
                return pipeline
        return None


def format_for_trl(fix: Mapping[str, Any]) -> str:
    """A setting that TRL has no field for goes into `fairlead_settings`."""
    arguments: list[str] = []
    others: dict[str, Any] = {}
    has_new_limit = any(key.endswith(".max_new_tokens") for key in fix)
    for key, value in fix.items():
        if key == "data.max_length" and has_new_limit:  # TRL's online trainers have no such limit.
            continue
        section, _, name = key.partition(".")
        field = TRL_FIELDS.get(key) if section in ("data", "optim", "train") else TRL_ALGORITHM_FIELDS.get(name)
        is_placeholder = isinstance(value, str) and value.partition(".")[0].isupper()
        if argument := TRL_ARGUMENTS.get(f"{key}={value}") or TRL_ARGUMENTS.get(f"{name}={value}"):
            arguments.append(argument)
        elif field and (is_placeholder or isinstance(value, int | float)):
            arguments.append(f"{field}={str(value).removesuffix('.jsonl')}")
        else:
            others[key] = value
    return ", ".join([*arguments, *([f"fairlead_settings={others}"] if others else [])])
