"""Tests that long phases display their progress and short phases print nothing."""

import io
import re
import threading
import time

import pytest

from fairlead.results.tracking import Console, ProgressLines
from fairlead.results.tracking import progress as progress_module
from fairlead.types import Progress, ShowProgress, no_progress, track_progress


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def wait_for(stream: io.StringIO, text: str) -> str:
    for _ in range(500):
        if text in stream.getvalue():
            return stream.getvalue()
        time.sleep(0.01)
    raise AssertionError(f"{text!r} did not appear in {stream.getvalue()!r}")


def test_a_phase_shows_its_progress_and_remaining_time(monkeypatch):
    now = 100.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    stream = io.StringIO()
    progress: ShowProgress = ProgressLines(stream=stream, interval_seconds=4)
    with progress("tokenizing", 4000, "records") as advance:
        advance(1000)
        now += 20
        assert wait_for(stream, "\n") == "tokenizing  1,000/4,000 records  0:00:20 elapsed  0:01:00 left\n"


def test_a_phase_of_unknown_size_shows_its_elapsed_time():
    stream = io.StringIO()
    with ProgressLines(stream=stream, interval_seconds=0.02)("hashing"):
        assert wait_for(stream, "\n").startswith("hashing  0:00:00 elapsed\n")


def test_a_short_phase_prints_nothing_and_leaves_no_thread():
    stream, threads = io.StringIO(), threading.active_count()
    with ProgressLines(stream=stream)("hashing"):
        assert threading.active_count() == threads + 1
    assert (stream.getvalue(), threading.active_count()) == ("", threads)


def test_quiet_prints_nothing_and_starts_no_thread():
    stream, threads = Terminal(), threading.active_count()
    with ProgressLines(stream=stream, quiet=True, interval_seconds=0)("hashing", 3) as advance:
        advance(1)
        assert threading.active_count() == threads
    assert stream.getvalue() == ""


def test_plain_lines_are_printed_less_often_in_a_long_run(monkeypatch):
    now = 0.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    stream = io.StringIO()
    progress = ProgressLines(stream=stream, interval_seconds=4)
    now = 1000.0
    with progress("sampling"):
        now += 5
        wait_for(stream, "0:00:05 elapsed")
        now += 10
        time.sleep(0.6)
        now += 20
        wait_for(stream, "0:00:35 elapsed")
    assert stream.getvalue().count("\n") == 2


def test_when_piped_phases_and_steps_share_one_line_every_thirty_seconds(monkeypatch):
    now = 0.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    stream = io.StringIO()
    progress = ProgressLines(stream=stream)
    console = Console("run", (), progress=progress)
    console.after_step(Progress(step=0, num_steps=9, metrics={}, tokens=0, seconds=0.0))
    with progress("sampling", 8, "responses") as advance:
        now = 29.0
        time.sleep(0.6)
        advance(2)
        now = 30.0
        wait_for(stream, "sampling")
    for step, seconds in ((1, 59.0), (2, 60.0)):
        now = seconds
        console.after_step(Progress(step=step, num_steps=9, metrics={}, tokens=0, seconds=seconds))
    first, second, third = stream.getvalue().splitlines()
    assert (first, second) == ("run  0/9", "run  0/9  | sampling  2/8 responses  0:00:30 elapsed  0:01:30 left")
    assert third.startswith("run  2/9")


def test_in_a_terminal_phases_appear_below_the_step_line_after_a_delay(monkeypatch):
    monkeypatch.setattr(progress_module, "PHASE_DELAY_SECONDS", 3600.0)
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "200")
    stream = Terminal()
    progress = ProgressLines(stream=stream)
    console = Console("run", (), progress=progress)
    console.after_step(Progress(step=1, num_steps=2, metrics={}, tokens=0, seconds=1.0))
    with progress("sampling", 8, "responses") as advance:
        advance(2)
        stream.seek(0)
        stream.truncate()
        assert "sampling" not in wait_for(stream, "run  1/2")
        monkeypatch.setattr(progress_module, "PHASE_DELAY_SECONDS", 0.0)
        output = wait_for(stream, "2/8 responses")
    console.close()
    assert re.search(r"run  1/2.*\n.*  sampling", output)
    assert stream.getvalue().endswith("left\n")


def test_groups_are_counted_after_they_are_processed():
    seen: list[float] = []

    class RecordingPhase:
        def __enter__(self):
            return seen.append

        def __exit__(self, *_):
            seen.append(-1)

    for group in track_progress([[1, 2], [3]], RecordingPhase()):
        seen.append(100 + len(group))
    assert seen == [102, 2, 101, 1, -1]
    with no_progress("anything", 3) as advance:
        advance(1)


@pytest.mark.parametrize(
    ("done", "seconds", "is_shown"), [(0.1, 10, False), (1, 90, True), (20, 10, True), (100, 10, False)]
)
def test_the_remaining_time_is_not_shown_during_set_up_or_at_the_end(done, seconds, is_shown):
    phase = progress_module._Phase("sampling", 100, "responses", progress_module.time.monotonic() - seconds, done)
    assert str(phase).endswith("left") == is_shown
