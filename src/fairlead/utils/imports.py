"""Imports an object named as `module:name` or `path/to/file.py:name`. The path may have a drive letter."""

from __future__ import annotations

import functools
import hashlib
import importlib
import importlib.util
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Any


def is_object_reference(text: str) -> bool:
    """Return whether a text has a colon other than that of a drive, as in C:\\runs\\reward."""
    return ":" in re.sub(r"\A(\\\\\?\\)?[A-Za-z]:(?=[\\/])", "", text)


def import_object(reference: str) -> Any:
    """Return the object that a reference names. Raises ImportError or AttributeError."""
    location, _, name = reference.rpartition(":")
    if not location:
        raise ImportError("it does not name a module")
    module = _import_file(Path(location)) if location.endswith(".py") else importlib.import_module(location)
    return functools.reduce(getattr, name.split("."), module)


def _import_file(path: Path) -> ModuleType:
    name = f"fairlead_file_{hashlib.sha256(bytes(path.resolve())).hexdigest()[:12]}"
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, path)
        if not path.is_file() or spec is None or spec.loader is None:
            raise ImportError(f"there is no file {path}")
        module = sys.modules[name] = importlib.util.module_from_spec(spec)
        try:
            spec.loader.exec_module(module)
        except BaseException:
            del sys.modules[name]
            raise
    return sys.modules[name]
