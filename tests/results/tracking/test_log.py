"""Tests of the metrics log: averaging, resuming and forwarding to trackers."""

import json
import math
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from fairlead.results.tracking import MetricsLog, RunDirectory
from fairlead.types import Observer, Progress

NAN = float("nan")


class Recorder:
    """This sink records its calls and raises at the given steps."""

    def __init__(self, failing_steps=()):
        self.lines, self.failing_steps, self.closed = [], failing_steps, 0

    def log(self, metrics, step):
        if step in self.failing_steps:
            raise ConnectionError(f"no answer at {step}")
        self.lines.append((step, dict(metrics)))

    def close(self):
        self.closed += 1
        if self.failing_steps:
            raise ConnectionError("no answer at the end")


def make_progress(step, num_steps=100, **metrics):
    names = {name.replace("__", "/"): value for name, value in metrics.items()}
    return Progress(step=step, num_steps=num_steps, metrics=names, tokens=100 * step, seconds=0.5 * step)


def without_performance(rows):
    return [{k: v for k, v in row.items() if not k.startswith("performance/")} for row in rows]


def test_a_line_contains_the_means_since_the_previous_line(tmp_path):
    run = RunDirectory(tmp_path)
    log: Observer = MetricsLog(run, log_every=2)
    for step, loss in enumerate([1.0, 2.0, 4.0, 8.0, 16.0], start=1):
        log.after_step(make_progress(step, num_steps=5, loss=loss))
    log.close()
    assert without_performance(run.read_jsonl("metrics.jsonl")) == [
        {"step": 2, "seconds": 1.0, "tokens": 200, "loss": 1.5},
        {"step": 4, "seconds": 2.0, "tokens": 400, "loss": 6.0},
        {"step": 5, "seconds": 2.5, "tokens": 500, "loss": 16.0},
    ]


def test_a_metric_counts_only_in_the_steps_that_report_it(tmp_path):
    run = RunDirectory(tmp_path)
    log = MetricsLog(run, log_every=3)
    log.after_step(make_progress(1, kl=1.0, rare=NAN, never=NAN))
    log.after_step(make_progress(2, kl=2.0, rare=5.0, never=NAN))
    log.after_step(make_progress(3, kl=6.0, rare=NAN, never=NAN))
    log.after_step(make_progress(6, kl=math.inf))
    first, second = without_performance(run.read_jsonl("metrics.jsonl"))
    assert (first["kl"], first["rare"], first["never"]) == (3.0, 5.0, None)
    assert second == {"step": 6, "seconds": 3.0, "tokens": 600, "kl": None}


def test_held_out_metrics_are_written_with_their_step_and_not_averaged(tmp_path):
    run = RunDirectory(tmp_path)
    log = MetricsLog(run, log_every=2)
    log.after_step(make_progress(1, loss=1.0, eval__loss=9.0))
    log.after_step(make_progress(2, loss=3.0, eval__loss=8.0))
    assert without_performance(run.read_jsonl("metrics.jsonl")) == [
        {"step": 1, "seconds": 0.5, "tokens": 100, "eval/loss": 9.0},
        {"step": 2, "seconds": 1.0, "tokens": 200, "loss": 2.0, "eval/loss": 8.0},
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="compares with /proc")
def test_speed_is_measured_since_the_previous_line_and_memory_is_the_process_peak(tmp_path):
    run = RunDirectory(tmp_path)
    log = MetricsLog(run, log_every=1)
    log.after_step(make_progress(1))
    log.after_step(replace(make_progress(2), tokens=400, seconds=2.0))
    log.after_step(replace(make_progress(3), tokens=500, seconds=2.0))
    rows = run.read_jsonl("metrics.jsonl")
    assert [row["performance/tokens_per_second"] for row in rows] == [200.0, 200.0, None]
    status = Path("/proc/self/status").read_text()
    (peak_kb,) = re.findall(r"VmHWM:\s+(\d+) kB", status)
    assert rows[-1]["performance/peak_memory_gb"] == pytest.approx(int(peak_kb) * 1024 / 1e9, rel=0.02)


def test_on_cuda_the_peak_allocated_memory_is_logged(tmp_path, monkeypatch):
    monkeypatch.setattr("torch.cuda.max_memory_allocated", lambda device: {"cuda:1": 3_000_000_000}[str(device)])
    run = RunDirectory(tmp_path)
    MetricsLog(run, log_every=1, device="cuda:1").after_step(make_progress(1))
    assert run.read_jsonl("metrics.jsonl")[0]["performance/peak_memory_gb"] == 3.0


def generate_steps(first, last):
    for step in range(first, last + 1):
        held_out = {"eval__loss": 1 / step} if step % 5 == 0 else {}
        yield make_progress(step, num_steps=20, loss=math.sin(step), kl=NAN if step % 3 else 0.1 * step, **held_out)


@pytest.mark.parametrize("checkpoint", [3, 6, 8, 19])
def test_a_resumed_run_writes_the_same_lines_as_an_uninterrupted_one(tmp_path, checkpoint):
    uninterrupted, resumed = RunDirectory(tmp_path / "whole"), RunDirectory(tmp_path / "broken")
    uninterrupted.path.mkdir()
    resumed.path.mkdir()
    log = MetricsLog(uninterrupted, log_every=4)
    for progress in generate_steps(1, 20):
        log.after_step(progress)

    log = MetricsLog(resumed, log_every=4)
    for progress in generate_steps(1, checkpoint):
        log.after_step(progress)
    state = log.state_dict()
    for progress in generate_steps(checkpoint + 1, 20):
        log.after_step(progress)
    resumed.metrics.write_bytes(resumed.metrics.read_bytes()[:-9])

    resumed.truncate_after(checkpoint)
    log = MetricsLog(resumed, log_every=4)
    log.load_state_dict(json.loads(json.dumps(state)))
    for progress in generate_steps(checkpoint + 1, 20):
        log.after_step(progress)

    def read_lines(run):
        return [
            {k: v for k, v in row.items() if k != "performance/peak_memory_gb"}
            for row in run.read_jsonl("metrics.jsonl")
        ]

    assert read_lines(resumed) == read_lines(uninterrupted)
    assert [row["step"] for row in read_lines(uninterrupted)] == [4, 5, 8, 10, 12, 15, 16, 20]


def test_sinks_get_the_finite_values_of_every_line(tmp_path):
    sink = Recorder()
    log = MetricsLog(RunDirectory(tmp_path), log_every=2, sinks=[sink])
    log.after_step(make_progress(1, loss=1.0))
    log.after_step(make_progress(2, loss=2.0, kl=NAN))
    log.close()
    ((step, metrics),) = sink.lines
    assert step == 2 and metrics.pop("performance/peak_memory_gb") > 0
    speed = metrics.pop("performance/tokens_per_second")
    assert metrics == {"seconds": 1.0, "tokens": 200, "loss": 1.5} and speed == 200.0
    assert sink.closed == 1


def test_a_failing_sink_is_reported_once_and_stops_neither_the_run_nor_other_sinks(tmp_path, capsys):
    failing, healthy = Recorder(failing_steps=(1, 2)), Recorder()
    log = MetricsLog(RunDirectory(tmp_path), log_every=1, sinks=[failing, healthy])
    for step in (1, 2, 3):
        log.after_step(make_progress(step, loss=0.5))
    log.close()
    assert [step for step, _ in failing.lines] == [3]
    assert [step for step, _ in healthy.lines] == [1, 2, 3]
    assert (failing.closed, healthy.closed) == (1, 1)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == "warning: cannot write metrics to Recorder, training continues: no answer at 1\n"


def test_unwritable_lines_are_buffered_and_reported_once(tmp_path, capsys):
    run = RunDirectory(tmp_path / "run")  # The folder does not exist yet, so writing fails.
    log = MetricsLog(run, log_every=1)
    log.after_step(make_progress(1, loss=1.0))
    log.after_step(make_progress(2, loss=2.0))
    run.path.mkdir()
    log.after_step(make_progress(3, loss=3.0))
    log.close()
    assert [(row["step"], row["loss"]) for row in run.read_jsonl("metrics.jsonl")] == [
        (1, 1.0),
        (2, 2.0),
        (3, 3.0),
    ]
    assert capsys.readouterr().err.count("warning: cannot write metrics to metrics.jsonl") == 1


def test_a_run_without_steps_leaves_no_metrics_file(tmp_path):
    run = RunDirectory(tmp_path)
    MetricsLog(run).close()
    assert not run.metrics.exists()
