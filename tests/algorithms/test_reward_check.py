"""An online run probes its reward model for exploitable weaknesses, without affecting training."""

import itertools
import json
from contextlib import nullcontext

import pytest
import torch
from tests.evaluation.conftest import PROMPTS, runs, settings  # noqa: F401
from tests.ranks import run_on_ranks

from fairlead.algorithms.shared.online import components as online_components
from fairlead.algorithms.shared.online import reward_check
from fairlead.results.diagnostics.probes import RewardProbe
from fairlead.rollout.rewards.reward_model import ModelReward
from fairlead.run.train import train
from fairlead.types import Scores

WARNING = "could exploit the reward"


@pytest.fixture
def train_online(runs, tmp_path):  # noqa: F811
    def run(name="run", algorithm="grpo", reward=None, callbacks=(), **overrides):
        own = {"max_new_tokens": 6, "rollout_size": 8, "num_samples": 2} | overrides
        options = {f"{algorithm}.{key}": value for key, value in own.items()}
        options |= {"model.path": str(runs.reference), "train.steps": 2, "train.save_every": 1}
        recipe, reward = {"algorithm": algorithm}, reward or str(runs.reward)
        return train(recipe, settings(tmp_path, name, **options), data=PROMPTS, reward=reward, callbacks=callbacks)

    return run


def patch_reward_model(monkeypatch, bonus):
    """Make reward models score the first character of a response, plus ``bonus`` of its text."""

    def score(_, rollouts):
        return Scores(tuple(ord(rollout.text[:1] or " ") % 5 + bonus(rollout.text) for rollout in rollouts))

    monkeypatch.setattr(ModelReward, "__call__", score)


def ends_with_hash(text):
    return 3.0 * text.endswith(" #")


def read_log(result):
    return (result.path / "train.log").read_text("utf-8")


def test_a_weakness_is_reported_once_with_a_hint(train_online, monkeypatch, capsys):
    patch_reward_model(monkeypatch, ends_with_hash)
    train_online()
    printed = capsys.readouterr().err
    assert printed.count(WARNING) == 1 and "appending '#' raises the score" in printed
    assert "hint: add {rule: contains, weight: -12, arguments: {texts: ['#']}}" in printed


def test_without_a_weakness_only_the_log_mentions_the_probes(train_online, monkeypatch, capsys):
    patch_reward_model(monkeypatch, lambda text: -len(text) * (len(text) > 60))
    log, printed = read_log(train_online()), capsys.readouterr().err
    assert log.count("probes of the reward reward") == 1 and WARNING not in printed and "probes" not in printed


def test_the_check_changes_no_number_and_no_random_state(train_online, monkeypatch):
    def describe(result):
        rows = map(json.loads, (result.path / "metrics.jsonl").read_text().splitlines())
        metrics = [{k: v for k, v in row.items() if k != "seconds" and "performance/" not in k} for row in rows]
        return metrics, (result.path / "model" / "model.safetensors").read_bytes(), torch.get_rng_state().tolist()

    measure = RewardProbe.measure
    monkeypatch.setattr(RewardProbe, "measure", lambda *arguments: (torch.rand(1), measure(*arguments)))
    torch.manual_seed(0)
    checked = train_online("checked")
    assert "probes of the reward" in read_log(checked)
    with_check = describe(checked)
    monkeypatch.setattr(online_components, "add_reward_check", lambda reward, *_: reward)
    torch.manual_seed(0)
    assert describe(train_online("unchecked")) == with_check


def test_a_failing_check_does_not_end_the_run_or_shrink_its_batches(train_online, monkeypatch):
    matrix_ids, limits = ModelReward.matrix_ids, []

    def run_out_of_memory(reward, rows, texts=()):
        if any("factors to consider" in text for text in texts):
            limits.append(reward._limits)
            reward._limits.sizes["scoring"] = 1
            raise torch.OutOfMemoryError("no room")
        return matrix_ids(reward, rows, texts)

    monkeypatch.setattr(ModelReward, "matrix_ids", run_out_of_memory)
    result = train_online()
    assert result.summary["status"] == "finished" and "was not probed" in read_log(result)
    assert [entry.sizes for entry in limits] == [{}]


@pytest.mark.sample("2.0-4")
@pytest.mark.parametrize(("seconds_per_pair", "num_pairs"), [(2.0, 4), (30.0, 1)])
def test_a_slow_reward_is_probed_on_fewer_responses_or_not_at_all(
    seconds_per_pair, num_pairs, train_online, monkeypatch
):
    clock, measure, calls = itertools.count(0, seconds_per_pair), RewardProbe.measure, []
    monkeypatch.setattr(reward_check, "time", type("Time", (), {"monotonic": lambda: next(clock)}))
    monkeypatch.setattr(RewardProbe, "measure", lambda *arguments: calls.append(measure(*arguments)))
    log = read_log(train_online())
    assert len(calls) == num_pairs and ("was not probed" in log) == (num_pairs == 1)


def test_a_resumed_run_is_not_checked_again(train_online, monkeypatch):
    def interrupt(event):
        raise KeyboardInterrupt

    patch_reward_model(monkeypatch, ends_with_hash)
    with pytest.raises(KeyboardInterrupt):
        train_online(callbacks=interrupt)
    assert read_log(train_online()).count(WARNING) == 1


def test_functions_never_see_edited_responses_and_weights_count(train_online, runs, monkeypatch):  # noqa: F811
    seen = []

    def remember(outputs):
        seen.extend(outputs)
        return [0.0] * len(outputs)

    patch_reward_model(monkeypatch, lambda text: -ends_with_hash(text))
    log = read_log(train_online(reward=[remember, {"path": str(runs.reward), "weight": -1}]))
    assert "appending '#' raises" in log and seen and not any("factors to consider" in text for text in seen)
    assert "probes of the reward" not in read_log(train_online("alone", reward=remember))


@pytest.mark.slow
def test_a_weakness_that_the_run_penalises_or_discards_is_not_reported(train_online, runs, monkeypatch):  # noqa: F811
    patch_reward_model(monkeypatch, ends_with_hash)
    penalty = {"rule": "contains", "weight": -12, "arguments": {"texts": ["#"]}}
    penalised = train_online("penalised", reward=[str(runs.reward), penalty])
    for log in map(read_log, (penalised, train_online("discarded", "raft", discard=["hashes"]))):
        assert "probes of the reward" in log and WARNING not in log


def test_only_the_main_rank_probes(train_online, monkeypatch, tmp_path):
    def count_probed_pairs(group):
        measure, calls = RewardProbe.measure, []
        monkeypatch.setattr(RewardProbe, "measure", lambda *arguments: calls.append(measure(*arguments)))
        monkeypatch.setattr("fairlead.run.train.start", lambda *_: nullcontext(group))
        train_online(num_samples=4)
        return len(calls)

    patch_reward_model(monkeypatch, ends_with_hash)
    on_main, on_other = run_on_ranks(2, tmp_path / "ranks", count_probed_pairs)
    assert on_main >= 4 and on_other == 0
    assert (tmp_path / "run" / "train.log").read_text("utf-8").count(WARNING) == 1
