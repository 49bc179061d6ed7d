"""Checks that the lists of defects match the current code. `make mutants` runs the mutation tests themselves."""

from __future__ import annotations

import ast
from collections import Counter

import pytest

from tests.mutants.__main__ import ROOT
from tests.mutants.defects import PACKAGE, Defect, defects, peers, tier
from tests.mutants.draw import changes

ALL_DEFECTS = defects()


def test_there_are_at_least_sixty_defects_and_no_duplicates() -> None:
    assert len(ALL_DEFECTS) >= 60
    assert max(Counter(defect.name for defect in ALL_DEFECTS).values()) == 1
    assert max(Counter((defect.file, defect.old, defect.new) for defect in ALL_DEFECTS).values()) == 1


@pytest.mark.parametrize("file", sorted({defect.file for defect in ALL_DEFECTS}))
def test_every_defect_applies_and_changes_the_syntax_tree(file: str) -> None:
    text = (PACKAGE / file).read_text("utf-8")
    original = ast.dump(ast.parse(text))
    for defect in (defect for defect in ALL_DEFECTS if defect.file == file):
        changed = defect.applied(text)
        assert ast.dump(ast.parse(changed)) != original, defect.name


def test_applying_a_defect_fails_if_its_text_is_missing_or_ambiguous() -> None:
    defect = Defect("a", "ops/kl.py", "x = 1", "x = 2")
    for text in ("x = 3", "x = 1\nx = 1"):
        with pytest.raises(ValueError, match="not once"):
            defect.applied(text)


def test_every_file_with_a_defect_has_tests() -> None:
    for defect in ALL_DEFECTS:
        assert all((ROOT / test).is_file() for test in tier(defect.file)), defect.file


def test_every_known_defect_of_other_toolkits_is_seeded_or_explicitly_exempt() -> None:
    seeded = {defect.peers for defect in ALL_DEFECTS}
    assert {number for number, description in peers().items() if "none seeded" not in description} <= seeded


def test_each_operator_and_constant_is_mutated_in_place() -> None:
    line = "    return (a + b) * 2 if not x < 3 else False"
    tree = ast.parse(f"def f(a, b, x):\n{line}\n")
    mutated_lines = {
        line[:start] + replacement + line[end:] for _, start, end, replacement in changes(tree, ["", line])
    }
    assert mutated_lines == {
        "    return (a - b) * 2 if not x < 3 else False",
        "    return (a + b) / 2 if not x < 3 else False",
        "    return (a + b) * 3 if not x < 3 else False",
        "    return (a + b) * 2 if x < 3 else False",
        "    return (a + b) * 2 if not x <= 3 else False",
        "    return (a + b) * 2 if not x < 4 else False",
        "    return (a + b) * 2 if not x < 3 else True",
    }
