"""Tests of how the studio counts and stores blind votes, imported models, new prompts, exports and sessions."""

import random

import pytest
from starlette.testclient import TestClient
from tests.apps.studio.owner import Owner, ask
from tests.apps.studio.owner import commands as commands
from tests.results.report.run_directories import write_run

from fairlead.apps.studio import chat
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.runs import read_details
from fairlead.data.sources import read_rows, write_jsonl
from fairlead.data.sources.labels import FILE
from fairlead.errors import DataError

PAIR = [{"text": "Yes."}, {"text": "No."}]


@pytest.fixture
def owner(tmp_path, monkeypatch):
    def respond(_self, models, *_):
        for at, model in enumerate(models):
            yield {"at": at, "done": True, "text": model.upper(), "finished": True, "speed": 1.0}

    monkeypatch.setattr(chat.ChatWorker, "answer", respond)
    return Owner(tmp_path)


def choose(owner, name, text):
    texts = [each["text"] for each in owner.get("chat", id=name)["exchanges"][0]["responses"]]
    assert owner.post("chat/choose", id=name, person="me", exchange=0, choice=texts.index(text)) is None


def test_the_chat_shuffles_its_sides_and_withholds_the_models(owner):
    sides = set()
    for _ in range(40):
        responses = ask(owner, model="a", other="b")[1]["responses"]
        assert all(each.keys().isdisjoint(("model", "speed")) for each in responses)
        sides.add(responses[0]["text"])
        if len(sides) == 2:
            return
    pytest.fail("one model was always first")


def test_only_blind_choices_of_the_chat_count_in_its_results(owner, tmp_path):
    names = [ask(owner, f"Question {number}?", model="a", other="b")[0] for number in range(2)]
    for name in names:
        choose(owner, name, "B")
    owner.post("chat/undo", id=names[1], exchange=0)
    choose(owner, names[1], "B")  # The models have been revealed.

    labels = Labels(tmp_path / FILE)
    labels.add("chat", [("From 0.6?", [{"text": "A", "model": "a"}, {"text": "B", "model": "b"}])])
    labels.vote("chat", 3, "me", 1, [0, 1])
    (standing,) = owner.get("wins", task="chat")["standings"]
    assert (standing["new"], standing["wins"], labels.count("chat")["preferences"]) == ("b", 1, 3)


def test_the_numbers_of_the_chat_are_read_as_a_browser_accepts_them(owner):
    name, _ = ask(owner, max_new_tokens="1e2")
    for settings in ({"max_new_tokens": "1.5"}, {"max_new_tokens": "many"}, {"temperature": "nan"}):
        assert owner.post("chat/send", id=name, text="Tea?", settings=settings)["error"].startswith("invalid ")


def test_a_mistyped_model_lists_the_runs_of_the_studio(tmp_path):
    write_run(tmp_path / "sft")
    assert ask(Owner(tmp_path), model="stf")[1]["error"].endswith(": sft")


@pytest.mark.parametrize(
    "columns",
    [
        ("response_a", "response_b", "model_a", "model_b"),
        ("Answer 1", "Answer 2", "Model 1", "Model 2"),
        ("chosen", "rejected", "chosen_model", "rejected_model"),
    ],
)
def test_the_models_of_an_imported_file_are_compared(owner, tmp_path, columns):
    cells = [("Yes.", "No.", "new", "base"), ("Yes.", "", "base", "new"), ("Yes.", "No.", "base", "new")] * 4
    rows = [{"prompt": f"q{number}", **dict(zip(columns, each, strict=True))} for number, each in enumerate(cells)]
    write_jsonl(tmp_path / "pairs.jsonl", rows)
    assert owner.post("tasks", name="tea", file=str(tmp_path / "pairs.jsonl"))["new"] >= 8
    owner.prefer("tea", "Yes.")
    (standing,) = owner.get("wins", task="tea")["standings"]
    assert (standing["new"], standing["old"], standing["wins"]) == ("new", "base", 4) and standing["losses"] >= 4


def test_a_file_that_is_added_again_gives_its_unused_prompts(owner, tmp_path, commands):
    write_jsonl(tmp_path / "prompts.jsonl", [{"prompt": f"q{number}"} for number in range(4)])
    form = {"file": str(tmp_path / "prompts.jsonl"), "settings": "data.limit=2"}
    owner.post("tasks", name="tea", models="a,b", **form)
    owner.get("task", task="tea")
    account = " ".join(owner.post("task/add", task="tea", models="b,c", **form)["account"])
    assert "New prompts: 0." in account and "Left out 2: the task has already used" in account
    assert [row.data["prompt"] for row in read_rows(commands.started[-1][2])] == ["q2", "q3"]

    owner.get("task", task="tea")
    assert "used again" in owner.post("task/check", task="tea", has_models=True, **form)["account"][-1]


def test_no_export_touches_the_files_of_another_task(owner, tmp_path):
    labels = Labels(tmp_path / FILE)
    tasks = ("sums", "sums-demonstrations", "sums-demonstrations-Demonstrations")
    for item, task in enumerate(tasks, 1):
        labels.create(task)
        labels.add(task, [("q", PAIR)])
        labels.vote(task, item, "me", 0, [0, 1], edited="Mine.")
    assert len({name.casefold() for task in tasks for name in owner.post("export", task=task)["files"]}) == 6


def test_a_round_on_ties_says_why_it_cannot_start(owner, tmp_path):
    labels = Labels(tmp_path / FILE)
    labels.create("tea")
    labels.add("tea", [("q", PAIR)])
    labels.vote("tea", 1, "me", "tie", [0, 1])
    assert "nothing to learn from" in owner.post("round", task="tea", model="any")["error"]


def test_signing_out_ends_that_session_for_every_copy_of_its_cookie(owner, tmp_path):
    owner.post("people", name="Alice", password="a long one")
    phone, laptop = TestClient(owner.client.app), TestClient(owner.client.app)
    for client in (phone, laptop):
        client.post("/enter", data={"name": "alice", "password": "a long one"})
    copies = [dict(client.cookies) for client in (phone, owner.client, laptop)]
    phone.post("/leave")
    owner.client.post("/leave")

    restarted = Owner(tmp_path).client.app
    replies = [TestClient(restarted, cookies=cookies).get("/api/me") for cookies in copies]
    assert [reply.status_code for reply in replies] == [401, 401, 200] and replies[2].json()["name"] == "Alice"


def test_two_studios_on_one_host_have_different_cookies(tmp_path):
    assert set(Owner(tmp_path / "a").client.cookies).isdisjoint(Owner(tmp_path / "b").client.cookies)


def test_a_truncated_backup_is_reported_and_left_as_it_is(tmp_path):
    backup = Labels(tmp_path / FILE).serialize()
    (tmp_path / "copy.sqlite").write_bytes(backup[: len(backup) // 2])
    with pytest.raises(DataError, match="incomplete or damaged"):
        Labels(tmp_path / "copy.sqlite")
    assert (tmp_path / "copy.sqlite").read_bytes() == backup[: len(backup) // 2]


def test_a_long_curve_keeps_its_spike_as_in_the_report(tmp_path):
    metrics = [{"step": step, "loss": 9.0 if step == 1234 else 1.0} for step in range(3000)]
    assert (1234, 9.0) in read_details(write_run(tmp_path / "sft", metrics=metrics))["curves"]["loss"]


def test_the_database_does_no_more_work_for_a_label_after_many_others(tmp_path):
    def count_instructions(num_labels):
        labels, rng, steps = Labels(tmp_path / f"{num_labels}.sqlite"), random.Random(0), []
        with labels.transaction():
            labels.create("tea")
            labels.add("tea", [(f"q{number}", PAIR) for number in range(num_labels + 9)])
            for item in range(1, num_labels + 1):
                labels.vote("tea", item, "me", 0, [0, 1])
        labels.next("tea", "me", rng)

        labels._connection.set_progress_handler(lambda: steps.append(1), 1)
        labels.vote("tea", num_labels + 1, "me", 0, [0, 1])
        labels.next("tea", "me", rng)
        labels.count("tea", "me")
        return len(steps)

    assert count_instructions(300) < 1.2 * count_instructions(30)
