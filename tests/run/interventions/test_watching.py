"""Previews, alarms, logging, checks and the interval of evaluations leave the last weights bit-identical."""

import random

import pytest
import torch
from tests.end_to_end.rows import DEMONSTRATIONS, ONLINE, PAIRS, ROWS, SCRATCH, build_run_settings

import fairlead
from fairlead.algorithms import REGISTRY
from fairlead.results.tracking.log import MetricsLog
from fairlead.run.monitoring.alarms import Alarms
from fairlead.run.monitoring.movement import MovementCheck

pytestmark = pytest.mark.whole_runs

HELDOUT = {
    name: [row | {"prompt": f"{n} {row['prompt']}"} for n, row in enumerate(rows * 2)][:16]
    for name, rows in ROWS.items()
    if name != "pretrain"
}
HELDOUT["pretrain"] = [{"text": f"{n} {row['text']}"} for n, row in enumerate(ROWS["pretrain"])]
COMMON = {"threads": 1, "data.max_length": 48, "data.max_prompt_length": None, "data.eval_fraction": 0}
WATCHED = {
    "train.eval_every": 1,
    "train.log_every": 1,
    "train.num_samples": 2,
    "train.sample_every": 1,
    "train.save_every": 1,
    "train.check_prompts": 8,
    "tracking.console": True,
}
UNWATCHED = {
    "train.eval_every": None,
    "train.log_every": 1000,
    "train.num_samples": 0,
    "train.save_every": "never",
    "train.check_prompts": 0,
    "tracking.console": False,
}


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    settings = build_run_settings("sft", tmp_path_factory.mktemp("start"), **{"model.scratch": SCRATCH})
    return str(fairlead.train({"algorithm": "sft"}, settings, data=DEMONSTRATIONS).path)


@pytest.fixture(scope="module")
def reward_model(start, tmp_path_factory):
    return fairlead.train(
        "reward", build_run_settings("reward", tmp_path_factory.mktemp("rm")), model=start, data=PAIRS
    )


def passes_noisy_check(completion_ids, **_):
    """A verifier that draws from the global generators, as users' functions do."""
    return [float(ids[0] < 150 + 20 * random.random() + 20 * float(torch.rand(()))) for ids in completion_ids]


def assert_watching_changes_nothing(algorithm, settings, start, folder, monkeypatch, **inputs):
    def train(name, watching):
        random.seed(0)
        torch.manual_seed(0)
        location = {"run.directory": str(folder), "run.name": name}
        data = {"data": ROWS[algorithm], "eval_data": HELDOUT[algorithm]}
        run = fairlead.train(
            algorithm.replace("_", "-"), COMMON | settings | watching | location, model=start, **data, **inputs
        )
        last = max((run.path / "checkpoints").iterdir())
        return last.name, (last / "model.safetensors").read_bytes()

    watched = train("watched", WATCHED)
    monkeypatch.setattr(Alarms, "after_step", lambda *_: None)
    monkeypatch.setattr(MovementCheck, "start", lambda *_: None)
    assert train("unwatched", UNWATCHED) == watched


@pytest.mark.sample("dpo")
@pytest.mark.parametrize("algorithm", REGISTRY)
def test_watching_does_not_change_a_run(algorithm, start, reward_model, tmp_path, monkeypatch):
    settings = {"train.steps": 6}
    if algorithm in (*ONLINE, "distill"):
        settings[f"{algorithm}.max_new_tokens"] = 6
    if algorithm in ONLINE:
        settings[f"{algorithm}.reward"] = str(reward_model.path)
    if algorithm == "distill":
        settings["distill.teacher"] = start
    assert_watching_changes_nothing(algorithm, settings, start, tmp_path, monkeypatch)


@pytest.mark.sample("grpo")
@pytest.mark.parametrize("algorithm", ["grpo", "ppo", "raft"])
def test_watching_does_not_change_the_rate_of_a_run_on_a_verifier(algorithm, start, tmp_path, monkeypatch):
    settings = {f"{algorithm}.max_new_tokens": 3, f"{algorithm}.pace": "auto"}
    assert_watching_changes_nothing(algorithm, settings, start, tmp_path, monkeypatch, reward=passes_noisy_check)


def test_an_observer_cannot_change_the_metrics_that_the_others_see(start, tmp_path, monkeypatch):
    def overwrite(_, progress):
        progress.metrics["loss"] = 0.0

    monkeypatch.setattr(MetricsLog, "after_step", overwrite)
    with pytest.raises(TypeError, match="does not support item assignment"):
        fairlead.train("sft", build_run_settings("sft", tmp_path), model=start, data=DEMONSTRATIONS)
