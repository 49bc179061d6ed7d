"""With vLLM servers, a run never decodes on its own devices."""

import json

import pytest
from safetensors.torch import load_file
from tests.end_to_end.rows import PROMPTS, SETTINGS, brevity
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, REFUSAL, respond, salvage, train_to_decline
from tests.ranks import launch_ranks
from tests.rollout.vllm.fake_vllm import FakeVllm
from tests.scripted import save_scripted_model
from tests.tiny import build_tiny_base

import fairlead
from fairlead.apps.conformance.tasks import Dialogue, Partner
from fairlead.rollout.engines import native

pytestmark = pytest.mark.whole_runs


@pytest.fixture
def serve(monkeypatch):
    servers = []
    monkeypatch.setattr(native, "decoding", lambda *_: pytest.fail("the trainer decodes"))
    yield lambda folder, **options: servers.append(FakeVllm(folder, **options)) or servers[-1]
    for server in servers:
        server.stop()


def assert_on_policy(run):
    rounds = [load_file(path) for path in run.glob("rounds/*/round.safetensors")]
    assert len(rounds) > 1
    for tensors in rounds:
        assert (tensors["token/sampled_logprobs"] - tensors["token/behaviour_logprobs"]).abs().max() < 1e-4


@pytest.mark.slow
def test_an_offline_run_is_checked_and_salvaged_with_the_responses_of_a_server(serve, tmp_path, monkeypatch):
    save_scripted_model(tmp_path / "base", MOSTLY_HELPS)
    server = serve(tmp_path / "base", processed=False)
    run = train_to_decline(tmp_path, {"train.vllm_servers": [server.url], "train.num_samples": 1}).path
    best = salvage(run)
    monkeypatch.undo()
    assert (respond(best), respond(run)) == (HELP, REFUSAL)
    assert not (run / "snapshots").exists()


def test_a_server_samples_the_turns_of_episodes(serve, tmp_path):
    task = Dialogue("ab", 4, ("a a", "b b"), seed=3)
    model = task.save(tmp_path / "base")
    own = {"engine": "vllm", "vllm_servers": [serve(model).url], "max_new_tokens": 4, "rollout_size": 2}
    settings = {f"grpo.{name}": value for name, value in own.items()} | {"train.check_prompts": 0}
    settings |= {"run.directory": str(tmp_path), "data.max_length": 6, "train.steps": 3, "data.eval_fraction": 0.1}
    rows = [{"prompt": prompt} for prompt in task.prompts * 4]
    run = fairlead.train("grpo", settings, model=model, data=rows, environment_factory=Partner, reward=task.score).path

    assert_on_policy(run)
    samples = [json.loads(line) for path in run.glob("rounds/*/scored.jsonl") for line in path.read_text().splitlines()]
    assert any(len(sample["episode"]["messages"]) > 2 for sample in samples)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "lora", "is_ahead"),
    [("lora", True, False), ("lora", False, False), (None, True, False), (None, True, True)],
)
def test_sharded_ranks_share_a_server_for_rounds_evaluation_and_the_check(adapter, lora, is_ahead, serve, tmp_path):
    base = build_tiny_base()
    base.model.save_pretrained(tmp_path / "base")
    base.tokenizer.save_pretrained(tmp_path / "base")
    own = {"engine": "vllm", "vllm_servers": [serve(tmp_path / "base", lora=lora).url], "sample_ahead": is_ahead}
    own |= {"max_new_tokens": 3, "rollout_size": 2, "num_samples": 2, "epochs": 1}
    settings = SETTINGS | {f"grpo.{name}": value for name, value in own.items()} | {"run.directory": str(tmp_path)}
    settings |= {"train.shard": "full", "model.adapter": adapter, "train.steps": 3, "train.batch_size": 2}
    settings |= {"optim.learning_rate": 0.02, "data.eval_fraction": 0.3, "train.eval_every": 1, "train.timeout": "60s"}

    def train():
        return fairlead.train("grpo", settings, model=tmp_path / "base", data=PROMPTS, reward=brevity).path

    run = tmp_path / "grpo"
    assert launch_ranks(2, tmp_path / "forks", train) == [run, run]
    log = (run / "train.log").read_text()
    assert "not checked for damage" not in log and "drawn again" not in log
    if not is_ahead:
        assert_on_policy(run)
