"""Lists the names that a release defines or re-exports, for `test_names.py`.

python -m tests.released.list_names CHECKOUT > tests/released/COMMIT-names.json

From 7b97f86 on, only the names of the Python reference and of `fairlead.trl` are public. Omit CHECKOUT to list those
of this version.
"""

import ast
import importlib
import inspect
import json
import re
import runpy
import sys
from pathlib import Path


def list_definitions(body, prefix=""):
    """Yield each name with its arguments, or with None if it is not a function."""
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            arguments = [argument.arg for argument in (*node.args.args, *node.args.kwonlyargs)]
            yield prefix + node.name, [name for name in arguments if name not in ("self", "cls")]
        elif isinstance(node, ast.ClassDef):
            yield prefix + node.name, None
            yield from list_definitions(node.body, f"{prefix}{node.name}.")
        elif isinstance(node, ast.AnnAssign | ast.Assign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                names = target.elts if isinstance(target, ast.Tuple) else [target]
                yield from ((prefix + name.id, None) for name in names if isinstance(name, ast.Name))
        elif isinstance(node, ast.ImportFrom):
            yield from ((alias.name, None) for alias in node.names if alias.asname == alias.name)


def is_public(name):
    return not any(part.startswith("_") for part in name.removesuffix(".__init__").split("."))


def main(checkout):
    source, lines = Path(checkout) / "src", []
    aliases_file = source / "fairlead" / "_aliases.py"
    aliases = runpy.run_path(str(aliases_file))["ALIASES"] if aliases_file.is_file() else {}
    for path in sorted(source.rglob("*.py")):
        module = ".".join(path.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        names = dict(list_definitions(ast.parse(path.read_text("utf-8")).body))
        names |= dict.fromkeys(aliases.get(module.removeprefix("fairlead."), ()))
        if is_public(module):
            lines.append(f"{json.dumps(module)}: {json.dumps({k: v for k, v in names.items() if is_public(k)})}")
    print("{" + ",\n".join(lines) + "}")


def list_public_api():
    reference = Path("docs/reference/python.md").read_text("utf-8")
    rows = [re.findall(r"`([\w.]+)`", line) for line in reference.splitlines() if line.startswith("| `fairlead.")]
    packages = [[name, *importlib.import_module(name).__all__] for name in ("fairlead", "fairlead.trl")]
    lines = []
    for module, *exported in [*packages, *rows]:
        names = dict.fromkeys(exported)
        for name in exported:
            value = getattr(importlib.import_module(module), name)
            if (inspect.isfunction(value) or inspect.isclass(value)) and value.__module__.startswith("fairlead"):
                names |= dict(list_definitions(ast.parse(inspect.getsource(value)).body))
        lines.append(f"{json.dumps(module)}: {json.dumps({k: v for k, v in names.items() if is_public(k)})}")
    print("{" + ",\n".join(lines) + "}")


if __name__ == "__main__":
    if sys.argv[1:]:
        main(sys.argv[1])
    else:
        list_public_api()
