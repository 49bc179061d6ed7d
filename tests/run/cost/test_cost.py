"""The estimate of a run's time: what it counts, when it is printed, and that it leaves the run as it is.

A fixed speed replaces the clock wherever a test reads a figure.
"""

import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from tests.apps.align.files import KIND, prefer_kind, save_model, write_rows

import fairlead
from fairlead.algorithms import get_settings_class
from fairlead.config.resolve import load_recipe
from fairlead.models.roles import Models
from fairlead.run import train as train_module
from fairlead.run.cost import forecast, show, speed
from fairlead.run.cost.show import format_roughly
from fairlead.run.cost.speed import Speed
from fairlead.run.cost.work import DataSize, Machine, estimate_duration
from fairlead.run.interventions.catalog import Job
from fairlead.run.settings.defaults import choose_settings
from fairlead.utils import system
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs
SLOW = Speed(body=0.05, head=0.0, step=0.5)
LARGE = DataSize(num_rows=100_000, num_heldout=1000, prompt_tokens=500, response_tokens=500, responses_per_row=2)


class BeforeTrainingError(Exception):
    pass


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("pairs.jsonl"), prefer_kind, 120)


@pytest.fixture
def read_estimate(monkeypatch, capsys):
    """Return a function that starts a run on a slow machine, and returns what it has printed before any long phase."""

    def stop(*_):
        raise BeforeTrainingError

    monkeypatch.setattr(speed, "measure_passes", lambda *_: SLOW)
    monkeypatch.setattr(speed, "measure_decoding", lambda *_: SLOW)
    monkeypatch.setattr(train_module, "plan_training", stop)

    def read(start, *arguments, **options):
        with pytest.raises(BeforeTrainingError):
            start(*arguments, model="chat", data="pairs.jsonl", **options)
        return "estimated time" + capsys.readouterr().err.partition("estimated time")[2]

    return read


def estimate(algorithm, settings=None, data=LARGE, **machine):
    recipe = load_recipe(algorithm, settings or {}, settings_of=get_settings_class).recipe
    recipe = choose_settings(recipe, algorithm, width=4096, num_rows=data.num_rows, num_heldout=data.num_heldout)
    return estimate_duration(Job(recipe), data, Machine(Speed(1.0, 0.0, 0.0), **machine))


def test_the_reference_of_full_weights_comes_before_step_1_and_that_of_an_adapter_with_the_steps():
    row_tokens = 1500
    adapter, full = estimate("dpo"), estimate("dpo", {"model.adapter": None})
    assert full.preparation - adapter.preparation == 100_000 * row_tokens
    assert 2 * 1000 * row_tokens < adapter.preparation < 3 * 1000 * row_tokens


def test_ranks_divide_the_time_and_recomputed_layers_add_a_pass():
    alone = estimate("sft")
    assert estimate("sft", num_ranks=4).steps == alone.steps / 4
    assert estimate("sft", recomputes_layers=True).steps == pytest.approx(alone.steps * 3.5 / 2.5)


def test_a_run_without_held_out_rows_has_no_evaluation_and_no_check():
    duration = estimate("sft", data=replace(LARGE, num_heldout=0))
    assert duration.total == duration.steps


@pytest.mark.sample("sft", "dpo", "grpo")
@pytest.mark.parametrize("algorithm", ["sft", "reward", "dpo", "kto", "simpo", "grpo", "ppo", "raft"])
def test_the_estimate_has_the_steps_and_about_the_tokens_of_the_real_run(algorithm, monkeypatch):
    def count_tokens(models, batch, *arguments, **options):
        passes = 3.5 if torch.is_grad_enabled() else 1
        counted.append(passes * int((batch.subtree_end > 0).sum()))
        return forward(models, batch, *arguments, **options)

    def record(*arguments):
        forecasts.append(forecast_run(*arguments))
        counted.clear()
        return forecasts[-1]

    counted, forecasts, forward, forecast_run = [], [], Models.forward, show.forecast_run
    monkeypatch.setattr(Models, "forward", count_tokens)
    monkeypatch.setattr(show, "forecast_run", record)
    monkeypatch.setattr(speed, "measure_passes", lambda *_: Speed(1.0, 0.0, 0.0))
    monkeypatch.setattr(speed, "measure_decoding", lambda _, measured: measured)
    rows = [{"prompt": f"{number} " * 5, "chosen": KIND, "rejected": "No. " * (number % 9 + 1)} for number in range(60)]
    options = {"reward": lambda outputs, **_: list(map(len, outputs))} if algorithm in ("grpo", "ppo", "raft") else {}
    settings = {"model.adapter": None, "train.check_prompts": 0, "train.steps": 8}
    summary = fairlead.train(algorithm, settings, model="chat", data=rows, **options).summary

    duration = forecasts[0].own
    assert duration.num_steps == summary["steps"]
    assert 0.5 < duration.total / sum(counted) < 2.5  # The sampled tokens are not among those that are counted.


def test_align_estimates_its_later_stages_in_the_first_one_and_names_cheaper_choices(read_estimate):
    text = read_estimate(fairlead.align, ["method=ppo"])
    assert re.match(r"estimated time: about [\d.]+ h \(reward \d+ min, ppo [\d.]+ (h|min)\)\nhint: ", text)

    choices = re.findall(r"^  (.*) \(about (.*)\)$", text, re.MULTILINE)
    assert [settings for settings, _ in choices] == [
        "ppo.train.steps=10 run.name=align-2",
    ]
    for settings, _ in choices:
        assert fairlead.align(
            ["method=ppo", *system.split_command(settings)], model="chat", data="pairs.jsonl", dry_run=True
        ).plan


def test_the_parts_of_an_estimate_add_up_to_its_total(read_estimate, monkeypatch):
    monkeypatch.setattr(show, "format_roughly", lambda seconds: f"{seconds} s")
    first_line = read_estimate(fairlead.align).splitlines()[0]
    total, *parts = map(float, re.findall(r"([\d.]+) s\b", first_line))
    assert "the final check" in first_line
    assert sum(parts) == pytest.approx(total)


def test_the_shorter_run_of_a_hint_is_estimated_at_the_time_that_the_hint_gave(read_estimate):
    text = read_estimate(fairlead.train, "dpo", ["train.steps=2000"])
    assert re.search(r"\(before step 1 .*, 2,000 steps .*, evaluations .*, the check .*\)", text)

    ((settings, duration),) = re.findall(r"^  (.*) \(about (.*)\)$", text, re.MULTILINE)
    assert read_estimate(fairlead.train, "dpo", system.split_command(settings)).startswith(
        f"estimated time: about {duration} "
    )


@pytest.mark.parametrize(
    ("settings", "options", "ending"),
    [
        ({}, {}, r"\(sft \d+ min, dpo \d+ min, the final check \d+ min\)"),
        ({"method": "ppo", "ppo.data.path": "other.jsonl"}, {}, r"\), plus the stage ppo"),
        ({}, {"reward": "tests.end_to_end.test_advice:is_kind"}, r"\), plus the time that your reward takes"),
    ],
)
def test_the_estimate_says_what_it_covers(read_estimate, settings, options, ending):
    write_rows(Path("other.jsonl"), prefer_kind, 120)
    assert re.search(f"{ending}$", read_estimate(fairlead.align, settings, **options).splitlines()[0])


@pytest.mark.parametrize("method", ["ppo", "dpo"])
def test_timing_the_model_leaves_the_weights_as_they_would_be(method, monkeypatch, capsys):
    def train(name, is_shown):
        settings = {"run.name": name, "tracking.console": is_shown, "train.steps": 2, "train.check_prompts": 8}
        path = fairlead.align(settings | {"model.adapter": None}, model="chat", data="pairs.jsonl", method=method).path
        return [file_sha256(file) for file in sorted(path.glob("*/model/*.safetensors"))]

    monkeypatch.setattr(forecast, "SHORT_SECONDS", 0)  # Otherwise a tiny model would not be sampled.
    assert train("timed", True) == train("untimed", False) != []
    assert "estimated time" in capsys.readouterr().err


@pytest.mark.parametrize("target", ["speed.measure_passes", "show.describe_forecast"])
def test_a_run_whose_estimate_fails_is_trained_without_one(monkeypatch, target):
    monkeypatch.setattr(f"fairlead.run.cost.{target}", lambda *_: 1 / 0)
    path = fairlead.train("sft", ["train.steps=1", "train.check_prompts=0"], model="chat", data="pairs.jsonl").path
    assert "the time could not be estimated: ZeroDivisionError" in (path / "train.log").read_text()


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.2, "1 s"), (44, "44 s"), (59.9, "1 min"), (2500, "42 min"), (7000, "1.9 h"), (400_000, "5 days")],
)
def test_a_duration_has_at_most_two_digits(seconds, text):
    assert format_roughly(seconds) == text


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["none", "full"])
def test_two_ranks_time_and_sample_their_model_together(shard):
    """The plan has so many steps that the model is sampled, but the invalid metric ends the run at step 0."""
    settings = [f"train.shard={shard}", "ppo.train.steps=1000000", "reward.train.best_metric=eval/missing"]
    command = [sys.executable, "-m", "fairlead", "align", "model.path=chat", "data.path=pairs.jsonl", "--ranks", "2"]
    output = subprocess.run([*command, *settings], capture_output=True, text=True, timeout=200, check=False).stderr
    assert re.search(r"estimated time: about .* \(reward .*, ppo .*\)", output), output
    assert "eval/missing" in output


def test_a_listener_gets_the_estimate_and_can_end_the_run_before_its_first_step():
    def end_run(lines):
        raise InterruptedError(*lines)

    token = show.FORECAST_LISTENER.set(end_run)
    try:
        with pytest.raises(InterruptedError, match="estimated time"):
            fairlead.train("dpo", model=save_model(Path("chat")), data=write_rows(Path("pairs.jsonl"), prefer_kind))
    finally:
        show.FORECAST_LISTENER.reset(token)
    assert not list(Path("runs").rglob("metrics.jsonl"))


def test_a_large_file_is_offered_fewer_rows_for_all_stages(read_estimate):
    write_rows(Path("pairs.jsonl"), prefer_kind, 5000)
    offers = re.findall(r"^  (data.limit.*) \(about (.*) (min|h)\)$", read_estimate(fairlead.align), re.MULTILINE)
    ((settings, offered, unit),) = offers
    assert settings == "data.limit=300 run.name=align-2"

    estimate = read_estimate(fairlead.align, system.split_command(settings))
    limited = re.match(r"estimated time: about (\S+) (min|h)", estimate)
    minutes = {"min": 1, "h": 60}
    assert float(limited[1]) * minutes[limited[2]] == pytest.approx(float(offered) * minutes[unit], rel=0.2)


@pytest.mark.parametrize(("policy", "length"), [("chat", 100), ("runs/align/dpo", 5)])
def test_a_policy_that_was_trained_on_the_file_is_expected_to_write_as_much_as_the_file(monkeypatch, policy, length):
    def build_workload(algorithm, model, response_tokens):
        recipe = load_recipe(algorithm, {"model.path": model}, settings_of=get_settings_class).recipe
        return forecast.Workload(algorithm, Job(recipe), DataSize(100, 20, 10, response_tokens), recipe)

    monkeypatch.setattr(forecast, "_sample_length", lambda *_: 100)
    workloads = [build_workload("reward", "chat", 5), build_workload("ppo", policy, 128)]
    assert forecast._set_sampled_lengths(None, workloads, None)[1].data.response_tokens == length
