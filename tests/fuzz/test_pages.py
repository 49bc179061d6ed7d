"""Fuzz tests for reports and inspection pages.

Any content gives either a page or an error with a message, and no text is interpreted as HTML.
"""

from __future__ import annotations

import itertools
import json
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import strategies as st

from fairlead.apps.inspection import inspect
from fairlead.data.stats.show import render_page
from fairlead.results.report import build_report
from tests.fuzz.hostile import (
    SMUGGLED,
    allow_fairlead_errors,
    check_property,
    forbid_writes_outside,
    markup,
    mutate_bytes,
    texts,
    values,
)
from tests.results.report.run_directories import write_pipeline

FILES = (
    *("recipe.yaml", "manifest.json", "summary.json", "metrics.jsonl", "samples.jsonl", "eval_prompts.jsonl"),
    *("alarms.jsonl", "evaluation/metrics.json", "evaluation/reward_quality.json", "evaluation/responses.jsonl"),
)


class Page(HTMLParser):
    """Collects the elements and the text of an HTML page."""

    def __init__(self, text: str) -> None:
        super().__init__(convert_charrefs=True)
        self.elements: list[tuple[str, list[tuple[str, str | None]]]] = []
        self.text = ""
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, attrs))

    def handle_data(self, data: str) -> None:
        self.text += data

    def find_injections(self) -> list[Any]:
        """Return the elements that were injected, have injected attributes, or could run or load something."""
        unsafe_tags = ("script", "iframe", "object", "embed", "img", "base", "link", "form", SMUGGLED)
        return [
            (tag, attributes)
            for tag, attributes in self.elements
            if tag in unsafe_tags
            or any(name == SMUGGLED or name.startswith("on") for name, _ in attributes)
            or any("javascript:" in (value or "") for name, value in attributes if name in ("href", "src", "action"))
        ]


def test_injected_markup_is_detected() -> None:
    for text in (
        f"<p><{SMUGGLED}>",
        "<script>a</script>",
        '<p onclick="a">',
        '<a href="javascript:a">',
        f"<p {SMUGGLED}>",
    ):
        assert Page(text).find_injections()
    assert not Page(f"<p title='{SMUGGLED}'>&lt;script&gt; {SMUGGLED}</p>").find_injections()


# --- reports -------------------------------------------------------------------------------------------------------


def _write_file(folder: Path, name: str, value: Any) -> None:
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    if name.endswith(".yaml"):
        path.write_text(yaml.safe_dump(value))
    elif name.endswith(".json"):
        path.write_text(json.dumps(value))
    else:
        rows = value if isinstance(value, list) else [value]
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def test_any_bytes_in_a_run_directory_are_shown_or_noted(example_multiplier: int, tmp_path: Path) -> None:
    pipeline_dir = write_pipeline(tmp_path / "whole")
    samples = [path.read_bytes()[:600] for path in sorted((pipeline_dir / "ppo").rglob("*.*")) if path.is_file()]
    number = itertools.count()

    @check_property(
        12 * example_multiplier, st.dictionaries(st.sampled_from(FILES), mutate_bytes(*samples), min_size=1, max_size=4)
    )
    def check(files: dict[str, bytes]) -> None:
        run = tmp_path / f"run-{next(number)}"
        for name, content in files.items():
            (run / name).parent.mkdir(parents=True, exist_ok=True)
            (run / name).write_bytes(content)
        with allow_fairlead_errors(), forbid_writes_outside(run):
            build_report([run], run)


KEYS_BY_FILE = {
    "metrics.jsonl": ("step", "loss", "eval/loss", "rewards/chosen", "eval/score", "eval/gold", "eval/kl"),
    "samples.jsonl": ("step", "prompt", "response", "finished"),
    "alarms.jsonl": ("step", "alarm", "message"),
    "evaluation/responses.jsonl": ("prompt", "draw", "response", "finished", "scores"),
    "evaluation/metrics.json": ("metrics", "sampling", "prompts", "draws", "pairs", "reference"),
    "evaluation/reward_quality.json": ("calibration", "scores", "by_source", "by_margin"),
    "manifest.json": ("name", "algorithm", "created", "notes", "data", "parameters", "versions", "inputs"),
    "summary.json": ("status", "steps", "tokens", "seconds", "metrics", "models"),
}


@pytest.mark.slow
def test_any_values_in_a_run_directory_are_shown_or_noted(example_multiplier: int, tmp_path: Path) -> None:
    number = itertools.count()
    estimate = st.fixed_dictionaries({"mean": values}, optional={"low": values, "high": values, "n": values})
    scores = st.dictionaries(st.sampled_from(["gold", "score"]) | texts, values, max_size=2)
    inner = values | st.dictionaries(texts | st.sampled_from(["kl", "score"]), estimate, max_size=3) | scores

    def rows(name: str) -> st.SearchStrategy[Any]:
        row = st.dictionaries(st.sampled_from(KEYS_BY_FILE[name]) | texts, inner | st.integers(0, 3), max_size=6)
        return st.lists(row, min_size=1, max_size=4) if name.endswith("jsonl") else row

    file_strategies = {name: rows(name) for name in KEYS_BY_FILE}
    one = st.fixed_dictionaries({"manifest.json": file_strategies.pop("manifest.json")}, optional=file_strategies)

    @check_property(12 * example_multiplier, st.lists(one, min_size=1, max_size=2))
    def check(runs: list[dict[str, Any]]) -> None:
        folder = tmp_path / f"runs-{next(number)}"
        for at, files in enumerate(runs):
            for name, value in files.items():
                _write_file(folder / str(at), name, value)
        with allow_fairlead_errors(), forbid_writes_outside(folder):
            build_report([folder / str(at) for at in range(len(runs))], folder)


BOMB = "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{x: *a{n - 1}, y: *a{n - 1}}}\n" for n in range(1, 40))


@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    ("name", "content"),
    [
        (
            "recipe.yaml",
            "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{x: *a{n - 1}, y: *a{n - 1}}}\n" for n in range(1, 40)),
        ),
        ("recipe.yaml", "a: &a\n  b: *a\n"),
        ("recipe.yaml", "a: !!timestamp x"),
        ("manifest.json", '{"a":' * 100_000),
        ("metrics.jsonl", "[" * 100_000 + '\n{"step": 1, "loss": 2}\n'),
        ("summary.json", '{"models": ' + "[" * 100_000),
    ],
)
def test_a_malformed_deeply_nested_or_exponentially_expanding_file_is_noted(
    name: str, content: str, tmp_path: Path
) -> None:
    (tmp_path / "manifest.json").write_text("{}")
    (tmp_path / name).write_text(content)
    with allow_fairlead_errors():
        assert name in Page(build_report([tmp_path], tmp_path / "page.html").read_text()).text


def _append_text(value: Any, text: str) -> Any:
    """Append ``text`` to every string in ``value``, and to every key that the report does not look up."""
    if isinstance(value, dict):
        return {key if key in _REPORT_KEYS else f"{key}{text}": _append_text(item, text) for key, item in value.items()}
    if isinstance(value, list):
        return [_append_text(item, text) for item in value]
    return f"{value}{text}" if isinstance(value, str) else value


_REPORT_KEYS = {name for names in KEYS_BY_FILE.values() for name in names} | {
    "mean",
    "low",
    "high",
    "n",
    "gold",
    "score",
    "kl",
    "train",
}
"""The report looks up these keys and displays all others verbatim."""


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_text_from_a_run_cannot_inject_markup_into_the_report(example_multiplier: int, tmp_path: Path) -> None:
    pipeline_dir, number = write_pipeline(tmp_path / "whole"), itertools.count()

    @check_property(4 * example_multiplier, markup, st.booleans())
    def check(text: str, is_named: bool) -> None:
        folder = tmp_path / f"runs-{next(number)}"
        runs = [folder / f"{name} {text.replace('/', '|') if is_named else ''}" for name in ("sft", "ppo")]
        for name, run in zip(("sft", "ppo"), runs, strict=True):
            for path in sorted(path for path in (pipeline_dir / name).rglob("*.*") if path.is_file()):
                content, relative = path.read_text(), str(path.relative_to(pipeline_dir / name))
                lines = [json.loads(line) for line in content.splitlines()] if path.suffix == ".jsonl" else None
                _write_file(run, relative, _append_text(lines or yaml.safe_load(content), text))
        html = build_report(runs, folder / "page.html", title=f"title {text}").read_text()
        page = Page(html)
        assert page.find_injections() == []
        assert f"title {text}" in page.text

    plain = Page(build_report([pipeline_dir / "sft", pipeline_dir / "ppo"], tmp_path / "plain.html").read_text())
    assert plain.find_injections() == []


# --- inspection ----------------------------------------------------------------------------------------------------


def test_text_from_a_row_cannot_inject_markup_into_the_inspection_page(example_multiplier: int, tmp_path: Path) -> None:
    number = itertools.count()

    @check_property(10 * example_multiplier, markup, markup, st.booleans())
    def check(first: str, second: str, is_named: bool) -> None:
        name = first.replace("/", "|") if is_named else ""
        path = tmp_path / f"rows-{next(number)} {name}.jsonl"
        rows = [{"prompt": f"a {first} {at}", "chosen": f"{second} b", "rejected": "c", "source": first} for at in "xy"]
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        data = inspect(str(path)).data
        assert data is not None
        page = Page(render_page(data))
        assert page.find_injections() == []
        assert first in page.text and second in page.text
