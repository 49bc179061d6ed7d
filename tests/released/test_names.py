"""Programs written against a release find what they import: modules, functions with their arguments, classes."""

import ast
import importlib
import inspect
import json
from operator import attrgetter
from pathlib import Path

import pytest

import fairlead
from fairlead._compat.imports import find_current_module
from fairlead._compat.names import ALIASES, RELOCATED

NAMES = json.loads((Path(__file__).parent / "names.json").read_text("utf-8"))
"""Module -> function or class -> arguments of a function; those of the command line are tried as commands."""


CHANGED = {
    "fairlead.assemble.renderer_for": "template",
    "fairlead.evaluation.show.print_evaluation": "runs",
    "fairlead.diagnostics.runs": "Change Comparison compare mean_score score_names",
    "fairlead.report.views": "columns",
    "fairlead.report.words.headline": "reference",
    "fairlead.rollout.draws.shaped": "eos",
}
"""Names and arguments that went with what they did: inside of a page, or one end token where there are several."""


def without(module: str, name: str, arguments: list[str]) -> list[str]:
    """Arguments that a function of today does not take."""
    taken = inspect.signature(getattr(importlib.import_module(module), name)).parameters
    if any(each.kind is each.VAR_KEYWORD for each in taken.values()):
        return []
    return [f"{module}.{name}({each}=)" for each in arguments if each not in (*taken, CHANGED.get(f"{module}.{name}"))]


def test_every_public_name_is_there() -> None:
    missing: list[str] = []
    for module, names in NAMES.items():
        try:
            found = importlib.import_module(module)
        except ImportError as error:
            missing.append(f"{module}: {error}")
            continue
        for name, arguments in names.items():
            if not hasattr(found, name):
                missing += [] if name in CHANGED.get(module, "").split() else [f"{module}.{name}"]
            elif arguments and inspect.isfunction(getattr(found, name)):
                missing += without(module, name, arguments)
    assert missing == []


def test_an_old_name_is_the_module_itself() -> None:
    old, new = (importlib.import_module(f"fairlead.{name}") for name in ("runner", "run.train"))
    assert old is new and new.__spec__ is not None and new.__spec__.name == "fairlead.run.train"


def find_missing(module, name, arguments):
    """Return what today's module lacks of a function, class, method or field."""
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


@pytest.mark.parametrize("release", ["64bf5cb", "5a49e98"])
def test_every_name_and_argument_of_a_release_exists(release):
    released = json.loads((Path(__file__).parent / f"{release}-names.json").read_text("utf-8"))
    missing = [
        f"{module}.{missing}"
        for module, names in released.items()
        for name, arguments in names.items()
        for missing in find_missing(importlib.import_module(module), name, arguments)
    ]
    assert not missing, "\n".join(missing)


def test_every_former_name_is_the_object_that_it_stands_for():
    for name, aliases in ALIASES.items():
        module = importlib.import_module(f"fairlead.{name}")
        assert [old for old, new in aliases.items() if getattr(module, old) is not getattr(module, new)] == [], name
    for name, homes in RELOCATED.items():
        module = importlib.import_module(f"fairlead.{name}")
        for home, names in homes.items():
            definitions = vars(importlib.import_module(f"fairlead.{home}"))
            assert [each for each in names.split() if getattr(module, each) is not definitions[each]] == [], name


def test_former_names_work_as_attributes_of_a_package_and_in_a_star_import():
    models = importlib.import_module("fairlead.models")
    assert models.__getattr__("quantize") is importlib.import_module("fairlead.models.loading.quantize")
    namespace = {}
    exec("from fairlead.models.load import *", namespace)
    assert {"pick_device", "load_tokenizer"} <= namespace.keys()
    with pytest.raises(AttributeError, match="has no attribute 'quantise'"):
        _ = models.quantise


def test_fairlead_itself_uses_no_former_name():
    wrong = []
    for path in Path(fairlead.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("fairlead."):
                key = node.module.removeprefix("fairlead.")
                former = {*ALIASES.get(key, ()), *" ".join(RELOCATED.get(key, {}).values()).split()}
                wrong += [
                    f"{path.name}: {node.module}.{alias.name}"
                    for alias in node.names
                    if alias.name in former or find_current_module(f"{node.module}.{alias.name}")
                ]
    assert wrong == []
