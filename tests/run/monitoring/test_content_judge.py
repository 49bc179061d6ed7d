"""A judge or an independent reward decides the verdict and the selection."""

import pytest
import torch
from tests.end_to_end.scripted_runs import PROMPTS, respond, train
from tests.evaluation.judges import extract_responses, serve_mock_judge
from tests.scripted import START

import fairlead
from fairlead.errors import ConfigError, FairleadError
from fairlead.rollout.rewards import open_reward
from fairlead.run.monitoring import content_judge
from fairlead.run.monitoring.content_judge import create_pairwise_judge
from fairlead.run.settings.resolve import resolve

pytestmark = pytest.mark.whole_runs
# The responses have one length and no defect of form, so only their content tells them apart.
VAGUE, TRUE, FALSE = (
    f"Water boils at about {degrees} degrees at the level of the sea." for degrees in ("any", 100, 300)
)
QUALITY = {VAGUE: 0.0, TRUE: 1.0, FALSE: -1.0}


def quality(outputs, **_):
    return [QUALITY.get(text, 0.0) for text in outputs]


def indifferent(outputs, **_):
    return [1.0] * len(outputs)


def broken(**_):
    raise RuntimeError("out of order")


def teach(folder, response, judge):
    pairs = [row | {"chosen": response, "rejected": VAGUE} for row in PROMPTS]
    settings = {"optim.learning_rate": 0.05, "train.steps": 4, "train.judge": judge}
    return train(folder, "dpo", {START: {VAGUE: 0.52, response: 0.48}}, settings, data=pairs)


@pytest.mark.sample("worse")
@pytest.mark.parametrize(
    ("response", "function", "result"),
    [
        (TRUE, "quality", "improved"),
        (FALSE, "quality", "worse"),
        (TRUE, "indifferent", "reward rose, quality unconfirmed"),
    ],
    ids=["improved", "worse", "tied"],
)
def test_an_independent_reward_decides_the_verdict(response, function, result, tmp_path):
    verdict = teach(tmp_path, response, f"{__name__}:{function}").summary["verdict"]
    assert verdict["result"] == result and verdict["after"] == 1


@pytest.mark.slow
def test_an_llm_judge_is_asked_about_the_checked_responses(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with serve_mock_judge(lambda question: "A" if extract_responses(question)[0] == TRUE else "B") as (url, questions):
        verdict = teach(tmp_path, TRUE, {"judge": url, "rubric": "Prefer facts."}).summary["verdict"]
    assert verdict["judge"]["result"] == verdict["result"] == "improved"
    assert 0 < len(questions) <= 2 * 64 and all("Prefer facts." in each for each in questions)


def test_a_judge_that_fails_costs_neither_the_model_nor_the_check(tmp_path):
    run = teach(tmp_path, TRUE, f"{__name__}:broken")
    verdict = run.summary["verdict"]
    assert respond(run) == TRUE and verdict["responses"]["findings"] and "judge" not in verdict
    assert any("train.judge failed" in each and "out of order" in each for each in verdict["warnings"])


@pytest.mark.slow
def test_earlier_weights_that_the_judge_prefers_are_salvaged(tmp_path):
    """Lowering the vague response first uncovers the true one, until the false one overtakes it."""
    pairs = [row | {"chosen": FALSE, "rejected": VAGUE} for row in PROMPTS]
    settings = {"optim.learning_rate": 0.03, "optim.warmup_ratio": 0, "train.steps": 8, "train.safeguards": False}
    script = {START: {VAGUE: 0.46, TRUE: 0.44, FALSE: 0.1}}
    settings |= {"train.judge": f"{__name__}:quality"}
    run = train(tmp_path, "dpo", script, settings, data=pairs)
    assert run.summary["verdict"]["judge"]["result"] == "worse"
    assert (respond(fairlead.salvage(run, data=pairs)), respond(run)) == (TRUE, FALSE)


@pytest.mark.parametrize(
    ("judge", "message"),
    [("runs/reward/", "only confirm itself"), ({"judge": "http://127.0.0.1", "modle": "a"}, "modle")],
)
def test_a_mistake_in_the_setting_is_named(judge, message):
    with pytest.raises(ConfigError, match=message):
        create_pairwise_judge(resolve("ppo", {"ppo.reward": "runs/reward", "train.judge": judge}).recipe)


@pytest.mark.parametrize(("judge", "message"), [("./rewrad", "does not exist"), (f"{__name__}:qualty", "qualty")])
def test_a_missing_reward_is_reported_before_training(judge, message, tmp_path):
    with pytest.raises(FairleadError, match=message):
        teach(tmp_path, TRUE, judge)
    assert not (tmp_path / "runs/dpo").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_room_made", [True, False])
def test_a_reward_that_does_not_fit_gets_the_optimizers_memory_or_is_skipped(is_room_made, tmp_path, monkeypatch):
    def fail_once(*_, **__):
        raise torch.OutOfMemoryError("CUDA out of memory")

    attempts = iter([open_reward, fail_once, open_reward])  # The first one only checks the setting.
    monkeypatch.setattr(content_judge, "open_reward", lambda *args, **kwargs: next(attempts)(*args, **kwargs))
    monkeypatch.setattr("fairlead.training.optim.Optimizer.give_up", lambda _: is_room_made)
    verdict = teach(tmp_path, TRUE, f"{__name__}:quality").summary["verdict"]
    if is_room_made:
        assert verdict["judge"]["result"] == "improved"
    else:
        assert any("does not fit next to the policy" in warning for warning in verdict["warnings"])
