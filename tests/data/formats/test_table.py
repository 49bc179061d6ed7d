"""Tests for the registry of data formats and for matching rows against it."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fairlead.data.formats import FORMATS, UNSUPPORTED_LMFLOW_TYPES, Format, match_format, recognise
from fairlead.data.reading.convert import PLURALS
from fairlead.data.reading.records import load_records
from fairlead.data.reading.row_parser import parse_row
from fairlead.data.sources import Row
from fairlead.errors import DataError
from fairlead.types import Demonstration, Preference, Prompt, Text

DOCS = Path(__file__).parents[3] / "docs/reference/data-formats.md"


def test_every_format_is_documented_with_its_fields() -> None:
    lines = DOCS.read_text("utf-8").splitlines()
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines if line.startswith("| `")]
    table = {row[0].strip("`"): row for row in rows if len(row) == 4}
    assert list(table) == list(FORMATS)
    for name, format in FORMATS.items():
        fields = ", ".join(f"`{names}`" for names in format.fields).replace("|", "` or `")
        assert table[name][1:] == [fields, format.about, PLURALS[format.record]]


@pytest.mark.parametrize("kind", list(UNSUPPORTED_LMFLOW_TYPES))
def test_lmflow_types_without_text_are_rejected_with_a_reason(kind: str) -> None:
    row = Row({"value": 1.5, "text": "a"}, "a.json:1 instance 1", kind)
    with pytest.raises(DataError, match=rf"a\.json:1 instance 1: LMFlow's type {kind} is not supported: .*its rows"):
        recognise(row)


def test_the_matching_format_of_the_requested_record_type_is_preferred() -> None:
    row = Row({"text": "\n\nHuman: q\n\nAssistant: a", "prompt": "p"}, "x")
    names = [match_format(row, kinds).name for kinds in ((Demonstration,), (Text,), (Prompt,), (Preference,), None)]  # type: ignore[union-attr]
    assert names == ["transcript", "text", "prompt", "transcript", "transcript"]


def test_a_llama_factory_dataset_index_is_rejected() -> None:
    row = Row({"a": {"file_name": "a.json"}, "b": {"hf_hub_url": "x/y", "ranking": True}}, "i.json:1")
    with pytest.raises(
        DataError, match=r"is LLaMA-Factory's index of data sets and contains no data\nhint: pass one .*: a, b"
    ):
        recognise(row)


_values: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 3) | st.floats() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["role", "content", "from", "value", "type", "text", "messages", "solution", "is_correct"]),
            inner,
            max_size=3,
        )
    ),
    max_leaves=8,
)
_fields = sorted({name for format in FORMATS.values() for names in format.fields for name in names.split("|")})
_rows = st.dictionaries(
    st.sampled_from([*_fields, "system", "tools", "margin", "metadata", "history", "scores", "preference"]), _values
)


@pytest.mark.slow
@given(_rows, st.sampled_from(list(PLURALS)))
def test_any_row_is_parsed_or_dropped_or_raises_with_its_location(row: dict[str, Any], kind: Any) -> None:
    try:
        outcomes = parse_row(Row(row, "a.jsonl:7"), kind)
    except DataError as error:
        assert str(error).startswith("a.jsonl:7: ")
    else:
        assert outcomes
        assert all(isinstance(outcome, str | kind) for outcome in outcomes)


@given(st.text(), st.text())
def test_prompt_and_response_texts_are_loaded_unchanged(prompt: str, response: str) -> None:
    row = {"prompt": prompt, "response": response}
    if prompt.lstrip().startswith(("Human:", "###", "{", "[")):
        return
    try:
        (record,), _ = load_records([row], Demonstration)
    except DataError:
        assert not response.strip() or not prompt.strip()
    else:
        assert record == Demonstration(prompt, response)


def test_each_format_is_registered_under_its_name_with_a_lowercase_description() -> None:
    assert all(name == format.name for name, format in FORMATS.items())
    assert all(isinstance(format, Format) and format.about[0].islower() for format in FORMATS.values())
