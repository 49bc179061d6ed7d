"""Words a change of settings for the place where the user reads it: a command, a pipeline, a call or a TRL script."""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import yaml

from fairlead.config.files import parse_override, read_mapping
from fairlead.errors import FairleadError
from fairlead.results.diagnostics.runs import Row, Run, as_mapping, read_run
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.upgrade import upgrade_pipeline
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
SPLIT_SETTINGS = ("data.path", "data.eval_path")
"""All stages of `align` must get these, or one would train on the prompts that another holds out."""
DEFAULT_DIRECTORY = "runs"


def format_fix(fix: Mapping[str, Any]) -> list[str]:
    """Return the settings as `key=value` strings, which the command line and `fairlead.train` accept."""
    return [f"{key}={_format_value(value)}" for key, value in fix.items()]


def _format_value(value: Any) -> str:
    """Return the plainest text of one line that the command line reads back as the value."""
    options: dict[str, Any] = {"default_flow_style": True, "width": math.inf, "sort_keys": False, "allow_unicode": True}
    # Inside a list, a scalar is written without YAML's end-of-document marker.
    as_yaml = yaml.safe_dump([value], **options).strip()[1:-1]
    for text in (value, as_yaml) if isinstance(value, str) else (as_yaml,):
        with suppress(FairleadError):
            if text.isprintable() and parse_override(f"key={text}")[1] == value:
                return text
    return json.dumps(value, ensure_ascii=False)


def format_settings(fix: Mapping[str, Any]) -> str:
    """Return the settings as they are typed in a shell."""
    return system.join_command(format_fix(fix))


def find_free_name(path: Path) -> str:
    return next(name for number in itertools.count(2) if not (path.parent / (name := f"{path.name}-{number}")).exists())


def read_stored_pipeline(folder: Path) -> Row:
    """Return the pipeline that was run in a folder. It is empty if there is none."""
    with suppress(FairleadError):
        if (file := folder / "pipeline.yaml").is_file():
            return upgrade_pipeline(read_mapping(file)[0])
    return {}


def get_align_settings(pipeline: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the settings that the user gave to `align`. They are empty for a pipeline that was written by hand."""
    return as_mapping(as_mapping(pipeline.get("about")).get("settings"))


@dataclass(frozen=True, slots=True)
class Command:
    """A command that trains from the model which the user gave."""

    verb: Literal["train", "align", "pipeline"]
    folder: Path
    """The run or the pipeline that it repeats."""
    changes: Mapping[str, Any]
    kept: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The user's other settings, if the command reads no file that has them."""

    def list_arguments(self) -> list[str]:
        file = {"train": "recipe.yaml", "pipeline": "pipeline.yaml"}.get(self.verb)
        return [self.verb, *([str(self.folder / file)] if file else []), *format_fix({**self.kept, **self.changes})]

    def locate(self, **location: str) -> dict[str, str]:
        """Return the settings that give the new run this `name` and `directory`."""
        return location if self.verb == "pipeline" else {f"run.{key}": value for key, value in location.items()}

    def find_free_location(self) -> dict[str, str]:
        """Return the settings for a place next to the repeated run, without a directory that is the default anyway."""
        name = find_free_name(self.folder)
        parent = self.folder.parent
        stored = read_stored_pipeline(self.folder) if self.verb == "pipeline" else {}
        default = Path(str(stored.get("directory", DEFAULT_DIRECTORY)))
        if self.verb == "train" or default.resolve() == parent.resolve():  # A recipe has its directory.
            return self.locate(name=name)
        return self.locate(directory=str(parent), name=name)


@dataclass(frozen=True, slots=True)
class _Stage:
    """A training stage of the pipeline in ``home``."""

    home: Path
    pipeline: Row
    names: Sequence[str]
    """The name of the stage, after that of its repeat if it is in one."""

    @property
    def align_settings(self) -> Mapping[str, Any]:
        return get_align_settings(self.pipeline)

    def address(self, fix: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings under the keys that change this stage."""
        if not self.align_settings:
            prefix = "".join(f"stages.{name}." for name in self.names)
            return {f"{prefix}{key}": value for key, value in fix.items()}
        return {self._address_in_align(key): value for key, value in fix.items()}

    def _address_in_align(self, key: str) -> str:
        own_key = key if key.startswith(f"{self.names[0]}.") else f"{self.names[0]}.{key}"
        has_own_value = not self.align_settings.keys().isdisjoint((own_key, f"stages.{own_key}"))
        return key if key in SPLIT_SETTINGS and not has_own_value else own_key

    def repeat(self, fix: Mapping[str, Any]) -> Command:
        changes = self.address(fix)
        if not self.align_settings:
            return Command("pipeline", self.home, changes)

        # With a reward of the user's, `align` plans no other stages, and refuses the settings of those.
        unplanned: set[str] = set()
        if f"{self.names[0]}.reward" in fix:
            unplanned = self.pipeline["stages"].keys() - self.names
            unplanned -= {"sft"} if self.align_settings.get("sft") is True else set()
        dropped = ("run.", *(f"{name}." for name in unplanned))

        def is_kept(key: str) -> bool:
            return key != "run" and key not in changes and not key.startswith(dropped)

        kept = {key: value for key, value in self.align_settings.items() if is_kept(key.removeprefix("stages."))}
        return Command("align", self.home, changes, kept)


def _find_stage(folder: Path) -> _Stage | None:
    """Return the stage that has trained the model in a folder, which may also be its `best/` or its pipeline's."""
    if (folder / "pipeline.yaml").is_file():
        run = read_run(folder)
        # Until a result is stored, the folder has only the recipe. `align` names each stage after its algorithm.
        folder = folder / run.algorithm if run.trained_in == folder else run.trained_in
    elif folder == RunDirectory(folder.parent).best and not (folder.parent / "pipeline.yaml").is_file():
        folder = folder.parent

    places = [(folder.parent, [folder.name])]
    if folder.parent.name.isdecimal():  # A repeated stage is in REPEAT/ROUND/STAGE.
        places.append((folder.parent.parent.parent, [folder.parent.parent.name, folder.name]))
    for home, names in places:
        spec = pipeline = read_stored_pipeline(home)
        for name in names:
            spec = as_mapping(as_mapping(spec.get("stages")).get(name))
        if "train" in spec:
            return _Stage(home, pipeline, names)
    return None


@dataclass(frozen=True, slots=True)
class Caller:
    """The way in which the run in ``folder`` was started. A pipeline's folder stands for the stage that it delivers."""

    folder: Path
    is_trl_script: bool = False

    @classmethod
    def of(cls, run: Run) -> Caller:
        return cls(run.trained_in, run.manifest.get("caller") == "trl")

    def format_change(self, fix: Mapping[str, Any], *, is_shared: bool = False) -> str:
        """Return what the user adds to their command or configuration, to train again with the ``fix``.

        With ``is_shared``, it applies to all stages of `align`.
        """
        if self.is_trl_script:
            return format_for_trl(fix)
        if (stage := _find_stage(self.folder)) is None:
            return format_settings({**fix, "run.name": find_free_name(self.folder)})
        if not stage.align_settings:
            return format_settings(stage.address(fix))
        # `align` never replaces a trained stage.
        return format_settings({**(fix if is_shared else stage.address(fix)), "run.name": find_free_name(stage.home)})

    def repeat(self, fix: Mapping[str, Any]) -> Command:
        """Return the command that trains again with the ``fix``.

        For a stage, that is its whole pipeline. The stage alone would be compared with an earlier stage's model, which
        may be damaged, and not with the model that the user gave.
        """
        stage = _find_stage(self.folder)
        return Command("train", self.folder, fix) if stage is None else stage.repeat(fix)


def format_for_trl(fix: Mapping[str, Any]) -> str:
    """A setting that TRL has no field for goes into `fairlead_settings`."""
    arguments: list[str] = []
    others: dict[str, Any] = {}
    has_new_limit = any(key.endswith(".max_new_tokens") for key in fix)
    for key, value in fix.items():
        if key == "data.max_length" and has_new_limit:  # TRL's online trainers have no such limit.
            continue
        section, _, name = key.partition(".")
        trl_field = TRL_FIELDS.get(key) if section in ("data", "optim", "train") else TRL_ALGORITHM_FIELDS.get(name)
        is_placeholder = isinstance(value, str) and value.partition(".")[0].isupper()
        if argument := TRL_ARGUMENTS.get(f"{key}={value}") or TRL_ARGUMENTS.get(f"{name}={value}"):
            arguments.append(argument)
        elif trl_field and (is_placeholder or isinstance(value, int | float)):
            arguments.append(f"{trl_field}={str(value).removesuffix('.jsonl')}")
        else:
            others[key] = value
    return ", ".join([*arguments, *([f"fairlead_settings={others}"] if others else [])])
