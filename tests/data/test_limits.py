"""Tests that oversized and deeply nested rows are rejected with a message that states the problem."""

import pytest

from fairlead.data.sources import read_rows, rows
from fairlead.errors import DataError


@pytest.mark.parametrize("content", ['{"text": "%s"}\n', 'text,n\n"%s",1\n'])
def test_a_row_beyond_the_limit_is_refused(content, tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "MAX_ROW_CHARACTERS", 2_000_000)
    path = tmp_path / ("rows.jsonl" if content.startswith("{") else "rows.csv")
    path.write_text(content % ("x" * 1_900_000))
    assert len(next(read_rows(path)).data["text"]) == 1_900_000
    path.write_text(content % ("x" * 2_100_000))
    with pytest.raises(DataError, match=r"the row has 2 million characters; the limit is 2 million"):
        list(read_rows(path))


@pytest.mark.parametrize("opened, closed", [("[", "]"), ('{"a":', "}")])
def test_a_row_nested_too_deeply_is_refused(opened, closed, tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text('{"text": "a", "x": ' + opened * 500_000 + "1" + closed * 500_000 + "}\n")
    with pytest.raises(DataError, match=r"rows\.jsonl:1: the row is nested too deeply"):
        list(read_rows(path))
