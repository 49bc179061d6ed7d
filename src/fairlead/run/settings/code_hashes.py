"""Identifies the user's own code: the modules that a file imports, and functions that were passed from Python.

Fairlead and installed libraries do not count, so that they can be updated. Nothing is imported or called.
"""

from __future__ import annotations

import ast
import dis
import functools
import hashlib
import inspect
import os
import sysconfig
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from types import CodeType, FunctionType, MethodType
from typing import Any

from fairlead.utils.files import file_sha256


def hash_imported_files(file: Path) -> dict[str, str]:
    """Return the hash of each file that ``file`` imports, directly or not, by its path relative to ``file``."""
    file = file.resolve()
    visited = {file}
    pending = [file] if _is_users_file(file) else []
    while pending:
        imported = set(filter(_is_users_file, map(Path.resolve, _find_imports(pending.pop())))) - visited
        visited |= imported
        pending += imported
    return {
        Path(os.path.relpath(each, file.parent) if each.drive == file.drive else each).as_posix(): file_sha256(each)
        for each in sorted(visited - {file})
    }


def _is_users_file(file: Path) -> bool:
    libraries = (Path(sysconfig.get_path("stdlib")).resolve(), Path(__file__).resolve().parents[2])
    return {"site-packages", "dist-packages"}.isdisjoint(file.parts) and not any(map(file.is_relative_to, libraries))


def _find_imports(file: Path) -> Iterator[Path]:
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(file.read_bytes())
    except (SyntaxError, ValueError):  # Importing the file reports this.
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            package, level = (node.module or "", node.level) if isinstance(node, ast.ImportFrom) else ("", 0)
            for alias in node.names:
                parts = f"{package}.{alias.name}".strip(".").split(".")
                roots = file.parents[level - 1 : level] if level else _find_roots(parts[0], file)
                paths = [root.joinpath(*parts[:end]) for root in roots for end in range(1, len(parts) + 1)]
                yield from filter(os.path.isfile, (path / "__init__.py" for path in paths))
                yield from filter(os.path.isfile, (path.with_suffix(".py") for path in paths))


def _find_roots(name: str, importer: Path) -> list[Path]:
    """Return the folders that may contain a top-level module."""
    with suppress(ImportError, ValueError):
        if (spec := find_spec(name)) is not None:
            locations = spec.submodule_search_locations or ([spec.origin] if spec.has_location else [])
            return [Path(location).parent for location in locations if location]
    return [importer.parent, importer.parent.parent, Path.cwd()]  # The file may add one of these to `sys.path`.


def hash_code(value: Any) -> str:
    """Hash a function, a class or a callable object, or a list or mapping of them, with the constants that they use.

    It reads bytecode, because a notebook has no source file. Attributes, and the lists and dictionaries that a function
    refers to, do not count: they are often caches or logs, which differ after every step.
    """
    return hashlib.sha256(ascii(_describe_setting(value)).encode()).hexdigest()


def _describe_setting(value: Any) -> Any:
    if isinstance(value, Mapping):
        return [(str(key), _describe_setting(item)) for key, item in value.items()]
    return list(map(_describe_setting, value)) if isinstance(value, list | tuple) else _describe(value, set())


def _describe(value: Any, visited: set[Any]) -> Any:
    """Return a description that is the same in every process. ``visited`` has the functions described so far."""

    def describe_all(*values: Any) -> list[Any]:
        return [_describe(each, visited) for each in values]

    match value:
        case None | int() | float() | str() | bytes():
            return value
        case tuple():
            return describe_all(*value)
        case frozenset():
            return sorted(ascii(_describe(each, set(visited))) for each in value)
        case CodeType():
            return [value.co_code, value.co_names, *describe_all(*value.co_consts)]
        case functools.partial():
            return describe_all(value.func, value.args, *sorted(value.keywords.items()))
        case MethodType():
            return describe_all(value.__func__, value.__self__)
        case FunctionType() if value not in visited:
            visited.add(value)
            return describe_all(*_list_parts(value))
        case FunctionType():
            return None
        case _:
            classes = (value if isinstance(value, type) else type(value)).__mro__
            members = [member for each in classes for member in vars(each).values() if inspect.isfunction(member)]
            wrapped = inspect.getattr_static(value, "__wrapped__", None)  # As in `functools.cache`.
            return describe_all(*filter(_is_users_function, [*members, wrapped]))


def _is_users_function(value: Any) -> bool:
    if not inspect.isfunction(value):
        return False
    name = value.__code__.co_filename
    return not name.startswith("<frozen") and _is_users_file(Path(name).resolve())


def _list_parts(function: FunctionType) -> list[Any]:
    """Return a function's code, defaults and the variables that it only reads. A library's code counts by its name."""
    code = function.__code__
    instructions = list(_iter_instructions(code))
    assigned = {each.argval for each in instructions if each.opname in ("STORE_GLOBAL", "STORE_DEREF")}
    parts: list[Any] = []
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            parts.append(None if name in assigned else cell.cell_contents)
    if not _is_users_function(function):
        return [function.__qualname__, *parts]

    names = {each.argval for each in instructions if each.opname == "LOAD_GLOBAL"} - assigned
    defaults = (function.__defaults__, *(function.__kwdefaults__ or {}).items())
    return [code, defaults, *parts, *map(function.__globals__.get, sorted(names))]


def _iter_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_instructions(constant)
