"""Test that the documentation shows the committed benchmark results."""

from __future__ import annotations

from benchmarks.common.tables import RESULTS, TABLES, read

METHODS = RESULTS.parent / "methods"
PAGES = {
    "quality": "quality.md",
    "align": "quality.md",
    "stack-exchange": "../../docs/walkthroughs/stackllama.md",
    "jobs": "quality.md",
    "verdict": "verdict.md",
    "large-data": "speed.md",
    "tools": "features.md",
    "distillation": "features.md",
    "servers": "features.md",
    "conformance": "verification.md",
    "chaos": "verification.md",
    "parity": "verification.md",
    "mutants": "verification.md",
}


def test_every_table_appears_in_its_page() -> None:
    assert PAGES.keys() == TABLES.keys()
    for name, page in PAGES.items():
        result, text = read(name), "".join((METHODS / each).read_text("utf-8") for each in page.split())
        for table in TABLES[name]:
            assert table(result) in text
        assert result["commit"]
