"""Tests of presenting comparisons, storing labels and exporting them."""

from __future__ import annotations

import json
import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from fairlead.apps.studio import labels as module
from fairlead.apps.studio.agreement import measure_quality
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.task_jobs import disagreement
from fairlead.apps.studio.task_routes import build_export
from fairlead.data.reading.comparisons import read_items
from fairlead.data.reading.records import load_records
from fairlead.data.sources import read_source, write_jsonl
from fairlead.data.sources.labels import Kind
from fairlead.errors import ConfigError, DataError
from fairlead.types import Demonstration, Preference


def make_pairs(number: int) -> list[tuple[Any, list[dict[str, Any]]]]:
    return [(f"{n}?", [{"text": f"no {n}", "model": "a"}, {"text": f"yes, {n}", "model": "b"}]) for n in range(number)]


@pytest.fixture
def labels(tmp_path: Path) -> Labels:
    store = Labels(tmp_path / "runs/labels/labels.sqlite")
    store.create("task", "Be fair.")
    store.add("task", make_pairs(6))
    return store


def export(labels: Labels, task: str, folder: Path) -> dict[str, int]:
    files = build_export(labels, task)
    for name, rows in files.items():
        write_jsonl(folder / name, rows)
    return {name: len(rows) for name, rows in files.items()}


def label_all(labels: Labels, person: str, prefix: str, seed: int = 0) -> int:
    """Label every remaining comparison by choosing the response that starts with ``prefix``."""
    rng, number = random.Random(seed), 0
    while (item := labels.next("task", person, rng)) is not None:
        position = next(i for i, answer in enumerate(item["answers"]) if answer["text"].startswith(prefix))
        labels.vote("task", item["id"], person, position, item["order"], kind=item["kind"], seconds=2.0)
        number += 1
    return number


def test_each_labeller_sees_every_comparison_once_in_random_order_and_position(labels: Labels) -> None:
    rng, sides, order = random.Random(1), set[tuple[int, ...]](), list[int]()
    while (item := labels.next("task", "ann", rng)) is not None:
        sides.add(tuple(item["order"]))
        order.append(item["id"])
        labels.vote("task", item["id"], "ann", "tie", item["order"])
    assert sorted(order) == [1, 2, 3, 4, 5, 6] != order and sides == {(0, 1), (1, 0)}
    assert labels.next("task", "bob", rng) is not None


def test_a_label_records_the_response_and_not_its_position(labels: Labels, tmp_path: Path) -> None:
    assert label_all(labels, "ann", "yes") == 6
    assert export(labels, "task", tmp_path) == {"task.jsonl": 6, "task-demonstrations.jsonl": 0}
    records, _ = load_records(str(tmp_path / "task.jsonl"), Preference)
    assert {(record.chosen[:3], record.rejected[:2]) for record in records} == {("yes", "no")}
    row = json.loads((tmp_path / "task.jsonl").read_text().splitlines()[0])
    assert (row["chosen_model"], row["annotator"]) == ("b", "ann") and row["labelled"].startswith("20")


def test_the_last_label_can_be_undone_and_an_edited_response_becomes_a_demonstration(
    labels: Labels, tmp_path: Path
) -> None:
    rng = random.Random(0)
    item = labels.next("task", "ann", rng)
    assert item is not None
    labels.vote("task", item["id"], "ann", "bad", item["order"], edited="Perhaps.", reason="both wrong")
    assert export(labels, "task", tmp_path) == {"task.jsonl": 0, "task-demonstrations.jsonl": 1}
    records, _ = load_records(str(tmp_path / "task-demonstrations.jsonl"), Demonstration)
    assert records[0].response == "Perhaps."
    shown_again = labels.undo("task", "ann")
    assert shown_again is not None and shown_again.items() >= (item | {"edited": "Perhaps.", "choice": None}).items()
    assert labels.undo("task", "ann") is None
    counts = {"items": 6, "done": 0, "labels": 0, "preferences": 0, "written": 0, "people": 0, "rounds": []}
    assert labels.count("task", "ann") == counts


def test_a_second_window_cannot_replace_a_label_or_repeat_a_missing_one(labels: Labels) -> None:
    labels.vote("task", 1, "ann", 0, [0, 1], edited="Mine.")
    with pytest.raises(ConfigError, match="already labelled"):
        labels.vote("task", 1, "ann", 1, [0, 1])
    with pytest.raises(ConfigError, match="changed in another window"):
        labels.vote("task", 2, "ann", 1, [0, 1], kind=Kind.REPEAT)
    assert [label.action.edited for label in labels.read_labels("task")] == ["Mine."]


def test_a_finished_task_repeats_no_comparison(labels: Labels, monkeypatch: pytest.MonkeyPatch) -> None:
    label_all(labels, "ann", "yes")
    monkeypatch.setattr(module, "REPEAT_PROBABILITY", 1.0)
    monkeypatch.setattr(module, "MIN_REPEAT_DISTANCE", 2)
    assert labels.next("task", "ann", random.Random(0)) is None


def test_labels_are_a_data_source_that_can_be_read_at_an_earlier_revision(
    labels: Labels, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    def read_chosen(source: str) -> list[str]:
        return [row.data["chosen"] for row in read_source(source)]

    with pytest.raises(DataError, match="task has no comparisons yet"):
        read_source("studio:task")
    for item in (1, 2, 3):
        labels.vote("task", item, "ann", 0, [0, 1])
    labels.undo("task", "ann")
    labels.vote("task", 3, "ann", 1, [0, 1])
    assert read_chosen("studio:task") == read_chosen(f"studio:{tmp_path}/runs/task@5") == ["no 0", "no 1", "yes, 2"]
    assert read_chosen("studio:task@3") == ["no 0", "no 1", "no 2"]  # This revision precedes the undo.
    assert read_chosen("studio:task@4") == ["no 0", "no 1"]
    labels.vote("task", 4, "ann", "bad", [0, 1], edited="Maybe.")
    records, _ = load_records("studio:task", Demonstration)
    assert [record.response for record in records] == ["Maybe."]
    for source, message in (
        ("studio:other", "has no task 'other'"),
        ("studio:elsewhere/task", "there are no labels in elsewhere"),
        ("studio:task@x", "is not a valid labelling task"),
    ):
        with pytest.raises(DataError, match=message):
            read_source(source)


def test_comparisons_on_which_rewards_disagree_come_first(labels: Labels) -> None:
    labels.put_first("task", {2: 0.1, 5: 0.6, 3: 0.2})
    order, rng = list[int](), random.Random(0)
    while (item := labels.next("task", "ann", rng)) is not None:
        order.append(item["id"])
        labels.vote("task", item["id"], "ann", 0, item["order"])
    assert order[:3] == [5, 3, 2] and sorted(order) == [1, 2, 3, 4, 5, 6]
    opposed, agreeing = disagreement([[9.0, -9.0], [-9.0, 9.0]]), disagreement([[9.0, -9.0], [8.0, -9.0]])
    assert opposed == pytest.approx(0.6931, abs=1e-3) and agreeing == pytest.approx(0, abs=1e-3)
    assert disagreement([[1.0, 1.0], [1.0, 1.0]]) == pytest.approx(0)  # Both are equally uncertain.
    assert disagreement([[0.0, 0.0]]) == pytest.approx(0.6931, abs=1e-3)
    assert disagreement([[2.0, 0.0]]) < 0.4


def test_some_comparisons_are_repeated_to_measure_consistency(labels: Labels, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REPEAT_PROBABILITY", 0.5)
    monkeypatch.setattr(module, "MIN_REPEAT_DISTANCE", 2)
    label_all(labels, "ann", "yes")
    quality = measure_quality(labels.read_labels("task"), labels.read_comparisons("task"))["people"]["ann"]
    assert (
        quality["repeats"] > 0
        and quality["same_again"] == 1.0
        and quality["longest"] == 1.0
        and quality["seconds"] == 2.0
    )
    assert quality["hourly"] == 1800


def test_duplicate_comparisons_are_not_added(labels: Labels) -> None:
    swapped = [(prompt, answers[::-1]) for prompt, answers in make_pairs(7)]
    assert labels.add("task", swapped) == (1, {"the task already has this comparison": 6})
    assert labels.add("task", [("?", [{"text": "same"}, {"text": "same"}])]) == (0, {"the responses are identical": 1})


def test_invalid_votes_and_task_names_are_rejected(labels: Labels) -> None:
    for choice, order, message in (
        (2, [0, 1], "invalid choice 2"),
        ("good", [0, 1], "invalid choice"),
        (0, [0, 0], "not a permutation"),
    ):
        with pytest.raises(ConfigError, match=message):
            labels.vote("task", 1, "ann", choice, order)
    with pytest.raises(ConfigError, match="there is no comparison with the ID 99"):
        labels.vote("task", 99, "ann", 0, [0, 1])
    for name in ("", "../x", "a/b", ".x", "x" * 300, "茶" * 80):
        with pytest.raises(ConfigError, match="invalid task name"):
            labels.create(name)


def test_preference_and_response_files_are_read_as_comparisons(tmp_path: Path) -> None:
    def write(name: str, rows: list[dict[str, Any]]) -> str:
        (tmp_path / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
        return str(tmp_path / name)

    preferences = write("pairs.jsonl", [{"prompt": "Why?", "chosen": "So.", "rejected": "No."}])
    assert list(read_items(preferences)) == [("Why?", [{"text": "So."}, {"text": "No."}])]
    one = write("one.jsonl", [{"prompt": "Why?", "response": "So."}])
    two = write("two.jsonl", [{"prompt": "Why?", "response": "Because."}])
    ((prompt, answers),) = read_items(f"{one}, {two}")
    assert prompt == "Why?" and [answer["model"] for answer in answers] == [one, two]
    with pytest.raises(DataError, match=r"one response per prompt.*\nhint: run `fairlead generate"):
        list(read_items(one))


@pytest.mark.parametrize("columns", ["response_a,response_b", "response_1,response_2", "answer_a,answer_b"])
def test_pairs_without_a_verdict_can_be_labelled(columns: str, tmp_path: Path) -> None:
    (tmp_path / "pairs.csv").write_text(f"prompt,{columns}\nWhich tea?,Assam.,Bancha.\nWhich milk?,Oat.,\n")
    assert list(read_items(str(tmp_path / "pairs.csv"))) == [("Which tea?", [{"text": "Assam."}, {"text": "Bancha."}])]


@pytest.mark.parametrize(("choice", "finished"), [(0, (False, True)), (1, (True, False))])
def test_a_truncated_response_is_not_trained_as_finished(choice: int, finished: Any, tmp_path: Path) -> None:
    samples = [("Take Assam, because of the", False), ("Bancha.", True)]
    rows = [{"prompt": "Which tea?", "response": text, "finished": ended} for text, ended in samples]
    (tmp_path / "samples.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    labels = Labels(tmp_path / "labels/labels.sqlite")
    labels.create("tea")
    labels.add("tea", read_items(str(tmp_path / "samples.jsonl")))
    labels.vote("tea", 1, "ann", choice, [0, 1])
    export(labels, "tea", tmp_path)
    for source in (f"studio:{tmp_path}/tea", str(tmp_path / "tea.jsonl")):
        (record,), _ = load_records(source, Preference)
        assert (record.chosen, record.finished) == (samples[choice][0], finished)


def test_a_copy_of_the_open_database_contains_every_label(labels: Labels, tmp_path: Path) -> None:
    label_all(labels, "ann", "yes")
    assert [path.name for path in (tmp_path / "runs/labels").iterdir()] == ["labels.sqlite"]
    shutil.copytree(tmp_path / "runs", tmp_path / "copy")
    assert len(list(read_source(f"studio:{tmp_path}/copy/task"))) == 6


def test_labels_that_an_earlier_version_left_in_its_write_ahead_log_are_moved_into_the_file(
    labels: Labels, tmp_path: Path
) -> None:
    labels.close()
    with closing(sqlite3.connect(tmp_path / "runs/labels/labels.sqlite", isolation_level=None)) as old:
        old.execute("pragma journal_mode = wal")
        old.execute(
            "insert into votes values (1, 1, 'task', 'ann', '1', '[0, 1]', null, null, 2.0, 0.0, 0, null, null)"
        )
        killed = shutil.copytree(tmp_path / "runs/labels", tmp_path / "killed/labels")
    assert (killed / "labels.sqlite-wal").stat().st_size > 0
    reopened = Labels(killed / "labels.sqlite")
    (tmp_path / "copy/labels").mkdir(parents=True)
    shutil.copy(killed / "labels.sqlite", tmp_path / "copy/labels")
    reopened.close()
    assert [row.data["chosen"] for row in read_source(f"studio:{tmp_path}/copy/task")] == ["yes, 0"]


def test_a_corrected_label_replaces_the_old_one_except_for_runs_that_already_started(
    labels: Labels, tmp_path: Path
) -> None:
    first = labels.vote("task", 1, "ann", 0, [1, 0])
    labels.vote("task", 1, "bob", 0, [1, 0])
    labels.vote("task", 1, "ann", 1, [1, 0], kind=Kind.CORRECTION)
    source = f"studio:{tmp_path}/runs/task"
    assert {row.data["annotator"]: row.data["chosen"] for row in read_source(source)} == {
        "ann": "no 0",
        "bob": "yes, 0",
    }
    assert [row.data["chosen"] for row in read_source(f"{source}@{first}")] == ["yes, 0"]
    assert measure_quality(labels.read_labels("task"), labels.read_comparisons("task"))["people"]["ann"]["repeats"] == 0


def test_the_history_lists_a_persons_labels_as_they_were_shown(labels: Labels, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE_SIZE", 2)
    for item, choice in ((1, 0), (2, "skip"), (3, "tie"), (4, "bad")):
        labels.vote("task", item, "ann", choice, [1, 0])
    labels.undo("task", "ann")
    labels.vote("task", 5, "bob", "skip", [0, 1])

    def list_choices(**options: Any) -> tuple[int, list[tuple[int, Any]]]:
        total, page = labels.list_history("task", "ann", **options)
        return total, [(item["id"], item["choice"]) for item in page]

    assert list_choices() == (3, [(3, "tie"), (2, "skip")])
    assert list_choices(before=2) == (3, [(1, 0)])
    assert list_choices(only_skipped=True) == (1, [(2, "skip")])
    assert labels.list_history("task", "ann", before=2)[1][0]["answers"][0]["text"] == "yes, 0"
