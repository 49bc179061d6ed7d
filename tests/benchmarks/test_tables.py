"""Test that the documentation shows the committed benchmark results."""

from __future__ import annotations

from benchmarks.tables import RESULTS, TABLES, read

CONCEPTS = RESULTS.parents[1] / "docs" / "concepts"
PAGES = {
    "defaults": "../../benchmarks/methods/defaults.md",
    "quality": "results.md",
    "large-data": "performance.md",
    "tools": "../guides/tools.md",
    "distillation": "../guides/distillation.md",
    "servers": "../guides/distributed.md",
    "readme-chain": "../../README.md",
    "conformance": "../../benchmarks/methods/verification.md",
    "chaos": "../../benchmarks/methods/verification.md",
    "parity": "../../benchmarks/methods/verification.md",
    "mutants": "../../benchmarks/methods/verification.md",
}


def test_every_table_appears_in_its_page() -> None:
    assert PAGES.keys() == TABLES.keys()
    for name, page in PAGES.items():
        result, text = read(name), "".join((CONCEPTS / each).read_text("utf-8") for each in page.split())
        for table in TABLES[name]:
            assert table(result) in text
        assert result["commit"] in text
