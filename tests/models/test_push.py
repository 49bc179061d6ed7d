"""Pushing to a mock Hub on loopback: nothing reaches the network in these tests."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from huggingface_hub import HfApi, constants

from fairlead import RunResult
from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.models.saving.push import push


class Handler(BaseHTTPRequestHandler):
    """Creates and describes one repository. Like the Hub, it never changes the visibility of an existing one."""

    def do_POST(self):
        hub, body = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = hub.status or (200 if hub.private is None else 409)
        if status == 200:
            requested = body["visibility"] == "private" if "visibility" in body else body.get("private")
            hub.private = hub.private_by_default if requested is None else requested
        if not hub.hangs_up:
            self.reply(status, {"url": f"{hub.url}/owner/name"})

    def do_GET(self):
        self.reply(self.server.status or 200, {"id": "owner/name", "private": self.server.private})

    def reply(self, status, content):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(content).encode())

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def hub(monkeypatch, tmp_path):
    """A mock Hub server. Its `private` attribute is None until the repository exists."""
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.uploads = f"http://127.0.0.1:{server.server_port}", []
        server.private, server.private_by_default, server.status, server.hangs_up = None, False, None, False
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_TOKEN_PATH", str(tmp_path / "no token"))
        monkeypatch.setattr(HfApi, "upload_folder", lambda _, folder_path, **__: server.uploads.append(folder_path))
        monkeypatch.setenv("HF_TOKEN", "hf_none")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text("{}")
    return tmp_path / "model"


def test_private_never_uploads_to_a_public_repository(hub, folder):
    hub.private = False
    with pytest.raises(ConfigError, match=r"the repository owner/name is public\. Nothing was uploaded"):
        push(folder, "owner/name", private=True)
    assert hub.uploads == []


@pytest.mark.parametrize(
    ("existing", "default", "flag", "expected"),
    [
        (None, False, True, True),
        (None, False, False, False),
        (None, True, False, False),
        (None, False, None, True),
        (False, False, None, False),
        (True, False, True, True),
        (True, False, False, True),
        (False, True, False, False),
    ],
)
def test_a_new_repository_is_private_unless_a_public_one_is_asked_for(hub, folder, existing, default, flag, expected):
    hub.private, hub.private_by_default = existing, default
    assert push(folder, "owner/name", private=flag) == f"{hub.url}/owner/name"
    assert (hub.private, hub.uploads) == (expected, [folder])


def test_a_run_result_and_a_folder_of_gguf_files_can_be_pushed(hub, folder, tmp_path):
    (tmp_path / "exports").mkdir()
    (tmp_path / "exports" / "export.json").write_text("{}")
    push(RunResult(tmp_path, {}, None, None), "owner/name")
    push(tmp_path / "exports", "owner/name")
    assert hub.uploads == [folder, tmp_path / "exports"]


@pytest.mark.parametrize("is_exported", [False, True])
def test_a_system_prompt_from_the_data_is_announced(hub, folder, tmp_path, capsys, is_exported):
    (folder / "tokenizer_config.json").write_text(json.dumps({"fairlead_system_prompt": "You work for Harbour Post."}))
    (tmp_path / "exports").mkdir()
    (tmp_path / "exports" / "export.json").write_text(json.dumps({"model": str(folder)}))
    push(tmp_path / "exports" if is_exported else folder, "owner/name")
    assert "Harbour Post" in capsys.readouterr().err


def test_each_failure_comes_with_a_hint(hub, folder, monkeypatch):
    def fail():
        with pytest.raises(RunError) as caught:
            push(folder, "owner/name")
        return str(caught.value).removeprefix(f"cannot push {folder}: ")

    hub.status = 401
    assert fail().startswith("the Hub returned HTTP 401 for owner/name\nhint: use a token with write access")
    hub.hangs_up = True
    assert fail().startswith("the request to the Hub failed (") and "\nhint: check the network" in fail()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert fail() == "HF_HUB_OFFLINE is set\nhint: unset it and push again"
    monkeypatch.delenv("HF_TOKEN")
    assert fail() == "no Hub token was found\nhint: run `hf auth login`, or set HF_TOKEN"
    assert hub.uploads == []


def test_a_folder_that_others_could_not_load_is_not_pushed(folder: Path, tmp_path: Path) -> None:
    (folder / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(tmp_path)}))
    with pytest.raises(ModelError, match=r"is an adapter whose base model \(.*\) exists only on this machine"):
        push(folder, "owner/name")
    with pytest.raises(ModelError, match="contains no model"):
        push(tmp_path.parent, "owner/name")
    with pytest.raises(ModelError, match="does not exist"):
        push("no-such/folder", "owner/name")
