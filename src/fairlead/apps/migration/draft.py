"""Build a recipe from another toolkit's configuration, tracking the origin of each setting and notes for the user."""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from fairlead.apps.pipeline.spec import nest
from fairlead.config.files import parse_yaml
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError

ORDER = ("algorithm", "seed", "run", "model", "data", "optim", "train", "tracking")
"""The order of the recipe's sections. The algorithm's section comes last."""
KINDS = ("to be given", "not known", "not carried over", "differs")
"""The kinds of note in order of importance, as they appear in JSON output."""
_LABELS = {"to be given": "required", "not known": "unknown", "not carried over": "not imported", "differs": "differs"}
MAX_VALUE_LENGTH = 100
"""The maximum number of characters of a value that a note shows."""
EMPTY_VALUES: tuple[Any, ...] = (None, {}, [])
"""Values that are equivalent to leaving a setting out."""

# Fully matches `warmup_steps`, but not `the trainer`.
_SINGLE_KEY = re.compile(r"\w+")
# Fully matches `q_proj, v_proj`, but not `.*_proj`.
_MODULE_LIST = re.compile(r"[\w., -]+")
# Fully matches `mlp.up_proj`, but not `(q|v)_proj`.
_MODULE_NAME = re.compile(r"[\w.]+")
# Fully matches `Qwen/Qwen2.5-0.5B`, but not `module:function`.
_PLAIN_YAML_STRING = re.compile(r"[\w./-]+")


@dataclass(frozen=True, slots=True)
class Conversion:
    """How to convert one setting."""

    key: str = ""
    """The Fairlead key, or an empty string if the setting is not imported."""
    note: str = ""
    """How the meaning differs or, if there is no key, why the setting is not imported and what to use instead."""
    convert: Callable[[Any], Any] = lambda value: value
    """Converts the value. Raises ValueError if it is not supported."""
    silent: tuple[Any, ...] = ()
    """Values that need neither a setting nor a note."""


@dataclass(frozen=True, slots=True)
class Note:
    """A message for the user about a setting that could not be converted exactly."""

    kind: Literal["not carried over", "differs", "not known", "to be given"]
    what: str
    text: str

    def __str__(self) -> str:
        return f"{_LABELS[self.kind]}: {self.what}: {self.text}"


@dataclass(frozen=True, slots=True)
class Imported:
    """The result of an import."""

    text: str
    """The recipe as YAML, with each setting's origin in a comment."""
    recipe: dict[str, Any]
    notes: tuple[Note, ...]

    def as_dict(self) -> dict[str, Any]:
        notes = [{"kind": note.kind, "what": note.what, "text": note.text} for note in self.notes]
        return {"recipe": self.recipe, "notes": notes}


class RecipeDraft:
    """A recipe under construction.

    ``given`` is the source configuration with dotted keys, and ``left`` is the part that has not been consumed yet.
    """

    def __init__(self, source: Mapping[str, Any]) -> None:
        self.given = _flatten_source(source)
        self.left = dict(self.given)
        self._settings: dict[str, tuple[Any, str]] = {}
        self._notes: list[Note] = []

    def take(self, key: str, default: Any = None) -> Any:
        """Consume a key and return its value."""
        return self.left.pop(key, default)

    def take_number(self, key: str, default: Any = None, *, least: float | None = None) -> Any:
        """Consume a numeric key. Null selects the default. Raises ConfigError for any other type."""
        value = self.peek_number(key)
        self.take(key)
        if value is not None and least is not None and value < least:
            raise ConfigError(f"cannot import {key}={value!r}: expected at least {least}")
        return default if value is None else value

    def take_name(self, key: str, default: Any = None) -> Any:
        """Consume a key whose value is a name. Null and false select the default."""
        value = self.take(key)
        if not isinstance(value, str) and value not in (None, False):
            raise ConfigError(f"cannot import {key}={value!r}: expected a name")
        return value or default

    def take_datasets(self, key: str) -> list[dict[str, Any]]:
        """Consume a key that lists data sets as paths or as mappings with a path, and return one mapping for each."""
        value = self.take(key) or []
        items = value if isinstance(value, list) else [value]
        entries = [{"path": item} if isinstance(item, str) else item for item in items]
        if not all(isinstance(entry, dict) for entry in entries):
            raise ConfigError(f"cannot import {key}={value!r}: expected a list of data sets")
        return entries

    def take_weights(self, key: str) -> list[float]:
        """Consume a key whose value is a list of numbers."""
        value = self.take(key) or []
        if not isinstance(value, list) or not all(isinstance(item, int | float) for item in value):
            raise ConfigError(f"cannot import {key}={value!r}: expected a list of numbers")
        return value

    def peek_number(self, key: str) -> Any:
        """Return the value of a numeric key, or None, without consuming it."""
        value = self.given.get(key)
        if isinstance(value, bool) or not isinstance(value, int | float | None):
            raise ConfigError(f"cannot import {key}={value!r}: expected a number")
        return value

    def peek_section(self, prefix: str) -> dict[str, Any]:
        """Return the unconsumed keys that start with ``prefix``, with the prefix removed."""
        return {key.removeprefix(prefix): value for key, value in self.left.items() if key.startswith(prefix)}

    def take_section(self, prefix: str) -> dict[str, Any]:
        """Consume the keys that start with ``prefix``, and return them with the prefix removed."""
        section = self.peek_section(prefix)
        for name in section:
            self.take(prefix + name)
        return section

    def find_present_key(self, *keys: str) -> str | None:
        """Return the first of ``keys`` that the source configuration contains, whatever its value is."""
        return next((key for key in keys if key in self.given), None)

    def find_enabled_key(self, *keys: str) -> str | None:
        """Return the first of ``keys`` whose value in the source configuration is not null, false, zero or empty."""
        return next((key for key in keys if self.given.get(key)), None)

    def put(self, key: str, value: Any, origin: str) -> None:
        """Set a key of the recipe. ``origin`` is the source key or a short explanation."""
        is_in_source = any(source_key.partition(".")[0] == origin for source_key in self.given)
        if _SINGLE_KEY.fullmatch(origin) and not is_in_source:
            origin = f"{origin}, by default"
        self._settings[key] = (value, origin)

    def copy_or_default(self, theirs: str, ours: str, default: Any, library: str) -> Any:
        """Copy the source key ``theirs`` to the recipe key ``ours``, and return its value.

        If it is not set, write out ``default``, which is the value that ``library`` would use.
        """
        value = self.take_number(theirs) if isinstance(default, int | float) else self.take(theirs)
        if value is None:
            self.put(ours, default, f"{library}'s default")
            return default
        self.put(ours, value, theirs)
        return value

    def fill_defaults(self, settings: Mapping[str, Any], library: str) -> None:
        """Write out the source toolkit's defaults for the keys that have no value yet."""
        for key, value in settings.items():
            if key not in self._settings:
                self.put(key, value, f"{library}'s default")

    def has(self, key: str) -> bool:
        """Return whether the recipe has this setting, or any setting in the section of this name."""
        return any(name == key or name.startswith(f"{key}.") for name in self._settings)

    def skip(self, names: Collection[str]) -> None:
        """Consume keys and their children without adding a setting or a note."""
        for name in names:
            self.take(name)
            self.take_section(f"{name}.")

    def note_non_defaults(self, defaults: Mapping[str, Any], text: str) -> None:
        """Consume the keys in ``defaults``, and add one note for all of those that have a non-default value."""
        changed: list[str] = []
        for key in list(self.left):
            name = key.partition(".")[0]
            if name in defaults:
                value = self.take(key)
                if value not in (*EMPTY_VALUES, "", defaults[name]):
                    changed.append(key)
        if changed:
            self._notes.append(Note("not carried over", ", ".join(changed), text))

    def note_unsupported(self, what: str, text: str) -> None:
        """Add a note that a setting was not imported."""
        self._notes.append(Note("not carried over", self._format_with_value(what), text))

    def note_difference(self, what: str, text: str) -> None:
        """Add a note that a setting behaves differently in Fairlead."""
        self._notes.append(Note("differs", self._format_with_value(what), text))

    def note_required(self, what: str, text: str) -> None:
        """Add a note that the user must supply a setting."""
        self._notes.append(Note("to be given", what, text))

    def apply(self, rules: Mapping[str, Conversion], prefix: str = "") -> None:
        """Apply each rule to the key ``prefix + name``, unless that key has already been consumed."""
        for name, rule in rules.items():
            key = prefix + name
            if rule == Conversion():  # An empty rule ignores the key and its children.
                self.skip((key,))
            value = self.take(key)
            if value in EMPTY_VALUES or value in rule.silent:
                continue

            if rule.key:
                self.put(rule.key, self._convert(key, value, rule.convert), key)
                if rule.note:
                    self.note_difference(key, rule.note)
            elif rule.note:
                self.note_unsupported(key, rule.note)

    def _convert(self, key: str, value: Any, convert: Callable[[Any], Any]) -> Any:
        try:
            return convert(value)
        except (ValueError, TypeError) as error:
            raise ConfigError(f"cannot import {key}={value!r}: {error}") from error

    def finish(self, header: str, why_left: Mapping[str, str], known: Collection[str] = ()) -> Imported:
        """Add notes for all unconsumed keys and return the result.

        ``why_left`` maps key prefixes to the reason why such keys are not imported. ``known`` lists the toolkit's
        keys, from which corrections for unknown keys are suggested.
        """
        self._note_remaining_keys(why_left, known)
        notes = sorted(self._notes, key=lambda note: KINDS.index(note.kind))

        sections = nest(self._settings)
        other_names = set(sections) - set(ORDER)
        ordered = {name: sections[name] for name in [*ORDER, *other_names] if name in sections}
        comment = "".join(f"# {line}\n" for line in header.splitlines())

        recipe = nest({key: value for key, (value, _origin) in self._settings.items()})
        return Imported(comment + _format_yaml(ordered), recipe, tuple(notes))

    def _note_remaining_keys(self, why_left: Mapping[str, str], known: Collection[str]) -> None:
        for key, value in self.left.items():
            reason = next((reason for prefix, reason in why_left.items() if f"{key}.".startswith(prefix)), None)
            if reason is None:
                closest = difflib.get_close_matches(key, known, n=1, cutoff=0.8)
                hint = f"; did you mean {closest[0]}?" if closest else ""
                self._notes.append(Note("not known", self._format_with_value(key), f"it was ignored{hint}"))
            elif value not in EMPTY_VALUES:
                self.note_unsupported(key, reason)

    def _format_with_value(self, what: str) -> str:
        if what not in self.given:
            return what
        value = json.dumps(self.given[what], default=str)
        if len(value) > MAX_VALUE_LENGTH:
            value = value[:MAX_VALUE_LENGTH] + "..."
        return f"{what}={value}"


def format_header(toolkit: str, name: str) -> str:
    """Return the comment for the top of an imported recipe."""
    return (
        f"Created from {name} by `fairlead import {toolkit}`. Each setting is annotated with its origin.\n"
        "All other settings have Fairlead's defaults, which `fairlead train FILE --dry-run` shows."
    )


def ignore_keys(names: str) -> dict[str, Conversion]:
    """Return rules that silently ignore the whitespace-separated keys in ``names``."""
    return dict.fromkeys(names.split(), Conversion())


def choice(known: Mapping[Any, Any]) -> Callable[[Any], Any]:
    """Return a converter that looks up values in ``known`` and rejects all others."""

    def convert(value: Any) -> Any:
        if value not in known:
            raise ValueError(f"available: {', '.join(map(str, known))}")
        return known[value]

    return convert


def split_list(value: Any) -> list[str]:
    """Convert a list or a comma-separated string to a list of strings."""
    parts = value if isinstance(value, list) else str(value).split(",")
    stripped = [str(part).strip() for part in parts]
    return [part for part in stripped if part]


def convert_target_modules(value: Any) -> str | list[str]:
    """Convert peft's `target_modules`. A string that is not a list of names is treated as a regular expression."""
    is_list = isinstance(value, list) or _MODULE_LIST.fullmatch(str(value))
    names = split_list(value) if is_list else [str(value)]
    if len(names) != 1:
        return names

    name = names[0]
    if name in ("all", "all-linear", "all_linear"):
        return "all-linear"
    return [name] if _MODULE_NAME.fullmatch(name) else f"re:{name}"


def convert_layer_range(layers: Any) -> list[int]:
    """Convert a contiguous list of layer numbers to [first, last]."""
    numbers = sorted(layers) if isinstance(layers, list) else [layers]
    if numbers != list(range(numbers[0], numbers[-1] + 1)):
        raise ValueError("model.adapter.layers supports only one contiguous range, [first, last]")
    return [numbers[0], numbers[-1]]


def _flatten_source(source: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten a configuration. Keys that are already dotted override the nested ones."""
    nested = {key: value for key, value in source.items() if "." not in key}
    dotted = {key: value for key, value in source.items() if "." in key}
    return flatten(nested) | flatten(dotted)


def _format_yaml(tree: Mapping[str, Any], indent: str = "") -> str:
    lines = ""
    for key, value in tree.items():
        if isinstance(value, dict):
            lines += f"{indent}{key}:\n" + _format_yaml(value, indent + "  ")
        else:
            setting, origin = value
            lines += f"{indent}{key}: {_format_scalar(setting)}  # {origin}\n"
    return lines


def _format_scalar(value: Any) -> str:
    """Format a value as YAML, omitting the quotes where that does not change its meaning."""
    if isinstance(value, str) and _PLAIN_YAML_STRING.fullmatch(value) and parse_yaml(value, value) == value:
        return value
    return json.dumps(value, ensure_ascii=False)
