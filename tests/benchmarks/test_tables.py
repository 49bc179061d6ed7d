"""Test that the documentation shows the committed benchmark results."""

from __future__ import annotations

from benchmarks.tables import RESULTS, TABLES, read

CONCEPTS = RESULTS.parents[1] / "docs" / "concepts"
PAGES = {
    "defaults": "results.md",
    "readme-chain": "../../README.md",
    "real-speed": "performance.md",
    "conformance": "verification.md",
    "chaos": "verification.md",
    "parity": "verification.md",
    "mutants": "verification.md",
}


def test_every_table_appears_in_its_page() -> None:
    assert PAGES.keys() == TABLES.keys()
    for name, page in PAGES.items():
        result, text = read(name), (CONCEPTS / page).read_text("utf-8")
        for table in TABLES[name]:
            assert table(result) in text
        assert result["commit"] in text
