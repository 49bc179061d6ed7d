"""A hint never advises putting a text into the prompt that may have been written after the responses."""

import pytest

from fairlead.data.reading.records import load_records
from fairlead.types import Demonstration, Labelled, Preference

ROWS = {
    Preference: {"chosen": "At noon.", "rejected": "Later."},
    Labelled: {"response": "At noon.", "label": True},
    Demonstration: {"response": "At noon."},
}


def warn(record, name):
    rows = [{"prompt": f"Ferry {n}?", **ROWS[record], name: f"It suits the traveller of ferry {n}."} for n in range(5)]
    (warning,) = (each for each in load_records(rows, record)[1].warnings if name in each)
    return warning


@pytest.mark.parametrize("record", ROWS)
@pytest.mark.parametrize("name", ["rationale", "critique", "Anmerkung"])
def test_an_unknown_text_is_not_offered_as_context(record, name):
    warning = warn(record, name)
    assert f"context: {name}" not in warning
    assert warning.index(f"data.ignore_columns=[{name}]") < warning.index("context: COLUMN")


def test_a_passage_is_offered_as_context():
    assert "context: passage" in warn(Preference, "passage")
