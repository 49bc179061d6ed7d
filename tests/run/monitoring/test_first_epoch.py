"""Real runs report what their first epoch showed, and list the labels that were planted wrong."""

import json
import random
from statistics import fmean

import pytest
from tests.end_to_end.rows import SCRATCH
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step

import fairlead
from fairlead.errors import Terminated
from fairlead.results.diagnostics.learning import read_learning
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import RunDirectory


def write_pairs(count, accuracy, seed=0, good="yes"):
    rng = random.Random(seed)
    orders = ((good, "no") if rng.random() < accuracy else ("no", good) for _ in range(count))
    return [{"prompt": f"q{n}", "chosen": first, "rejected": second} for n, (first, second) in enumerate(orders)]


def train(algorithm, rows, folder, **settings):
    settings = {"model.path": None, "model.scratch": SCRATCH} | settings
    settings |= {"model.adapter": None, "run.directory": str(folder)}
    settings |= {"data.max_length": 32, "data.template": "plain", "tracking.console": False, "train.num_samples": 0}
    return fairlead.train(algorithm, {"train.batch_size": 32, "train.check_prompts": 0} | settings, data=rows)


@pytest.mark.sample("reward")
@pytest.mark.parametrize("algorithm", ["reward", "dpo", "kto"])
def test_the_wrong_labels_of_a_learned_preference_are_listed(algorithm, tmp_path):
    pairs = write_pairs(300, 0.9, good="yes please")
    run = train(algorithm, pairs, tmp_path, **{"optim.learning_rate": 3e-3, "train.epochs": 2})
    verdict = run.summary["verdict"]
    assert verdict["learning"]["estimate"]["mean"] == pytest.approx(0.9, abs=0.08)
    baseline = verdict["learning"]["length_baseline"]
    assert (baseline["rule"], baseline["accuracy"]["mean"]) == ("longer wins", pytest.approx(0.9, abs=0.08))
    assert "so it learned the preference" in format_verdict(verdict)
    assert len((run.path / "first_epoch.jsonl").read_text().splitlines()) == run.summary["steps"] / 2

    disputed = list(map(json.loads, (run.path / "disputed_labels.jsonl").read_text().splitlines()))[:10]
    assert len(disputed) == 10
    for row in disputed:
        assert row["label"] == (row["response"] == "no") if algorithm == "kto" else row["chosen"] == "no"


def test_prompts_that_the_starting_model_was_trained_on_are_not_new(tmp_path):
    pairs = write_pairs(400, 1.0)
    rows = [{"prompt": pair["prompt"], "response": pair["chosen"]} for pair in pairs[:200]]
    settings = {"data.eval_fraction": 0, "train.epochs": 1}
    sft = train("sft", rows, tmp_path, **settings)
    settings |= {"model.path": str(sft.path), "model.scratch": None}

    mixed = train("reward", pairs, tmp_path / "mixed", **settings)
    assert read_learning(RunDirectory(mixed.path)).estimate.n == 100  # The later half of the 200 new prompts.
    same = train("reward", pairs[:200], tmp_path / "same", **settings)
    assert read_learning(RunDirectory(same.path)) is None


@pytest.mark.slow
def test_the_evidence_is_the_same_after_a_resume_on_two_ranks(tmp_path):
    def start(name):
        return train("reward", write_pairs(300, 0.9), tmp_path / name, threads=1).summary["verdict"]["learning"]

    with stop_after_step(3), pytest.raises(Terminated):
        start("resumed")
    assert launch_ranks(2, tmp_path / "forks", lambda: start("resumed")) == [start("whole")] * 2


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("accuracy", "low", "high"), [(0.57, 0.9, 1.0), (0.5, 0.0, 0.05)])
def test_real_runs_on_3000_pairs_meet_the_simulated_rates(accuracy, low, high, tmp_path):
    runs = [train("reward", write_pairs(3000, accuracy, seed), tmp_path / str(seed), seed=seed) for seed in range(20)]
    verdicts = [run.summary["verdict"] for run in runs]
    share = fmean(verdict["learning"]["is_learned"] for verdict in verdicts)
    print(f"detected in {share:.0%}, and on held-out rows in {fmean(v['result'] == 'improved' for v in verdicts):.0%}")
    assert low <= share <= high
