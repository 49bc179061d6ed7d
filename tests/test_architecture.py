"""Tests of the package structure: import layers, algorithm-independent code, lightweight imports and public names."""

import ast
import importlib
import re
import subprocess
import sys
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import fairlead
from fairlead.algorithms import REGISTRY, find, get_settings_class
from fairlead.config.interventions import NAMES
from fairlead.run.settings.resolve import resolve

PACKAGE = Path(fairlead.__file__).parent
MODULES = sorted(PACKAGE.rglob("*.py"))

LAYERS = [
    {"__version__"},
    {"utils.sanitize", "utils.credentials"},
    {"errors", "utils.messages", "utils.system", "utils.label_parsing", "utils.words"},
    {"utils.devices"},
    {"utils"},
    {"types"},
    {"ops", "images"},
    {"config"},
    {"results.tracking"},
    {"results.diagnostics"},
    {"results"},
    {"data"},
    {"models"},
    {"training", "rollout"},
    {"algorithms"},
    {"run.memory"},
    {"run.monitoring"},
    {"run.interventions"},
    {"run.settings"},
    {"run.inputs"},
    {"run.cost"},
    {"run.loading"},
    {"run.preview", "run.loop"},
    {"run.ending"},
    {"run"},
    {"run.afterwards"},
    {"evaluation"},
    {"inference", "inference.samples", "inference.export", "inference.chat", "inference.serving"},
    {"apps", "demo", "api", "trl", "__init__", "__main__"},
]
"""The layers, from lowest to highest. A component may import from itself and from the layers listed before its own."""

LEVEL = {component: level for level, components in enumerate(LAYERS) for component in components}


def find_component(parts) -> str:
    """Return the top-level package of a module, or its subpackage if that has a layer of its own."""
    subpackage = ".".join(parts[:2])
    return subpackage if subpackage in LEVEL else parts[0]


def get_component(path: Path) -> str:
    return find_component(path.relative_to(PACKAGE).with_suffix("").parts)


def get_module_name(path: Path) -> str:
    parts = path.relative_to(PACKAGE).with_suffix("").parts
    return ".".join(["fairlead", *parts]).removesuffix(".__init__")


def is_module(name: str) -> bool:
    package, *parts = name.split(".")
    path = PACKAGE.joinpath(*parts)
    return package == "fairlead" and (path.with_suffix(".py").is_file() or (path / "__init__.py").is_file())


def list_imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line number and dotted name of every import, including local and type-checking imports."""
    package = ["fairlead", *path.relative_to(PACKAGE).parts[:-1]]
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            start = package[: len(package) - node.level + 1] if node.level else []
            module = ".".join([*start, *([node.module] if node.module else [])])
            for alias in node.names:
                # `from package import name` may import a module, which can be in another layer than its package.
                name = f"{module}.{alias.name}"
                yield node.lineno, name if module == "fairlead" or is_module(name) else module


def list_imported_components(path: Path) -> Iterator[tuple[int, str]]:
    for line, name in list_imports(path):
        if name == "fairlead":
            yield line, "__init__"
        elif name.startswith("fairlead."):
            yield line, find_component(name.split(".")[1:])


def may_import(importer: str, imported: str) -> bool:
    if LEVEL[importer] == LEVEL[imported]:
        # The last layer contains the entry points, which may import each other.
        return importer == imported or LEVEL[importer] == len(LAYERS) - 1
    return LEVEL[importer] > LEVEL[imported]


def test_list_imports_finds_every_form_of_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "PACKAGE", tmp_path)
    path = tmp_path / "room" / "file.py"
    path.parent.mkdir()
    (path.parent / "g.py").touch()
    path.write_text(
        "import os, fairlead.a.b as c\nfrom fairlead import d\nfrom fairlead.e import f\nfrom . import g\n"
        "from .h import i\nfrom ..j import k\ndef f():\n    if True:\n        from fairlead.l import m\n"
    )
    assert list(list_imports(path)) == [
        (1, "os"),
        (1, "fairlead.a.b"),
        (2, "fairlead.d"),
        (3, "fairlead.e"),
        (4, "fairlead.room.g"),
        (5, "fairlead.room.h"),
        (6, "fairlead.j"),
        (9, "fairlead.l"),
    ]


def test_every_component_belongs_to_a_layer() -> None:
    assert {get_component(path) for path in MODULES} <= set(LEVEL)


def test_no_component_imports_from_a_higher_layer() -> None:
    violations = [
        f"{path.relative_to(PACKAGE)}:{line} imports {imported}"
        for path in MODULES
        for line, imported in list_imported_components(path)
        if not may_import(get_component(path), imported)
    ]
    assert violations == []


def test_loading_imports_neither_the_verdict_nor_the_packages_that_use_it() -> None:
    above = ("fairlead.results.diagnostics", *(f"fairlead.models.{name}" for name in ("merge", "saving", "roles")))
    paths = (PACKAGE / "models" / "loading").glob("*.py")
    assert [(path.name, name) for path in paths for _, name in list_imports(path) if name.startswith(above)] == []


def test_no_modules_import_each_other_in_a_cycle() -> None:
    """An import inside a function counts, because it can only hide a cycle."""
    paths = {get_module_name(path): path for path in MODULES}
    graph = {module: {name for _, name in list_imports(path) if name in paths} for module, path in paths.items()}
    assert len(list(TopologicalSorter(graph).static_order())) == len(paths)


@pytest.mark.sample("training-algorithms")
@pytest.mark.parametrize(
    ("importer", "imported"),
    [
        ("training", "algorithms"),
        ("training", "run.monitoring"),
        ("algorithms", "run.interventions"),
        ("run.monitoring", "run.interventions"),
        ("training", "evaluation"),
        ("training", "rollout"),
        ("data", "models"),
        ("run", "evaluation"),
        ("config", "data"),
        ("ops", "types"),
    ],
)
def test_forbidden_imports_do_not_occur(importer: str, imported: str) -> None:
    violations = [
        path.name
        for path in MODULES
        if get_component(path) == importer and imported in dict(list_imported_components(path)).values()
    ]
    assert violations == []


@pytest.mark.parametrize("name", NAMES)
def test_an_intervention_reads_no_log_and_no_other_intervention(name: str) -> None:
    path = PACKAGE / "run" / "interventions" / f"{name}.py"
    forbidden = {f"fairlead.run.interventions.{each}" for each in (*NAMES, "applied", "opening", "gatherer")}
    forbidden |= {"fairlead.results.tracking", "fairlead.results.diagnostics.runs", "pathlib", "json"}
    assert forbidden.isdisjoint(module for _, module in list_imports(path))
    assert not re.search(r"\.folder\b|\bopen\(|read_json", path.read_text("utf-8"))


def test_ops_import_torch_and_the_standard_library_only() -> None:
    violations = [
        (path.name, name)
        for path in MODULES
        if get_component(path) == "ops"
        for _, name in list_imports(path)
        if name.split(".")[0] not in {"torch", *sys.stdlib_module_names} and not name.startswith("fairlead.ops")
    ]
    assert violations == []


@pytest.mark.parametrize("name", ["world", "gold", "site"])
def test_the_demo_world_imports_only_the_standard_library_and_the_demo_package(name: str) -> None:
    path = PACKAGE / "demo" / f"{name}.py"
    violations = [
        module
        for _, module in list_imports(path)
        if module.split(".")[0] not in sys.stdlib_module_names and not module.startswith("fairlead.demo")
    ]
    assert violations == []


@pytest.mark.parametrize("prefix", ["training/", "results/tracking/", "apps/cli/verbs.py"])
def test_algorithm_independent_code_names_no_algorithm(prefix: str) -> None:
    pattern = re.compile(rf"\b(?:{'|'.join(map(re.escape, REGISTRY))})\b")
    # The migration describes the algorithms of past releases, so a new algorithm needs no entry there.
    migration = PACKAGE / "results" / "tracking" / "upgrade.py"
    mentions = [
        f"{path.relative_to(PACKAGE)}:{number}: {line.strip()}"
        for path in MODULES
        if path.relative_to(PACKAGE).as_posix().startswith(prefix) and path != migration
        for number, line in enumerate(path.read_text("utf-8").splitlines(), start=1)
        if pattern.search(line)
    ]
    assert mentions == []


# --- lightweight imports -------------------------------------------------------------------------------------------


def find_heavy_imports(code: str) -> set[str]:
    """Run ``code`` in a new interpreter and return the heavy packages that it imported."""
    heavy = {"torch", "transformers", "datasets", "matplotlib", "numpy", "peft", "sklearn"}
    epilogue = f"\nimport sys\nprint(*sorted({heavy} & set(sys.modules)), file=sys.stderr)"
    result = subprocess.run([sys.executable, "-c", code + epilogue], capture_output=True, text=True, check=True)
    return set(result.stderr.split())


@pytest.mark.sample("import fairlead.results.tracking")
@pytest.mark.parametrize(
    "code", ["import fairlead", "import fairlead.config", "import fairlead.errors", "import fairlead.results.tracking"]
)
def test_core_modules_import_no_heavy_packages(code: str) -> None:
    assert find_heavy_imports(code) == set()


@pytest.mark.parametrize("name", REGISTRY)
def test_get_settings_class_returns_the_name_and_settings_of_the_algorithm(name: str) -> None:
    assert get_settings_class(name) == (find(name).name, find(name).settings)


# --- public names --------------------------------------------------------------------------------------------------


def test_the_public_names_are_sorted() -> None:
    assert fairlead.__all__ == sorted(set(fairlead.__all__))


@pytest.mark.parametrize("name", fairlead.__all__)
def test_every_public_name_can_be_imported(name: str) -> None:
    module_name = fairlead._HOMES.get(name)
    if module_name is not None:
        # `fairlead.export` is a package that can also be called.
        public = fairlead.export.__wrapped__ if name == "export" else getattr(fairlead, name)
        assert getattr(importlib.import_module(module_name), name) is public
    namespace: dict[str, object] = {}
    exec(f"from fairlead import {name}", namespace)
    assert namespace[name] is getattr(fairlead, name)


def test_an_unknown_name_raises_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="module 'fairlead' has no attribute 'trian'"):
        _ = fairlead.trian


# --- recipes -------------------------------------------------------------------------------------------------------


def list_recipes() -> list[Path]:
    paths = sorted((PACKAGE / "recipes").rglob("*.yaml"))
    return [path for path in paths if not re.search(r"^stages:", path.read_text("utf-8"), re.MULTILINE)]


def get_recipe_name(recipe: Path) -> str:
    return recipe.relative_to(PACKAGE / "recipes").with_suffix("").as_posix()


@pytest.mark.parametrize("path", list_recipes(), ids=get_recipe_name)
def test_every_shipped_recipe_resolves_without_a_warning(path: Path) -> None:
    resolved = resolve(path)
    assert resolved.recipe.algorithm in REGISTRY
    assert resolved.warnings == ()
    assert resolve(get_recipe_name(path)).as_dict() == resolved.as_dict()


def test_no_test_file_is_imported_by_another_file():
    pattern = re.compile(r"^ *from (tests\.(?:\w+\.)*test_\w+) import", re.MULTILINE)
    imports = [
        (path.name, module)
        for path in Path(__file__).parent.rglob("*.py")
        for module in pattern.findall(path.read_text("utf-8"))
        if not module.endswith(path.stem)  # A script for a child process may import its own file.
    ]
    assert imports == []


def find_in_source(pattern: str) -> set[str]:
    return {path.relative_to(PACKAGE).as_posix() for path in MODULES if re.search(pattern, path.read_text("utf-8"))}


def test_only_one_module_replaces_forward_methods() -> None:
    assert find_in_source(r'\.forward = |del \w+\.forward|\["forward"\]|, "forward", (partial|lambda)') == {
        "models/patches.py"
    }


def test_only_one_module_compares_device_types() -> None:
    assert find_in_source(r'device\.type (==|!=|in|not in) ["(A-Z]') == {"utils/devices.py"}


def test_the_source_has_only_the_syntax_of_python_3_12() -> None:
    """GPU images still have that version."""
    for path in MODULES:
        ast.parse(path.read_text("utf-8"), feature_version=(3, 12))
