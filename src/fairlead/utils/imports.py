"""Imports an object named as `module:name` or `path/to/file.py:name`. The path may have a drive letter."""

from __future__ import annotations

import functools
import hashlib
import importlib
import importlib.util
import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from fairlead.errors import ConfigError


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


def load_callable(source: Any, kind: str) -> Callable[..., Any]:
    """Return a callable, or import it by its name. Raises ConfigError, which names its ``kind``, if that fails."""
    try:
        function = import_object(source) if isinstance(source, str) else source
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f"cannot import the {kind} {source!r}: {error}", hint="write it as module:name or file.py:name"
        ) from error
    if not callable(function):
        raise ConfigError(f"the {kind} {source!r:.80} is not callable", hint="pass the function or the class itself")
    return function
