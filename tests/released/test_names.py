"""Checks that the modules, classes, functions and arguments of earlier releases are still available."""

import ast
import importlib
import inspect
import json
from operator import attrgetter
from pathlib import Path

import pytest

import fairlead
from fairlead._compat.aliases import ALIASES
from fairlead._compat.imports import find_current_module
from fairlead._compat.names import RELOCATED

NAMES = json.loads((Path(__file__).parent / "22ddf60-names.json").read_text("utf-8"))
"""Maps each module to its functions and classes, and each function to its arguments.

The command-line modules are tested by running their commands instead.
"""

RENAMED = {module: dict(pair.split("=") for pair in pairs.split()) for module, pairs in ALIASES.items()}
CHANGED = {
    "fairlead.assemble.renderer_for": "template",
    "fairlead.evaluation.show.print_evaluation": "runs",
    "fairlead.report.views": "columns",
    "fairlead.report.words.headline": "reference",
    "fairlead.rollout.draws.shaped": "eos",
}
"""Names and arguments that were removed together with their functionality.

They were internals of a report page, or assumed a single end-of-sequence token where there can be several.
"""


def find_missing_arguments(module: str, name: str, arguments: list[str]) -> list[str]:
    """Return the arguments that the current version of a function does not accept."""
    parameters = inspect.signature(getattr(importlib.import_module(module), name)).parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return []
    return [
        f"{module}.{name}({arg}=)" for arg in arguments if arg not in (*parameters, CHANGED.get(f"{module}.{name}"))
    ]


def test_every_public_name_of_22ddf60_exists() -> None:
    missing: list[str] = []
    for module, names in NAMES.items():
        try:
            imported_module = importlib.import_module(module)
        except ImportError as error:
            missing.append(f"{module}: {error}")
            continue
        for name, arguments in names.items():
            if not hasattr(imported_module, name):
                missing += [] if name in CHANGED.get(module, "").split() else [f"{module}.{name}"]
            elif arguments and inspect.isfunction(getattr(imported_module, name)):
                missing += find_missing_arguments(module, name, arguments)
    assert missing == []


def test_an_old_module_name_imports_the_same_module_as_the_new_name() -> None:
    old, new = (importlib.import_module(f"fairlead.{name}") for name in ("runner", "run.train"))
    assert old is new and new.__spec__ is not None and new.__spec__.name == "fairlead.run.train"


def find_missing(module, name, arguments):
    """Return the function, class, method or field if the current module lacks it, or else its missing arguments."""
    owner, _, member = name.rpartition(".")
    try:
        parent = attrgetter(owner)(module) if owner else module
    except AttributeError:
        return []  # The class itself is reported.
    if not hasattr(parent, member):
        is_field = owner and any(member in getattr(base, "__annotations__", {}) for base in parent.__mro__)
        return [] if is_field else [name]
    function = getattr(parent, member)
    if not arguments or not inspect.isroutine(function):
        return []
    parameters = inspect.signature(function, follow_wrapped=member != "__init__").parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return []
    return [f"{name}({argument}=)" for argument in arguments if argument not in parameters]


@pytest.mark.parametrize("release", ["64bf5cb", "5a49e98", "7b97f86", "2a63dc1", "f1f64bb"])
def test_every_name_and_argument_of_a_release_exists(release):
    released = json.loads((Path(__file__).parent / f"{release}-names.json").read_text("utf-8"))
    missing = [
        f"{module}.{missing}"
        for module, names in released.items()
        for name, arguments in names.items()
        for missing in find_missing(importlib.import_module(module), name, arguments)
    ]
    assert not missing, "\n".join(missing)


def test_every_former_name_refers_to_the_same_object_as_its_current_name():
    for name, aliases in RENAMED.items():
        module = importlib.import_module(f"fairlead.{name}")
        assert [old for old, new in aliases.items() if getattr(module, old) is not getattr(module, new)] == [], name
    for name, destinations in RELOCATED.items():
        module = importlib.import_module(f"fairlead.{name}")
        for destination, names in destinations.items():
            definitions = vars(importlib.import_module(f"fairlead.{destination}"))
            assert [symbol for symbol in names.split() if getattr(module, symbol) is not definitions[symbol]] == [], (
                name
            )


def test_former_names_work_as_attributes_of_a_package_and_in_a_star_import():
    models = importlib.import_module("fairlead.models")
    assert models.__getattr__("quantize") is importlib.import_module("fairlead.models.loading.quantize")
    namespace = {}
    exec("from fairlead.models.load import *", namespace)
    assert {"pick_device", "load_tokenizer"} <= namespace.keys()
    with pytest.raises(AttributeError, match="has no attribute 'quantise'"):
        _ = models.quantise


def test_the_former_name_of_a_module_does_not_hide_the_function_of_the_same_name():
    module = importlib.import_module("fairlead.serving.serve")
    assert importlib.import_module("fairlead.serving").serve is module.serve


def test_fairlead_itself_uses_no_former_name():
    violations = []
    for path in Path(fairlead.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("fairlead."):
                key = node.module.removeprefix("fairlead.")
                former = {*RENAMED.get(key, ()), *" ".join(RELOCATED.get(key, {}).values()).split()}
                violations += [
                    f"{path.name}: {node.module}.{alias.name}"
                    for alias in node.names
                    if alias.name in former or find_current_module(f"{node.module}.{alias.name}")
                ]
    assert violations == []
