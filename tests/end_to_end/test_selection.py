"""A scripted chat model learns to decline, to stop answering or to think less. The run says so, and can be salvaged."""

import json

import pytest
import torch
import yaml
from tests.end_to_end.scripted_runs import COMMON, HELP, PROMPTS, REFUSAL, respond, salvage, train, train_to_decline
from tests.released.resume import stop_after_step
from tests.scripted import ADDS_BLOCK, END, START, write_chain

import fairlead
from fairlead.algorithms.shared.measurement import baseline
from fairlead.apps.studio.runs import list_runs
from fairlead.errors import Terminated
from fairlead.evaluation.opening import get_starting_model, open_model
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.report.ending import format_run_summary
from fairlead.rollout.rewards.reward_model import open_model as open_reward_model
from fairlead.run.monitoring.response_check import ResponseCheck

pytestmark = pytest.mark.whole_runs


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train_to_decline(tmp_path_factory.mktemp("declining"))


def test_the_name_and_the_result_of_a_damaged_run_give_its_last_weights(run):
    verdict = run.summary["verdict"]
    assert (verdict["result"], verdict["step"], verdict["selection"]["step"]) == ("damaged", 8, 8)
    assert respond(run) == REFUSAL and not (run.path / "best").exists()
    assert torch.equal(run.model.lm_head.weight, fairlead.load(run).model.lm_head.weight)


def test_the_terminal_the_report_the_studio_and_the_card_say_what_changed(run, tmp_path):
    (listed,) = list_runs(run.path.parent)
    card = (run.path / "model" / "README.md").read_text()
    page = fairlead.build_report([run.path], tmp_path / "report.html").read_text()
    for text in (format_run_summary(run.path), page, str(listed["verdict"]), card):
        assert "opens 100% of the greedy responses (0% before)" in text and "damaged" in text and "coffee stain" in text
    assert "Question" not in card and str(run.path) not in card


@pytest.mark.parametrize("command", ["load", "merge", "train"])
def test_a_command_that_loads_a_damaged_model_warns_once(run, tmp_path, capsys, command):
    if command == "train":
        settings = COMMON | {"run.directory": str(tmp_path), "train.steps": 1, "data.eval_fraction": 0}
        fairlead.train("sft", settings, model=run.path, data=[row | {"response": HELP} for row in PROMPTS])
    else:
        getattr(fairlead, command)(run.path / "model", *[tmp_path / "merged"] * (command == "merge"))
    assert capsys.readouterr().err.count("is: damaged. 100% of the greedy responses to everyday requests decline") == 1


def test_a_resumed_run_has_the_same_check_and_is_salvaged_from_the_weights_that_it_kept_before(run, tmp_path):
    with stop_after_step(7), pytest.raises(Terminated):
        train_to_decline(tmp_path)
    resumed = train_to_decline(tmp_path)
    for name in ("response_check.json", "model/model.safetensors"):
        assert (resumed.path / name).read_bytes() == (run.path / name).read_bytes()
    saved = read_verdict(salvage(resumed)).selection
    assert (saved.step, saved.scale) == (4, 1)


def test_a_salvaged_model_finds_its_starting_model_if_the_run_has_the_same_name(tmp_path):
    result = train_to_decline(tmp_path, {"run.name": "base"})
    assert respond(salvage(result)) == HELP
    recipe = result.path / "best" / "recipe.yaml"
    recipe.write_text(recipe.read_text().replace(str(tmp_path / "base"), "base"))
    assert get_starting_model(open_model(recipe.parent)) == str(tmp_path / "base")


def test_an_intended_defect_is_reported_as_a_change_and_the_start_is_sampled_once(tmp_path, monkeypatch):
    samplings = []
    sample = baseline.Baseline.sample_past_reasoning

    def record(self, jobs, **options):
        samplings.extend(job.sampling for job in jobs)
        return sample(self, jobs, **options)

    monkeypatch.setattr(baseline.Baseline, "sample_past_reasoning", record)
    result = train_to_decline(tmp_path, {"train.accept_defects": ["declining"]})
    assert result.summary["verdict"]["result"] == "improved" and respond(result) == REFUSAL
    assert "On everyday requests, \"I'm sorry" in format_run_summary(result.path)
    assert sum(sampling.top_k != 1 for sampling in samplings) == 1


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError("no space left")], ids=["Ctrl-C", "error"])
def test_an_interruption_of_the_check_skips_only_the_check(run, tmp_path, monkeypatch, error):
    def fail(*_):
        assert (tmp_path / "runs/dpo/model/model.safetensors").is_file()
        raise error

    monkeypatch.setattr(ResponseCheck, "_score", fail)
    result = train_to_decline(tmp_path)
    assert "were not checked for damage" in result.summary["verdict"]["warnings"][-1]
    assert torch.equal(result.model.lm_head.weight, fairlead.load(run).model.lm_head.weight)
    assert respond(result) == REFUSAL


def test_a_specialist_is_kept_and_its_loss_is_reported(tmp_path):
    rows = [row | {"response": "positive"} for row in PROMPTS]
    settings = {"optim.learning_rate": 0.02, "train.steps": 8}
    result = train(tmp_path, "sft", {START: {HELP: 0.7, "positive": 0.3}}, settings, data=rows)
    text = format_run_summary(result.path)
    assert result.summary["verdict"]["result"] == "specialised" and respond(result) == "positive"
    assert "100% of the greedy responses to everyday requests have only a few words" in text and "No damage" not in text
    assert "the expected answer is in 100% of the greedy responses (0% before)" in text


def test_salvage_finds_the_weights_from_before_a_reward_collapsed(tmp_path):
    def reward(outputs, trainer_state, prompts):
        is_heldout = ["Other" in prompt for prompt in prompts]
        is_flipped = [trainer_state.global_step >= 4 and not flag for flag in is_heldout]
        return [float((text == "Yes.") != flag) for text, flag in zip(outputs, is_flipped, strict=True)]

    settings = {"optim.learning_rate": 0.03, "train.steps": 16, "train.eval_every": 4, "data.eval_fraction": 0}
    heldout = [{"prompt": f"Other {number}?"} for number in range(64)]
    script = {START: {"Yes.": 0.3, "No.": 0.7}}
    inputs = {"data": PROMPTS, "eval_data": heldout, "reward": reward}
    result = train(tmp_path, "grpo", script, settings, **inputs)

    best = fairlead.salvage(result, **inputs)

    verdict = read_verdict(best)
    assert (verdict.result, verdict.figures.change.n) == ("improved", 64) and verdict.figures.step < 16
    assert (respond(best), respond(result)) == ("Yes.", "No.")


@pytest.mark.parametrize(
    ("columns", "expected"), [({}, "reward rose, quality unconfirmed"), ({"answer": "positive"}, "improved")]
)
def test_one_response_that_always_satisfies_a_function_needs_answers_to_be_confirmed(tmp_path, columns, expected):
    def reward(outputs, **_):
        return [float(text == "positive") for text in outputs]

    settings = {"optim.learning_rate": 0.03, "train.steps": 8, "train.accept_defects": ["curt"]}
    rows = [row | columns for row in PROMPTS]
    result = train(tmp_path, "grpo", {START: {HELP: 0.7, "positive": 0.3}}, settings, data=rows, reward=reward)
    assert respond(result) == "positive"
    assert result.summary["verdict"]["result"] == expected


def test_the_check_reads_past_the_reasoning(tmp_path):
    thought = ["<think>", *(f" step{number};" for number in range(40)), "</think>"]
    settings = {"optim.learning_rate": 0.1, "train.steps": 4, "grpo.max_new_tokens": 60}
    script = write_chain(thought, {"Paris Berlin Madrid Oslo Canada Africa Nile Pacific": 0.7, END: 0.3})
    reward = {"rule": "length", "weight": -1}
    verdict = train(tmp_path, "grpo", script, settings, data=PROMPTS, reward=reward).summary["verdict"]
    assert verdict["result"] == "damaged" and "100% of the greedy responses give no answer" in verdict["cause"]
    (wrong,) = (each for each in verdict["responses"]["findings"] if each["responses"] == "questions")
    assert (wrong["before"], wrong["after"]) == (16 / 24, 1)


@pytest.mark.parametrize("has_reasoning", [False, True])
def test_a_reward_model_reads_reasoning_only_if_it_was_trained_on_some(tmp_path, has_reasoning):
    block = "<think>\nWell.\n</think>\n\n" * has_reasoning
    pairs = [row | {"chosen": block + HELP, "rejected": block + REFUSAL} for row in PROMPTS]
    settings = {"train.steps": 1, "data.eval_fraction": 0}
    result = train(tmp_path, "reward", {START: {HELP: 1}}, settings, [ADDS_BLOCK], data=pairs)
    (result.path / "preferred.json").unlink()
    model = open_reward_model(str(result.path), device=torch.device("cpu"))
    first, second = model.ids([("?", f"<think>\n{thought}\n</think>\n\nNo.") for thought in ("Hello!", "Bah.")])
    assert (first != second) == has_reasoning


def train_long_thinker(folder, settings=()):
    """The reasoning has a median of 231 tokens, and the recipe allows 128."""
    script = {START: {"<think>": 1}, "<think>": {" hm": 1}, " hm": {" hm": 0.997, "</think>": 0.003}}
    fixed = {"train.steps": 2, "data.eval_fraction": 0, "rloo.rollout_size": 8}
    return train(folder, "rloo", script, fixed | dict(settings), data=PROMPTS, reward="rule:length")


def test_an_automatic_limit_is_raised_and_the_same_command_resumes_with_it(tmp_path, capsys):
    with stop_after_step(1), pytest.raises(Terminated):
        train_long_thinker(tmp_path)
    printed = capsys.readouterr().err
    assert "cut off at 128 tokens, so the run uses rloo.max_new_tokens=512" in printed
    first_peak, second_peak = (line.split(": ")[1] for line in printed.splitlines() if "at the peak" in line)
    assert first_peak != second_peak
    path = train_long_thinker(tmp_path).path
    recipe = yaml.safe_load((path / "recipe.yaml").read_text())
    assert (recipe["rloo"]["max_new_tokens"], recipe["data"]["max_length"]) == (512, 384 + 512)
    assert (
        max(json.loads(line)["length"] for line in (path / "rounds/001/samples.jsonl").read_text().splitlines()) == 512
    )


@pytest.mark.parametrize("cause", ["explicit", "memory"])
def test_a_limit_that_cannot_be_raised_gets_a_warning(tmp_path, capsys, monkeypatch, cause):
    monkeypatch.setattr("fairlead.run.loading.memory_planner.MemoryPlanner.fits", lambda *_: cause != "memory")
    train_long_thinker(tmp_path, {"rloo.max_new_tokens": 128} if cause == "explicit" else {})
    assert capsys.readouterr().err.count("of the responses were cut off at rloo.max_new_tokens=128") == 1
