"""The routes of the Chat page."""

import threading
from pathlib import Path

import pytest
from tests.apps.studio.owner import Owner, ask
from tests.census.models import save_checkpoint
from tests.evaluation.conftest import runs as runs

from fairlead.apps.studio import chat
from fairlead.data.reading.records import load_records
from fairlead.data.sources.labels import FILE
from fairlead.types import Preference


@pytest.fixture
def owner(runs, tmp_path):
    (tmp_path / "policy").symlink_to(runs.policy)
    (tmp_path / "other").symlink_to(runs.reference)
    return Owner(tmp_path)


def test_a_model_responds_and_an_error_keeps_the_question(owner):
    (response,) = ask(owner)[1]["responses"]
    assert (response["done"], response["finished"], response["tokens"]) == (True, False, 5) and "score" not in response

    name, failed = ask(owner, "Milk?", model="./nothing")
    assert "./nothing" in failed["error"] and failed["messages"][-1]["content"] == "Milk?"
    exchange = ask(owner, "Sugar?", name, model="policy", reward="rule:length")[1]
    assert isinstance(exchange["responses"][0]["score"], float)
    assert [turn["content"] for turn in exchange["messages"]] == ["Sugar?"]


def test_a_model_that_is_replaced_under_its_name_is_loaded_again(owner, tmp_path):
    def read_response(model):
        return ask(owner, model=model)[1]["responses"][0]["text"]

    replacement = save_checkpoint("llama", tmp_path / "replacement")
    expected = read_response("replacement")
    assert read_response("policy") != expected
    (tmp_path / "policy").unlink()
    (tmp_path / "policy").symlink_to(replacement)
    assert read_response("policy") == expected


def test_a_reward_model_that_is_replaced_under_its_name_is_loaded_again(owner, tmp_path, monkeypatch):
    def load_scorer(name, *_):
        score = float(Path(name, "model.safetensors").read_text())
        return lambda _: score

    monkeypatch.setattr("fairlead.inference.chat.session.load_scorer", load_scorer)
    (tmp_path / "reward").mkdir()
    (tmp_path / "reward/config.json").write_text("{}")
    for score in (1, 20):
        (tmp_path / "reward/model.safetensors").write_text(str(score))
        assert ask(owner, reward=str(tmp_path / "reward"))[1]["responses"][0]["score"] == score


def test_insufficient_memory_for_a_second_model_is_reported(owner, monkeypatch):
    free = iter([10e9, 10e9, 4e9])
    monkeypatch.setattr(chat, "_get_free_memory", lambda _: next(free, 10e9))
    assert "which takes 6.0 GB: 4.0 GB are free" in ask(owner, other="other")[1]["error"]
    assert "error" not in ask(owner)[1]


def test_stop_ends_the_generation_and_keeps_its_text(tmp_path, monkeypatch):
    has_ended = threading.Event()

    def respond(*_):
        try:
            while not has_ended.wait(0.001):
                yield {"at": 0, "text": "on and on"}
        finally:
            has_ended.set()

    monkeypatch.setattr(chat.ChatWorker, "answer", respond)
    owner = Owner(tmp_path)
    name = owner.post("chats", settings={"model": "any"})["id"]
    owner.post("chat/send", id=name, text="Well?")
    assert "still being answered" in owner.post("chat/send", id=name, text="And?")["error"]
    owner.post("chat/stop", id=name)
    owner.wait_for(lambda state: not state["is_generating"], "chat", id=name)
    assert (
        has_ended.is_set()
        and Owner(tmp_path).get("chat", id=name)["exchanges"][0]["responses"][0]["text"] == "on and on"
    )


def test_a_choice_is_one_label_and_a_backup_keeps_its_truncated_response(tmp_path, monkeypatch):
    def respond(*_):
        yield {"at": 0, "done": True, "text": "Because of the", "finished": False}
        yield {"at": 1, "done": True, "text": "No.", "finished": True}

    monkeypatch.setattr(chat.ChatWorker, "answer", respond)
    owner = Owner(tmp_path)
    name, exchange = ask(owner, other="other")
    truncated = [each["finished"] for each in exchange["responses"]].index(False)
    assert owner.post("chat/choose", id=name, person="ann", exchange=0, choice=truncated) is None
    assert "another window" in owner.post("chat/choose", id=name, person="ann", exchange=0, choice=1)["error"]

    (tmp_path / "backup/labels").mkdir(parents=True)
    (tmp_path / "backup" / FILE).write_bytes(owner.client.get("/api/backup").content)
    (record,), _ = load_records(f"studio:{tmp_path}/backup/chat", Preference)
    assert (record.chosen, record.finished) == ("Because of the", (False, True))
