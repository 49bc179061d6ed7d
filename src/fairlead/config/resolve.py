"""Resolve a recipe from a YAML file and `key=value` overrides, and record where each value came from.

Overrides take precedence over the recipe file, which takes precedence over the defaults. The caller supplies the
class that validates the algorithm's section, so this module imports neither torch nor any algorithm.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from importlib import resources
from pathlib import Path
from typing import Any, TypedDict, cast

import yaml
from pydantic import BaseModel, ValidationError

from fairlead.config import Recipe
from fairlead.config.automatic import AUTO, chosen_values, extract_automatic, is_pending
from fairlead.config.files import find_file, parse_override, read_mapping, suggest
from fairlead.config.interventions import InterventionList
from fairlead.config.names import suggest_equivalent_key
from fairlead.errors import ConfigError

RECIPES = Path(str(resources.files("fairlead"))) / "recipes"
"""The folder of the built-in recipes."""


class Choices(TypedDict):
    """What the user has chosen, as a run stores it. All other settings are defaults."""

    recipe: str | None
    """The name of the built-in recipe, if it was one."""
    settings: list[str]
    """The dotted keys of the command line and of the user's own recipe."""


@dataclass(frozen=True, slots=True)
class ResolvedRecipe:
    """A validated recipe, together with the origin of each value."""

    recipe: Recipe
    section: str
    """The name of the algorithm's own section."""
    origins: Mapping[str, str]
    """Maps each dotted key to `default`, `FILE:LINE` or `command line`."""
    warnings: tuple[str, ...]
    choices: Choices = field(default_factory=lambda: Choices(recipe=None, settings=[]))
    inherited: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The settings that were taken from the starting checkpoint, each with the value that it replaced."""
    overridden: frozenset[str] = frozenset()
    """The dotted keys that the command line set."""
    overrides: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """The command line's settings as they were given, from which the command can be repeated."""

    def as_dict(self) -> dict[str, Any]:
        settings = {**self.recipe.model_dump(mode="json"), self.section: self.recipe.settings.model_dump(mode="json")}
        for key in self.recipe.auto:
            if is_pending(self.recipe, key):
                set_value(settings, key, AUTO)
        chosen = chosen_values(self.recipe)
        return settings | ({"auto": chosen} if chosen else {})

    def as_yaml(self) -> str:
        """Return the settings as they are written to a run's recipe.yaml."""
        return yaml.safe_dump(self.as_dict(), sort_keys=False, allow_unicode=True)

    def is_chosen(self, key: str) -> bool:
        """Return whether the user set this key, as opposed to the schema or a built-in recipe."""
        return _is_chosen(self.origins.get(key, "default"))


def _is_chosen(origin: str) -> bool:
    return origin != "default" and not origin.startswith(str(RECIPES))


def load_recipe(
    source: str | Path | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    *,
    settings_of: Callable[[str], tuple[str, type[BaseModel]]],
) -> ResolvedRecipe:
    """Resolve a recipe (a file, a built-in name or a mapping) and its overrides into a validated recipe.

    ``settings_of`` maps the algorithm's name to the name of its section and the class that validates it. Raises
    ConfigError with the file, the line and the key, and suggests the closest valid key.
    """
    if isinstance(source, Mapping):
        raw = dict(source)
        lines = dict[str, int]()
        source_name = "the given settings"
    else:
        path = find_file(str(source))
        raw, lines = read_mapping(path)
        source_name = str(path)
    pairs = list(overrides.items()) if isinstance(overrides, Mapping) else [parse_override(o) for o in overrides]
    algorithm = dict(pairs).get("algorithm", raw.get("algorithm"))
    if not isinstance(algorithm, str):
        raise ConfigError(f"{source_name}: the recipe has no `algorithm`", hint="add a line such as `algorithm: sft`")
    section, settings_class = settings_of(algorithm)
    merged = _copy(raw)
    for key, value in pairs:
        set_value(merged, key, _copy(value))

    from_file = {key for key, _ in _flatten(raw)} & {key for key, _ in _flatten(merged)}
    overridden = {key for pair_key, value in pairs for key, _ in _flatten_one(pair_key, value)}

    def find_origin(key: str) -> str:
        if any(name == key or name.startswith(f"{key}.") for name in overridden):
            return "command line"
        if any(name == key or name.startswith(f"{key}.") for name in from_file):
            return format_location(key, source_name, lines)
        return "default"

    automatic = extract_automatic(merged, section, settings_class.model_fields, overridden)
    algorithm_values = merged.pop(section, None)
    problems: list[str] = []

    def describe_origin(key: str) -> str:
        origin = find_origin(key)
        return "the given settings" if origin == "command line" and isinstance(overrides, Mapping) else origin

    suggest_key = partial(
        suggest_equivalent_key,
        section=section,
        keys=_list_dotted_keys(Recipe) | _list_dotted_keys(settings_class, f"{section}."),
    )
    settings = validate(
        settings_class,
        {} if algorithm_values is None else algorithm_values,
        f"{section}.",
        describe_origin,
        problems,
        None,
        suggest_key,
    )
    top_level = [*(name for name in Recipe.model_fields if name not in ("settings", "auto")), section]
    recipe = validate(Recipe, merged, "", describe_origin, problems, top_level, suggest_key)
    if problems or recipe is None or settings is None:
        raise ConfigError("\n".join(problems))
    recipe = recipe.model_copy(update={"settings": settings, "auto": automatic})
    resolved = ResolvedRecipe(recipe, section, {}, ())
    origins = {key: find_origin(key) for key, _ in _flatten(resolved.as_dict())}
    is_builtin = not _is_chosen(source_name)
    choices = Choices(
        recipe=Path(source_name).relative_to(RECIPES).with_suffix("").as_posix() if is_builtin else None,
        settings=_expand_shorthands(overridden if is_builtin else overridden | from_file, recipe, section),
    )
    warnings = tuple(_warn_about_unused(recipe, origins))
    return ResolvedRecipe(
        recipe, section, origins, warnings, choices, overridden=frozenset(overridden), overrides=dict(pairs)
    )


def _expand_shorthands(keys: Iterable[str], recipe: Recipe, section: str) -> list[str]:
    """Replace a key such as that of `model.quantize=4bit` with those that it sets, which leaves out the defaults."""
    values = recipe.model_dump(exclude_unset=True) | {section: recipe.settings.model_dump(exclude_unset=True)}
    explicit = flatten(values)
    expanded: set[str] = set()
    for key in keys:
        expanded.update([name for name in explicit if is_within(name, key)] or [key])
    return sorted(key for key in expanded if not is_within(key, "auto"))


def is_within(key: str, section: str) -> bool:
    """Return whether a dotted key is ``section`` itself or a part of it."""
    return key == section or key.startswith(f"{section}.")


def format_location(key: str, place: str, lines: Mapping[str, int]) -> str:
    """Return `FILE:LINE` for a dotted key, or for the closest section that contains it."""
    parts = key.split(".")
    line = next((lines[k] for i in range(len(parts), 0, -1) if (k := ".".join(parts[:i])) in lines), None)
    return place if line is None else f"{place}:{line}"


def validate(
    model: type[BaseModel],
    raw: Any,
    prefix: str,
    origin: Callable[[str], str],
    problems: list[str],
    top_level: Sequence[str] | None = None,
    elsewhere: Callable[[str], str | None] = lambda _: None,
) -> Any:
    """Validate ``raw`` against ``model``. On failure, append one message per key to ``problems`` and return None.

    ``elsewhere`` returns a suggestion for a name that belongs to another section or to another toolkit.
    """
    if top_level is not None and "settings" in raw:
        problems.append("settings: this key is reserved; put the algorithm's settings in a section named after it")
        return None
    try:
        return model.model_validate(raw)
    except ValidationError as error:
        for item in error.errors():
            parts = _extract_keys(item["loc"], raw, missing=item["type"] == "missing")
            key = (prefix + ".".join(parts)).rstrip(".")
            location = origin(re.sub(r"(\.\d+)+$", "", key))
            location = "" if location == "default" else f" ({location})"
            if item["type"] == "extra_forbidden":
                valid_keys = _list_fields(model, parts[:-1]) if top_level is None or len(parts) > 1 else list(top_level)
                problems.append(
                    f"unknown key {key!r}{location}; {elsewhere(parts[-1]) or suggest(parts[-1], valid_keys)}"
                )
            else:
                got = "" if item["type"] == "missing" else f", got {_abbreviate(item['input'])}"
                message = "expected a section of settings" if item["type"] == "model_type" else item["msg"]
                if isinstance(item["input"], str) and "path" in _list_fields(model, parts):
                    message = f"write {key}.path={item['input']}; {message}"
                message = message.removeprefix("Value error, ")
                problems.append(f"{key or 'recipe'}{location}: {message[0].lower()}{message[1:]}{got}")
        return None


def _extract_keys(location: Sequence[str | int], raw: Any, *, missing: bool) -> list[str]:
    """Extract the user's keys from a pydantic error location, which also contains union members and validators."""
    keys: list[str] = []
    for number, part in enumerate(location, start=1):
        items: Iterable[tuple[Any, Any]] = ()
        if isinstance(raw, Mapping):
            items = cast(Mapping[Any, Any], raw).items()
        elif isinstance(raw, list | tuple):
            items = enumerate(cast(Sequence[Any], raw))
        children = {str(name): value for name, value in items}
        if str(part) in children:
            raw = children[str(part)]
        elif not (missing and number == len(location)):
            continue
        keys.append(str(part))
    return keys


def _list_fields(model: type[BaseModel], parts: Sequence[str]) -> list[str]:
    for part in parts:
        inner = _find_section(model, part)
        if inner is None:
            return []
        model = inner
    return list(model.model_fields)


def _find_section(model: type[BaseModel], name: str) -> type[BaseModel] | None:
    """Return the class of the field ``name`` if that field is a nested section, and None otherwise."""
    annotation = model.model_fields[name].annotation if name in model.model_fields else None
    candidates = (annotation, *getattr(annotation, "__args__", ()))
    return next(
        (candidate for candidate in candidates if isinstance(candidate, type) and issubclass(candidate, BaseModel)),
        None,
    )


def _list_dotted_keys(model: type[BaseModel], prefix: str = "") -> set[str]:
    """Return every valid dotted key of a section."""
    keys: set[str] = set()
    for name, info in model.model_fields.items():
        keys.add(f"{prefix}{name}")
        for kind in (info.annotation, *getattr(info.annotation, "__args__", ())):
            if isinstance(kind, type) and issubclass(kind, BaseModel):
                keys |= _list_dotted_keys(kind, f"{prefix}{name}.")
    return keys


def _abbreviate(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else f"{text[:77]}..."


def _copy(value: Any) -> Any:
    return {k: _copy(v) for k, v in cast(dict[str, Any], value).items()} if isinstance(value, dict) else value


def set_value(target: dict[str, Any], dotted: str, value: Any) -> None:
    """Set a dotted key in nested settings. Raises ConfigError if a parent of the key is not a section."""
    *parents, last = dotted.split(".")
    for parent in parents:
        child = target.get(parent)
        if child is None:
            child = target[parent] = {}
        if not isinstance(child, dict):
            raise ConfigError(f"{dotted}: {parent!r} is a value ({_abbreviate(child)}), not a section")
        target = cast(dict[str, Any], child)
    target[last] = value


def _flatten_one(key: str, value: Any) -> list[tuple[str, Any]]:
    if isinstance(value, Mapping) and value:
        return [(f"{key}.{k}" if k else key, v) for k, v in _flatten(cast(Mapping[str, Any], value))]
    return [(key, value)]


def _flatten(value: Mapping[str, Any]) -> list[tuple[str, Any]]:
    return [pair for key, child in value.items() for pair in _flatten_one(str(key), child)]


def flatten(value: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten nested settings into a mapping with dotted keys."""
    return dict(_flatten(value))


def find_changed_keys(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Return the keys whose values differ between two flattened recipes."""
    return [key for key in dict.fromkeys([*now, *before]) if before.get(key) != now.get(key)]


# --- settings that have no effect ------------------------------------------------------------------------------------


def _warn_about_unused(recipe: Recipe, origins: Mapping[str, str]) -> list[str]:
    """Return a warning for each setting that the user gave but that is ignored in this combination."""

    def is_set(key: str) -> bool:
        return any(_is_chosen(origin) for name, origin in origins.items() if name == key or name.startswith(f"{key}."))

    listed = InterventionList.parse(recipe.train.interventions)
    retention = ["retention"] if recipe.train.retention else []
    has_retention = "retention" in listed.apply(defaults=(), requested=retention)
    replaced = "train.interventions lists all interventions"
    rules = [
        ("train.safeguards", listed.replaces_defaults and bool(recipe.train.safeguards), replaced),
        ("train.retention", recipe.train.retention and not has_retention, "train.interventions leaves it out"),
        (
            "optim.kl_budget",
            recipe.optim.kl_budget is not None and "kl_steering" not in listed.apply(["kl_steering"]),
            "train.interventions leaves out kl_steering",
        ),
        (
            "train.epochs",
            recipe.train.steps is not None and "train.steps" not in recipe.auto,
            "train.steps overrides it",
        ),
        (
            "optim.kl_budget",
            recipe.optim.kl_budget is not None and "optim.learning_rate" not in recipe.auto,
            "it needs optim.learning_rate=auto",
        ),
        ("optim.warmup_ratio", recipe.optim.warmup_steps is not None, "optim.warmup_steps overrides it"),
        (
            "data.eval_fraction",
            bool(recipe.data.eval_fraction) and recipe.data.eval_path is not None,
            "data.eval_path overrides it",
        ),
        ("optim.min_learning_rate_ratio", recipe.optim.schedule == "constant", "the schedule is constant"),
        ("train.early_stopping_patience", recipe.train.eval_every is None, "it needs train.eval_every"),
        *(
            (f"train.retention_{name}", not has_retention, "it needs train.retention=true")
            for name in ("prompts", "weight", "tokens")
        ),
        ("optim.betas", recipe.optim.name == "sgd", "sgd does not use it"),
        ("optim.eps", recipe.optim.name == "sgd", "sgd does not use it"),
    ]
    return [f"{key} has no effect: {reason}" for key, is_unused, reason in rules if is_unused and is_set(key)]
