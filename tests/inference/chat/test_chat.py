"""Tests of `fairlead chat`: responses, chat templates and slash commands."""

from __future__ import annotations

import io
import json
import os
import pty
import re
import select
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.evaluation.conftest import Runs
from tests.evaluation.conftest import runs as runs

from fairlead.errors import ConfigError, ModelError
from fairlead.evaluation.opening import load_policy, open_model
from fairlead.inference.chat import chat
from fairlead.inference.chat.session import ChatSession
from fairlead.inference.chat.terminal import _parse_settings
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Message, Prompt, Sampling


@pytest.fixture
def run_chat(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    """Return a function that sends a conversation through stdin and returns the stdout lines and stderr."""

    def talk(*lines: str, **options: Any) -> tuple[list[str], str]:
        monkeypatch.setattr(sys, "stdin", io.StringIO("".join(f"{line}\n" for line in lines)))
        chat(**options)
        printed = capsys.readouterr()
        return printed.out.splitlines(), printed.err

    return talk


def generate_greedily(run: Path, turns: list[Message], max_new_tokens: int) -> str:
    """Return the greedy response of the sampler that training uses."""
    model = open_model(run)
    sampler = NativeSampler(load_policy(model, torch.device("cpu")), model.renderer())
    return sampler.generate([Prompt(tuple(turns))], sampling=Sampling(max_new_tokens, top_k=1), key=(0,))[0].text


def test_a_multi_turn_chat_uses_the_training_template(runs: Runs, run_chat: Any) -> None:
    settings = {"temperature": 0, "max_new_tokens": 8}
    out, err = run_chat("Do you like tea?", "Milk?", model=str(runs.policy), settings=settings, system="Hm.")
    turns: list[Message] = [{"role": "system", "content": "Hm."}, {"role": "user", "content": "Do you like tea?"}]
    first = generate_greedily(runs.policy, turns, 8)
    turns += [{"role": "assistant", "content": first}, {"role": "user", "content": "Milk?"}]
    assert out == [first, generate_greedily(runs.policy, turns, 8)]
    assert len(re.findall(r"\[\d+ tokens, \d+ tokens/s, first after \d\.\d\d s", err)) == 2


def test_slash_commands_control_the_conversation(runs: Runs, run_chat: Any, tmp_path: Path) -> None:
    file = tmp_path / "talk.jsonl"
    lines = ["/set max_new_tokens=4", "One?", "Two?", "/undo", "/again", f"/save {file}", "/system Be brief.", "/again",
             "/undo", "/nothing", "/set heat=3", "/set", "/save", "/quit", "never read"]  # fmt: skip
    out, err = run_chat(*lines, model=str(runs.policy), settings={"temperature": 0.7})
    assert len(out) == 3 and out[2] != out[0]  # /again resampled the response to the first message.
    messages = ["removed: Two?", "policy: response 1 was not finished, so it and later turns are not saved",
            "0 rows added to", "started a new conversation with this system prompt",
            "there is no response to regenerate", "there is nothing to undo", "unknown command /nothing; type /help",
            "error: chat has no setting heat", "max_new_tokens=4, seed=1; the other settings have their defaults",
            "usage: /save FILE"]  # fmt: skip
    positions = [err.index(text) for text in messages]
    assert positions == sorted(positions) and not file.exists()


def test_two_models_each_respond_and_are_scored(runs: Runs, run_chat: Any) -> None:
    options = {"settings": {"temperature": 0, "max_new_tokens": 6}, "reward": str(runs.reward)}
    out, err = run_chat("Do you like tea?", model=str(runs.policy), against=str(runs.reference), **options)
    turns: list[Message] = [{"role": "user", "content": "Do you like tea?"}]
    assert out == [f"{run.name}: {generate_greedily(run, turns, 6)}" for run in (runs.policy, runs.reference)]
    assert len(re.findall(r"; reward -?\d", err)) == 2


def test_an_overlong_conversation_drops_its_oldest_turns(runs: Runs) -> None:
    session = ChatSession(str(runs.policy), torch.device("cpu"))
    for number in range(9):
        session.turns += [Message(role="user", content=f"{number}?"), Message(role="assistant", content="Yes.")]
    session.turns.append(Message(role="user", content="Last?"))
    with session.ready():
        *_, response = session.answer({}, 8, 0)
    contents = [turn["content"] for turn in response.prompt.prompt]  # pyright: ignore
    assert contents[-1] == "Last?" and 0 < len(contents) < 19 and len(response.prompt_ids) <= 56
    session.turns[:] = [Message(role="user", content="word " * 99)]
    with (
        session.ready(),
        pytest.raises(ModelError, match=r"the message has \d+ tokens, but policy has room for only 56"),
    ):
        next(session.answer({}, 8, 0))


def test_a_reward_model_and_invalid_settings_are_rejected(runs: Runs) -> None:
    with pytest.raises(ModelError, match=r"is a reward model .*\nhint: chat with a policy, and add --reward"):
        chat(str(runs.reward))
    for settings, message in (
        ({"heat": 1}, "no setting heat"),
        ({"temperature": "hot"}, "temperature must be a number, got 'hot'"),
        ({"temperature": "nan"}, "temperature must be at least 0, got nan"),
        ({"top_p": 0}, "top_p must be above 0"),
        ({"max_new_tokens": 0}, "max_new_tokens must be at least 1, got 0"),
    ):
        with pytest.raises(ConfigError, match=message):
            _parse_settings(settings)


def test_a_missing_extra_is_reported_before_any_model_is_loaded(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    quantised = shutil.copytree(runs.adapted / "model", tmp_path / "quantised")
    (quantised / "fairlead.json").write_text(json.dumps({"base": {"quantize": {"bits": 4}}}))
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    monkeypatch.setattr("fairlead.inference.chat.terminal.ChatSession", lambda *_: pytest.fail("a model was loaded"))
    with pytest.raises(ConfigError, match=r"quantised needs bitsandbytes.*\nhint: .*fairlead-align\[quant\]"):
        chat(str(runs.policy), against=str(quantised))


@pytest.mark.slow
def test_a_terminal_session_responds_and_exits_on_ctrl_d(runs: Runs) -> None:
    master, slave = pty.openpty()
    command = [sys.executable, "-m", "fairlead", "chat", str(runs.policy), "max_new_tokens=9", "temperature=5"]
    child = subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, start_new_session=True, close_fds=True)
    os.close(slave)
    output = ""

    def read_until(pattern: str) -> None:
        nonlocal output
        deadline = time.monotonic() + 60
        while not re.search(pattern, output) and time.monotonic() < deadline and select.select([master], [], [], 60)[0]:
            try:
                output += os.read(master, 4096).decode("utf-8", "replace")
            except OSError:  # The process has exited.
                break
        assert re.search(pattern, output), output

    read_until("> $")
    os.write(master, b"Do you like tea?\n")
    read_until(r"\[\d+ tokens.*\]\s+> $")
    assert not re.search(r"[\x00-\x06\x0e-\x1a\x1c-\x1f]", output)
    os.write(master, b"\x04")
    assert child.wait(30) == 0
    os.close(master)
