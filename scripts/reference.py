"""Regenerates the parts of docs/reference that come from the code: settings, commands, the Python API and DPO losses.

python scripts/reference.py
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import re
import textwrap
import types
import typing
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import typer.main
from pydantic import BaseModel
from pydantic_core import PydanticUndefined

import fairlead
from fairlead import errors
from fairlead.algorithms import REGISTRY, find
from fairlead.algorithms.shared.offline.dpo_losses import LOSSES, get_loss_settings
from fairlead.apps.cli import app
from fairlead.apps.cli.verbs import COMMANDS
from fairlead.config import Recipe
from fairlead.config.catalog import GENERIC, group_names
from fairlead.config.files import find_file, read_mapping
from fairlead.config.resolve import flatten

FOLDER = Path(__file__).parents[1] / "docs" / "reference"
BEGIN, END = "<!-- made by scripts/reference.py -->", "<!-- end -->"


def pages() -> dict[Path, str]:
    """Return the text of each page, with its generated part brought up to date."""
    parts = {
        "preference-losses.md": losses(),
        "settings.md": settings(),
        "command-line.md": command_line(),
        "python.md": python_api(),
    }
    return {FOLDER / name: written((FOLDER / name).read_text("utf-8"), part) for name, part in parts.items()}


def written(page: str, part: str) -> str:
    """Return the page with ``part`` between its markers."""
    before, _, rest = page.partition(BEGIN)
    return f"{before}{BEGIN}\n{part}\n{END}{rest.partition(END)[2]}"


def table(header: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    lines = [header, tuple("---" for _ in header), *rows]
    return "\n".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |" for line in lines)


def losses() -> str:
    """Return a table with one row per registered DPO loss."""
    rows = [
        (
            f"`{name}`",
            loss.formula,
            ", ".join(f"`{setting}`" for setting in get_loss_settings(loss)),
            loss.paper,
            loss.use,
        )
        for name, loss in LOSSES.items()
    ]
    return table(("`dpo.loss`", "loss of a pair", "settings", "paper", "when to use it"), rows)


def _unwrap(text: str | None) -> str:
    return " ".join((text or "").split())


# --- settings ---

HEADER = ("setting", "values", "default", "meaning")
SHARED = (
    "Several algorithms have the following settings. Write them in the algorithm's section, as in `ppo.temperature`. "
    "The defaults are those of your own recipe file, and each algorithm's section lists the ones that its command "
    "changes."
)
MIN_SHARING = 3
"""A setting is described once if this many algorithms have it with the same default and meaning."""


def settings() -> str:
    """Return a table per section of a recipe, and then everything that is particular to each algorithm."""
    fields = Recipe.model_fields
    by_recipe = {name: _list_recipe_values(name) for name in group_names(REGISTRY)[GENERIC]}

    def add_recipe_values(row: tuple[str, ...]) -> tuple[str, ...]:
        key, kind, default, meaning = row
        values = sorted({each[key] for each in by_recipe.values() if key in each} - {default})
        if values:
            listed = " or ".join(values) if len(values) <= 2 else "see below"
            default = f"{default or '`null`'}; some recipes: {listed}"
        return key, kind, default, meaning

    top = [name for name, field in fields.items() if not field.exclude and not _find_section(field.annotation)]
    parts = ["## Top-level settings", table(HEADER, [*_describe_fields(Recipe, "", top)])]
    for name, field in fields.items():
        if section := _find_section(field.annotation):
            parts += [f"## `{name}`", *([inspect.cleandoc(section.__doc__)] if section.__doc__ else [])]
            parts.append(table(HEADER, [*map(add_recipe_values, _describe_fields(section, f"{name}."))]))

    shared = _find_shared_settings(list(by_recipe))
    parts += ["## Online algorithms", SHARED]
    for names, rows in shared.items():
        parts += [f"In {', '.join(f'`{name}`' for name in names[:-1])} and `{names[-1]}`:", table(HEADER, rows)]

    for name, values in by_recipe.items():
        described = [row for names, rows in shared.items() if name in names for row in rows]
        parts += _describe_algorithm(name, values, described)
    return "\n\n".join(parts)


def _list_recipe_values(name: str) -> dict[str, str]:
    """Return the settings that a recipe's file sets, formatted like the cells of a table."""
    values = flatten(read_mapping(find_file(name))[0])
    return {f"`{key}`": f"`{_format_value(value)}`" for key, value in values.items() if key != "algorithm"}


def _find_shared_settings(algorithms: list[str]) -> dict[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the rows that several online algorithms have in common, by the names of those algorithms."""
    owners: dict[tuple[str, ...], list[str]] = {}
    for name in algorithms:
        section = find(name).settings
        if "max_new_tokens" in section.model_fields:
            for row in _describe_fields(section, ""):
                owners.setdefault(row, []).append(name)

    groups: dict[tuple[str, ...], list[tuple[str, ...]]] = {}
    for row, names in sorted(owners.items(), key=lambda item: -len(item[1])):
        if len(names) >= MIN_SHARING:
            groups.setdefault(tuple(names), []).append(row)
    return groups


def _describe_algorithm(name: str, values: dict[str, str], shared: list[tuple[str, ...]]) -> list[str]:
    """Return the values that a command sets, and a table of the algorithm's settings that are not ``shared``."""
    command = f"`fairlead train {name.replace('_', '-')}`"
    rows: list[tuple[str, ...]] = []
    for row in _describe_fields(find(name).settings, ""):
        if row not in shared:
            key, kind, default, meaning = row
            key, default = f"`{name}.{key[1:]}", default or "`null`" * bool(kind)
            used = values.get(key, default)
            rows.append((key, kind, used if used == default else f"{used}; in your own recipe: {default}", meaning))

    own_keys = {key for key, *_ in rows}
    others = [f"{key[:-1]}={value[1:]}" for key, value in values.items() if key not in own_keys]
    parts = [f"## `{name}`", f"{command} sets {', '.join(others)}."]
    if shared:
        parts.append("See also the [settings that it shares](#online-algorithms) with other algorithms.")
    return [*parts, table(("setting", "values", f"default of {command}", "meaning"), rows)] if rows else parts


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _describe_fields(
    section: type[BaseModel], prefix: str, names: list[str] | None = None
) -> Iterator[tuple[str, ...]]:
    for name, field in section.model_fields.items():
        if names is not None and name not in names:
            continue
        inner, default = _find_section(field.annotation), field.get_default(call_default_factory=True)
        meaning = _unwrap(field.description or (inner.__doc__ if inner else ""))
        yield f"`{prefix}{name}`", "" if inner else _describe_type(field.annotation), _format_default(default), meaning
        if inner:
            yield from _describe_fields(inner, f"{prefix}{name}.")


def _format_default(default: Any) -> str:
    """Format a default as in a recipe. It is empty for None, for a section and for a required setting."""
    if default is None or default is PydanticUndefined or isinstance(default, BaseModel):
        return ""
    return f"`{_format_value(default)}`"


def _find_section(annotation: Any) -> type[BaseModel] | None:
    """Return the class of a setting that is itself a section, or None."""
    kinds = typing.get_args(annotation) if isinstance(annotation, types.UnionType) else (annotation,)
    sections = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, BaseModel)]
    return sections[0] if len(sections) == 1 else None


def _describe_type(annotation: Any) -> str:
    """Describe the allowed values in a few words."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is Literal:
        return ", ".join(f"`{value}`" for value in arguments)
    if origin in (types.UnionType, typing.Union):
        options = (_describe_type(argument) for argument in arguments if argument is not type(None))
        return ", ".join(dict.fromkeys(filter(None, options)))
    if origin is typing.Annotated:
        return _describe_type(arguments[0])
    names: dict[Any, str] = {str: "text", int: "integer", float: "number", bool: "`true`, `false`"}
    names |= {tuple: "list", list: "list", dict: "mapping"}
    return names.get(origin or annotation, "mapping" if isinstance(annotation, type) else "")


# --- the command line ---


def command_line() -> str:
    """Return the exit codes, and every command with its arguments and options."""
    parts = ["## Exit codes", table(("code", "error", "meaning"), exit_codes())]
    tree: Any = typer.main.get_command(app)
    for group, commands in COMMANDS.items():
        parts.append(f"## {group}")
        for name in commands:
            command = tree.commands[name]
            parts += [f"### `fairlead {name}`", _unwrap(command.help)]
            parts.append(table(("argument", "default", "meaning"), [*map(_describe_parameter, command.params)]))
    return "\n\n".join(parts)


def _describe_parameter(parameter: Any) -> tuple[str, ...]:
    assert parameter.help, f"{parameter.name} has no help"
    default = "" if parameter.default is None or parameter.default is False else f"`{parameter.default}`"
    return f"`{_format_argument(parameter)}`", "required" if parameter.required else default, _unwrap(parameter.help)


def exit_codes() -> list[tuple[str, ...]]:
    """Return a row for each class of `fairlead.errors`, with its description from the module's docstring."""
    meanings = dict(re.findall(r"^\W*(\w+) +\d+ {3}(.+)$", errors.__doc__ or "", re.MULTILINE))
    rows = [(str(getattr(errors, name).exit_code), f"`{name}`", meaning) for name, meaning in meanings.items()]
    return [("0", "", "success"), ("1", "", "a bug in Fairlead, shown with a traceback"), *rows]


def _format_argument(parameter: Any) -> str:
    if parameter.param_type_name == "option":
        value = parameter.metavar or parameter.opts[0].removeprefix("--").upper().replace("-", "_")
        return ", ".join(parameter.opts) + ("" if parameter.is_flag else f" {value}")
    return f"{parameter.metavar or parameter.name.upper()}{' ...' if parameter.nargs == -1 else ''}"


# --- the Python API ---


def python_api() -> str:
    """Return the signature and the documentation of each public function, followed by the public classes."""
    objects = [inspect.unwrap(getattr(fairlead, name)) for name in fairlead.__all__ if not name.startswith("_")]
    parts: list[str] = []
    for item in sorted(objects, key=inspect.isclass):
        node = ast.parse(textwrap.dedent(inspect.getsource(item))).body[0]
        parts.append(f"## `fairlead.{item.__name__}`")
        if isinstance(node, ast.FunctionDef):
            parts.append(f"```python\n{_format_signature(item)}\n```")
        parts += _convert_docstring(inspect.getdoc(item) or "")
        if isinstance(node, ast.ClassDef) and (rows := [*_describe_attributes(node)]):
            parts.append(table(("attribute", "type", "meaning"), rows))
    return "\n\n".join([*parts, "## Custom algorithms and rewards", _describe_extension_api()])


def _convert_docstring(docstring: str) -> Iterator[str]:
    """Yield Markdown blocks. An indented paragraph is an example, and `Args:` and `Raises:` become tables."""
    headers = {"Args:": ("argument", "meaning"), "Raises:": ("raises", "when")}
    for paragraph in docstring.replace("``", "`").split("\n\n"):
        title, _, body = paragraph.partition("\n")
        if title in headers:
            entries = [entry.partition(": ") for entry in re.split(r"\n(?=\S)", textwrap.dedent(body))]
            rows = [(f"`{name}`", _unwrap(text[0].upper() + text[1:])) for name, _, text in entries]
            yield table(headers[title], rows)
        elif paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        else:
            yield paragraph


EXTENSION_API = {
    "fairlead.types": (
        "Text Demonstration Preference Ranking Labelled Prompt Response list_turns TokenBatch PreferenceBatch "
        "RankingBatch LabelledBatch RolloutBatch Pass Term LossFn Outputs Metrics Mean Source Inputs RoundSizes "
        "Rollout Scores Reward"
    ),
    "fairlead.config": "Section",
    "fairlead.algorithms.shared.context": "RunContext",
    "fairlead.algorithms.shared.offline.pairwise": "pair_algorithm pair_source",
    "fairlead.algorithms.shared.offline.responses": "response_logprobs chosen_nll pair_metrics",
    "fairlead.algorithms.settings.online": "SamplingSettings OnlineSettings GroupSettings",
    "fairlead.algorithms.shared.online.group_baseline": "group_algorithm spread_advantages",
    "fairlead.algorithms.shared.online.reward_shaping": "ShapedRewards",
    "fairlead.algorithms.shared.online.rollout_source": "RoundTargets",
    "fairlead.rollout.collect": "Experience",
    "fairlead.ops.logprobs": "token_logprobs",
    "fairlead.ops.policy": "token_ratio clipped_surrogate",
    "fairlead.ops.returns": "gae group_advantages leave_one_out",
}
"""The public names that `import fairlead` does not provide, by module."""


def _describe_extension_api() -> str:
    rows: list[tuple[str, ...]] = []
    for module, names in EXTENSION_API.items():
        for name in names.split():
            getattr(importlib.import_module(module), name)  # The page must not list a name that does not exist.
        rows.append((f"`{module}`", ", ".join(f"`{name}`" for name in names.split())))
    return table(("module", "names"), rows)


def _format_signature(function: Any) -> str:
    """Return the definition of a function as it is written in the source, with `...` as its body."""
    source = inspect.getsource(function)
    header = source[source.index("def ") : source.index('"""')].rstrip()
    for name, parameter in inspect.signature(function).parameters.items():  # A constant is shown by its value.
        if isinstance(parameter.default, int | float | str):
            header = re.sub(rf"(\b{name}: [^=]+ = )[A-Z_]+\b", rf"\g<1>{json.dumps(parameter.default)}", header)
    return f"{header} ..."


def _describe_attributes(node: ast.ClassDef) -> Iterator[tuple[str, ...]]:
    for statement, following in pairwise([*node.body, None]):
        if isinstance(statement, ast.AnnAssign):
            docstring = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            meaning = _unwrap(docstring).replace("``", "`")
            yield f"`{ast.unparse(statement.target)}`", f"`{ast.unparse(statement.annotation)}`", meaning


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text, "utf-8")
