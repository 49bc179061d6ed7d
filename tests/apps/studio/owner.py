"""A client of the studio's routes that is signed in as its owner, and an imitation of the commands that it starts."""

import json
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from starlette.testclient import TestClient
from tests.results.report.run_directories import write_run

from fairlead.apps.studio.app import create_app
from fairlead.apps.studio.jobs import Jobs
from fairlead.apps.studio.workspace import Workspace
from fairlead.data.sources import read_rows, write_jsonl


class Owner:
    def __init__(self, folder):
        self.client = TestClient(create_app(folder, "secret", (), device="cpu"))
        self.client.get("/?token=secret")

    def get(self, route, **query):
        return self.client.get(f"/api/{route}", params=query).json()

    def post(self, route, **body):
        return self.client.post(f"/api/{route}", json=body).json()

    def wait_for(self, is_ready, route, **query):
        """Return the first reply of a route that ``is_ready`` accepts."""
        deadline = time.monotonic() + 300
        while not is_ready(reply := self.get(route, **query)):
            assert time.monotonic() < deadline, reply
            time.sleep(0.05)
        return reply

    def prefer(self, task, word, **scope):
        self.get("task", task=task)
        item = self.post("next", task=task, person="me", **scope)
        while item:
            choice = next(index for index, answer in enumerate(item["answers"]) if word in answer["text"])
            label = {"item": item["id"], "order": item["order"], "kind": item["kind"], "choice": choice}
            item = self.post("vote", task=task, person="me", **label, **scope)


def ask(owner, text="Do you like tea?", name=None, **settings):
    """Send a message, and return the conversation's name with the finished exchange."""
    name = name or owner.post("chats", settings={"model": "policy", "max_new_tokens": 5, "temperature": 0})["id"]
    assert owner.post("chat/send", id=name, text=text, settings=settings) is None
    return name, owner.wait_for(lambda state: not state["is_generating"], "chat", id=name)["exchanges"][-1]


@pytest.fixture
def commands(monkeypatch):
    """Record each command, and write what it would. If `end` is changed, a job ends in that way without any output."""
    record = SimpleNamespace(started=[], end={"status": "finished"})

    def launch(_self, folder, _directory):
        for arguments in json.loads((folder / "job.json").read_text())["commands"]:
            record.started.append(arguments)
            if record.end["status"] == "finished":
                imitate(arguments)
        (folder / "output.log").touch()
        (folder / "end.json").write_text(json.dumps(record.end))

    monkeypatch.setattr(Jobs, "_launch", launch)
    monkeypatch.setattr(Workspace, "resolve_policy", Workspace.resolve_model)
    return record


def imitate(arguments):
    match arguments:
        case ["generate", model, prompts, "--out", out, "--num-samples", count, *others]:
            limit = dict(each.split("=", 1) for each in others).get("data.limit", 100)
            _respond(Path(model).name, prompts, out, int(count), int(limit))
        case ["resume", folder] if "-round-" in folder:
            _run_round(Path(folder))


def _respond(name, prompts, out, count=1, limit=None):
    """A model responds with its name, except to "same"."""
    texts = [row.data["prompt"] for row in read_rows(prompts)][:limit]
    responses = [f"{name} {sample}" for sample in range(count)]
    write_jsonl(
        out, [{"prompt": text, "response": text if text == "same" else each} for text in texts for each in responses]
    )


def _run_round(folder):
    stages = yaml.safe_load((folder / "pipeline.yaml").read_text())["stages"]
    for run in (folder / "dpo", folder):
        write_run(run, recipe={"data": {"path": stages["dpo"]["data.path"]}}, summary={"status": "finished"})
        (run / "model").mkdir()
    for stage, model in (("old-responses", stages["old-responses"]["generate"]), ("new-responses", folder)):
        _respond(Path(model).name, stages[stage]["prompts"], folder / f"{stage}.jsonl")
    for stage in stages:
        (folder / stage).mkdir(exist_ok=True)
        (folder / stage / ".stage.json").write_text('{"output": "done"}')
