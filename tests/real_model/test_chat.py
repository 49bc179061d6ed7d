"""Tests of `fairlead chat` with a real model in a terminal."""

from __future__ import annotations

import os
import pty
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from fairlead.data.reading.records import load_records
from fairlead.types import Demonstration

pytestmark = [pytest.mark.slow, pytest.mark.whole_runs]


def test_a_finished_conversation_is_saved_as_training_data(chat_model: Path, tmp_path: Path) -> None:
    file = tmp_path / "talk.jsonl"
    lines = f"What is the capital of France?\n/save {file}\n"
    command = [sys.executable, "-m", "fairlead", "chat", str(chat_model), "temperature=0"]
    process = subprocess.run(command, input=lines, capture_output=True, text=True, check=True)
    assert process.stdout == "The capital of France is Paris.\n" and f"1 row added to {file}" in process.stderr
    demonstrations, _ = load_records(str(file), Demonstration)
    assert demonstrations[0].response == "The capital of France is Paris."


def test_ctrl_c_stops_a_streaming_response_and_the_conversation_continues(chat_model: Path) -> None:
    master, slave = pty.openpty()
    command = [sys.executable, "-m", "fairlead", "chat", str(chat_model), "temperature=0"]
    child = subprocess.Popen(
        command, stdin=slave, stdout=slave, stderr=slave, start_new_session=True, preexec_fn=_set_controlling_terminal
    )
    os.close(slave)
    output = ""

    def read_until(pattern: str) -> None:
        nonlocal output
        while not re.search(pattern, output):
            assert select.select([master], [], [], 100)[0], f"{pattern} does not come: {output!r}"
            output += os.read(master, 4096).decode("utf-8", "replace")

    read_until("\n> ")
    os.write(master, b"Write a long story about a ship.\n")
    read_until(r"ship\.\r\n.{40}")
    os.write(master, b"\x03")
    read_until(r"; not finished\]\s+> ")
    assert int(re.findall(r"\[(\d+) tokens", output)[0]) < 256  # Interrupted well before the limit of 512.
    output = ""
    os.write(master, b"What is the capital of France?\n")
    read_until(r"\[\d+ tokens.*\]\s+> ")
    assert "Paris" in output and "not finished" not in output
    first = re.search(r"first after (\d+\.\d+) s", output)
    assert first is not None and float(first[1]) < 10  # It takes well under a second on an idle machine.
    os.write(master, b"\x04")
    while child.poll() is None and select.select([master], [], [], 1)[0]:
        try:
            os.read(master, 4096)
        except OSError:
            break
    assert child.wait(60) == 0
    os.close(master)


def _set_controlling_terminal() -> None:
    """Make the pseudo-terminal the controlling terminal, so that Ctrl-C reaches the child as in a shell."""
    import fcntl
    import termios

    signal.signal(signal.SIGINT, signal.SIG_DFL)  # A background job inherits an ignored SIGINT.
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
