"""Tests of `fairlead serve` with the OpenAI client and the transformers server."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from openai import AuthenticationError, BadRequestError, OpenAI
from tests.evaluation.conftest import Runs
from tests.evaluation.conftest import runs as runs

from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.serving import serve

MESSAGES = [{"role": "user", "content": "Do you like tea?"}]


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@pytest.fixture(scope="module")
def temporary(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("temporary")


@pytest.fixture(scope="module")
def server(runs: Runs, temporary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a server that serves a LoRA policy and requires an API key."""
    folder = tmp_path_factory.mktemp("server")
    port, log = free_port(), folder / "log"
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache"), "TMPDIR": str(temporary)}
    arguments = ["serve", str(runs.adapted), "--port", str(port), "--engine", "transformers", "--key", "secret"]
    with log.open("w") as file:
        process = subprocess.Popen(
            [sys.executable, "-m", "fairlead", *arguments], stderr=file, stdout=file, env=environment
        )
    try:
        while process.poll() is None and "Uvicorn running" not in log.read_text():
            time.sleep(0.1)
        assert process.poll() is None, log.read_text()
        assert f"loading adapted with transformers; it will be served at http://127.0.0.1:{port}/v1" in log.read_text()
        yield f"http://127.0.0.1:{port}/v1"
    finally:
        process.terminate()
        process.wait()


@pytest.mark.slow
def test_the_openai_client_gets_the_same_response_with_and_without_streaming(server: str) -> None:
    client = OpenAI(base_url=server, api_key="secret")
    assert [model.id for model in client.models.list()] == ["adapted"]
    request = {"model": "adapted", "messages": MESSAGES, "temperature": 0, "max_tokens": 8}
    whole = client.chat.completions.create(**request).choices[0].message.content
    parts = [chunk.choices[0].delta.content or "" for chunk in client.chat.completions.create(**request, stream=True)]
    assert whole and "".join(parts).strip() == whole.strip() and len(parts) > 2


@pytest.mark.slow
def test_a_response_ends_before_the_stop_string(server: str) -> None:
    create = OpenAI(base_url=server, api_key="secret").chat.completions.create
    request = {"model": "adapted", "messages": MESSAGES, "temperature": 0, "max_tokens": 8}
    whole = create(**request, stop=[]).choices[0].message.content
    stop = whole[-2:]
    choice = create(**request, stop=stop).choices[0]
    assert (choice.message.content, choice.finish_reason) == (whole[: whole.index(stop)], "stop")
    parts = [chunk.choices[0].delta.content or "" for chunk in create(**request, stop=[stop], stream=True)]
    assert "".join(parts).strip() == choice.message.content.strip()
    with pytest.raises(BadRequestError, match="n=2 is not supported"):
        create(**request, n=2)


@pytest.mark.slow
def test_no_files_are_left_in_the_temporary_folder(server: str, temporary: Path) -> None:
    assert server and list(temporary.glob("fairlead-serve-*")) == []


@pytest.mark.slow
def test_a_wrong_api_key_is_rejected(server: str) -> None:
    with pytest.raises(AuthenticationError, match="the API key is missing or wrong"):
        OpenAI(base_url=server, api_key="guess", max_retries=0).models.list()


def test_a_used_port_a_reward_model_and_invalid_engine_options_are_reported(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(RunError, match=r"cannot listen on 127\.0\.0\.1:\d+: .*in use\nhint: choose another --port"):
            serve(str(runs.policy), port=taken.getsockname()[1])
    with pytest.raises(ModelError, match="is a reward model"):
        serve(runs.reward, port=free_port())
    with pytest.raises(ConfigError, match="unknown --engine tgi"):
        serve(str(runs.policy), engine="tgi")
    with pytest.raises(ConfigError, match="only the vllm engine accepts additional options"):
        serve(str(runs.policy), engine="transformers", options=["--max-model-len", "64"])


def test_a_missing_server_package_is_reported_with_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("vllm", "fastapi"):
        monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(ConfigError, match=r"needs fastapi.*\nhint: pip install 'fairlead-align\[serve\]'"):
        serve("never read")
    with pytest.raises(ConfigError, match=r"needs vllm.*\nhint: pip install 'fairlead-align\[vllm\]'"):
        serve("never read", engine="vllm")


@pytest.mark.slow
def test_vllm_receives_the_model_folder_the_name_and_the_guard(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[list[str]] = []
    monkeypatch.setattr(sys.modules[serve.__module__], "_choose_engine", lambda *_: "vllm")
    monkeypatch.setattr(
        "os.execve", lambda _, arguments, environment: calls.append([*arguments, environment["FAIRLEAD_SERVE"]])
    )
    serve(str(runs.policy), port=free_port(), options=["--max-model-len", "64"])
    arguments = " ".join(calls[0])
    assert f"{Path(runs.policy) / 'model'} --served-model-name policy --host 127.0.0.1" in arguments
    assert "--max-model-len 64 --middleware fairlead.serving.guard.Guard" in arguments and "::1" in arguments
