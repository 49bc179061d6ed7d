"""Prints the manual and the list of recipes. The pages are inside the installed package, or in docs/ in a checkout."""

from __future__ import annotations

import difflib
import re
import sys
from pathlib import Path
from typing import Annotated

import typer

import fairlead
from fairlead.apps.cli.output import AsJson, print_result
from fairlead.errors import ConfigError, FairleadError
from fairlead.utils import messages


def docs(
    page: Annotated[
        str | None, typer.Argument(help="Name or path of a page, such as data-formats. Default: list the pages.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Print a page of the manual, or list the pages."""
    pages = find_pages()
    if page is None:
        linked = re.findall(r"\]\(([\w/-]+)\.md\)", pages["index"].read_text("utf-8"))  # In the order of reading.
        titles = {name: read_title(pages[name]) for name in ("index", *linked, *pages) if pages[name].suffix == ".md"}
        width = max(map(len, titles))
        print_result(titles, as_json, "\n".join(f"{name:<{width}}  {text}" for name, text in titles.items()))
        return
    name = find_name(page, list(pages))
    text = pages[name].read_text("utf-8")
    if as_json or not sys.stdout.isatty() or pages[name].suffix != ".md":
        print_result({"page": name, "text": text}, as_json, text.rstrip())
        return
    from rich.console import Console
    from rich.markdown import Markdown

    Console().print(Markdown(text, hyperlinks=False))  # Link targets are shown, since they are page names too.


def recipes(
    show_all: Annotated[bool, typer.Option("--all", help="Also list the reproductions and the demos.")] = False,
    as_json: AsJson = False,
) -> None:
    """List the built-in recipes and pipelines."""
    from fairlead.config.catalog import GENERIC, format_groups, group_names
    from fairlead.config.files import list_builtin_files

    names = {kind: list_builtin_files(kind) for kind in ("recipe", "pipeline")}
    groups = {f"{kind}s": group_names(each) for kind, each in names.items()}
    heading = "Recipes, for `fairlead train NAME`"
    if show_all:
        pipelines = f"Pipelines, for `fairlead pipeline NAME`\n{format_groups(names['pipeline'])}"
        text = f"{heading}\n{format_groups(names['recipe'])}\n\n{pipelines}"
    else:
        others = "`fairlead recipes --all` adds the reproductions of published write-ups, and the demos."
        text = f"{heading}\n{format_groups(groups['recipes'][GENERIC])}\n\n{others}"
    print_result(groups, as_json, messages.wrap(text, sys.stdout))


def find_pages() -> dict[str, Path]:
    """Return the files of all pages and their CSV tables, by their path in the manual without `.md`."""
    package = Path(fairlead.__file__).parent
    for folder in (package / "docs", package.parents[1] / "docs"):
        if (folder / "index.md").is_file():
            files = sorted(path for path in folder.rglob("*") if path.suffix in (".md", ".csv"))
            pages = {path.relative_to(folder).as_posix().removesuffix(".md"): path for path in files}
            for other in ("internals", "benchmarks/methods"):
                pages |= {f"{other}/{path.stem}": path for path in sorted(folder.parent.glob(f"{other}/*.md"))}
            return pages
    raise FairleadError(f"the manual is missing in {package}", "reinstall Fairlead")


def read_title(page: Path) -> str:
    return page.read_text("utf-8").partition("\n")[0].lstrip("# ")


def find_name(given: str, names: list[str]) -> str:
    """Return the page that a name, a path or a link refers to. Raises ConfigError if there is none."""
    suffix = re.sub(r"^(\.{0,2}/|docs/)+", "", given).partition("#")[0].removesuffix(".md")
    matches = sorted((name for name in names if f"/{name}".endswith(f"/{suffix}")), key=len)
    if matches:
        return min(matches, key=lambda name: name.startswith("benchmarks/"))  # A guide wins over its benchmark.

    last = suffix.rpartition("/")[2]
    similar = difflib.get_close_matches(last, [name.rpartition("/")[2] for name in names])
    raise ConfigError(
        f"the manual has no page {given!r}",
        f"did you mean {' or '.join(similar)}?" if similar else "`fairlead docs` lists the pages",
    )
