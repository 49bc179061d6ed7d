"""Training with vLLM servers, against an imitation. `tests/real_model/test_vllm.py` uses the real server."""

import json
import string
import threading
import time

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end import rows
from tests.rollout.vllm.fake_vllm import FakeVllm
from tests.tiny import build_tiny_base

import fairlead
from fairlead.algorithms.settings.grpo import Settings
from fairlead.errors import TrainingError
from fairlead.rollout.vllm import servers as remote
from fairlead.rollout.vllm.client import Server
from fairlead.rollout.vllm.snapshots import Snapshot

LORA = {"rank": 2, "alpha": 6}


def save_model(folder, seed=0):
    base = build_tiny_base(seed=seed, num_layers=1)
    with torch.no_grad():
        base.model.model.norm.weight.mul_(10)  # Different models then give clearly different probabilities.
    base.model.save_pretrained(folder)
    base.tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("model"))


@pytest.fixture
def serve(model, monkeypatch):
    servers = []
    monkeypatch.setattr(remote, "RETRY_PAUSE", 0.05)
    yield lambda folder=model, **options: servers.append(FakeVllm(folder, **options)) or servers[-1]
    for server in servers:
        server.stop()


@pytest.fixture
def train(model, tmp_path):
    def run(*urls, adapter=LORA, algorithm="grpo", **own):
        own = {"engine": "vllm", "vllm_servers": urls, "rollout_size": 2, "num_samples": 2, "epochs": 1} | own
        settings = rows.SETTINGS | {f"{algorithm}.{name}": value for name, value in own.items()}
        settings |= {f"{algorithm}.max_new_tokens": 3, "model.adapter": adapter, "run.directory": str(tmp_path)}
        settings |= {"train.steps": 3, "train.batch_size": 2, "train.save_every": 1, "optim.learning_rate": 0.02}
        settings |= {"data.eval_fraction": 0, "train.num_samples": 0}  # The servers count only the rounds.
        return fairlead.train(algorithm, settings, model=model, data=rows.PROMPTS, reward=rows.brevity).path

    return run


def read_differences(run):
    """Return the largest difference between the server's and the trainer's log-probabilities in each round."""
    rounds = [load_file(path) for path in sorted(run.glob("rounds/*/round.safetensors"))]
    # If the trainer has only spot-checked a round, its other log-probabilities are NaN.
    trainer = [each.get("token/trainer_logprobs", each["token/behaviour_logprobs"]) for each in rounds]
    differences = [each["token/sampled_logprobs"] - own for each, own in zip(rounds, trainer, strict=True)]
    return [float(each[~each.isnan()].abs().max()) for each in differences]


def assert_on_policy(run):
    differences = read_differences(run)
    assert len(differences) == 3 and max(differences) < 1e-4


@pytest.mark.sample("adapter")
@pytest.mark.parametrize(
    ("adapter", "lora", "num_adapters"),
    [(LORA, True, 1), (LORA, False, 0), (LORA | {"method": "dora"}, True, 0), (None, True, 0)],
    ids=["adapter", "server without adapters", "dora", "all weights"],
)
def test_every_round_is_sampled_from_the_present_weights(adapter, lora, num_adapters, serve, train, monkeypatch):
    first, second = serve(lora=lora), serve(lora=lora)
    monkeypatch.setenv("SAMPLERS", f"{first.url}/v1, {second.url}")
    run = train("$SAMPLERS", adapter=adapter, temperature=0.7, top_k=20)
    assert_on_policy(run)
    assert (first.num_samples, second.num_samples, len(first.adapters)) == (6, 6, num_adapters)
    assert not (run / "snapshots").exists()


@pytest.mark.sample("None")
@pytest.mark.parametrize("adapter", [LORA, None])
def test_samples_from_a_server_that_restarted_during_a_round_are_drawn_again(adapter, serve, train):
    server = serve()
    server.before_sample = lambda: server.num_samples == 7 and server.restart()
    assert_on_policy(train(server.url, adapter=adapter))
    assert server.num_samples > 12


@pytest.mark.slow
def test_responses_end_at_more_stop_strings_than_a_server_accepts(serve, train, monkeypatch):
    responses, read_tokens = [], remote.ServerSampler._read_tokens
    monkeypatch.setattr(
        remote.ServerSampler, "_read_tokens", lambda *each: responses.append(read_tokens(*each)) or responses[-1]
    )
    assert_on_policy(train(serve().url, stop=["never 1", "never 2", "never 3", "never 4", *string.ascii_letters]))
    assert any(each.stopped and len(each.ids) < 3 for each in responses)


@pytest.mark.slow
def test_a_server_that_hangs_leaves_its_share_to_the_others(serve, train):
    good, hanging, released = serve(), serve(), threading.Event()
    hanging.before_sample = released.wait
    try:
        assert_on_policy(train(hanging.url, good.url, vllm_server_timeout=3))
    finally:
        released.set()
    assert good.num_samples == 12


def test_a_queue_may_take_longer_than_the_timeout_while_responses_arrive(serve, train):
    server = serve()
    server.has_metrics = False
    server.before_sample = lambda: time.sleep(0.6 if server.num_samples <= 4 else 0)
    assert_on_policy(train(server.url, vllm_server_timeout=2))
    assert server.num_samples == 12


def test_a_server_that_generates_tokens_for_others_is_not_given_up(serve, train):
    server = serve()
    server.count_tokens = time.monotonic
    server.before_sample = lambda: time.sleep(2.5 if server.num_samples == 1 else 0)
    assert_on_policy(train(server.url, vllm_server_timeout=1))
    assert server.num_samples == 12


@pytest.mark.parametrize("adapter", [LORA, None])
def test_only_the_request_that_failed_is_sent_again(adapter, serve, train):
    server = serve()
    server.before_sample = lambda: {}["HTTP 404"] if server.num_samples == 4 else None
    assert_on_policy(train(server.url, adapter=adapter))
    assert server.num_samples == 13


def test_a_run_whose_server_is_gone_stops_and_resumes_with_another(serve, train, monkeypatch):
    first = serve()
    first.before_sample = lambda: first.num_samples == 6 and first.routes.clear()
    monkeypatch.setenv("SAMPLERS", first.url)
    with pytest.raises(TrainingError, match=r"no vLLM server works: http://127\.0\.0\.1.*\nhint: start them again"):
        train("$SAMPLERS", vllm_server_timeout=3)
    monkeypatch.setenv("SAMPLERS", (second := serve()).url)
    assert_on_policy(train("$SAMPLERS", vllm_server_timeout=3))
    assert second.num_samples == 8


def test_a_server_with_another_base_model_is_refused_before_any_sample(serve, train, tmp_path):
    server = serve(save_model(tmp_path / "other", seed=1))
    with pytest.raises(TrainingError, match=r"does not compute the policy.*\nhint: start it with the run's base model"):
        train(server.url)
    assert server.num_samples == 0


@pytest.mark.sample("logprobs")
@pytest.mark.parametrize(
    ("options", "hint"),
    [({"processed": False}, "--logprobs-mode processed_logprobs"), ({"lora": False, "dev_mode": False}, "DEV_MODE=1")],
    ids=["logprobs", "weights"],
)
def test_a_missing_option_of_the_server_is_named(options, hint, serve, train):
    with pytest.raises(TrainingError, match=hint):
        train(serve(**options).url, temperature=0.7)


@pytest.mark.sample("None")
@pytest.mark.parametrize("adapter", [LORA, None])
def test_sampling_ahead_uses_the_policy_of_exactly_one_round_earlier(adapter, serve, train, monkeypatch):
    snapshots, take, server = [], remote.take_snapshot, serve()
    monkeypatch.setattr(remote, "take_snapshot", lambda *a, **k: snapshots.append(take(*a, **k)) or snapshots[-1])
    run = train(server.url, adapter=adapter, sample_ahead=True)
    first, *later = read_differences(run)
    assert first < 1e-4 < min(later) and server.num_samples == 12
    assert len({snapshot.name for snapshot in snapshots}) == len(snapshots) == 3
    metrics = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert [row["policy/ratio"] for row in metrics if row["step"]] == pytest.approx([1, 1, 1], abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ppo", "raft", "online_dpo"])
def test_the_other_online_algorithms_use_servers_too(algorithm, serve, train):
    server = serve()
    train(server.url, algorithm=algorithm)
    assert server.num_samples >= 12


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"vllm_servers": ["http://127.0.0.1:1"]}, "set engine=vllm as well"),
        ({"sample_ahead": True}, "needs vllm_servers"),
    ],
)
def test_a_setting_that_would_have_no_effect_is_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        Settings(**settings)


def test_servers_load_at_the_same_time_and_are_paused_meanwhile(serve, train):
    both_paused = threading.Barrier(2, timeout=20)
    servers = [serve(), serve()]
    calls = []
    for server in servers:
        server.routes |= {"/pause": lambda _: both_paused.wait(), "/resume": calls.append}
    assert_on_policy(train(*(server.url for server in servers), adapter=None))
    assert len(calls) == 6


def test_a_server_that_shortens_responses_is_refused(serve, train):
    server = serve()
    server.routes["/v1/completions"] = lambda body: server.complete(body | {"max_tokens": 1})
    with pytest.raises(TrainingError, match=r"after 1 of 3 tokens\nhint: .*--max-model-len"):
        train(server.url)


def test_a_gap_to_a_quantised_trainer_names_the_quantisation(serve, tmp_path):
    snapshot = Snapshot(tmp_path, "", True, "base", [3, 4], [-100.0], 0.6, is_quantised=True)
    with pytest.raises(TrainingError, match="quantisation causes this gap"):
        Server(serve().url, 10)._check(snapshot, {"model": None}, "label")
