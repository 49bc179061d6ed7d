"""Parse a pipeline file into its values and stages, and resolve the references between them.

This module runs nothing and does not import torch. Each stage's command validates the stage's settings.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from fairlead.config.files import find_file, parse_override, read_mapping, suggest
from fairlead.config.resolve import flatten
from fairlead.data.prepare.download import is_url
from fairlead.data.sources import get_format_suffix, require
from fairlead.errors import ConfigError
from fairlead.results.tracking.upgrade import is_stored_pipeline, upgrade_pipeline
from fairlead.run.settings.input_hashes import INPUTS

COMMANDS = (
    *("prepare", "train", "merge", "cross_validate", "baselines", "evaluate", "result", "report"),
    *("generate", "score", "select"),
)
"""The commands that a stage can run."""
WRITES_FILE = ("generate", "score", "select")
"""Commands whose result is a single file rather than a folder."""
MAKES_FOLDER = ("prepare", "merge")
"""Commands that create their folder atomically and recognise a folder that they created earlier."""
SEEDLESS = ("merge", "result", "report", "score")
IF_REWARD_WORKS = "if_reward_works"
IF_REWARD_FAILS = "if_reward_fails"
IF_FALLS_SHORT = "if_falls_short"
IF_FLAWED = "if_flawed"
CONDITIONS = (IF_REWARD_WORKS, IF_REWARD_FAILS, IF_FALLS_SHORT, IF_FLAWED)
"""Keys that make a stage depend on what an earlier one has achieved."""
KEEP_IF_BETTER = "keep_if_better"
JUDGED_BY = "judged_by"
RUN_NAMES = {"model", "evaluation", "metrics", "samples", "heldout", "alarms"}
"""Names that a run uses, which the stages of a pipeline with a `result` therefore cannot have."""
OWN_KEYS = ("name", "directory", "seed", "stages")
ROUND_VALUES = ("previous", "round")
"""Additional references inside a repeat: the last stage of the previous round, and the number of the round."""
BEGINNING = "beginning"
"""The value of an evaluation's `reference` that selects the model from which the runs started."""
ESCAPED_DOLLAR = "${$}"
"""It stands for a dollar sign, so `${$}{name}` is the text `${name}`."""
_FORMATS = (".jsonl", ".ndjson", ".json", ".txt", ".xml")
_NON_FILE_REWARD_KEYS = ("function", "rule", "url")
"""If a reward has one of these keys, none of its values is a file."""
_REQUIRED_KEYS = ("path", "reward", "prompts")
"""Settings, by the last part of their key, that must not refer to a null value."""
_REFERENCE = re.compile(r"\$\{([^{}]*)\}")
_NAME = re.compile(r"[A-Za-z0-9][\w-]*")


class Condition(NamedTuple):
    key: str
    """One of `CONDITIONS`."""
    stage: str
    """The name of the earlier stage that it is about."""


@dataclass(frozen=True, slots=True)
class PipelineStage:
    """One stage of a pipeline, with its references resolved."""

    name: str
    verb: str
    """The command that the stage runs."""
    subject: Any
    """The argument of the command, such as a kind of data, a recipe or a list of runs."""
    settings: dict[str, Any]
    """The remaining settings, with dotted keys."""
    upstream: tuple[str, ...]
    """The earlier stages whose results this stage reads."""
    home: Path
    """The pipeline's folder."""
    round: int | None = None
    """For a repeated stage, the number of its round, counted from 0."""
    condition: Condition | None = None
    keep_if_better: bool = False
    """Whether the pipeline passes over the stage's model unless it is better than its start."""
    judged_by: str | None = None
    """The earlier stage whose reward model scores the responses for that comparison."""

    @property
    def folder(self) -> Path:
        return self.home / self.name

    @property
    def result(self) -> Path:
        """The path that `${name}` refers to: the stage's folder, or the JSONL file next to it."""
        if self.verb == "result":  # It turns the pipeline's own folder into a run.
            return self.home
        return self.folder.with_suffix(".jsonl") if self.verb in WRITES_FILE else self.folder


@dataclass(frozen=True, slots=True)
class Pipeline:
    name: str
    folder: Path
    stages: tuple[PipelineStage, ...]
    content: dict[str, Any]
    """The content of the file after the overrides were applied."""

    @property
    def is_alignment(self) -> bool:
        """Whether `align` has planned it."""
        return "about" in self.content

    @property
    def numbered_stages(self) -> list[PipelineStage]:
        """The stages that the user is told of. The plan of `align` lists only those that train."""
        return [stage for stage in self.stages if stage.verb == "train" or not self.is_alignment]


def read_pipeline(
    source: str | Path | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    folder: Path | None = None,
) -> Pipeline:
    """Read a pipeline from a file, a built-in name or a mapping.

    ``folder`` overrides the default location ``directory/name``. Raises ConfigError for an invalid key, command or
    reference.
    """
    if isinstance(source, Mapping):
        raw = _to_plain(source)
        lines = dict[str, int]()
        source_name = "the given pipeline"
        default_name = "pipeline"
    else:
        path = find_file(str(source), "pipeline")
        raw, lines = read_mapping(path)
        if is_stored_pipeline(path):
            raw = upgrade_pipeline(raw)
        source_name = str(path)
        default_name = path.stem
    specs = raw.get("stages")
    if not isinstance(specs, dict) or not specs:
        raise ConfigError(
            f"{source_name}: a pipeline needs stages", hint="for example, stages: {sft: {train: sft, data.path: ...}}"
        )

    def locate(*names: str) -> str:
        line = lines.get("stages." + ".stages.".join(map(str, names)))
        label = f"stage {'/'.join(map(str, names))!r}"
        return f"{source_name}, {label}" if line is None else f"{source_name}:{line}, {label}"

    _check_stages(specs, raw, locate)
    pairs = overrides.items() if isinstance(overrides, Mapping) else map(parse_override, overrides)
    for key, value in pairs:
        _override(raw, key, _to_plain(value))

    name = str(raw.get("name", default_name))
    seed = raw.get("seed")
    if not name.strip(".") or not name.isprintable() or Path(name).name != name:
        raise ConfigError(
            f"{source_name}: name={name!r} is not a valid folder name", hint="put parent folders into directory=..."
        )
    if seed is not None and (isinstance(seed, bool) or not isinstance(seed, int) or seed < 0):
        raise ConfigError(f"{source_name}: seed must be a non-negative integer, got {seed!r}")
    folder = Path(folder or Path(str(raw.get("directory", "runs"))) / name)
    stages: list[PipelineStage] = []
    scope = _Scope({key: value for key, value in raw.items() if key != "stages"}, {}, tuple(specs))
    for stage_name, spec in specs.items():
        if "repeat" in spec:
            stages += _expand_repeat(stage_name, spec, scope, folder, locate)
        else:
            stages.append(_parse_stage(stage_name, spec, scope, folder, locate(stage_name)))
        scope.earlier[stage_name] = stages[-1]
    if any(stage.verb == "result" for stage in stages) and (taken := sorted(specs.keys() & RUN_NAMES)):
        raise ConfigError(f"{locate(taken[0])}: the pipeline's result needs this name", hint="rename the stage")
    return Pipeline(name, folder, tuple(stages), raw)


def _check_stages(specs: Mapping[Any, Any], raw: Mapping[str, Any], locate: Callable[..., str]) -> None:
    """Raise ConfigError if a stage, including a repeated one, has an invalid name or structure."""
    for name, spec in specs.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name) or name in (*raw, *OWN_KEYS, *ROUND_VALUES):
            raise ConfigError(
                f"{locate(name)}: invalid stage name",
                hint="use only letters, digits, - and _, and avoid the names of the file's top-level keys and the "
                f"reserved names {', '.join((*OWN_KEYS, *ROUND_VALUES))}",
            )
        if not isinstance(spec, dict):
            raise ConfigError(f"{locate(name)}: expected a mapping, got {spec!r}")
        if "repeat" in spec:
            inner = spec.get("stages")
            if {*spec, "each"} != {"repeat", "start", "stages", "each"} or not isinstance(inner, dict) or not inner:
                raise ConfigError(
                    f"{locate(name)}: expected repeat, start and stages, got {', '.join(map(str, spec))}",
                    hint="for example, {repeat: 3, start: '${sft}', stages: {...}}; inside the repeat, ${previous} is "
                    "the last stage of the previous round",
                )
            _check_each(spec.get("each", {}), (*raw, *specs, *inner, *ROUND_VALUES), locate(name))
            if any("repeat" in child for child in inner.values() if isinstance(child, dict)):
                raise ConfigError(
                    f"{locate(name)}: repeats cannot be nested", hint="write out the stages of the inner repeat"
                )
            _check_stages(inner, raw, lambda *names, name=name: locate(name, *names))


def _check_each(each: Any, taken: Sequence[Any], location: str) -> None:
    """Raise ConfigError unless a repeat's `each` maps unused names to non-empty lists."""
    if not isinstance(each, dict) or not all(isinstance(values, list) and values for values in each.values()):
        raise ConfigError(
            f"{location}: `each` must map names to lists of values, got {each!r}",
            hint="for example, each: {rate: [1e-4, 5e-5]}",
        )
    if clashes := [name for name in each if name in taken]:
        raise ConfigError(
            f"{location}: the name {clashes[0]!r} in `each` is already in use", hint="choose a different name"
        )


def nest(flat: Mapping[str, Any]) -> dict[str, Any]:
    """Convert dotted keys to nested mappings. If two keys conflict, the later one takes precedence."""
    nested: dict[str, Any] = {}
    for key, value in flat.items():
        *parents, last = key.split(".")
        target = nested
        for parent in parents:
            if not isinstance(target.get(parent), dict):
                target[parent] = {}
            target = target[parent]
        target[last] = value
    return nested


def require_inputs(settings: Mapping[str, Any], folder: Path) -> None:
    """Raise DataError if the settings name a local file that does not exist.

    Hub IDs and URLs are not checked, nor are files inside ``folder``, which an earlier stage may still create.
    """
    for key, text in _iter_strings(settings, ""):
        is_local = text.startswith((".", "/")) or get_format_suffix(Path(text)) in _FORMATS
        if key in INPUTS and is_local and not is_url(text) and not Path(text).is_relative_to(folder):
            require(Path(text))


def _iter_strings(value: Any, key: str) -> Iterator[tuple[str, str]]:
    """Yield every string in nested settings, together with its key."""
    if isinstance(value, Mapping) and (key not in INPUTS or value.keys().isdisjoint(_NON_FILE_REWARD_KEYS)):
        for name, item in value.items():
            yield from _iter_strings(item, key if key in INPUTS else name)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _iter_strings(item, key)
    elif isinstance(value, str):
        yield key, value


def _to_plain(value: Any) -> Any:
    """Return a copy that YAML can represent, converting paths to strings and tuples to lists."""
    if isinstance(value, Mapping):
        return {key: _to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_plain(item) for item in value]
    return str(value) if isinstance(value, Path) else value


def _override(raw: dict[str, Any], key: str, value: Any) -> None:
    """Override a top-level value of the pipeline or a setting of one of its stages."""
    stages = raw["stages"]
    (first, *rest) = key.split(".")
    if first == "stages" and rest:
        _override_stage(stages, key, rest, value)
        return
    *parents, last = first, *rest
    target: Any = raw
    for parent in parents:
        target = target.get(parent) if isinstance(target, dict) else None
    if key == "stages" or not isinstance(target, dict) or (last not in target and key not in OWN_KEYS):
        sections = {name: section for name, section in raw.items() if name != "stages"}
        hint = f"write stages.{key}=value" if first in stages else suggest(key, [*OWN_KEYS[:3], *flatten(sections)])
        raise ConfigError(f"the pipeline has no setting {key!r}", hint=hint)
    target[last] = value


def _override_stage(stages: dict[str, Any], key: str, rest: Sequence[str], value: Any) -> None:
    name, *setting = rest
    if name not in stages:
        raise ConfigError(f"{key}: unknown stage {name!r}", hint=suggest(name, stages))
    if not setting:
        raise ConfigError(f"{key} names a whole stage", hint=f"write {key}.SETTING=value")
    spec = stages[name]
    if "repeat" in spec and setting[0] == "stages" and len(setting) > 1:
        _override_stage(spec["stages"], key, setting[1:], value)
        return
    spec.pop(".".join(setting), None)  # Move the key to the end, so that it also overrides a nested spelling.
    spec[".".join(setting)] = value


@dataclass(frozen=True, slots=True)
class _Scope:
    """The names that a stage can refer to."""

    values: dict[str, Any]
    """The top-level values of the file."""
    earlier: dict[str, PipelineStage]
    """The preceding stages, by their names in this scope."""
    stage_names: tuple[str, ...]
    """The names of all stages, including later ones."""


def _expand_repeat(
    name: str, spec: Mapping[str, Any], scope: _Scope, home: Path, locate: Callable[..., str]
) -> list[PipelineStage]:
    """Expand a repeat into stages named `NAME/000/STAGE`, `NAME/001/STAGE` and so on.

    Round N uses element N of each list in `each`, or the last element if the list is shorter.
    """
    num_rounds = _substitute(spec["repeat"], _create_lookup(scope, {}, locate(name)))
    if isinstance(num_rounds, bool) or not isinstance(num_rounds, int) or num_rounds < 1:
        raise ConfigError(f"{locate(name)}: repeat must be a positive integer, got {num_rounds!r}")
    stages: list[PipelineStage] = []
    for number in range(num_rounds):
        round_values = {key: items[min(number, len(items) - 1)] for key, items in spec.get("each", {}).items()}
        values = {**scope.values, **round_values, "round": number, **({} if stages else {"previous": spec["start"]})}
        previous = {"previous": stages[-1]} if stages else {}
        inner = _Scope(values, scope.earlier | previous, (*scope.stage_names, *spec["stages"]))
        for stage_name, stage_spec in spec["stages"].items():
            full_name = f"{name}/{number:03d}/{stage_name}"
            location = locate(name, stage_name)
            stages.append(_parse_stage(full_name, stage_spec, inner, home, location, number))
            inner.earlier[stage_name] = stages[-1]
    return stages


def _parse_stage(
    name: str, raw_spec: Mapping[str, Any], scope: _Scope, home: Path, location: str, number: int | None = None
) -> PipelineStage:
    spec = dict(raw_spec)
    commands = [command for command in COMMANDS if command in spec]
    first_key = str(next(iter(spec), ""))
    if not commands:
        raise ConfigError(
            f"{location} has no command; its first key is {first_key!r}", hint=suggest(first_key, COMMANDS)
        )
    if len(commands) > 1:
        raise ConfigError(f"{location} has two commands: {' and '.join(commands[:2])}", hint="split it into two stages")
    command = commands[0]
    upstream = dict[str, None]()
    lookup = _create_lookup(scope, upstream, location)
    subject = _substitute(spec.pop(command), lookup)
    condition = _pop_condition(spec, scope, location)
    if condition is not None:
        upstream[condition.stage] = None
    keep_if_better = spec.pop(KEEP_IF_BETTER, False) if command == "train" else False
    if not isinstance(keep_if_better, bool):
        raise ConfigError(f"{location}: {KEEP_IF_BETTER}={keep_if_better!r} is invalid", hint="use true or false")
    judged_by = None
    if keep_if_better and JUDGED_BY in spec:
        judged_by = _find_train_stage(JUDGED_BY, spec.pop(JUDGED_BY), scope, location).name
        upstream[judged_by] = None

    settings: dict[str, Any] = {}
    for key, value in flatten(spec).items():
        settings[key] = _substitute(value, lookup)
        if settings[key] is None and value is not None and key.split(".")[-1] in _REQUIRED_KEYS:
            raise _missing_value_error(location, value[2:-1])
    settings = flatten(settings)
    if command in ("evaluate", "result", "report"):
        subject = _resolve_runs(command, subject, settings, scope, location)
        reference = settings.get("reference") if command == "evaluate" else None
        upstream |= dict.fromkeys([*subject, *([reference] if reference not in (None, BEGINNING) else [])])
    if command in ("result", "report"):  # They include all earlier evaluations, and a report the final verdict.
        upstream |= {stage.name: None for stage in scope.earlier.values() if stage.verb in ("evaluate", "result")}
    seed = scope.values.get("seed")
    if command not in SEEDLESS and seed is not None and not (isinstance(subject, Mapping) and "seed" in subject):
        settings.setdefault("seed", seed)
    if command in ("generate", "select") and number is not None:
        settings.setdefault("round", number)
    if command == "train" and any(key.split(".")[0] == "run" for key in settings):
        raise ConfigError(
            f"{location}: run.* cannot be set inside a stage, because the run is named after the stage",
            hint="set name=... and directory=... to choose the pipeline's folder",
        )
    return PipelineStage(
        name, command, subject, settings, tuple(upstream), home, number, condition, keep_if_better, judged_by
    )


def _pop_condition(spec: dict[str, Any], scope: _Scope, location: str) -> Condition | None:
    conditions = {key: name for key in CONDITIONS if (name := spec.pop(key, None)) is not None}
    if not conditions:
        return None
    if len(conditions) > 1:
        raise ConfigError(f"{location} has both {' and '.join(conditions)}", hint="keep one of them")
    ((key, name),) = conditions.items()
    stage = _find_train_stage(key, name, scope, location)
    if key in (IF_FALLS_SHORT, IF_FLAWED) and not stage.keep_if_better:
        hint = f"add {KEEP_IF_BETTER}: true to {name}"
        raise ConfigError(f"{location}: {key}={name!r} names a stage whose responses are not measured", hint=hint)
    return Condition(key, stage.name)


def _find_train_stage(key: str, name: Any, scope: _Scope, location: str) -> PipelineStage:
    runs = {name: stage for name, stage in scope.earlier.items() if stage.verb == "train"}
    if str(name) not in runs:
        raise ConfigError(f"{location}: {key}={name!r} is not an earlier train stage", hint=suggest(str(name), runs))
    return runs[str(name)]


def _resolve_runs(command: str, subject: Any, settings: dict[str, Any], scope: _Scope, location: str) -> list[str]:
    """Return the full names of the runs to evaluate or report, and resolve the baseline run in ``settings``."""
    requested: list[Any] = subject if isinstance(subject, list) and subject else [subject]
    runs = {name: stage.name for name, stage in scope.earlier.items() if stage.verb == "train"}
    for run in requested:
        if run not in list(runs):
            raise ConfigError(f"{location}: {run!r} is not an earlier train stage", hint=suggest(str(run), runs))
    key, choices = ("reference", [*runs, BEGINNING]) if command == "evaluate" else ("before", requested)
    baseline = settings.get(key)
    if baseline not in (None, *choices):
        raise ConfigError(
            f"{location}: {key}={baseline!r} is not one of the runs", hint=suggest(str(baseline), choices)
        )
    if baseline is not None:
        settings[key] = runs.get(baseline, baseline) if command == "evaluate" else runs[baseline].rpartition("/")[2]
    return [runs[run] for run in requested]


def escape_references(value: Any, kept: Collection[str] = ()) -> Any:
    """Return settings whose text a pipeline leaves as it is, except for whole references to the ``kept`` names."""
    if isinstance(value, Mapping):
        return {key: escape_references(item, kept) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [escape_references(item, kept) for item in value]
    if not isinstance(value, str) or ((whole := _REFERENCE.fullmatch(value)) and whole[1] in kept):
        return value
    return value.replace("${", ESCAPED_DOLLAR + "{")


def _substitute(value: Any, lookup: Callable[[str, bool], Any]) -> Any:
    """Substitute the references in ``value``. A reference that makes up a whole string keeps the type of its target."""
    if isinstance(value, Mapping):
        return {key: _substitute(item, lookup) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_substitute(item, lookup) for item in value]
    if not isinstance(value, str):
        return value
    whole = _REFERENCE.fullmatch(value)
    return lookup(whole[1], True) if whole else _REFERENCE.sub(lambda match: str(lookup(match[1], False)), value)


def _create_lookup(scope: _Scope, upstream: dict[str, None], location: str) -> Callable[[str, bool], Any]:
    """Return a function that resolves a reference to a stage's result or to a value of the file.

    The function adds every stage that it resolves to ``upstream``.
    """
    values = scope.values

    def find(name: str, whole: bool, trail: tuple[str, ...] = ()) -> Any:
        if name == "$":
            return name
        if (stage := scope.earlier.get(name)) is not None:
            upstream[stage.name] = None
            return str(stage.result)
        if name in scope.stage_names:
            raise ConfigError(
                f"{location} refers to {name!r}, which does not run before it",
                hint="list each stage after its dependencies",
            )
        if name in trail:
            raise ConfigError(f"{location}: {' -> '.join([*trail, name])} refers to itself")
        value: Any = values
        for part in name.split("."):
            if not isinstance(value, Mapping) or part not in value:
                raise ConfigError(
                    f"{location} refers to {name!r}, which is not defined in this file",
                    hint=suggest(name, [*scope.earlier, *flatten(values)]),
                )
            value = value[part]
        value = _substitute(value, lambda inner, is_whole: find(inner, is_whole, (*trail, name)))
        if not whole and value is None:
            raise _missing_value_error(location, name)
        if not whole and isinstance(value, dict | list):
            raise ConfigError(f"{location}: {name} is a list or a mapping, so it cannot be used inside a string")
        return value

    return find


def _missing_value_error(location: str, name: str) -> ConfigError:
    return ConfigError(f"{location} needs {name}, which is not set", hint=f"add {name}=FILE to the command")
