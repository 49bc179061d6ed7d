"""Applies random sequences of actions to the label database, and compares all its readers with a simple model."""

import copy
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from tests.apps.studio.owner import Owner

from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.task_routes import build_export
from fairlead.data.sources import get_revision, pin_revision, read_source
from fairlead.data.sources.labels import FILE, Kind
from fairlead.errors import DataError

PEOPLE = ("ann", "bob")
ITEMS = (1, 2, 3)
ANSWER = {
    "person": st.sampled_from(PEOPLE),
    "item": st.sampled_from(ITEMS),
    "choice": st.sampled_from(["yes", "no", "tie", "bad", "skip"]),
    "order": st.permutations([0, 1]),
    "written": st.sampled_from([None, "Perhaps.", "Never."]),
    "reason": st.sampled_from([None, "shorter", "kinder"]),
}


def read_pairs(source):
    try:
        return [row.data for row in read_source(source)]
    except DataError as error:
        assert "has no comparisons yet" in error.message
        return []


class Labelling(RuleBasedStateMachine):
    """The model has a sheet of answers for each person, and undoes by going back to a copy of the earlier sheet."""

    def __init__(self):
        super().__init__()
        self.root = Path(tempfile.mkdtemp())
        self.folder = self.root / "first"
        self.labels = Labels(self.folder / FILE)
        self.task = "tea"
        self.labels.create("tea")
        self.labels.add("tea", [(f"q{item}", [{"text": "yes"}, {"text": "no"}]) for item in ITEMS])
        self.sheets = {person: {} for person in PEOPLE}
        self.earlier = {person: [] for person in PEOPLE}
        self.pinned = {}

    def teardown(self):
        self.labels.close()
        shutil.rmtree(self.root)

    def send(self, kind, person, item, choice, order, written, reason):
        shown = order.index(["yes", "no"].index(choice)) if choice in ("yes", "no") else choice
        self.labels.vote(self.task, item, person, shown, order, kind=kind, edited=written, reason=reason)
        self.earlier[person].append((item, copy.deepcopy(self.sheets[person])))

    @rule(**ANSWER)
    def label_or_correct(self, person, item, choice, order, written, reason):
        entry = self.sheets[person].get(item)
        self.send(Kind.CORRECTION if entry else Kind.LABEL, person, item, choice, order, written, reason)
        extra = entry["extra"] if entry else set()
        self.sheets[person][item] = {"choice": choice, "written": written, "reason": reason, "extra": extra}

    @precondition(lambda self: self.list_repeatable())
    @rule(data=st.data(), **{key: ANSWER[key] for key in ("choice", "order", "written", "reason")})
    def repeat(self, data, choice, order, written, reason):
        person, item = data.draw(st.sampled_from(self.list_repeatable()))
        self.send(Kind.REPEAT, person, item, choice, order, written, reason)
        self.sheets[person][item]["extra"].add(written)

    def list_repeatable(self):
        return [(person, item) for person, item, entry in self.list_entries() if entry["choice"] != "skip"]

    def list_entries(self):
        return [(person, item, entry) for person, sheet in self.sheets.items() for item, entry in sheet.items()]

    @rule(person=ANSWER["person"])
    def undo(self, person):
        shown = self.labels.undo(self.task, person)
        if self.earlier[person]:
            item, self.sheets[person] = self.earlier[person].pop()
            assert shown["id"] == item and (shown["kind"] == Kind.LABEL) == (item not in self.sheets[person])
        else:
            assert shown is None

    @rule(person=ANSWER["person"], depth=st.integers(1, 3))
    def undo_and_redo(self, person, depth):
        for _ in range(depth := min(depth, len(self.earlier[person]))):
            self.labels.undo(self.task, person)
        for _ in range(depth):
            self.labels.redo(self.task, person)

    @rule(name=st.sampled_from(["tea", "chai", "cha"]))
    def rename(self, name):
        self.labels.rename(self.task, name)
        self.task = name

    @rule()
    def restart(self):
        self.labels.close()
        self.labels = Labels(self.folder / FILE)

    @rule()
    def restore_a_backup_into_an_empty_folder(self):
        backup = self.labels.serialize()
        self.folder = Path(tempfile.mkdtemp(dir=self.root))
        (self.folder / FILE).parent.mkdir()
        (self.folder / FILE).write_bytes(backup)
        self.restart()

    @rule()
    def start_a_run(self):
        source = f"studio:{self.folder}/tea"
        self.pinned[get_revision(source)] = read_pairs(source)

    @invariant()
    def the_export_and_training_match_the_model(self):
        pairs, written = build_export(self.labels, self.task).values()
        assert pairs == read_pairs(f"studio:{self.folder}/tea")
        entries = sorted(self.list_entries(), key=lambda entry: entry[:2])
        assert sorted((row["annotator"], row["prompt"], row["chosen"], row.get("reason")) for row in pairs) == [
            (person, f"q{item}", entry["choice"], entry["reason"])
            for person, item, entry in entries
            if entry["choice"] in ("yes", "no")
        ]
        assert sorted((row["annotator"], row["prompt"], row["response"]) for row in written) == [
            (person, f"q{item}", text)
            for person, item, entry in entries
            for text in sorted({entry["written"], *entry["extra"]} - {None})
        ]

    @invariant()
    def the_counter_and_the_review_match_the_model(self):
        for person, sheet in self.sheets.items():
            counts = self.labels.count(self.task, person)
            assert (counts["done"], counts["labels"]) == (len(sheet), len(self.list_repeatable()))
            page = self.labels.list_history(self.task, person)[1]
            choices = [each["answers"][c]["text"] if isinstance(c := each["choice"], int) else c for each in page]
            reviewed = {each["id"]: (choice, each["edited"]) for each, choice in zip(page, choices, strict=True)}
            assert reviewed == {item: (entry["choice"], entry["written"]) for item, entry in sheet.items()}

    @invariant()
    def a_run_keeps_the_labels_that_it_started_with(self):
        for revision, pairs in self.pinned.items():
            assert read_pairs(pin_revision(f"studio:{self.folder}/tea", revision)) == pairs


TestLabelling = Labelling.TestCase
TestLabelling.settings = settings(max_examples=20, stateful_step_count=40)

EARLIER_TABLES = """
create table tasks (name text primary key, guidelines text not null, created real not null);
create table items (id integer primary key, task text, prompt text, answers text, digest text, unique (task, digest));
create table votes (
    id integer primary key, item integer, task text, person text, choice text, shown text, edited text, reason text,
    seconds real, created real, undone integer not null default 0
);
insert into tasks values ('tea', '', 0);
insert into items values (1, 'tea', '"q"', '[{"text": "yes"}, {"text": "no"}]', 'a');
"""


@pytest.mark.parametrize(
    ("log", "chosen", "written"),
    [
        ([("0", "Mine.", 0), ("0", None, 0)], ["yes"], ["Mine."]),
        ([("0", "Mine.", 0), ("skip", None, 0)], ["yes"], ["Mine."]),
        ([("0", None, 0), ("1", "Late.", 0)], ["yes"], ["Late."]),
        ([("0", "Mine.", 2), ("1", None, 0)], ["no"], []),
        ([("0", None, 3), ("0", None, 3), ("1", None, 0)], ["no"], []),
        ([("0", "Mine.", 2), ("1", None, 3), ("undo", None, 1)], ["yes"], ["Mine."]),
        ([("0", None, 2), ("tie", None, 3), ("undo", None, 1), ("1", None, 0)], ["no"], []),
        ([("0", "Mine.", 2), ("undo", None, 1), ("1", None, 0)], ["no"], []),
        ([("skip", None, 0), ("1", None, 0)], ["no"], []),
    ],
    ids=[
        *("repeat", "skipped repeat", "written at the repeat", "correction", "correction after a repeat"),
        *("undone correction", "new label after an undone correction", "undo", "label after a skip"),
    ],
)
def test_the_log_of_an_earlier_release_is_read_by_the_same_rules(tmp_path, log, chosen, written):
    """Each row has its choice, its written response and the ID of the row that withdrew it."""
    (tmp_path / FILE).parent.mkdir()
    with closing(sqlite3.connect(tmp_path / FILE, isolation_level=None)) as old:
        old.executescript(EARLIER_TABLES)
        old.executemany("insert into votes values (null, 1, 'tea', 'ann', ?, '[0, 1]', ?, null, 2, 0, ?)", log)
    stored = (tmp_path / FILE).read_bytes()
    assert [row["chosen"] for row in read_pairs(f"studio:{tmp_path}/tea")] == chosen
    assert (tmp_path / FILE).read_bytes() == stored

    with closing(Labels(tmp_path / FILE)) as labels:
        pairs, responses = build_export(labels, "tea").values()
        assert ([row["chosen"] for row in pairs], [row["response"] for row in responses]) == (chosen, written)
        while labels.undo("tea", "ann"):
            pass
        assert labels.read_labels("tea") == []


def test_an_earlier_database_on_a_read_only_disk_is_read_and_refuses_labels(tmp_path, monkeypatch):
    (tmp_path / FILE).parent.mkdir()
    with closing(sqlite3.connect(tmp_path / FILE, isolation_level=None)) as old:
        old.executescript(
            f"{EARLIER_TABLES} insert into votes values (1, 1, 'tea', 'ann', '0', '[0, 1]', null, null, 2, 0, 0)"
        )
    connect = sqlite3.connect
    monkeypatch.setattr(
        sqlite3,
        "connect",
        lambda path, **options: connect(f"file:{path}{'?mode=ro' * (path != ':memory:')}", uri=True, **options),
    )

    owner = Owner(tmp_path)
    assert owner.get("tasks")[0]["labels"] == 1
    assert "readonly" in owner.post("vote", task="tea", person="bob", item=1, order=[0, 1], choice=0)["error"]
