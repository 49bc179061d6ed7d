"""An import hook that keeps modules and objects available under their former names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_loader
from types import ModuleType
from typing import Any

from fairlead._compat.aliases import ALIASES
from fairlead._compat.names import MOVED, RELOCATED

PREFIX = "fairlead."
_HAS_FORMER_NAMES = {*ALIASES, *RELOCATED, *(name.rpartition(".")[0] for name in MOVED)}


def find_current_module(name: str) -> str | None:
    """Return the current name of a module that was moved, by itself or with its package, or None if it was not."""
    parts = name.removeprefix(PREFIX).split(".")
    for length in range(len(parts), 0, -1):
        if current := MOVED.get(".".join(parts[:length])):
            return PREFIX + ".".join([current, *parts[length:]])
    return None


class _FormerNamesLoader(SourceFileLoader):
    """Gives a module a ``__getattr__`` that finds its former names. It imports nothing until one is used."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        key = module.__name__.removeprefix(PREFIX)
        own_getattr = vars(module).get("__getattr__")
        aliases = dict(pair.split("=") for pair in ALIASES.get(key, "").split())
        # These are set at once, because a former name may also be that of a submodule.
        vars(module).update({old: vars(module)[new] for old, new in aliases.items() if new in vars(module)})
        homes = {name: home for home, names in RELOCATED.get(key, {}).items() for name in names.split()}

        def find_attribute(name: str) -> Any:
            if name in homes:
                return getattr(importlib.import_module(PREFIX + homes[name]), name)
            if name in aliases:
                return getattr(module, aliases[name])
            if f"{key}.{name}" in MOVED:
                return importlib.import_module(f"{module.__name__}.{name}")
            if name == "__all__":  # `from module import *` includes the former names.
                return [*(name for name in vars(module) if not name.startswith("_")), *aliases, *homes]
            if own_getattr is None:
                raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
            return own_getattr(name)

        vars(module)["__getattr__"] = find_attribute


class _FormerNamesFinder(MetaPathFinder, Loader):
    """Resolves the former name of a module to the module itself, so that it is not executed twice."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(PREFIX):
            return None
        if find_current_module(fullname):
            return spec_from_loader(fullname, self)
        spec = PathFinder.find_spec(fullname, path) if fullname.removeprefix(PREFIX) in _HAS_FORMER_NAMES else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _FormerNamesLoader(fullname, spec.loader.path)
        return spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(find_current_module(spec.name) or "")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        # The import machinery has replaced the module's own spec by that of the former name.
        alias_spec = module.__spec__
        assert alias_spec is not None
        module.__spec__ = alias_spec.loader_state

        # Importing a submodule assigns it to its package, which would replace a function of the same name.
        for name, value in list(vars(module).items()):
            submodule = sys.modules.get(f"{module.__name__}.{name}")
            if submodule is not None and submodule is not value:
                sys.modules[f"{alias_spec.name}.{name}"] = submodule


def install() -> None:
    if not any(isinstance(finder, _FormerNamesFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FormerNamesFinder())
