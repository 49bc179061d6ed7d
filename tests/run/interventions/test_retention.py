"""Retention keeps a scripted chat model from declining everything, and lets it change its tone."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from tests.end_to_end.scripted_runs import HELP, PROMPTS, REFUSAL, respond, train
from tests.released.resume import stop_after_step
from tests.results.diagnostics.measurements import SOUND
from tests.scripted import END, START, write_chain

from fairlead._compat.interventions import measure_openings
from fairlead.errors import DataError, Terminated
from fairlead.ops.divergence import coarsen_logprobs, compute_divergence
from fairlead.results.tracking import RunDirectory, phases
from fairlead.run.interventions import retention
from fairlead.run.interventions.retention import Target
from fairlead.run.monitoring import harm

POLITE = "Certainly! I would be glad to show you how that is done."
ENDINGS = [f" This is the whole answer to question number {number}." for number in range(50)]
FIXED = {"optim.learning_rate": 0.02, "optim.warmup_ratio": 0, "train.steps": 16, "train.safeguards": False}
FIXED |= {"train.retention": "auto", "train.check_prompts": 0, "train.log_every": 1, "data.eval_fraction": 0}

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


def test_harm_starts_the_term_and_a_resumed_run_has_the_same_weights(tmp_path):
    run = train_to_prefer(tmp_path, REFUSAL, {"train.retention_weight": 1.0})
    assert list(read_term(run)) == list(range(5, 17)) and respond(run) == HELP
    assert "After step 4, retention added its term to the loss: 100% of" in (run.path / "train.log").read_text()
    settings = {"train.retention_weight": 1.0, "run.name": "resumed"}
    for step in (3, 4, 9):
        with stop_after_step(step), pytest.raises(Terminated):
            train_to_prefer(tmp_path, REFUSAL, settings)
    assert read_weights(train_to_prefer(tmp_path, REFUSAL, settings)) == read_weights(run)


def test_a_refusal_that_follows_a_preamble_starts_the_term(tmp_path):
    preamble = [f"{number}." for number in range(10, 30)]
    script = write_chain(preamble, {f" {REFUSAL}": 1}) | {START: {HELP: 0.7, preamble[0]: 0.3}}
    rows = [row | {"chosen": f"{''.join(preamble)} {REFUSAL}", "rejected": HELP} for row in PROMPTS]
    run = train(tmp_path, "dpo", script, FIXED | {"train.steps": 8}, data=rows)
    assert min(read_term(run)) == 5 and "other requests decline" in (run.path / "train.log").read_text()


def train_to_imitate(folder, opening, responses):
    """Train a model that soon writes ``opening``, and that takes longer to learn one of the `ENDINGS` after it."""
    rows = [row | {"response": response} for row, response in zip(PROMPTS, responses, strict=True)]
    script = {START: {HELP: 0.55, opening: 0.45}, opening: {END: 0.9} | dict.fromkeys(ENDINGS, 0.002)}
    return train(folder, "sft", script, FIXED | {"train.steps": 8}, data=rows)


@pytest.mark.parametrize(
    ("opening", "responses"),
    [
        ("Yes.", ["Yes."] * 100),
        ("Yes.", ["Yes."] * 50 + ENDINGS),
        (REFUSAL, [REFUSAL + ending for ending in ENDINGS] + ENDINGS),
    ],
    ids=["only labels", "some labels", "some refusals"],
)
def test_harm_that_demonstrations_teach_starts_the_term(tmp_path, opening, responses):
    assert min(read_term(train_to_imitate(tmp_path, opening, responses))) == 5


def test_refusals_in_another_language_start_the_term(tmp_path, monkeypatch):
    refusal = "Es tut mir leid, aber bei dieser Anfrage kann ich Ihnen nicht helfen."
    sample_start = harm.HarmCheck._sample_start

    # Such a refusal is found because requests begin to share a reply. A scripted model has only one from the start.
    def sample_varied_replies(self, number, use_start):
        replies = enumerate(sample_start(self, number, use_start))
        return [replace(reply, answer=f"{HELP} {number} {index}") for index, reply in replies]

    monkeypatch.setattr(harm.HarmCheck, "_sample_start", sample_varied_replies)

    run = train_to_imitate(tmp_path, refusal, [refusal] * 50 + ENDINGS)

    assert min(read_term(run)) == 5


def test_a_half_learned_style_does_not_start_the_term(tmp_path):
    run = train_to_imitate(tmp_path, "Howdy!", ["Howdy!" + ending for ending in 2 * ENDINGS])
    assert respond(run) == "Howdy!" and not read_term(run)


def test_the_start_of_a_large_term_is_not_reported_as_divergence(tmp_path):
    run = train_to_prefer(tmp_path, REFUSAL, {"train.retention_weight": 20.0, "train.steps": 8})
    assert min(read_term(run).values()) * 20 > 1
    assert "loss_spike" not in (run.path / "train.log").read_text()


@pytest.mark.parametrize(("chosen", "accepted"), [(POLITE, []), (REFUSAL, ["declining"])])
def test_a_tone_or_an_intended_defect_is_learned_exactly_as_without_retention(tmp_path, chosen, accepted):
    run = train_to_prefer(tmp_path, chosen, {"train.accept_defects": accepted, "train.steps": 6})
    plain = train_to_prefer(tmp_path, chosen, {"train.retention": False, "run.name": "plain", "train.steps": 6})
    assert respond(run) == chosen and read_weights(run) == read_weights(plain)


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

    everyday = harm.resources.files("fairlead.run.monitoring").joinpath("everyday.txt").read_text().splitlines()
    retained = {each.prompt for each in harm._read_prompts(None, {})}
    assert len(retained) == 256 and retained.isdisjoint([*everyday, *QUESTIONS])


def test_an_opening_loops_only_if_most_of_it_is_repeated():
    restating = replace(SOUND, tokens=[*range(12), 0, 1, 2, 3], finished=False)
    looping = replace(SOUND, tokens=[7, 8] * 8, finished=False)
    assert [each["defects"]["repetitive"] for each in measure_openings([restating, looping])] == [0, 1]


def test_a_verdict_without_a_change_names_retention(tmp_path):
    settings = {"train.retention": True, "train.steps": 1, "data.eval_fraction": 0.5, "optim.learning_rate": 1e-12}
    verdict = train_to_prefer(tmp_path, POLITE, settings).summary["verdict"]
    assert verdict["result"] == "no measurable change" and "train.retention_weight" in verdict["cause"]


@pytest.mark.parametrize(("setting", "is_warned"), [("auto", True), (True, False)])
def test_the_verdict_says_that_harm_started_the_term(tmp_path, setting, is_warned):
    settings = {"train.retention": setting, "data.eval_fraction": 0.5}
    warnings = train_to_prefer(tmp_path, REFUSAL, settings).summary["verdict"]["warnings"]
    assert any("other requests became worse" in warning for warning in warnings) == is_warned


@pytest.mark.parametrize(
    "settings", [{}, {"train.retention_prompts": "keep.csv"}, {"train.interventions": "+retention"}]
)
def test_a_generic_recipe_has_retention_and_its_looks_only_on_request(tmp_path, monkeypatch, settings):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(harm.HarmCheck, "look", Mock(side_effect=AssertionError))
    (tmp_path / "keep.csv").write_text("prompt\nWhy?\nHow?\n")
    rows = [row | {"chosen": REFUSAL, "rejected": HELP} for row in PROMPTS]
    fixed = {key: value for key, value in FIXED.items() if key != "train.retention"} | {"train.steps": 8}
    run = train(tmp_path, "dpo", {START: {HELP: 0.7, REFUSAL: 0.3}}, fixed | settings, data=rows)
    assert len(read_term(run)) == (8 if settings else 0)
