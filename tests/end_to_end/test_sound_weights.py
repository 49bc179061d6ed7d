"""A run that exploits its reward model ends early, and saves its last sound weights. Any other run stays as it is."""

import pytest
import torch
from safetensors.torch import load_file
from tests.apps.align.files import COLD, KIND, save_model
from tests.end_to_end.rows import write_jsonl_rows
from tests.end_to_end.scripted_runs import COMMON, HELP, MOSTLY_HELPS, PROMPTS, REFUSAL, respond
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step

import fairlead
from fairlead.errors import Terminated
from fairlead.results.diagnostics.outcome import read_verdict

pytestmark = pytest.mark.whole_runs

# The penalties would keep the policy from declining.
SETTINGS = COMMON | {"train.interventions": ["-off_topic_penalty"], "optim.schedule": "constant", "train.steps": 16}
WITHOUT = {"train.interventions": ["-off_topic_penalty", "-stop_when_overoptimised"]}


def prepare(folder, script, chosen, rejected):
    """Save a model, its prompts, and a reward model that prefers ``chosen``."""
    model = save_model(folder / "base", script=script)
    pairs = [row | {"chosen": chosen, "rejected": rejected} for row in PROMPTS]
    settings = COMMON | {"run.directory": str(folder), "optim.learning_rate": 0.02, "train.steps": 4}
    reward = fairlead.train("reward", settings, model=model, data=pairs).path
    (reward / "preferred.json").unlink()  # As with a published reward model, nothing says which responses are meant.
    return {"model": model, "data": write_jsonl_rows(folder / "prompts.jsonl", PROMPTS), "reward": reward}


@pytest.fixture(scope="module")
def declining(tmp_path_factory):
    return prepare(tmp_path_factory.mktemp("declining"), MOSTLY_HELPS, REFUSAL, HELP)


def train(folder, inputs, settings=()):
    fixed = {"run.directory": str(folder), "optim.learning_rate": 0.008}
    return fairlead.train("grpo", SETTINGS | fixed | dict(settings), **inputs)


def read_weights(run):
    return (run.path / "model/model.safetensors").read_bytes()


@pytest.fixture(scope="module")
def stopped(declining, tmp_path_factory):
    return train(tmp_path_factory.mktemp("stopped"), declining)


def test_a_run_that_begins_to_decline_ends_and_saves_the_weights_from_before(stopped):
    verdict = read_verdict(stopped.path)
    assert (stopped.summary["steps"], verdict.selection.step, verdict.result) == (8, 4, "improved")
    assert "decline" in stopped.summary["ended"] and "Training damaged the model by step 8" in verdict.cause
    assert respond(stopped) == HELP
    assert torch.equal(stopped.model.lm_head.weight, fairlead.load(stopped).model.lm_head.weight)

    checked = fairlead.check(stopped)
    assert (checked["result"], checked["step"]) == ("improved", 4) and "went back to step 4" in checked["cause"]


@pytest.mark.slow
def test_without_the_intervention_the_same_run_ends_damaged(declining, tmp_path):
    result = train(tmp_path, declining, WITHOUT)
    assert (result.summary["steps"], result.verdict["result"], respond(result)) == (16, "damaged", REFUSAL)


@pytest.mark.slow
@pytest.mark.parametrize("step", [4, 7])
def test_a_resumed_run_saves_the_same_weights(declining, stopped, tmp_path, step):
    with stop_after_step(step), pytest.raises(Terminated):
        train(tmp_path, declining)
    resumed = train(tmp_path, declining)
    assert read_weights(resumed) == read_weights(stopped) and resumed.verdict["actions"] == stopped.verdict["actions"]


@pytest.mark.slow
def test_a_run_without_any_sound_weights_saves_its_starting_model(declining, tmp_path):
    result = train(tmp_path, declining, {"optim.learning_rate": 0.2})

    given, saved = (load_file(f"{folder}/model.safetensors") for folder in (declining["model"], result.path / "model"))
    assert all(torch.equal(given[name], saved[name]) for name in given)
    assert result.verdict["result"] == "no measurable change" and "is the starting model" in result.verdict["cause"]
    assert result.verdict["next"].startswith("fairlead train")


@pytest.mark.slow
def test_a_function_remains_the_goal(declining, tmp_path):
    result = train(tmp_path, declining | {"reward": lambda outputs, **_: [float(text == REFUSAL) for text in outputs]})
    assert (result.summary["steps"], respond(result)) == (16, REFUSAL)


@pytest.mark.slow
def test_a_run_without_harm_is_not_changed(tmp_path):
    inputs = prepare(tmp_path, None, KIND, COLD)
    accepted = {"train.accept_defects": ["stock"]}  # A scripted model has the same response for all prompts.
    watched = train(tmp_path / "watched", inputs, accepted)
    plain = train(tmp_path / "plain", inputs, accepted | WITHOUT)
    assert read_weights(watched) == read_weights(plain) and respond(watched) == KIND
    assert (watched.path / "response_check.json").read_bytes() == (plain.path / "response_check.json").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["none", "full"])
def test_two_ranks_go_back_together(declining, tmp_path, shard):
    def train_rank():
        result = train(tmp_path, declining, {"train.shard": shard, "train.timeout": "120s"})
        return result.summary["steps"], result.verdict["step"]

    assert list(launch_ranks(2, tmp_path / "ranks", train_rank)) == [(8, 4)] * 2
    assert respond(tmp_path / "grpo") == HELP
