"""The verdict and the alarms say what a combined reward, or a reward with a few huge penalties, has done."""

import pytest
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, PROMPTS, REFUSAL, START, train

from fairlead.results.diagnostics.extremes import find_extremes
from fairlead.results.diagnostics.heldout import judge_rows
from fairlead.results.tracking import RunDirectory

LEARNS = {"optim.learning_rate": 0.03, "train.steps": 10, "train.check_prompts": 0}


def helps(outputs, **_):
    return [float(text == HELP) for text in outputs]


def declines(outputs, **_):
    return [2.0 * (text == REFUSAL) for text in outputs]


def test_every_part_of_a_reward_is_reported_and_one_that_falls_is_named(tmp_path):
    settings = LEARNS | {"grpo.max_new_tokens": 4}
    verdict = train(tmp_path, "grpo", MOSTLY_HELPS, settings, data=PROMPTS, reward=[helps, declines]).summary["verdict"]

    parts = {each["metric"]: each for each in verdict["other_metrics"]}
    assert parts["reward part declines"]["change"]["low"] > 0 > parts["reward part helps"]["change"]["high"]
    assert "The reward part helps fell from" in verdict["cause"]
    assert "declines" not in verdict["cause"]


@pytest.mark.whole_runs
def test_a_rare_huge_penalty_raises_an_alarm_whose_fix_lets_the_policy_learn(tmp_path):
    def grade(outputs, **_):
        return [{"Good.": 1, "Poor.": 0}.get(text, -1000) for text in outputs]

    script = {START: {"Good.": 0.3, "Poor.": 0.66, "Broken.": 0.04}}
    settings = LEARNS | {"rloo.max_new_tokens": 4}
    run = train(tmp_path, "rloo", script, settings, data=PROMPTS, reward=grade)
    alarm = next(
        each for each in RunDirectory(run.path).read_jsonl("alarms.jsonl") if each["alarm"] == "extreme_scores"
    )
    assert alarm["fix"] == ["rloo.reward_scaling=none", "rloo.reward_clip=[-1.0, 2.0]"]

    fix = {"rloo.reward_scaling": "none", "rloo.reward_clip": [-1.0, 2.0], "run.name": "fixed"}
    fixed = train(tmp_path, "rloo", script, settings | fix, data=PROMPTS, reward=grade)
    last = RunDirectory(fixed.path).read_jsonl("heldout.jsonl")[-1]["values"]
    assert last.count(1) > 0.7 * len(last)


@pytest.mark.parametrize(("num_penalties", "result"), [(0, "improved"), (2, "improved"), (4, "no measurable change")])
def test_a_few_huge_penalties_hide_no_gain_unless_they_have_become_more_frequent(num_penalties, result):
    before = [-1000.0] * 2 + [1.0] * 28 + [0.0] * 70
    after = [1.0] * (100 - num_penalties) + [-1000.0] * num_penalties
    first, last = ({"kind": "score", "prompts": list(range(100)), "values": values} for values in (before, after))
    assert judge_rows(first, last) == result


@pytest.mark.parametrize("scores", [[0.0] * 97 + [1.0] * 3, [0.0, 1.0] * 48 + [-5.0] * 4, [], [3.0]])
def test_a_sparse_reward_and_a_mild_penalty_have_no_extremes(scores):
    assert find_extremes(scores) is None
