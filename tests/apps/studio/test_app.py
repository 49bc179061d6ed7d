"""Tests of the studio's HTTP endpoints and their access control."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient
from tests.apps.studio.owner import commands as commands
from tests.evaluation.conftest import Runs, settings
from tests.evaluation.conftest import runs as runs

from fairlead.apps.studio import auth, uploads
from fairlead.apps.studio.app import create_app
from fairlead.apps.studio.jobs import find_process
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.runs import list_runs, read_details
from fairlead.config import Recipe
from fairlead.data.sources.labels import FILE
from fairlead.evaluation.data import load_held_out
from fairlead.evaluation.opening import open_runs
from fairlead.run.inputs.data import load_data
from fairlead.run.loading.build import PythonInputs
from fairlead.run.loading.manifest import fingerprint_inputs
from fairlead.run.train import train
from fairlead.types import Preference
from fairlead.utils.files import lock

HOSTS = ("localhost", "127.0.0.1")


@pytest.fixture
def client(runs: Runs, tmp_path: Path) -> Iterator[TestClient]:
    """Yield a signed-in client for a folder that contains one run."""
    (tmp_path / "runs").mkdir()
    (tmp_path / "runs/policy").symlink_to(runs.policy)  # As if the run were on another disk.
    (tmp_path / "pairs.jsonl").write_text(
        "".join(json.dumps({"prompt": f"{n}?", "chosen": "<b>yes</b>", "rejected": "no"}) + "\n" for n in range(3))
    )
    test_client = TestClient(
        create_app(tmp_path / "runs", "secret", HOSTS, device="cpu"), base_url="http://localhost:8321"
    )
    assert test_client.get("/?token=secret").status_code == 200
    yield test_client


def test_requests_without_the_token_or_from_another_origin_are_rejected(client: TestClient) -> None:
    stranger = TestClient(client.app, base_url="http://localhost:8321")
    assert stranger.get("/api/runs").status_code == 401 and stranger.get("/?token=guess").status_code == 401
    assert client.get("/api/runs").status_code == 200
    assert (
        client.post("/api/tasks", json={"name": "x"}, headers={"Origin": "http://elsewhere.example"}).status_code == 403
    )
    assert client.get("/api/runs", headers={"Host": "elsewhere.example"}).status_code == 403
    assert "script" not in client.get("/").headers["content-security-policy"].replace("default-src 'self'", "")


def test_a_run_is_served_with_its_curves_and_other_paths_are_rejected(client: TestClient) -> None:
    (run,) = client.get("/api/runs").json()["runs"]
    assert (run["name"], run["status"], run["step"], run["model"]) == ("policy", "finished", 3, "policy")
    assert len(client.get("/api/run", params={"name": "policy"}).json()["shown"]["curves"]["loss"]) >= 2
    for name in ("..", "../..", "/etc", "nothing"):
        response = client.get("/api/run", params={"name": name})
        assert response.status_code == 400 and "there is no run named" in response.json()["error"]


def test_the_time_of_a_finished_run_includes_its_check(client: TestClient, runs: Runs) -> None:
    summary = json.loads((runs.policy / "summary.json").read_text())
    (run,) = client.get("/api/runs").json()["runs"]
    assert run["seconds"] == summary["metrics"]["performance/total_seconds"]["mean"] > summary["seconds"]


def test_labels_are_collected_exported_and_turned_into_a_training_command(
    client: TestClient, tmp_path: Path, commands: Any
) -> None:
    task = {"name": "mine", "file": str(tmp_path / "pairs.jsonl"), "guidelines": "Be kind."}
    assert client.post("/api/tasks", json=task).json()["new"] == 3
    person = {"task": "mine", "person": "ann"}
    body = {**person, "stage": "dpo", "model": "policy", "settings": "train.steps=2"}
    assert "mine has no comparisons yet" in client.post("/api/runs", json=body).json()["error"]
    item = client.post("/api/next", json=person).json()
    while item:
        assert set(item["answers"][0]) == {"text"}  # The model name is hidden.
        item = client.post("/api/vote", json={**person, "item": item["id"], "order": item["order"], "choice": 0}).json()
    assert client.post("/api/export", json=person).json()["files"] == {"mine.jsonl": 3}
    command = client.post("/api/runs", json=body).json()["command"]
    folder = tmp_path / "runs"
    assert command == (
        f"fairlead train dpo model.path={folder}/policy data.path=studio:{folder}/mine run.directory={folder} "
        "run.name=dpo-mine train.steps=2"
    )
    assert (
        "train.step"
        in client.post("/api/runs", json=body | {"settings": "train.step=2", "start": True}).json()["error"]
    )
    assert commands.started == [] and client.post("/api/runs", json=body | {"start": True}).json()["name"] == "dpo-mine"
    assert commands.started == [command.split()[1:]]


def test_an_unfinished_run_resumes_with_the_labels_that_it_started_with(client: TestClient, tmp_path: Path) -> None:
    client.post("/api/tasks", json={"name": "mine", "file": str(tmp_path / "pairs.jsonl")})
    person = {"task": "mine", "person": "ann"}
    vote = {**person, "item": 1, "order": [0, 1], "choice": 0}
    client.post("/api/vote", json=vote)
    recipe = Recipe.model_validate({"algorithm": "dpo", "data": {"path": f"studio:{tmp_path}/runs/mine"}})
    fingerprints = fingerprint_inputs(recipe, PythonInputs())
    client.post("/api/vote", json=vote | {"item": 2})
    assert (
        fingerprint_inputs(recipe, PythonInputs(), fingerprints)
        == fingerprints
        != fingerprint_inputs(recipe, PythonInputs())
    )
    (fingerprint,) = fingerprints.values()
    pinned = PythonInputs(revisions={fingerprint["path"]: fingerprint["revision"]})
    assert [len(load_data(recipe, Preference, inputs)[0]) for inputs in (pinned, PythonInputs())] == [1, 2]


def test_the_held_out_set_of_a_run_does_not_change_when_labels_are_added(runs: Runs, tmp_path: Path) -> None:
    labels = Labels(tmp_path / "runs" / FILE)
    labels.create("mine")
    labels.add("mine", [(f"{n}?", [{"text": f"Yes, {n}."}, {"text": "No."}]) for n in range(40)])

    def label(first: int, last: int) -> None:
        for item in range(first, last):
            labels.vote("mine", item, "ann", 0, [0, 1])

    label(1, 21)
    source = {"data.path": f"studio:{tmp_path}/runs/mine", "data.eval_fraction": 0.2, "model.path": str(runs.reference)}
    trained = train({"algorithm": "dpo"}, settings(tmp_path / "runs", "dpo", **source))
    before = load_held_out([run := open_runs([trained.path])[0]])
    label(21, 41)
    assert load_held_out([run]) == before and before.records


def test_password_users_can_label_but_cannot_use_other_endpoints(
    client: TestClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "PAUSE", 0.0)
    client.post("/api/tasks", json={"name": "mine", "file": str(tmp_path / "pairs.jsonl")})
    assert "8 or more" in client.post("/api/people", json={"name": "bob", "password": "short"}).json()["error"]
    assert client.post("/api/people", json={"name": "bob", "password": "a long one"}).json() == ["bob"]
    assert "a long one" not in (tmp_path / "runs/.studio/people.json").read_text()

    def sign_in(password: str) -> TestClient:
        bob = TestClient(client.app, base_url="http://localhost:8321")
        assert "password" in bob.get("/").text
        bob.post("/enter", data={"name": "bob", "password": password})
        return bob

    assert sign_in("a wrong one").get("/api/tasks").status_code == 401
    bob = sign_in("a long one")
    item = bob.post("/api/next", json={"task": "mine", "person": "ann"}).json()
    bob.post("/api/vote", json={"task": "mine", "person": "ann", "item": item["id"], "order": [0, 1], "choice": 0})
    assert list(client.get("/api/quality", params={"task": "mine"}).json()["people"]) == ["bob"]
    assert bob.get("/api/history", params={"task": "mine", "person": "ann"}).json()["total"] == 1  # Bob's history.
    for method, path in (("GET", "/api/runs"), ("POST", "/api/tasks"), ("POST", "/api/runs"), ("POST", "/api/people"),
                         ("GET", "/report"), ("GET", "/api/chats"), ("POST", "/api/upload"), ("GET", "/api/backup"),
                         ("GET", "/api/run/log"), ("GET", "/api/compare"), ("POST", "/api/align")):  # fmt: skip
        assert bob.request(method, path, json={}).status_code == 403, path
    ((cookie_name, cookie),) = bob.cookies.items()
    forged = cookie.rpartition(".")[0] + "." + "0" * 64
    stranger = TestClient(client.app, base_url="http://localhost:8321", cookies={cookie_name: forged})
    assert stranger.get("/api/tasks").status_code == 401
    for name in ("bob", " Bob "):
        assert "already a labeller" in client.post("/api/people", json={"name": name, "password": "another one"}).text
    assert bob.get("/api/tasks").json()[0].keys().isdisjoint(("problem", "job", "awaited", "start"))
    client.post("/api/people/password", json={"name": "bob", "password": "another one"})
    assert bob.get("/api/tasks").status_code == 401 and sign_in("another one").get("/api/tasks").status_code == 200
    assert client.post("/api/people/remove", json={"name": "bob"}).json() == []


@pytest.mark.slow
def test_ordering_by_a_reward_stores_a_priority_for_each_comparison(
    client: TestClient, runs: Runs, tmp_path: Path
) -> None:
    (tmp_path / "runs/reward").symlink_to(runs.reward)
    client.post("/api/tasks", json={"name": "mine", "file": str(tmp_path / "pairs.jsonl")})
    assert client.post("/api/order", json={"task": "mine", "rewards": "reward"}).json() == {"is_busy": True}
    (task,) = wait_until_idle(client)
    assert task["problem"] is None
    labels = Labels(tmp_path / "runs" / FILE)
    assert len(labels._query("select * from disputes where nats > 0")) == 3


def wait_until_idle(client: TestClient) -> Any:
    """Return the tasks once none of them is busy."""
    for _ in range(600):
        tasks = client.get("/api/tasks").json()
        if not any(task["is_busy"] for task in tasks):
            return tasks
        time.sleep(0.1)
    raise AssertionError("still busy")


def test_a_running_process_is_detected_regardless_of_the_lock_timestamp(tmp_path: Path) -> None:
    assert find_process(tmp_path) is None
    with lock(tmp_path / ".lock"):
        for jump in (-1e6, 0.0, 1e6):
            os.utime(tmp_path / ".lock", (time.time() + jump,) * 2)
            assert find_process(tmp_path) == os.getpid()
    assert find_process(tmp_path) is None  # The process is alive but has released the lock.


def test_invalid_requests_return_an_explanation(client: TestClient) -> None:
    for path, body, message in (
        ("/api/undo", {"task": "x", "person": " "}, "invalid labeller name ''"),
        ("/api/next", {}, "the request is malformed"),
        ("/api/tasks", {"name": "x", "file": "missing.jsonl"}, "missing.jsonl"),
        ("/api/next", [], "the request is malformed"),
        ("/api/align", {"model": "policy", "file": "a.csv", "settings": "a='b"}, "that is not closed"),
        ("/api/align", {"model": "policy", "file": "a.csv", "name": "sft 1/5"}, "invalid run name 'sft 1/5'"),
        ("/api/align", {"model": "policy", "file": "a.csv", "name": "x" * 300}, "invalid run name"),
        ("/api/align", {"model": "policy", "file": "a.csv", "name": "policy"}, "such as policy-2"),
        ("/api/align", {"model": "policy", "file": "a.csv", "settings": "run.name=policy"}, "such as policy-2"),
        ("/api/align", {"model": "policy", "file": "a.csv", "name": "Labels"}, "is taken"),
        ("/api/run/resume", {"name": "policy"}, "is already finished"),
        ("/api/run/stop", {"name": "policy"}, "is not running on this machine"),
        ("/api/runs", {"stage": "ppo", "task": "x", "model": "policy"}, "cannot train 'ppo' on labels"),
    ):
        response = client.post(path, json=body)
        assert response.status_code == 400 and message in response.json()["error"], response.text


def test_a_task_whose_models_cannot_respond_is_not_created(client: TestClient, runs: Runs, tmp_path: Path) -> None:
    body = {"name": "mine", "file": str(tmp_path / "pairs.jsonl"), "models": "policy"}
    for change, message in (
        ({"file": "missing.jsonl"}, "missing.jsonl"),
        ({"file": ""}, "no prompts to respond to"),
        ({"models": "policy, policy"}, "one or two different models"),
        ({"models": "a, b, c"}, "one or two different models"),
        ({"models": "polcy"}, "polcy does not exist"),
        ({"models": str(runs.reward)}, "is a reward model"),
        ({"settings": "top_q=1"}, "top_q"),
    ):
        assert message in client.post("/api/tasks", json=body | change).json()["error"]
    assert client.get("/api/tasks").json() == []
    assert "is a reward model" in client.post("/api/align", json=body | {"model": str(runs.reward)}).json()["error"]


def test_downsampled_curves_keep_the_last_point_and_every_evaluation(tmp_path: Path) -> None:
    rows = [{"step": n, "loss": n} | ({"eval/loss": -n} if n % 1000 == 0 else {}) for n in range(20_001)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows) + '{"step": 20')
    curves = read_details(tmp_path)["curves"]
    assert curves["eval/loss"] == [(n, -n) for n in range(0, 20_001, 1000)]
    assert 400 < len(curves["loss"]) < 600 and curves["loss"][-1] == (20_000, 20_000)


@pytest.mark.parametrize("name", ["pairs.csv", "../../pairs.csv", "..\\..\\pairs.CSV", "/a/my pairs, v2.csv"])
def test_an_upload_stays_in_its_folder_and_becomes_a_task(name: str, client: TestClient, tmp_path: Path) -> None:
    content = b"prompt,response_a,response_b\nWhich tea?,Assam.,Bancha.\n"
    path = Path(client.post("/api/upload", params={"name": name}, content=content).json()["file"])
    assert path.parent.parent == tmp_path / "runs/labels/uploads" and path.read_bytes() == content
    assert client.post("/api/tasks", json={"name": "tea", "file": str(path)}).json()["new"] == 1


def test_a_rejected_upload_leaves_no_file(client: TestClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "MAX_UPLOAD_BYTES", 1000)
    for name, content, message in (
        ("big.csv", iter([b"x" * 600] * 2), "big.csv is larger than the upload limit of 0.001 MB"),
        ("empty.csv", b"", "empty.csv is empty"),
        ("reward.py", b"x", "cannot upload 'reward.py': unsupported file type"),
    ):
        response = client.post("/api/upload", params={"name": name}, content=content)
        assert response.status_code == 400 and message in response.json()["error"]
    assert list((tmp_path / "runs/labels/uploads").glob("*/*")) == []


@pytest.mark.parametrize(("route", "size"), [("/enter", 20_000), ("/api/chats", 17_000_000)])
def test_a_request_that_is_too_large_is_refused(client: TestClient, route: str, size: int) -> None:
    response = client.post(route, content=iter([b"x" * size]))  # A chunked request does not state its length.
    assert response.status_code == 413
    assert "larger than the limit" in response.json()["error"]


def test_a_pipeline_shows_a_verdict_only_once_it_has_finished(runs: Runs, tmp_path: Path) -> None:
    folder = tmp_path / "runs" / "chain"
    shutil.copytree(runs.policy, folder / "first")
    (folder / "pipeline.yaml").write_text("stages: {first: {train: sft}, second: {train: dpo}}")

    def read_verdict() -> str | None:
        return next(entry for entry in list_runs(tmp_path / "runs") if entry["name"] == "chain")["verdict"]

    assert not read_verdict()
    (folder / "summary.json").write_text('{"status": "finished"}')
    assert read_verdict()
