"""Tests that files saved by people, spreadsheets and other tools are read as their authors intended."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import openpyxl
import pytest

from fairlead.data.filtering.filters import detect_record_type
from fairlead.data.reading.records import load_records
from fairlead.data.sources import read_source
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Preference, Prompt


def read(path: Path, data: str | bytes, kind: Any = Demonstration) -> list[Any]:
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    return load_records(str(path), kind)[0]


DEMONSTRATION = [Demonstration("Q?", "A.")]
PAIR = [Preference("Q?", "A.", "B.")]


@pytest.mark.parametrize(
    ("name", "data", "records"),
    [
        ("a.csv", "Prompt,Response\nQ?,A.\n", DEMONSTRATION),
        ("a.tsv", "PROMPT\tRESPONSE\nQ?\tA.\n", DEMONSTRATION),
        ("a.csv", "Question;Chosen Response;Rejected Response\r\nQ?;A.;B.\r\n", PAIR),
        ("a.jsonl", '{"prompt": "Q?", "chosenResponse": "A.", "rejectedResponse": "B."}', PAIR),
        ("a.csv", "Answers 2024,,\nprompt,chosen,rejected\nQ?,A.,B.\n", PAIR),
        ("a.csv", "Our answers\nprompt,chosen,rejected\nQ?,A.,B.\n", PAIR),
        ("a.csv", "# Exported: May\n# By: Ann, Bo\n# Rows: 1\n\nprompt;chosen;rejected\nQ?;A.;B.\n", PAIR),
        ("a.csv", "sep=;\r\nprompt;response\r\nQ?;A.\r\n", DEMONSTRATION),
        ("a.csv", "prompt,response\rQ?,A.\r", DEMONSTRATION),
        ("a.csv", "prompt,response\nQ?,A.\n,,\n   \n", DEMONSTRATION),
        ("a.csv", "prompt, response\nQ?, A.\n", DEMONSTRATION),
        ("a.tsv", 'prompt\tresponse\nQ?\t"A" is it\n', [Demonstration("Q?", '"A" is it')]),
        ("a.csv", "prompt,chosen,rejected,margin\nQ?,A.,B.,\n", PAIR),
        ("a.csv", "prompt,chosen,rejected,margin\nQ?,A.,B.,1.5\n", [Preference("Q?", "A.", "B.", 1.5)]),
        ("a.csv", 'prompt;chosen;rejected;margin\nQ?;A.;B.;1,5\n', [Preference("Q?", "A.", "B.", 1.5)]),
        ("a.jsonl", '{\n "prompt": "Q?",\n "response": "A."\n}\n', DEMONSTRATION),
        ("a.jsonl", '{"prompt": "Q?", "response": "A."},\n', DEMONSTRATION),
        ("a.jsonl", '{"prompt": "Q?", "response": 4}', [Demonstration("Q?", "4")]),
        ("a.jsonl", '{"instruction": "Q?", "input": NaN, "output": "A."}', DEMONSTRATION),
        ("a.json", '{"prompt": "Q?", "response": "A."}'.encode("utf-16"), DEMONSTRATION),
    ],
)  # fmt: skip
def test_a_file_gives_the_same_records_however_it_is_saved(
    tmp_path: Path, name: str, data: str | bytes, records: Sequence[Any]
) -> None:
    assert read(tmp_path / name, data, type(records[0])) == records


TURNS = [{"role": "user", "content": "Q?"}, {"role": "assistant", "content": 'It\'s "A".\nYes.'}]


@pytest.mark.parametrize("write", [repr, lambda turns: repr(turns).replace("}, {", "}\n {"), __import__("json").dumps])
def test_conversations_in_the_cells_of_a_table_are_read(tmp_path: Path, write: Any) -> None:
    cell = write(TURNS).replace('"', '""')
    (record,) = read(tmp_path / "a.csv", f'messages\n"{cell}"\n')
    assert record == Demonstration((TURNS[0],), TURNS[1]["content"])


def test_a_truncated_conversation_in_a_cell_raises(tmp_path: Path) -> None:
    with pytest.raises(
        DataError, match=r"a\.csv:2: chosen looks like a conversation stored as text, but it cannot be parsed"
    ):
        read(tmp_path / "a.csv", "prompt,chosen,rejected\nQ?,\"[{'role': 'user', 'content': 'Q\",B.\n", Preference)


def test_code_that_looks_like_data_stays_text(tmp_path: Path) -> None:
    assert read(tmp_path / "a.jsonl", '{"prompt": "Q?", "response": "[1, 2]"}') == [Demonstration("Q?", "[1, 2]")]


LABELS = [("yes", "no"), ("good", "bad"), ("thumbs_up", "thumbs_down"), ("1.0", "0.0"), ("TRUE", "FALSE"), ("👍", "👎")]


@pytest.mark.parametrize(("good", "bad"), LABELS)
def test_bad_responses_are_never_learned_whatever_the_label_is_called(tmp_path: Path, good: str, bad: str) -> None:
    data = f"prompt,completion,label\nQ?,A.,{good}\nQ?,B.,{bad}\nQ?,C.,\n"
    assert read(tmp_path / "a.csv", data) == DEMONSTRATION
    assert read(tmp_path / "a.csv", data, Labelled) == [Labelled("Q?", "A.", True), Labelled("Q?", "B.", False)]


def test_an_unknown_label_is_reported(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"a\.csv:2: label is neither good nor bad in 1 of 1 rows: 'about 1' x 1"):
        read(tmp_path / "a.csv", "prompt,completion,label\nQ?,A.,about 1\n", Labelled)


@pytest.mark.parametrize(
    ("names", "verdict", "value"),
    [
        (("response_0", "response_1"), "better_response_id", 1),
        (("response_1", "response_2"), "preference", 2),
        (("response_1", "response_2"), "choice", "response_2"),
        (("response_a", "response_b"), "winner", "model_b"),
        (("answer1", "answer2"), "choice", "right"),
        (("response1", "response2"), "overall_preference", 3),
        (("human_ref_A", "human_ref_B"), "labels", 0),
        (("Response A", "Response B"), "Preferred", "B"),
    ],
)
def test_the_verdict_column_selects_the_chosen_response(names: tuple[str, str], verdict: str, value: object) -> None:
    (record,), _ = load_records([{"prompt": "Q?", names[0]: "B.", names[1]: "A.", verdict: value}], Preference)
    assert (record.chosen, record.rejected) == ("A.", "B.")


def test_two_responses_without_a_valid_verdict_raise_a_helpful_error() -> None:
    with pytest.raises(DataError, match=r"no known verdict column\nhint: name the verdict column"):
        load_records([{"prompt": "Q?", "response_a": "A.", "response_b": "B."}], Preference)
    with pytest.raises(DataError, match="choice names neither response_a nor response_b in 1 of 1 rows: '1'"):
        load_records([{"prompt": "Q?", "response_a": "A.", "response_b": "B.", "choice": 1}], Preference)


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"query": "Q?", "history": [["H?", "I."]]}, ["H?", "I.", "Q?"]),
        ({"question": "Q?", "context": "Read this."}, ["Q?\n\nRead this."]),
        ({"prompt": "Translate", "input": "Good morning"}, ["Translate\n\nGood morning"]),
    ],
)
def test_history_context_and_input_columns_become_part_of_the_prompt(row: dict[str, Any], prompt: list[str]) -> None:
    (record,), _ = load_records([{**row, "response": "A."}], Demonstration)
    turns = [record.prompt] if isinstance(record.prompt, str) else [turn["content"] for turn in record.prompt]
    assert turns == prompt


def test_a_row_with_a_missing_image_is_rejected() -> None:
    with pytest.raises(DataError, match=r"row 0: the image 'a\.png' cannot be read"):
        load_records([{"prompt": "What is this?", "response": "A cat", "image": "a.png"}], Demonstration)


def test_rows_that_an_annotator_rejected_or_ignored_are_dropped() -> None:
    rows = [
        {"prompt": "Q?", "response": "A.", "answer": answer, "_task_hash": 1}
        for answer in ("accept", "reject", "ignore")
    ]
    records, counts = load_records(rows, Demonstration)
    assert records == DEMONSTRATION and counts.dropped == {"labelled as bad": 1, "marked ignore by the annotator": 1}


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("gb18030", "法国的首都是巴黎。"),
        ("cp932", "フランスの首都はパリです。"),
        ("cp949", "프랑스의 수도는 파리입니다."),
        ("cp1251", "Столица Франции - Париж."),
        ("cp1250", "Stolicą Polski jest Warszawa; Łódź leży pośrodku."),
        ("cp1252", "L'élève a déjà mangé à côté de la forêt. Ensuite il est rentré chez ses parents pour dormir."),
    ],
)
def test_tables_in_windows_code_pages_are_read(tmp_path: Path, encoding: str, text: str) -> None:
    assert read(tmp_path / "a.csv", f"prompt,response\r\nQ?,{text}\r\n".encode(encoding)) == [Demonstration("Q?", text)]


def test_a_workbook_is_read_and_its_sheet_can_be_named(tmp_path: Path) -> None:
    book = openpyxl.Workbook()
    for title, answer in (("first", "A."), ("second", "B.")):
        sheet = book.create_sheet(title)
        for row in (["Our answers"], ["Prompt", "Response"], ["Q?", answer], []):
            sheet.append(row)
    path = tmp_path / "book.xlsx"
    book.save(path)
    records, counts = load_records(str(path), Demonstration)
    assert records == DEMONSTRATION and any(
        note.startswith("other sheets skipped and 'first' read") for note in counts.notes
    )
    assert load_records(f"{path}:second", Demonstration)[0] == [Demonstration("Q?", "B.")]
    with pytest.raises(DataError, match=r"has no sheet 'third'\nhint: its sheets are 'Sheet', 'first', 'second'"):
        list(read_source(f"{path}:third"))


def test_a_text_file_of_questions_is_read_as_prompts(tmp_path: Path) -> None:
    assert read(tmp_path / "a.txt", "Q?\n\nR?\n", Prompt) == [Prompt("Q?"), Prompt("R?")]


@pytest.mark.parametrize(
    ("rows", "kind"),
    [
        ('{"messages": [{"role": "user", "content": "Q?"}], "reference": "A"}\n', Prompt),
        ('{"prompt": "Q?", "response": null}\n{"prompt": "Q?", "response": "A."}\n', Demonstration),
    ],
)
def test_the_record_type_is_detected_from_the_most_complete_of_the_first_rows(
    tmp_path: Path, rows: str, kind: type
) -> None:
    (tmp_path / "a.jsonl").write_text(rows)
    assert detect_record_type(str(tmp_path / "a.jsonl")) is kind


def test_gb18030_text_that_mostly_looks_like_utf_8_is_decoded_as_chinese(tmp_path):
    path = tmp_path / "pairs.csv"
    path.write_bytes(f"prompt,response\n{'惭挥峨覆' * 10}惭,Why?\n".encode("gb18030"))
    assert load_records(str(path), Demonstration)[0] == [Demonstration("惭挥峨覆" * 10 + "惭", "Why?")]


@pytest.mark.parametrize("write_only", [False, True])
@pytest.mark.parametrize(
    "sheets",
    [
        {"Votes": []},
        {"About": [("Tea survey",), ("Collected in spring",)], "Votes": []},
        {"Columns": [("name", "meaning"), ("prompt", "the question"), ("label", "1 is good")], "Votes": []},
        {"Votes": [("Author", "Ann"), ("Date", "May"), ()]},
        {"Votes": [("Conversation", None, "Review")]},
    ],
)
def test_a_table_is_found_after_notes_and_may_have_empty_last_cells(tmp_path, sheets, write_only):
    table = [("prompt", "response", "label"), ("Q?", "A.", 1), ("R?", "B.", 0), ("S?", "C.", None)]
    book = openpyxl.Workbook(write_only=write_only)
    for title, notes in sheets.items():
        sheet = book.create_sheet(title)
        for row in [*notes, *(table if title == "Votes" else ())]:
            sheet.append(row)
    book.save(tmp_path / "book.xlsx")
    records, counts = load_records(str(tmp_path / "book.xlsx"), Labelled)
    assert records == [Labelled("Q?", "A.", True), Labelled("R?", "B.", False)]
    assert counts.dropped == {"label is null": 1}


@pytest.mark.parametrize(
    ("lines", "responses"),
    [
        (['Q?\t"Once upon', "R?\tB.", "S?\tC."], ['"Once upon', "B.", "C."]),
        (['Q?\t"Once upon', 'R?\tA 5" nail.'], ['"Once upon', 'A 5" nail.']),
        (['Q?\t"one', 'two"', "R?\tB."], ["one\ntwo", "B."]),
        (['Q?\t"if x:', '\treturn"', "R?\tB."], ["if x:\n\treturn", "B."]),
    ],
)
def test_a_quote_in_a_tsv_file_joins_lines_only_if_it_is_closed(tmp_path, lines, responses):
    records = read(tmp_path / "a.tsv", "\n".join(["prompt\tresponse", *lines, ""]))
    assert [record.response for record in records] == responses


def test_quotes_that_would_swallow_complete_tsv_rows_are_refused(tmp_path):
    with pytest.raises(DataError, match=r"a\.tsv:2: a quotation mark joins lines 2 to 4 into one value"):
        read(tmp_path / "a.tsv", 'prompt\tresponse\nQ?\t"Once upon\nR?\tB.\nS?\tthe end."\n')


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1250", "Dziękuję, to było miłe."),
        ("cp1250", "Děkuji, přijdu."),
        ("cp1254", "Türkiye'nin başkenti Ankara'd\u0131r."),
    ],
)
def test_a_short_central_european_or_turkish_file_is_read(tmp_path, encoding, text):
    assert read(tmp_path / "a.csv", f'prompt,response\nQ?,"{text}"\n'.encode(encoding)) == [Demonstration("Q?", text)]


@pytest.mark.parametrize(
    "text",
    ["Un café, por favor.", "¿Dónde?", "Grüße", "Non più.", "It costs £5.", "Smørrebrød", "Ação, opção e informação."],
)
def test_a_short_western_file_is_read(tmp_path, text):
    assert read(tmp_path / "a.csv", f'prompt,response\nQ?,"{text}"\n'.encode("cp1252")) == [Demonstration("Q?", text)]
