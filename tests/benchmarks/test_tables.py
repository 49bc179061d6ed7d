"""Test that the documentation shows the committed benchmark results."""

from __future__ import annotations

import re

from benchmarks.common.tables import RESULTS, TABLES, read

METHODS = RESULTS.parent / "methods"
PAGES = {
    "stackllama": "walkthroughs.md",
    "verdict": "verdict.md",
    "agents": "features.md",
    "half-precision": "precision.md",
    "conformance": "verification.md",
    "chaos": "verification.md",
    "parity": "verification.md",
}


def test_every_table_appears_in_its_page() -> None:
    assert PAGES.keys() == TABLES.keys()
    for name, page in PAGES.items():
        result, text = read(name), "".join((METHODS / each).read_text("utf-8") for each in page.split())
        for table in TABLES[name]:
            assert table(result) in text
        assert result["commit"]


def test_the_readme_repeats_the_census_and_the_self_test() -> None:
    root = RESULTS.parents[1]
    readme, results, families = (
        (root / page).read_text("utf-8")
        for page in ("README.md", "docs/concepts/results.md", "docs/reference/families.md")
    )
    ((num_passed, num_types),) = re.findall(r"(\d+) of (\d+) types pass", families)
    assert f"Of the {num_types} model types" in readme and f"[{num_passed} pass]" in readme

    cases = read("conformance")["convergence"]
    count = f"{sum(case['pass'] for case in cases)} of {len(cases)}"
    assert count in readme and count in results
