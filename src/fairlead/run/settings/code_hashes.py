"""Identifies the user's own code: the modules that a file imports, and functions that were passed from Python.

Fairlead and installed libraries do not count, so that they can be updated. Nothing is imported or called.
"""

from __future__ import annotations

import ast
import os
import sysconfig
import warnings
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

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
