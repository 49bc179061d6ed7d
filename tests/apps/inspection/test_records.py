"""Tests for how `fairlead inspect` reports the detected record type, its alternatives, labels and unused columns."""

import json

import pytest

from fairlead.apps.inspection import inspect
from fairlead.data.stats.show import print_inspection
from fairlead.errors import DataError


def write_rows(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")
    return str(path)


def test_the_first_line_reports_the_record_type_and_its_alternatives(tmp_path, capsys):
    pair = {"prompt": "Why?", "chosen": "Because.", "rejected": "So."}
    file = write_rows(tmp_path / "pairs.jsonl", pair)
    print_inspection(inspect(file).data)
    first = capsys.readouterr().out.splitlines()[0]
    assert first == f"{file}: 1 pair (preference); can also be read with --as ranking|sft|labelled|prompt"
    for kind in ("ranking", "sft", "labelled", "prompt"):
        assert inspect(file, kind=kind).data.measures.kind == kind


def test_unused_columns_are_reported(tmp_path):
    rows = [
        {"id": 7, "Question": "Why?", "context": "It rains.", "answer": "Clouds.", "source": "web", "empty": ""},
        {"id": 8, "Question": "Who?", "context": "", "answer": "Ada.", "source": None, "empty": None},
    ]
    assert inspect(write_rows(tmp_path / "rows.jsonl", *rows)).data.unused == ("id", "source")


def write_votes(tmp_path, *labels):
    rows = [{"prompt": f"Question {i}?", "response": f"Reply {i}.", "label": label} for i, label in enumerate(labels)]
    return write_rows(tmp_path / "votes.jsonl", *rows)


def test_the_label_mapping_is_applied_and_reported(tmp_path, capsys):
    file = write_votes(tmp_path, "ship", "bin", "ship", "later")
    with pytest.raises(DataError, match=r"data\.labels"):
        inspect(file, kind="labelled")
    result = inspect(file, ["data.labels={ship: good, bin: bad, later: skip}"])
    measures = result.data.measures
    assert (measures.kind, measures.labels.hits, measures.labels.number) == ("labelled", 2, 3)
    assert result.as_dict()["label_mapping"] == ["label: bin -> bad (1), later -> skip (1), ship -> good (2)"]
    print_inspection(result.data)
    assert (
        "label mapping of column label: bin -> bad (1), later -> skip (1), ship -> good (2)"
        in capsys.readouterr().out.splitlines()
    )


def test_an_ignored_label_column_leaves_demonstrations(tmp_path):
    data = inspect(write_votes(tmp_path, "good", "bad"), ["data.ignore_columns=[label]"]).data
    assert (data.measures.kind, data.measures.records, data.unused) == ("sft", 2, ("label",))
    assert data.counts.meanings == []


def test_a_label_column_is_used_even_if_the_first_rows_are_all_good(tmp_path):
    data = inspect(write_votes(tmp_path, *["good"] * 12, "bad"), kind="sft").data
    assert (data.measures.records, data.unused) == (12, ())


def test_ignored_scores_have_no_histogram(tmp_path):
    pair = {"prompt": "Why?", "chosen": "Because.", "rejected": "So.", "chosen_score": 2, "rejected_score": 1}
    file = write_rows(tmp_path / "pairs.jsonl", pair)
    assert "chosen_score" in inspect(file).data.measures.histograms
    assert inspect(file, ["data.ignore_columns=[chosen_score, rejected_score]"]).data.measures.histograms == {}
