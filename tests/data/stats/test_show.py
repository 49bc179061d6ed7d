"""Tests for displaying a data inspection in the terminal, as an HTML page and as JSON."""

from __future__ import annotations

import io
import json
import re
from collections import Counter
from typing import Any

import pytest
from rich.console import Console
from tests.tiny import build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import Counts
from fairlead.data.stats.measure import measure
from fairlead.data.stats.rows import build_examples
from fairlead.data.stats.show import Inspection, print_inspection, render_page
from fairlead.types import Preference

HOSTILE = "\x1b]0;owned\x07\x1b[2J[bold red]x[/bold red] :smile: <script>alert(1)</script> & \u202egnp.exe {{ 7*7 }}"
STYLES = re.compile(r"\x1b\[[0-9;]*m")


def build_inspection(records: list[Any], target: str = "pairs.jsonl", tokens: bool = True) -> Inspection:
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=4096)
    measures = measure(records, renderer if tokens else None, tokenizer="tiny" if tokens else None)
    counts = Counts(len(records) + 2, len(records), Counter({"tie": 2}), Counter({"read as preference": len(records)}))
    return Inspection(target, counts, measures, build_examples(records, measures, renderer if tokens else None, 2))


def print_to_string(inspection: Inspection, *, is_terminal: bool, width: int = 300) -> str:
    stream = io.StringIO()
    console = Console(
        file=stream, width=width, force_terminal=is_terminal, markup=False, highlight=False, emoji=False,
        color_system="truecolor" if is_terminal else None, legacy_windows=False, _environ={},
    )  # fmt: skip
    print_inspection(inspection, console)
    return stream.getvalue()


@pytest.mark.parametrize("tokens", [True, False])
def test_terminal_escapes_and_markup_in_the_data_are_printed_literally(tokens: bool) -> None:
    inspection = build_inspection([Preference(HOSTILE, HOSTILE, "no")], HOSTILE, tokens)
    inspection.counts.dropped[HOSTILE] = 1
    output = print_to_string(inspection, is_terminal=True)
    assert "\x1b" in output
    plain = STYLES.sub("", output)
    assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]", plain)
    assert plain.count("[bold red]x[/bold red] :smile:") == 4
    assert "␛]0;owned␇␛[2J" in plain and "<U+202E>gnp" in plain


def test_masked_tokens_are_dim_learned_ones_plain_and_special_ones_reversed() -> None:
    output = print_to_string(build_inspection([Preference("Why?", "Because.", "So.")]), is_terminal=True)
    assert "\x1b[2mQuestion: Why?↵\x1b[0m" in output
    assert "├─ " in output and "└─ " in output
    assert " Because.\x1b[7m<eos>\x1b[0m" in output


def test_without_styles_the_trained_part_of_a_text_is_marked_with_guillemets() -> None:
    from fairlead.types import Text

    output = print_to_string(build_inspection([Text("lamp")]), is_terminal=False)
    assert "\x1b" not in output
    assert re.search("^ +l«amp<eos>»$", output, re.MULTILINE)


def test_statistics_and_drop_reasons_are_printed() -> None:
    output = print_to_string(
        build_inspection([Preference("Why?", "Because.", "So.", 1.0), Preference("Who?", "I", "You", 2.0)]),
        is_terminal=False,
    )
    assert "4 rows read as preference" in output and "2 pairs" in output
    assert re.search(r"^tie +2$", output, re.MULTILINE)
    assert "chosen is longer than rejected in 50.0% [0.0%, 100.0%] (1 of 2)" in output
    assert re.search("^ +1  █{40} 1\n +2  █{40} 1$", output, re.MULTILINE)
    assert "distinct prompts: 2; records that share a prompt with another: 0" in output
    assert "duplicates: 0 exact, 0 near" in output


def test_the_page_escapes_all_data_and_loads_no_external_resources() -> None:
    inspection = build_inspection([Preference(HOSTILE, HOSTILE, "no")], HOSTILE)
    inspection.counts.dropped[HOSTILE] = 1
    html = render_page(inspection)
    assert "<script" not in html and html.count("&lt;script&gt;alert(1)&lt;/script&gt; &amp;") == 6
    assert "{{ 7*7 }}" in html
    assert not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]", html)
    assert not re.search(r"https?:|\bsrc=|\bhref=|@import|url\(|\bon\w+=", html.replace(HOSTILE, ""))


def test_the_page_shows_what_the_terminal_shows() -> None:
    inspection = build_inspection([Preference("Why?", "Because.", "So.", 1.0)])
    text = " ".join(re.sub("<[^>]*>", " ", render_page(inspection).partition("<main>")[2]).split())
    lines = [
        line for line in print_to_string(inspection, is_terminal=False).splitlines() if not line.startswith("« » mark")
    ]
    words = [word for line in lines for word in re.sub("[│├└─█]", " ", line).replace("<eos>", "").split()]
    assert len(words) > 80
    assert [word for word in words if word not in text] == []
    assert '<span class="masked">Question: Why?↵\n↵\nAnswer:</span>' in render_page(inspection)
    assert '<span> Because.</span><span class="special">&lt;eos&gt;</span>' in render_page(inspection)


def test_the_json_output_has_the_expected_keys() -> None:
    data = json.loads(json.dumps(build_inspection([Preference("Why?", "Because.", "So.", 1.0)]).as_dict()))
    assert list(data) == [
        "target", "prepared", "counts", "label_mapping", "unused_columns", "kind", "records", "tokenizer", "template",
        "lengths", "limits", "packing", "shared_prompts", "labels", "histograms", "length_bias", "duplicates",
        "heldout",
    ]  # fmt: skip
    assert data["counts"] == {"read": 3, "kept": 1, "dropped": {"tie": 2}, "notes": {"read as preference": 1}}
    assert set(data["lengths"]) == {"tokens", "characters"}
    assert set(data["lengths"]["tokens"]["row"]) == {"number", "mean", "p5", "p50", "p95", "max"}
    assert data["length_bias"]["longer"] | {"low": 0, "high": 1} == {
        "hits": 1, "number": 1, "share": 1.0, "low": 0, "high": 1,
    }  # fmt: skip
    assert data["limits"] == {"max_length": 4096, "max_prompt_length": 4095, "kept": 1, "cut": 0, "dropped": {}}
    assert data["histograms"] == {"margin": [{"low": 1.0, "high": 1.0, "number": 1}]}


def print_encoded(inspection: Inspection, encoding: str, *, is_terminal: bool = False, width: int = 100) -> str:
    stream = io.TextIOWrapper(io.BytesIO(), encoding, newline="")
    print_inspection(inspection, Console(file=stream, width=width, force_terminal=is_terminal, _environ={}))
    stream.flush()
    return stream.buffer.getvalue().decode(encoding)


@pytest.mark.sample("True-gbk")
@pytest.mark.parametrize("encoding", ["ascii", "cp1252", "cp437", "gbk"])
@pytest.mark.parametrize("is_terminal", [False, True])
def test_any_output_encoding_can_print_an_inspection(encoding: str, is_terminal: bool) -> None:
    inspection = build_inspection([Preference("Tea \U0001f375?", "Yes.\n" * 400, HOSTILE, 1.0)], "\U0001f375.csv")
    inspection.counts.dropped["\U0001f375" + "x" * 200] = 1
    output = print_encoded(inspection, encoding, is_terminal=is_terminal, width=40)
    assert "<U+1F375>.csv" in output and "Tea <U+1F375>?" in output


def test_only_characters_that_the_encoding_lacks_are_replaced() -> None:
    inspection = build_inspection([Preference("Why?", "Café.", "So.", 1.0)])
    western, plain = print_encoded(inspection, "cp1252"), print_encoded(inspection, "ascii")
    assert "Café." in western and "« » mark" in western
    assert "Caf<U+00E9>." in plain and "[[ ]] mark" in plain
    for output in (western, plain):
        assert "\n|- chosen" in output and "\n`- rejected" in output and "#" * 40 + " 1" in output
        assert "|  Question: Why?\\n\n" in output
