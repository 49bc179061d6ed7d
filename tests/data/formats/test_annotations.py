"""Reads the answers of all annotators from the exports of Label Studio and Argilla."""

import pytest
from tests.data.formats.reading import read as read

from fairlead.types import Demonstration, Preference

FIELDS = {"prompt": "Tea?", "answer1": "Yes.", "answer2": "No."}
OWN_FIELDS = {"Frage": "Tea?", "alt": "Yes.", "neu": "No."}
OWN_COLUMNS = {"prompt": "Frage", "response_a": "alt", "response_b": "neu", "choice": "besser"}


def vote(side, **flags):
    return {"result": [{"from_name": "pw", "to_name": "answer1,answer2", "value": {"selected": side}}], **flags}


def test_the_majority_or_the_ground_truth_decides_and_agreement_is_counted(read):
    votes = [
        [vote("left"), vote("right"), vote("right")],
        [vote("right"), vote("right"), vote("left", ground_truth=True)],
        [vote("left"), vote("left"), *[vote("right", was_cancelled=True)] * 3],
        [vote("left"), vote("right")],
    ]
    records, counts = read(
        [{"data": FIELDS | {"prompt": f"{n}?"}, "annotations": each} for n, each in enumerate(votes)]
    )
    assert [record.chosen for record in records] == ["No.", "Yes.", "Yes."]
    assert counts.dropped == {"the annotators disagree, and no answer has the most votes": 1}
    assert counts.notes["all annotators agree"] == 1
    assert sum(count for note, count in counts.notes.items() if "annotators disagree" in note) == 2


VOTES = ["alt", "neu", "neu"]
EXPORTS = {
    "Label Studio": [
        {
            "data": OWN_FIELDS,
            "annotations": [{"result": [{"from_name": "besser", "value": {"choices": [each]}}]} for each in VOTES],
        }
    ],
    "JSON-MIN": [
        OWN_FIELDS | {"id": 7, "annotator": n, "annotation_id": n, "besser": each} for n, each in enumerate(VOTES)
    ],
    "Argilla 1": [{"fields": OWN_FIELDS, "responses": [{"values": {"besser": {"value": each}}} for each in VOTES]}],
    "Argilla 2": [{"fields": OWN_FIELDS, "responses": {"besser": [{"value": each} for each in VOTES]}}],
    "Argilla's ranking": [{"fields": OWN_FIELDS, "responses": {"besser": [{"value": ["neu", "alt"]}]}}],
    "Argilla on the Hub": [
        OWN_FIELDS | {"status": "completed", "besser.responses": VOTES, "besser.responses.users": [1, 2, 3]}
    ],
}


@pytest.mark.parametrize("name", EXPORTS)
def test_columns_name_the_fields_inside_an_export(read, name):
    records, _ = read(EXPORTS[name], columns=OWN_COLUMNS)
    assert records == [Preference("Tea?", "No.", "Yes.")]


def test_every_written_response_is_a_demonstration(read):
    responses = [{"value": "Yes."}, {"value": "Gladly."}, {"value": "Ye", "status": "draft"}]
    records, _ = read([{"fields": {"prompt": "Tea?"}, "responses": {"response": responses}}], Demonstration)
    assert records == [Demonstration("Tea?", "Yes."), Demonstration("Tea?", "Gladly.")]
