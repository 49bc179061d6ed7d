"""Tests of the names that `import fairlead` exposes, and of the bundled manual."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

import fairlead
from fairlead.apps.cli.docs import find_name, find_pages
from fairlead.errors import ConfigError

ROOT = Path(__file__).parents[1]


def test_dir_shows_the_public_names() -> None:
    assert dir(fairlead) == sorted(fairlead.__all__)
    assert all(getattr(fairlead, name) for name in fairlead.__all__)
    with pytest.raises(AttributeError, match="no attribute 'trian'"):
        _ = fairlead.trian  # pyright: ignore[reportAttributeAccessIssue]


@pytest.mark.slow
def test_a_type_checker_sees_a_misspelt_name(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("import fairlead\n\nfairlead.train\nfairlead.trian\n", "utf-8")
    command = [ROOT / ".venv/bin/pyright", "--outputjson", "--pythonpath", ROOT / ".venv/bin/python", "program.py"]
    report = json.loads(subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout)
    errors = [each for each in report["generalDiagnostics"] if each["severity"] == "error"]
    assert [(each["range"]["start"]["line"], "trian" in each["message"]) for each in errors] == [(3, True)]


def test_a_page_of_the_manual_is_found_by_name_path_or_link() -> None:
    pages = list(find_pages())
    for query in (
        "data-formats",
        "reference/data-formats",
        "docs/reference/data-formats.md",
        "../reference/data-formats.md#x",
    ):
        assert find_name(query, pages) == "reference/data-formats"
    with pytest.raises(ConfigError, match="no page 'data-format'\nhint: did you mean data-formats"):
        find_name("data-format", pages)
