"""The commands, options, settings, make targets and files that README.md and docs/ mention all exist."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import typer.main

import fairlead
from fairlead.algorithms import REGISTRY, find
from fairlead.apps.align.request import read_request
from fairlead.apps.cli import app
from fairlead.apps.pipeline import run as pipeline
from fairlead.config.files import parse_override
from fairlead.data.prepare import check_options
from fairlead.run.settings.resolve import resolve

pytestmark = pytest.mark.whole_runs

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "benchmarks/README.md"]
PAGES += sorted((ROOT / "docs").rglob("*.md")) + sorted((ROOT / "benchmarks" / "methods").glob("*.md"))
PAGES += sorted((ROOT / "internals").glob("*.md"))
TREE: Any = typer.main.get_command(app)
SHELL = ("", "sh", "bash", "shell", "console")


@dataclass(frozen=True, slots=True)
class Block:
    place: str
    """The page and line number of the block's first line."""
    language: str
    text: str


def find_code_blocks(page: Path) -> list[Block]:
    """Return the fenced code blocks of a page."""
    blocks: list[Block] = []
    language, start, lines = None, 0, list[str]()
    for number, line in enumerate(page.read_text("utf-8").splitlines(), start=1):
        fence = re.match(r"\s*(`{3,}|~{3,})\s*(\w*)", line)
        if fence and language is None:
            language, start, lines = fence[2], number + 1, []
        elif fence and not fence[2]:
            blocks.append(Block(f"{page.relative_to(ROOT)}:{start}", language or "", "\n".join(lines)))
            language = None
        elif language is not None:
            lines.append(line)
    assert language is None, f"{page}: a fence is not closed"
    return blocks


def parse_commands(text: str) -> list[list[str]]:
    """Return the words of each `fairlead` and `make` command, without prompts, comments or redirections."""
    commands: list[list[str]] = []
    for line in text.replace("\\\n", " ").splitlines():
        line = re.sub(r"^\s*\$ ", "", line)
        if not re.search(r"(^|[;&|]) *(\w+=\S* +)*(\S*/)?(fairlead|make)( |$)", line):
            continue
        lexer = shlex.shlex(line, posix=True, punctuation_chars="();<>|&")
        lexer.whitespace_split, lexer.commenters = True, "#"
        words: list[str] = []
        is_redirected = False
        for word in [*lexer, ";"]:
            if word[0] not in "();<>|&":
                words += [] if is_redirected else [word]
                is_redirected = False
                continue
            is_redirected = word[0] in "<>"
            if is_redirected:
                continue
            while words and re.fullmatch(r"\w+=.*", words[0]):
                words = words[1:]
            if words and Path(words[0]).name in ("fairlead", "make"):
                commands.append([Path(words[0]).name, *words[1:]])
            words = []
    return commands


def find_block_commands() -> list[tuple[str, list[str]]]:
    return [
        (f"{block.place} {' '.join(words)[:60]}", words)
        for page in PAGES
        for block in find_code_blocks(page)
        if block.language in SHELL
        for words in parse_commands(block.text)
    ]


def find_inline_commands() -> list[tuple[str, list[str]]]:
    """Return the commands in inline code spans. They may contain placeholders."""
    entries: list[tuple[str, list[str]]] = []
    for page in PAGES:
        text = re.sub(r"^\s*(```|~~~).*?^\s*\1\s*$", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
        for code in re.findall(r"`([^`]+)`", text):
            commands = [words for words in parse_commands(code.replace("\n", " ")) if len(words) > 1]
            entries += [(f"{page.relative_to(ROOT)} {code[:60]}", words) for words in commands]
    return entries


def parse_cli_arguments(words: list[str]) -> tuple[str, dict[str, Any]]:
    """Parse a command in the same way as the CLI, and let any usage error propagate."""
    verb, *arguments = words[1:]
    assert verb in TREE.commands, f"there is no verb {verb!r}"
    return verb, TREE.commands[verb].make_context(verb, arguments).params


def list_make_targets() -> set[str]:
    return set(re.findall(r"^([a-z][\w-]*):", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE))


def check_make(words: list[str]) -> None:
    makefile = (ROOT / "Makefile").read_text("utf-8")
    for word in words[1:]:
        name, equals, _ = word.partition("=")
        if name == "NAME" and word != "NAME=...":
            assert f"| `{word[5:]}` |" in (ROOT / "benchmarks/README.md").read_text("utf-8"), f"no benchmark {word}"
        elif equals:
            assert re.search(rf"\b{name}\b", makefile), f"the Makefile reads no {name}"
        else:
            assert word in list_make_targets(), f"there is no target {word!r}"


BLOCK_COMMANDS, INLINE_COMMANDS = find_block_commands(), find_inline_commands()


@pytest.mark.parametrize("words", [w for _, w in BLOCK_COMMANDS], ids=[place for place, _ in BLOCK_COMMANDS])
def test_a_command_in_a_code_block_parses_with_known_settings(
    words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if words[0] == "make":
        check_make(words)
        return
    if words[1:] in ([], ["--help"]):
        return
    verb, params = parse_cli_arguments(words)
    monkeypatch.chdir(ROOT)
    if verb in ("train", "sweep") and not (params["recipe"].endswith(".yaml") and not Path(params["recipe"]).is_file()):
        resolve(params["recipe"], params["settings"] or [])
    if verb == "align":
        read_request(dict(map(parse_override, params["settings"])))
    if verb == "prepare" and params["kind"]:
        settings = [word for word in [params["source"], *(params["settings"] or [])] if word and "=" in word]
        check_options(params["kind"], dict(map(parse_override, settings)))
    if verb == "pipeline" and not (params["file"].endswith(".yaml") and not Path(params["file"]).is_file()):
        monkeypatch.setattr("fairlead.apps.pipeline.task.require_inputs", lambda settings, folder: None)
        assert pipeline.plan(params["file"], params["settings"] or [])


@pytest.mark.parametrize("words", [w for _, w in INLINE_COMMANDS], ids=[place for place, _ in INLINE_COMMANDS])
def test_an_inline_command_uses_an_existing_subcommand_or_target_and_options(words: list[str]) -> None:
    if words[0] == "make":
        check_make(words)
        return
    known = {option for parameter in TREE.commands[words[1]].params for option in parameter.opts}
    assert [word for word in words[2:] if word.startswith("-") and word not in {*known, "--help"}] == []


def test_the_commands_of_the_readme_were_found() -> None:
    """Otherwise, the two tests above could pass without checking anything."""
    words = [words for place, words in BLOCK_COMMANDS if place.startswith("README.md")]
    assert {"align", "train", "evaluate", "report", "merge"} <= {w[1] for w in words if w[0] == "fairlead"}
    assert {"demo", "test"} <= {w[1] for w in words if w[0] == "make"}


@pytest.mark.sample("reinforce")
@pytest.mark.parametrize("name", sorted(REGISTRY))
def test_every_algorithm_accepts_the_generic_command_of_the_readme(name: str) -> None:
    reward = [f"{name}.reward=rule:length"] if "reward" in find(name).settings.model_fields else []
    recipe = name.replace("_", "-")
    assert resolve(recipe, ["model.path=MODEL", "data.path=FILE", *reward]).recipe.algorithm == name


def test_the_checks_detect_an_invalid_command(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "$ SEED=0 fairlead train dpo \\\n  seed=1 > out && make demo # make x\n.venv/bin/fairlead report a"
    assert parse_commands(text) == [
        ["fairlead", "train", "dpo", "seed=1"],
        ["make", "demo"],
        ["fairlead", "report", "a"],
    ]
    assert parse_commands("cd x; fairlead report a | make lint") == [["fairlead", "report", "a"], ["make", "lint"]]
    with pytest.raises(Exception, match="No such option"):
        parse_cli_arguments(["fairlead", "train", "dpo", "--seed"])
    with pytest.raises(fairlead.FairleadError, match=r"unknown key 'dpo\.betta'"):
        test_a_command_in_a_code_block_parses_with_known_settings(
            ["fairlead", "train", "dpo", "dpo.betta=1"], monkeypatch
        )
    with pytest.raises(AssertionError, match="no target 'demoo'"):
        check_make(["make", "demoo"])


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_point_to_files_and_headings_that_exist(page: Path) -> None:
    text = re.sub(r"^\s*(```|~~~).*?^\s*\1\s*$", "", page.read_text("utf-8"), flags=re.MULTILINE | re.DOTALL)
    text = re.sub(r"`[^`\n]*`", "", text)
    broken: list[str] = []
    for link in re.findall(r"\]\(\s*<?([^)\s>]+)", text):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, heading = link.partition("#")
        target = page if not name else page.parent / name
        if not target.exists() or (heading and heading not in list_anchors(target)):
            broken.append(link)
    assert broken == []


def list_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a page."""
    titles = re.findall(r"^#+ +(.+?) *$", page.read_text("utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in titles}


def test_the_architecture_page_names_every_package() -> None:
    page = (ROOT / "internals" / "architecture.md").read_text("utf-8")
    packages = {path.parent.name for path in (ROOT / "src" / "fairlead").glob("*/__init__.py")}
    assert {"apps", "config", "ops"} <= packages
    assert [name for name in sorted(packages) if not re.search(rf"\b{name}\b", page)] == []


def test_the_table_of_algorithms_lists_the_registry() -> None:
    assert f"[{len(REGISTRY)} algorithms]" in (ROOT / "README.md").read_text("utf-8")
    section = (ROOT / "docs/guides/choose.md").read_text("utf-8").partition("## All algorithms")[2]
    listed = re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)
    assert sorted(listed) == sorted(REGISTRY)


PYTHON = [block for page in PAGES for block in find_code_blocks(page) if block.language in ("python", "py")]


@pytest.mark.parametrize("block", PYTHON, ids=lambda block: block.place)
def test_python_examples_parse_and_use_existing_imports_and_parameters(block: Block) -> None:
    tree = ast.parse(block.text)
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "fairlead":
            module = importlib.import_module(node.module or "")
            assert [alias.name for alias in node.names if not hasattr(module, alias.name)] == []
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
            continue
        if isinstance(node.func.value, ast.Name) and node.func.value.id == "fairlead":
            function = getattr(fairlead, node.func.attr)
            keywords = {keyword.arg: None for keyword in node.keywords if keyword.arg is not None}
            inspect.signature(function).bind(*[None for _ in node.args], **keywords)


def test_the_readme_shows_training_from_python() -> None:
    assert any(block.place.startswith("README.md") and "fairlead.train(" in block.text for block in PYTHON)
