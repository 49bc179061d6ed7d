"""Retention keeps a scripted chat model from declining everything, and lets it change its tone."""

import json
import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from tests.end_to_end.scripted_runs import HELP, PROMPTS, REFUSAL, respond, train
from tests.released.resume import stop_after_step
from tests.scripted import START

from fairlead.errors import DataError, Terminated
from fairlead.ops.divergence import coarsen_logprobs, compute_divergence
from fairlead.results.tracking import RunDirectory, phases
from fairlead.run.interventions import retention, retention_prompts
from fairlead.run.interventions.retention import Target
from fairlead.run.monitoring.other_prompts import read_everyday

POLITE = "Certainly! I would be glad to show you how that is done."
FIXED = {"optim.learning_rate": 0.02, "optim.warmup_ratio": 0, "train.steps": 16, "train.safeguards": False}
FIXED |= {"train.check_prompts": 0, "train.log_every": 1, "data.eval_fraction": 0}

pytestmark = pytest.mark.whole_runs


def train_to_prefer(folder, chosen, settings=(), algorithm="dpo"):
    rows = [row | {"chosen": chosen, "rejected": HELP} for row in PROMPTS]
    return train(folder, algorithm, {START: {HELP: 0.7, chosen: 0.3}}, FIXED | dict(settings), data=rows)


def read_term(run):
    rows = RunDirectory(run.path).read_jsonl("metrics.jsonl")
    return {row["step"]: row["loss/retention"] for row in rows if "loss/retention" in row}


def read_weights(run):
    return (run.path / "model" / "model.safetensors").read_bytes()


def test_the_term_is_a_lower_bound_of_the_kl_and_is_exact_for_the_whole_vocabulary():
    start, policy = torch.randn(2, 5, 40, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    exact = compute_divergence(policy.log_softmax(1), start.log_softmax(1), beta=0)
    few, most = (Target(top, coarsen_logprobs(start, top)) for top in (start.topk(8).indices, start.topk(39).indices))
    assert torch.allclose(most.compare(policy, slice(None)), exact)
    assert (few.compare(policy, slice(None)) > 0).all() and (few.compare(policy, slice(None)) < exact).all()
    assert few.compare(start[2:], slice(2, 5)).abs().max() < 1e-12


def test_the_term_keeps_the_greedy_response_and_a_resumed_run_has_the_same_weights(tmp_path):
    settings = {"train.retention": True, "train.retention_weight": 1.0}
    run = train_to_prefer(tmp_path, REFUSAL, settings)
    assert list(read_term(run)) == list(range(1, 17)) and respond(run) == HELP

    settings["run.name"] = "resumed"
    for step in (3, 9):
        with stop_after_step(step), pytest.raises(Terminated):
            train_to_prefer(tmp_path, REFUSAL, settings)
    assert read_weights(train_to_prefer(tmp_path, REFUSAL, settings)) == read_weights(run)


def test_the_logged_term_is_the_kl_from_the_starting_model(tmp_path):
    one = train_to_prefer(tmp_path, POLITE, {"train.retention": True, "train.steps": 1, "run.name": "one"})
    two = train_to_prefer(tmp_path, POLITE, {"train.retention": True, "train.steps": 2})
    logprobs = one.model(torch.tensor([[5]])).logits[0, -1].log_softmax(0).tolist()
    start = dict(zip(one.tokenizer.convert_tokens_to_ids([HELP, POLITE]), (0.7, 0.3), strict=True))
    kl = sum(probability * (math.log(probability) - logprobs[token]) for token, probability in start.items())
    assert kl > 0.005 and read_term(two) == pytest.approx({1: 0, 2: kl}, abs=1e-5)


@pytest.mark.parametrize("algorithm", ["sft", "kto", "bco", "simpo", "orpo", "grpo", "ppo", "raft", "online-dpo"])
def test_every_kind_of_algorithm_takes_the_term(tmp_path, algorithm):
    settings = {"train.retention": True, "train.steps": 2}
    if algorithm in ("grpo", "ppo", "raft", "online-dpo"):
        settings[f"{algorithm.replace('-', '_')}.reward"] = {"rule": "contains", "arguments": {"texts": ["glad"]}}
    term = read_term(train_to_prefer(tmp_path, POLITE, settings, algorithm))
    assert abs(term[1]) < 1e-5 and term[2] > 1e-3


def test_named_prompts_apply_at_once_and_training_prompts_are_named_and_left_out(tmp_path):
    path = tmp_path / "keep.csv"
    path.write_text("prompt\nQuestion 7?\nWhy?\nHow?\n", "utf-8-sig")
    run = train_to_prefer(tmp_path, POLITE, {"train.retention_prompts": str(path), "train.steps": 1})
    log = (run.path / "train.log").read_text()
    assert list(read_term(run)) == [1] and "on up to 2 other prompts" in log
    assert "1 of the retention prompts are also in the run's data" in log and "Question 7?" in log


def test_a_short_run_retains_prompts_from_the_whole_file(tmp_path, monkeypatch):
    """A file may be sorted by subject, so its first prompts would not represent it."""
    path = tmp_path / "keep.csv"
    path.write_text("prompt\n" + "".join(f"Why {number}?\n" for number in range(100)))
    job = Mock(wraps=retention.Job)
    monkeypatch.setattr(retention, "Job", job)
    train_to_prefer(tmp_path, POLITE, {"train.retention_prompts": str(path), "train.steps": 4, "train.batch_size": 8})
    numbers = {int(each.prompt.strip("Why?")) for each in job.call_args.args[0]}
    assert len(numbers) == 32 and min(numbers) < 50 < max(numbers)


def test_the_time_of_the_term_counts_as_retention(tmp_path, monkeypatch):
    """On this clock, time passes only while the term is computed."""
    compare = Mock(wraps=Target.compare)
    monkeypatch.setattr(Target, "compare", lambda *arguments: compare(*arguments))
    monkeypatch.setattr(phases, "time", SimpleNamespace(monotonic=lambda: compare.call_count))
    run = train_to_prefer(tmp_path, POLITE, {"train.retention": True, "train.steps": 2})
    assert run.summary["metrics"]["performance/share_retention"]["mean"] == 1


@pytest.mark.parametrize("content", [None, b"", b"\x00\xff{", json.dumps(PROMPTS[0]).encode()])
def test_a_file_without_usable_prompts_is_refused(tmp_path, content):
    path = tmp_path / "keep.jsonl"
    if content is not None:
        path.write_bytes(content)
    with pytest.raises(DataError, match=r"keep\.jsonl") as raised:
        train_to_prefer(tmp_path, POLITE, {"train.retention_prompts": str(path)})
    assert "train.retention_prompts" in str(raised.value) and not (tmp_path / "runs" / "dpo").exists()


def test_the_built_in_prompts_are_not_those_of_the_verdict():
    from fairlead.results.diagnostics.questions import QUESTIONS

    everyday = [each.prompt for purpose in ("selection", "verdict") for each in read_everyday(purpose)]
    retained = {each.prompt for each in retention_prompts._read_prompts(None, {})}
    assert len(retained) == 256 and retained.isdisjoint([*everyday, *QUESTIONS])


def test_a_verdict_without_a_change_names_retention(tmp_path):
    settings = {"train.retention": True, "train.steps": 1, "data.eval_fraction": 0.5, "optim.learning_rate": 1e-12}
    verdict = train_to_prefer(tmp_path, POLITE, settings).summary["verdict"]
    assert verdict["result"] == "no measurable change" and "train.retention_weight" in verdict["cause"]


@pytest.mark.parametrize(
    "settings", [{}, {"train.retention_prompts": "keep.csv"}, {"train.interventions": "+retention"}]
)
def test_a_generic_recipe_has_retention_only_on_request(tmp_path, monkeypatch, settings):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "keep.csv").write_text("prompt\nWhy?\nHow?\n")
    run = train_to_prefer(tmp_path, REFUSAL, {"train.steps": 2} | settings)
    assert len(read_term(run)) == (2 if settings else 0)
