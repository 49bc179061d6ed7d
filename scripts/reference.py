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
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, NamedTuple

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
from fairlead.config.model_section import QuantizeSection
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


def _link_pages(text: str) -> str:
    """Turn each `(docs/FOLDER/PAGE.md)` of a docstring into a link."""
    return re.sub(
        r"\(docs/(\w+/([\w-]+)\.md)\)", lambda match: f"([{match[2].replace('-', ' ')}](../{match[1]}))", text
    )


def _join(names: Iterable[str]) -> str:
    """Return the names as code in an English list."""
    *others, last = (f"`{name}`" for name in names)
    return f"{', '.join(others)} and {last}" if others else last


# --- settings ---

MIN_SHARING = 3
"""A setting is listed under "Online algorithms" if this many of them have it with the same default and meaning."""


class Setting(NamedTuple):
    key: str
    default: str
    meaning: str


def settings() -> str:
    """Return a table per section of a recipe, and then everything that is particular to each algorithm."""
    fields = Recipe.model_fields
    recipes = {name: _list_recipe_values(name) for name in group_names(REGISTRY)[GENERIC]}

    def add_recipe_values(row: Setting) -> Setting:
        values = sorted({each[row.key] for each in recipes.values() if row.key in each} - {row.default})
        if not values:
            return row
        listed = " or ".join(values) if len(values) <= 2 else "various"
        return row._replace(default=f"{row.default or '`null`'} (some recipes: {listed})")

    top = [name for name, field in fields.items() if not field.exclude and not _find_section(field.annotation)]
    parts = ["## Top-level settings", _tabulate(row for row in _describe_fields(Recipe, "") if row.key in top)]
    defaults: dict[str, str] = {}
    for name, field in fields.items():
        if section := _find_section(field.annotation):
            rows = [*_describe_fields(section, f"{name}.")]
            # Any value of an adapter enables it, so that value is worth showing even if it is the default.
            defaults |= {row.key: row.default for row in rows if not row.key.startswith("model.adapter.")}
            parts += [f"## `{name}`", _tabulate(map(add_recipe_values, rows))]

    online = [name for name in recipes if "max_new_tokens" in find(name).settings.model_fields]
    shared = _find_shared_settings(online)
    parts += _describe_shared_settings(online, shared)

    common = _find_common_values(recipes.values())
    parts += [
        "## Generic recipes",
        f"Every generic recipe sets {_format_values(common)}. The sections below add the rest.",
    ]
    described: dict[Setting, str] = {}
    for name, values in recipes.items():
        inherited = [row for names, rows in shared.items() if name in names for row in rows]
        known = defaults | common | {f"{name}.{row.key}": row.default for row in inherited}
        changed = {key: value for key, value in values.items() if value != known.get(key)}
        parts += _describe_algorithm(name, changed, inherited, described)
    return "\n\n".join(parts)


def _tabulate(rows: Iterable[Setting]) -> str:
    return table(("setting", "default", "meaning"), [(f"`{key}`", default, meaning) for key, default, meaning in rows])


def _list_recipe_values(name: str) -> dict[str, str]:
    """Return the settings that a recipe's file sets, with values that are formatted like a default."""
    values = flatten(read_mapping(find_file(name))[0])
    return {key: f"`{_format_value(value)}`" for key, value in values.items() if key != "algorithm"}


def _find_common_values(recipes: Iterable[dict[str, str]]) -> dict[str, str]:
    first, *others = recipes
    return {key: value for key, value in first.items() if all(each.get(key) == value for each in others)}


def _format_values(values: dict[str, str]) -> str:
    return _join(f"{key}={value.strip('`')}" for key, value in values.items())


def _find_shared_settings(algorithms: list[str]) -> dict[tuple[str, ...], list[Setting]]:
    """Return the settings that several algorithms have in common, by the names of those algorithms."""
    owners: dict[Setting, list[str]] = {}
    for name in algorithms:
        for row in _describe_fields(find(name).settings, ""):
            owners.setdefault(row, []).append(name)

    groups: dict[tuple[str, ...], list[Setting]] = {}
    for row, names in sorted(owners.items(), key=lambda item: -len(item[1])):
        if len(names) >= MIN_SHARING:
            groups.setdefault(tuple(names), []).append(row)
    return groups


def _describe_shared_settings(online: list[str], shared: dict[tuple[str, ...], list[Setting]]) -> Iterator[str]:
    yield "## Online algorithms"
    yield (
        f"The online algorithms are {_join(online)}. Write the settings that they share in the algorithm's own "
        "section, as in `ppo.temperature`. If an algorithm has another default or meaning for one of them, its "
        "section below lists it instead."
    )
    for names, rows in shared.items():
        others = [name for name in online if name not in names]
        if len(others) < len(names):
            yield f"In all except {_join(others)}:" if others else "In all of them:"
        else:
            yield f"In {_join(names)}:"
        yield _tabulate(rows)


def _describe_algorithm(
    name: str, values: dict[str, str], inherited: list[Setting], described: dict[Setting, str]
) -> Iterator[str]:
    """Yield the values that a command sets, and the algorithm's settings that are not ``inherited``.

    ``described`` maps each setting of the earlier sections to its algorithm, and is extended by this one's.
    """
    rows: list[Setting] = []
    repeated: dict[str, list[str]] = {}
    for row in _describe_fields(find(name).settings, ""):
        key = f"{name}.{row.key}"
        if row in inherited:
            continue
        if row in described and key not in values:
            repeated.setdefault(described[row], []).append(row.key)
            continue
        described.setdefault(row, name)
        used = values.pop(key, row.default)
        default = row.default if used == row.default else f"{row.default or '`null`'} (recipe: {used})"
        rows.append(Setting(key, default, row.meaning))

    yield f"## `{name}`"
    yield f"`fairlead train {name.replace('_', '-')}` sets {_format_values(values)}."
    if rows:
        yield _tabulate(rows)
    others = [f"{_join(keys)} as in [`{owner}`](#{owner})" for owner, keys in repeated.items()]
    others += ["the [shared settings](#online-algorithms)"] * bool(inherited)
    if others:
        yield f"It also has {', and '.join(others)}."


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _describe_fields(section: type[BaseModel], prefix: str) -> Iterator[Setting]:
    """Yield a section's settings. Only the first paragraph of a docstring is for users."""
    for name, field in section.model_fields.items():
        inner, default = _find_section(field.annotation), field.get_default(call_default_factory=True)
        meaning = _unwrap((field.description or (inner and inner.__doc__) or "").partition("\n\n")[0])
        choices = [_format_value(choice) for choice in _list_choices(field.annotation)]
        if not all(re.search(rf"\b{choice}\b", meaning) for choice in choices):
            meaning += f" The choices are {_join(choices)}."
        yield Setting(f"{prefix}{name}", _format_default(default), _link_pages(meaning))
        if inner is QuantizeSection and name != "quantize":
            continue  # Its docstring refers to `model.quantize`, which lists the same settings.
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


def _list_choices(annotation: Any) -> tuple[Any, ...]:
    """Return the values of a setting that accepts only a fixed set of them."""
    is_union = typing.get_origin(annotation) in (types.UnionType, typing.Union)
    options = [each for each in typing.get_args(annotation) if each is not type(None)] if is_union else [annotation]
    if all(typing.get_origin(option) is Literal for option in options):
        return tuple(value for option in options for value in typing.get_args(option))
    return ()


# --- the command line ---


def command_line() -> str:
    """Return the exit codes, and every command with its arguments. Those that commands share are described once."""
    tree: Any = typer.main.get_command(app)
    owners: dict[str, Counter[str]] = {}
    for command in tree.commands.values():
        for parameter in command.params:
            if not parameter.required:
                owners.setdefault(_name_argument(parameter), Counter())[_describe_parameter(parameter)] += 1
    # A name may mean different things in different commands, so only its most common meaning is shared.
    shared = [line for lines in owners.values() for line, count in lines.most_common(1) if count > 1]

    parts = ["## Exit codes", table(("code", "error", "meaning"), exit_codes())]
    parts += ["## Shared arguments", "\n".join(shared)]
    for group, commands in COMMANDS.items():
        parts.append(f"## {group}")
        for name in commands:
            command = tree.commands[name]
            lines = {_describe_parameter(parameter): _name_argument(parameter) for parameter in command.params}
            own = [line for line in lines if line not in shared]
            accepted = [argument for line, argument in lines.items() if line in shared]
            parts += [f"### `fairlead {name}`", _unwrap(command.help), "\n".join(own)]
            parts.append(f"It {'also ' * bool(own)}accepts {_join(accepted)}." if accepted else "")
    return "\n\n".join(filter(None, parts))


def _describe_parameter(parameter: Any) -> str:
    assert parameter.help, f"{parameter.name} has no help"
    has_default = parameter.default is not None and parameter.default is not False
    note = " (required)" if parameter.required else f" (default `{parameter.default}`)" if has_default else ""
    return f"- `{_format_argument(parameter)}`{note}: {_unwrap(parameter.help)}"


def exit_codes() -> list[tuple[str, ...]]:
    """Return a row for each class of `fairlead.errors`, with its description from the module's docstring."""
    meanings = dict(re.findall(r"^\W*(\w+) +\d+ {3}(.+)$", errors.__doc__ or "", re.MULTILINE))
    rows = [(str(getattr(errors, name).exit_code), f"`{name}`", meaning) for name, meaning in meanings.items()]
    return [("0", "", "success"), ("1", "", "a bug in Fairlead, shown with a traceback"), *rows]


def _name_argument(parameter: Any) -> str:
    if parameter.param_type_name == "option":
        return parameter.opts[0]
    return parameter.metavar or parameter.name.upper()


def _format_argument(parameter: Any) -> str:
    if parameter.param_type_name != "option":
        return f"{_name_argument(parameter)}{' ...' if parameter.nargs == -1 else ''}"
    if parameter.is_flag:
        return ", ".join(parameter.opts)
    value = parameter.metavar or parameter.opts[0].removeprefix("--").upper().replace("-", "_")
    return f"{', '.join(parameter.opts)} {value}"


# --- the Python API ---

SIGNATURE_WIDTH = 88


def python_api() -> str:
    """Return the signature and the documentation of each public function, followed by the public classes."""
    objects = [inspect.unwrap(getattr(fairlead, name)) for name in fairlead.__all__ if not name.startswith("_")]
    blocks = {item: [*_convert_docstring(inspect.getdoc(item) or "")] for item in objects}
    counts = Counter(line for each in blocks.values() for block in each for line in block.splitlines())
    shared = [line for line, count in counts.items() if line.startswith("- ") and count > 1]

    parts = ["## Shared arguments", "These apply to every function that does not describe them itself."]
    parts.append("\n".join(shared))
    for item in sorted(objects, key=inspect.isclass):
        node = ast.parse(textwrap.dedent(inspect.getsource(item))).body[0]
        parts.append(f"## `fairlead.{item.__name__}`")
        if isinstance(node, ast.FunctionDef):
            parts.append(f"```python\n{_format_signature(item, node)}\n```")
        parts += ["\n".join(line for line in block.splitlines() if line not in shared) for block in blocks[item]]
        if isinstance(node, ast.ClassDef):
            parts.append("\n".join(_describe_attributes(node)))
    return "\n\n".join([*filter(None, parts), "## Custom algorithms and rewards", _describe_extension_api()])


def _convert_docstring(docstring: str) -> Iterator[str]:
    """Yield Markdown blocks. An indented paragraph is an example, `Args:` becomes a list, and `Raises:` is left out."""
    for paragraph in docstring.replace("``", "`").split("\n\n"):
        title, _, body = paragraph.partition("\n")
        if title == "Args:":
            entries = [entry.partition(": ") for entry in re.split(r"\n(?=\S)", textwrap.dedent(body))]
            yield "\n".join(f"- `{name}`: {_unwrap(text[0].upper() + text[1:])}" for name, _, text in entries)
        elif title == "Returns:":
            yield f"It returns {_unwrap(body)}"
        elif paragraph.startswith("    "):
            yield f"```python\n{textwrap.dedent(paragraph)}\n```"
        elif title != "Raises:":
            yield _link_pages(paragraph)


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
    lines: list[str] = []
    for module, names in EXTENSION_API.items():
        for name in names.split():
            getattr(importlib.import_module(module), name)  # The page must not list a name that does not exist.
        lines.append(f"- `{module}`: {', '.join(f'`{name}`' for name in names.split())}")
    return "\n".join(lines)


def _format_signature(function: Any, node: ast.FunctionDef) -> str:
    """Return the definition of a function with its defaults and its return type, and with `...` as its body."""
    for argument in ast.walk(node.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    arguments = ast.unparse(node.args).replace("'", '"')
    for name, parameter in inspect.signature(function).parameters.items():  # A constant is shown by its value.
        if isinstance(parameter.default, int | float | str):
            arguments = re.sub(rf"(\b{name}=)[A-Z_]+\b", rf"\g<1>{json.dumps(parameter.default)}", arguments)

    assert node.returns, f"{node.name} has no return type"
    start, end = f"def {node.name}(", f") -> {ast.unparse(node.returns)}: ..."
    if len(start + arguments + end) > SIGNATURE_WIDTH:
        arguments = f"\n{textwrap.fill(arguments, SIGNATURE_WIDTH, initial_indent='    ', subsequent_indent='    ')}\n"
    return start + arguments + end


def _describe_attributes(node: ast.ClassDef) -> Iterator[str]:
    for statement, following in pairwise([*node.body, None]):
        if isinstance(statement, ast.AnnAssign):
            docstring = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            meaning = _unwrap(docstring).replace("``", "`")
            line = f"- `{ast.unparse(statement.target)}` (`{ast.unparse(statement.annotation)}`)"
            yield f"{line}: {meaning}" if meaning else line


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text, "utf-8")
