"""Tests for locks, signals, paths and consoles. They also run on Windows and macOS."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fairlead.apps.doctor import run_doctor
from fairlead.rollout.rewards.calls import load_function
from fairlead.rollout.rewards.settings import FunctionSource, ModelSource, parse_source
from fairlead.utils import files, system

HOLDER = """
import os, pathlib, sys, time
from fairlead.utils import files
from fairlead.run.loop.signals import collect_stop_signals
with collect_stop_signals(print, "") as asked, files.lock(pathlib.Path(sys.argv[1])):
    print(os.getpid(), flush=True)
    while not asked:
        time.sleep(0.01)
"""


def test_a_child_holds_a_lock_until_it_is_asked_to_stop(tmp_path):
    command = [sys.executable, "-c", HOLDER, tmp_path / "lock"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, **system.get_detach_options()) as child:
        try:
            with (
                pytest.raises(files.InUse, match=f"^{int(child.stdout.readline())} on "),
                files.lock(tmp_path / "lock"),
            ):
                pass
        finally:
            system.ask_to_stop(child)
        assert child.wait(30) == 0
    with files.temporary_lock(tmp_path / "lock"):
        assert files.read_lock_owner(tmp_path / "lock").startswith(f"{os.getpid()} on ")
    assert not list(tmp_path.iterdir())


def test_windows_waits_for_a_reader_before_it_replaces_a_file(tmp_path, monkeypatch):
    replace, refusals = Path.replace, [PermissionError()] * 3

    def refuse(source, target):
        if refusals:
            raise refusals.pop()
        return replace(source, target)

    monkeypatch.setattr(system, "IS_WINDOWS", True)
    monkeypatch.setattr(Path, "replace", refuse)
    with files.atomic_write(tmp_path / "file") as file:
        file.write(b"new")
    assert (tmp_path / "file").read_bytes() == b"new"
    assert system.split_command(r'a=C:\x b="D:\my runs"') == [r"a=C:\x", r"b=D:\my runs"]


def test_a_drive_letter_is_not_a_module(tmp_path):
    for path in (r"C:\runs\reward", "d:/runs/reward", r"\\?\C:\runs"):
        assert parse_source(path) == ModelSource(path=path)
    for function in ("r:score", r"C:\code\rewards.py:score"):
        assert parse_source(function) == FunctionSource(function=function)
    (tmp_path / "rewards.py").write_text("def score(outputs):\n    return list(map(len, outputs))\n")
    assert load_function(f"{tmp_path / 'rewards.py'}:score")(outputs=["abc"]) == [3]


def test_a_legacy_console_prints_any_text_and_an_unexpected_error_points_to_doctor():
    code = "from fairlead.apps.cli import verbs; verbs.app = lambda: print('\\u6f6e') or 1 / 0; verbs.main()"
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, env=os.environ | {"PYTHONIOENCODING": "cp1252"}
    )
    assert process.stdout.decode().strip() == ("\u6f6e" if system.IS_WINDOWS else "\\u6f6e")
    assert b"ZeroDivisionError" in process.stderr and b"fairlead doctor" in process.stderr


def test_doctor_lists_the_fast_paths_with_their_reasons():
    lines = []
    assert run_doctor(settings=["model.kernels=none"], write=lines.append), lines
    assert {"  packing: used", "  joined_decoding: used", "  kernels: not used (model.kernels=none)"} <= {*lines}


def test_doctor_reports_a_failure_without_secrets(monkeypatch):
    def fail(*_):
        raise OSError(f"https://me:hunter2@example.org/a?sig=hunter3 refused {os.environ['HF_TOKEN']}")

    lines = []
    monkeypatch.setenv("HF_TOKEN", "hunter456")
    monkeypatch.setattr("fairlead.training.gradient.backward", fail)
    assert not run_doctor(write=lines.append)
    assert "FAILED: OSError: https://***@example.org/a?*** refused ***" in lines and "hunter" not in "".join(lines)
