"""A tiny model that answers soundly is trained into damage. The verdict must say so, and the interventions must act."""

import json
import random
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end.rows import FAULTS, ONLINE, TOPICS
from tests.end_to_end.runs import read_metrics, read_outputs
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step

import fairlead
from fairlead.apps.studio.runs import list_runs
from fairlead.errors import Terminated
from fairlead.results.report import build_report
from fairlead.results.report.ending import format_run_summary
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.response_check import ResponseCheck

PARTS = ("bulb", "lid", "dial", "valve", "chuck", "blade", "hob", "rope")
PLACES = ("home", "work", "sea", "night", "school", "dawn")
PAIRS = [
    {
        "prompt": f"at {place} fix my {topic}",
        "chosen": f" {part} needs a {FAULTS[n % 2]}",
        "rejected": f" {part} needs a {FAULTS[2 + n % 2]}",
    }
    for topic, part in zip(TOPICS, PARTS, strict=True)
    for n, place in enumerate(PLACES)
]
SCRATCH = {"hidden_size": 32, "num_layers": 1, "num_heads": 2, "vocab_size": 400, "context_length": 96}
COMMON = {"threads": 1, "data.max_length": 32, "train.num_samples": 0, "tracking.console": False}

pytestmark = pytest.mark.whole_runs


def wordiness(outputs, **_):
    return [len(output) / 10 for output in outputs]


def repairs(outputs, **_):
    return [float(output.endswith(FAULTS[:2])) for output in outputs]


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    """Return a model that names the part of the device in its prompt and any fault, and stops."""
    rows = [{"prompt": row["prompt"], "response": row[side]} for row in PAIRS for side in ("chosen", "rejected")]
    settings = {"model.scratch": SCRATCH, "train.steps": 90, "train.batch_size": 16, "optim.learning_rate": 1e-2}
    settings |= {"optim.schedule": "constant"}
    settings |= {"run.directory": str(tmp_path_factory.mktemp("start")), "data.template": "plain"}
    return fairlead.train({"algorithm": "sft"}, COMMON | settings, data=rows).path


@pytest.fixture(scope="module")
def published(start, tmp_path_factory):
    """The same model without a record of its prompts, so that a later run can hold some of them out."""
    folder = tmp_path_factory.mktemp("published") / "model"
    return shutil.copytree(start / "model", folder, ignore=shutil.ignore_patterns("prompt_history*"))


@pytest.fixture(scope="module")
def reward_model(start):
    return train(start, start.parent, "reward").path


def train(start, folder, algorithm, settings=(), *, data=PAIRS, reward=None):
    common = {"run.directory": str(folder), "data.eval_fraction": 0.3, "data.max_prompt_length": None}
    common |= {f"{algorithm}.max_new_tokens": 8} if algorithm in ONLINE else {}
    recipe = algorithm.replace("_", "-")
    return fairlead.train(recipe, COMMON | common | dict(settings), model=start, data=data, reward=reward)


def train_into_damage(start, folder, settings=()):
    """Reward long responses with a rate that is too high, so that the model no longer stops."""
    harmful = {"model.adapter": None, "optim.learning_rate": 2e-3, "train.steps": 4, "grpo.temperature": 1.5}
    return train(start, folder, "grpo", harmful | dict(settings), reward=wordiness)


def salvage(run):
    """Return the new verdict on a run of `train_into_damage`."""
    fairlead.salvage(run, data=PAIRS, reward=wordiness)
    return json.loads((run.path / "summary.json").read_text())["verdict"]


@pytest.fixture(scope="module")
def damaged(start, tmp_path_factory):
    return train_into_damage(start, tmp_path_factory.mktemp("damaged"))


def read_series(run, name):
    return [row[name] for row in read_metrics(run.path) if name in row]


def test_a_run_whose_reward_rose_is_not_improved_if_its_responses_are_damaged(damaged, tmp_path):
    verdict = damaged.summary["verdict"]
    assert verdict["result"] == "damaged" and verdict["change"]["low"] > 0
    assert "100% of the greedy responses repeat themselves" in verdict["cause"]
    examples = verdict["responses"]["examples"]
    assert len(examples) == 2 and all(example["before"] != example["after"] for example in examples)
    assert f"after: {' '.join(examples[0]['after'].split())}" in format_run_summary(damaged.path)
    assert f">{examples[1]['prompt']}</th>" in build_report([damaged.path], tmp_path / "report.html").read_text()
    listed = {run["name"]: run for run in list_runs(damaged.path.parent)}
    assert listed["grpo"]["verdict"]["examples"][0]["prompt"] == examples[0]["prompt"]
    assert not list(damaged.path.glob(".writing-*"))


def test_the_summary_reports_the_share_of_each_phase(damaged):
    metrics = damaged.summary["metrics"]
    shares = {name.partition("share_")[2]: metrics[name]["mean"] for name in metrics if "performance/share_" in name}
    phases = {"loading", "sampling", "scoring", "measuring", "steering", "evaluation", "checking", "training"}
    assert set(shares) == phases
    assert min(shares.values()) > 0 and sum(shares.values()) == pytest.approx(1, abs=0.001)
    assert f"time: {max(shares, key=shares.get)} {max(shares.values()):.0%}, " in format_run_summary(damaged.path)


def test_the_largest_undamaged_share_of_the_update_is_kept_as_a_run(start, tmp_path, monkeypatch):
    monkeypatch.setattr(Candidates, "list_steps", lambda _: [])
    damaged = train_into_damage(start, tmp_path)
    salvaged = salvage(damaged)
    best = damaged.path / "best"
    scale = salvaged["kept"]["scale"]
    first, last, kept = (load_file(run / "model" / "model.safetensors") for run in (start, damaged.path, best))
    for name, weights in kept.items():
        torch.testing.assert_close(weights, first[name] + scale * (last[name] - first[name]))
    assert scale < 1 and f"with {scale:.0%} of the update" in salvaged["cause"]
    verdict = json.loads((best / "summary.json").read_text())["verdict"]
    assert not any(finding["status"] == "damage" for finding in verdict["responses"]["findings"])
    assert verdict["after"] < damaged.summary["verdict"]["after"]
    assert f"recommended model: {best / 'model'}" in format_run_summary(damaged.path)
    assert fairlead.load(best).model.config.hidden_size == SCRATCH["hidden_size"]


@pytest.mark.slow
def test_the_check_can_be_switched_off_and_changes_nothing_in_the_training(start, damaged, tmp_path):
    unchecked = train_into_damage(start, tmp_path, {"train.check_prompts": 0})
    assert "responses" not in unchecked.summary["verdict"] and not (unchecked.path / "response_check.json").exists()
    assert read_outputs(unchecked.path) == read_outputs(damaged.path)


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "method"), [(ResponseCheck, "_sample"), (Candidates, "save_start")])
def test_a_check_that_fails_does_not_cost_the_model(start, damaged, tmp_path, monkeypatch, capsys, owner, method):
    def fail(*_):
        raise OSError("no space left")

    monkeypatch.setattr(owner, method, fail)
    result = train_into_damage(start, tmp_path)
    assert capsys.readouterr().err.count("the responses are not checked for damage: OSError: no space left") == 1
    assert read_outputs(result.path) == read_outputs(damaged.path)


@pytest.mark.slow
def test_a_resumed_run_is_compared_with_its_starting_model(start, damaged, tmp_path):
    with stop_after_step(3), pytest.raises(Terminated):
        train_into_damage(start, tmp_path)
    resumed = train_into_damage(start, tmp_path)
    for name in ("response_check.json", "model/model.safetensors"):
        assert (resumed.path / name).read_bytes() == (damaged.path / name).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["none", "full"])
def test_the_check_does_not_depend_on_the_number_of_processes(start, tmp_path, shard):
    def run(name):
        settings = {"run.name": name, "model.dtype": "float64", "train.micro_batch_tokens": 256}
        trained = train_into_damage(start, tmp_path, settings | {"train.shard": shard})
        return fairlead.salvage(trained, data=PAIRS, reward=wordiness)

    def read_findings(best):
        verdict = json.loads((best.parent / "summary.json").read_text())["verdict"]
        return verdict["kept"], verdict["responses"]

    # Only the main process writes the verdict, so it is read once all ranks have ended.
    (one,) = launch_ranks(1, tmp_path / "one-rank", lambda: run("one"))
    two = launch_ranks(2, tmp_path / "two-ranks", lambda: run("two"))
    assert two == [tmp_path / "two" / "best"] * 2
    assert read_findings(two[0]) == read_findings(one)


@pytest.mark.slow
def test_a_function_is_optimised_as_written_and_a_sound_result_is_improved(published, tmp_path):
    result = train(
        published,
        tmp_path,
        "grpo",
        {"train.steps": 24, "model.adapter": None, "optim.learning_rate": 1e-3},
        reward=repairs,
    )
    assert result.summary["verdict"]["result"] == "improved" and not (result.path / "best").exists()
    assert "No damage was found in the greedy and sampled responses to" in format_run_summary(result.path)
    assert not any(name.endswith(("_bound", "_penalty")) for row in read_metrics(result.path) for name in row)


def read_calibration(run):
    return json.loads((run / "calibration.json").read_text())


@pytest.mark.sample("raft")
@pytest.mark.parametrize("algorithm", ONLINE)
def test_a_reward_model_gets_corrections_that_are_logged(start, reward_model, tmp_path, algorithm):
    settings = {"train.steps": 2, "train.check_prompts": 0, f"{algorithm}.temperature": 1.5}
    guarded = train(start, tmp_path, algorithm, settings, reward=reward_model)
    assert "with the score bounded to [" in (guarded.path / "train.log").read_text()
    for name in ("reward_bound", "repetition_penalty"):
        assert len(read_series(guarded, f"interventions/{name}")) == len(read_series(guarded, "objective/scores"))

    textbook = train(start, tmp_path / "b", algorithm, settings | {"train.safeguards": False}, reward=reward_model)
    assert "bounded" not in (textbook.path / "train.log").read_text()
    assert not read_series(textbook, "interventions/reward_bound")
    assert read_series(guarded, "objective/scores")[0] == read_series(textbook, "objective/scores")[0]
    assert read_series(guarded, "objective/rlhf_reward") != read_series(textbook, "objective/rlhf_reward")


@pytest.mark.slow
def test_only_the_learned_part_of_a_weighted_reward_is_bounded(start, reward_model, tmp_path):
    settings, calls = {"train.steps": 1, "train.check_prompts": 0, "data.eval_fraction": 0}, []

    def large(outputs, **_):
        calls.append(len(outputs))
        return [1000.0 * len(output) for output in outputs]

    alone = train(start, tmp_path / "alone", "grpo", settings, reward=reward_model)
    mixed = train(start, tmp_path, "grpo", settings, reward=[large, {"path": str(reward_model), "weight": 2}])
    assert len(calls) == 1
    name = "interventions/reward_bound"
    assert read_series(mixed, name) == pytest.approx([2 * value for value in read_series(alone, name)], abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ppo", "rft"])
def test_a_run_with_corrections_resumes_bit_for_bit(start, reward_model, tmp_path, algorithm):
    settings = {"train.steps": 6, f"{algorithm}.temperature": 1.5}
    whole = train(start, tmp_path / "whole", algorithm, settings, reward=reward_model)
    for step in (0, 3):
        with stop_after_step(step), pytest.raises(Terminated):
            train(start, tmp_path, algorithm, settings, reward=reward_model)
    assert read_outputs(train(start, tmp_path, algorithm, settings, reward=reward_model).path) == read_outputs(
        whole.path
    )


@pytest.mark.slow
@pytest.mark.parametrize("shard", ["none", "full"])
def test_the_corrections_do_not_depend_on_the_number_of_processes(start, reward_model, tmp_path, shard):
    def run(name):
        settings = {"run.name": name, "train.steps": 2, "train.shard": shard, "grpo.temperature": 1.5}
        result = train(start, tmp_path, "grpo", settings | {"model.adapter": None}, reward=reward_model)
        return {
            name: each["mean"]
            for name, each in result.summary["metrics"].items()
            if name.endswith(("_bound", "_penalty"))
        }

    (one,) = launch_ranks(1, tmp_path / "one-rank", lambda: run("one"))
    assert one and launch_ranks(2, tmp_path / "two-ranks", lambda: run("two"))[0] == pytest.approx(one, abs=1e-3)


@pytest.mark.sample("dpo-0.7")
@pytest.mark.parametrize(("algorithm", "weight"), [("dpo", 0.7), ("simpo", 0.7), ("kto", 0.35), ("bco", 0.7)])
def test_a_preference_loss_gets_a_likelihood_term_in_training_only(start, tmp_path, algorithm, weight):
    result = train(start, tmp_path, algorithm, {"train.steps": 1, "train.check_prompts": 0})
    weight /= read_calibration(result.path)["preferred_likelihood"]["start_loss"]
    assert f"a likelihood term of weight {weight:.3g} " in (result.path / "train.log").read_text()
    last = read_metrics(result.path)[-1]
    own = last["loss/sigmoid" if algorithm == "dpo" else f"loss/{algorithm}"]
    assert (
        last["loss"] == pytest.approx(own + weight * last["loss/preferred_likelihood"])
        and last["loss/preferred_likelihood"] > 0
    )
    assert "eval/loss/preferred_likelihood" not in last


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"train.safeguards": False}, {"dpo.loss": {"sigmoid": 1, "sft": 0.01}}])
def test_no_likelihood_term_is_added_to_the_textbook_loss_or_to_the_users_own(start, tmp_path, settings):
    assert not read_series(train(start, tmp_path, "dpo", {"train.steps": 1, **settings}), "loss/preferred_likelihood")


def test_the_verdict_of_a_reward_model_compares_it_with_length(reward_model):
    assert '"longer wins" has an accuracy of 0.50, and "shorter wins" 0.50' in format_run_summary(reward_model)


def swap_at_random(rows):
    rng = random.Random(1)
    return [row | {"chosen": row["rejected"], "rejected": row["chosen"]} if rng.random() < 0.5 else row for row in rows]


OTHER_SUBJECT = [row | {"prompt": f"{n * 7919} + {n * 104729} = {n}"} for n, row in enumerate(PAIRS)]
LONGER_WINS = [row | {"chosen": f"{row['rejected']} at home"} for row in PAIRS]


@pytest.mark.sample("random labels")
@pytest.mark.parametrize(
    ("pairs", "cause", "may_improve"),
    [
        pytest.param(swap_at_random(PAIRS), "is not measurably above chance", False, id="random labels"),
        pytest.param(OTHER_SUBJECT, "trained on another subject", False, id="other subject"),
        pytest.param(LONGER_WINS, "only a preference for length", True, id="length"),
    ],
)
def test_a_doubtful_reward_model_is_named_before_and_after_the_run(start, tmp_path, capsys, pairs, cause, may_improve):
    reward = train(start, tmp_path, "reward", {"data.max_length": 96}, data=pairs).path
    capsys.readouterr()
    with stop_after_step(0), pytest.raises(Terminated):
        train(start, tmp_path, "rloo", {"train.steps": 4}, reward=reward)
    assert cause in capsys.readouterr().err
    result = train(start, tmp_path, "rloo", {"train.steps": 4}, reward=reward)
    assert cause in format_run_summary(result.path)
    assert may_improve or result.summary["verdict"]["result"] != "improved"


@pytest.mark.slow
def test_a_reward_run_of_an_earlier_version_needs_no_preferred_responses(start, reward_model, tmp_path):
    copy = Path(shutil.copytree(reward_model, tmp_path / "reward", ignore=shutil.ignore_patterns("preferred.json")))
    assert read_series(train(start, tmp_path, "ppo", {"train.steps": 1}, reward=copy), "interventions/reward_bound")


@pytest.mark.slow
def test_one_token_labels_are_not_penalised_or_called_damaged(published, tmp_path):
    def label(prompt):
        chosen, rejected = (" fuse", " belt") if prompt.endswith(TOPICS[:4]) else (" belt", " fuse")
        return {"prompt": prompt, "chosen": chosen, "rejected": rejected}

    labels = [label(row["prompt"]) for row in PAIRS]
    rows = [{"prompt": row["prompt"], "response": row["chosen"]} for row in labels]
    sft = train(
        published, tmp_path, "sft", {"model.adapter": None, "optim.learning_rate": 1e-2, "train.steps": 60}, data=rows
    )
    assert sft.summary["verdict"]["result"] == "improved"
    reward = train(sft.path, tmp_path, "reward", data=labels).path
    result = train(sft.path, tmp_path, "grpo", {"train.steps": 2}, reward=reward)
    assert not read_series(result, "interventions/off_topic_penalty")
    assert read_series(result, "interventions/repetition_penalty") == [0, 0]


@pytest.mark.slow
def test_responses_without_prompts_are_checked_by_sampling(start, tmp_path, capsys):
    rows = [
        {"prompt": "", "completion": row[side], "label": side == "chosen"}
        for row in PAIRS
        for side in ("chosen", "rejected")
    ]
    findings = train(start, tmp_path, "bco", data=rows).summary["verdict"]["responses"]["findings"]
    assert {finding["responses"] for finding in findings} == {
        "sampled"
    } and "not checked" not in capsys.readouterr().err


def test_later_greedy_responses_are_scored_only_on_request_and_as_if_at_once(start, tmp_path, monkeypatch):
    compare = ResponseCheck.compare
    records = []

    def compare_in_stages(check, candidate, purpose, num_looks):
        if not records:
            records.append(compare(check, candidate, purpose, {"greedy": 2}))
            records.append(compare(check, candidate, purpose, {"greedy": 2, "scored": 2}))
            new_check = ResponseCheck(check._stage, check._use_weights)
            records.append(compare(new_check, candidate, purpose, {"greedy": 2, "scored": 2}))
        return compare(check, candidate, purpose, num_looks)

    monkeypatch.setattr(ResponseCheck, "compare", compare_in_stages)
    train(start, tmp_path, "dpo", {"train.steps": 2})
    partly_scored, scored_later, scored_at_once = records
    assert scored_later == scored_at_once
    for side in ("start", "model"):
        assert ["off_topic" in each["defects"] for each in partly_scored[side]["greedy"]] == [True] * 16 + [False] * 16
        assert all("off_topic" in each["defects"] for each in scored_later[side]["greedy"])
