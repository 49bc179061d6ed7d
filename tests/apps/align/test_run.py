"""`fairlead align` goes only as far as it must, ends as one finished run, and resumes."""

import json
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from tests.apps.align.files import (
    COLD,
    KIND,
    LEARNS,
    QUICK,
    prefer_either,
    prefer_kind,
    prefer_longer,
    save_model,
    write_rows,
)
from tests.end_to_end.scripted_runs import respond
from tests.scripted import START, save_scripted_model
from tests.tiny import build_tiny_base
from typer.testing import CliRunner

import fairlead
from fairlead.algorithms.shared.measurement.sampling import RunSampler
from fairlead.apps.cli import app
from fairlead.apps.pipeline import result as pipeline_result
from fairlead.apps.pipeline.decisions import read_likeness
from fairlead.apps.pipeline.run import _Execution
from fairlead.apps.studio.runs import list_runs
from fairlead.errors import ConfigError, FairleadError, Interrupted, MemoryLimitError, RunError
from fairlead.results.diagnostics.decision import Grounds
from fairlead.results.diagnostics.learning import read_predictions
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.tracking import RunDirectory
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs

IDLE = {"sft.optim.learning_rate": 1e-9, "dpo.optim.learning_rate": 1e-9}
PROGRESS_LINE = re.compile(r"\w+ +\d+/\d+")


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))


def align(build_row=prefer_kind, settings=(), defaults=LEARNS, **arguments):
    data = write_rows(Path("rows.jsonl"), build_row)
    return fairlead.align(defaults | dict(settings), model="chat", data=data, **arguments)


def list_statuses(summary):
    return {name: stage["status"] for name, stage in summary["stages"].items() if stage["verb"] == "train"}


def is_kind(outputs, **_):
    return [float(text == KIND) for text in outputs]


def list_decisions(summary):
    return {name: stage["decision"].split(".")[0] for name, stage in summary["stages"].items() if "decision" in stage}


def test_pairs_give_one_finished_run_that_is_never_overwritten(capsys):
    result = align(settings={"tracking.console": True})
    assert repr(result).startswith("runs/align\nverdict: improved (likeness to the good responses ")
    assert list_statuses(result.summary) == {"sft": "ran", "dpo": "ran", "reward": "omitted", "ppo": "omitted"}
    assert (respond("chat"), respond(result), result.summary["verdict"]["result"]) == (COLD, KIND, "improved")
    assert json.loads(Path("runs/align/summary.json").read_bytes()) == result.summary

    # The first line reaches from the given model to the delivered one, with the scores that have chosen that.
    sft, dpo = (RunDirectory(result.path / name).read_json("summary.json")["verdict"] for name in ("sft", "dpo"))
    # The first comparison was clear after fewer prompts.
    assert (
        result.verdict["before"] == pytest.approx(sft["before"], abs=0.05) and result.verdict["after"] == dpo["after"]
    )
    assert sft["after"] == pytest.approx(dpo["before"], abs=0.05)
    assert result.verdict["before"] < 0.4 and result.verdict["after"] > 0.8 and result.verdict["cause"] is None
    assert "align: improved" in Path("runs/align/report.html").read_text("utf-8")
    entry, *stages = list_runs(Path("runs").resolve())
    assert (entry["name"], entry["opens"], entry["model"], len(stages)) == ("align", "align", "policy", 2)

    lines = [line for line in capsys.readouterr().err.splitlines() if not PROGRESS_LINE.match(line)]
    assert len(" ".join(lines).split()) <= 400 and f"after: {KIND}" in "\n".join(lines)
    assert sum(line.startswith("estimated time") for line in lines) == 1

    for change in ({"build_row": prefer_either}, {"settings": {"dpo.beta": 0.2}}, {"method": "dpo"}):
        with pytest.raises(RunError, match="align-2"):
            align(**change)
    assert set(list_statuses(align(settings={"tracking.console": True}).summary).values()) == {"skipped", "omitted"}


@pytest.mark.slow
def test_each_model_responds_to_the_held_out_prompts_once(monkeypatch):
    sample_together = RunSampler.sample_together
    sampled = []

    def count(sampler, jobs, **options):
        sampled.extend((each.prompt, job.sampling.top_k) for job in jobs for each in job.prompts)
        return sample_together(sampler, jobs, **options)

    monkeypatch.setattr(RunSampler, "sample_together", count)
    assert align().summary["model_stage"] == "dpo"

    # There are three models: the user's, and those of SFT and DPO.
    pairs = read_likeness(Path("runs/align/dpo"))["pairs"]
    counts = Counter(sampled)
    assert {counts[pair["prompt"], int(pair["decoding"] == "greedy")] for pair in pairs} <= {2, 3}


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "num_prompts"), [(0.05, 16), (1e-9, 32)])
def test_a_clear_comparison_ends_after_the_first_look(rate, num_prompts):
    save_scripted_model(Path("cold"), {START: {COLD: 0.9, KIND: 0.1}})
    flipped = {"chosen": COLD, "rejected": KIND}
    rows = write_rows(Path("rows.jsonl"), lambda n: flipped if n % 12 == 0 else prefer_kind(n), count=200)
    fairlead.align(LEARNS | IDLE | {"sft.optim.learning_rate": rate, "sft.train.steps": 12}, model="cold", data=rows)
    assert len(read_likeness(Path("runs/align/sft"))["pairs"]) == 2 * num_prompts


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "status"), [({}, "omitted"), ({"dpo.beta": 0.2}, "ran")])
def test_dpo_is_omitted_if_sft_leaves_no_bad_response_and_the_user_has_not_asked_for_it(settings, status):
    result = align(settings={"sft.train.steps": 30, "sft.optim.learning_rate": 0.1} | settings)
    assert list_statuses(result.summary) == {"sft": "ran", "dpo": status, "reward": "omitted", "ppo": "omitted"}
    assert (respond(result), result.summary["verdict"]["result"]) == (KIND, "improved")


@pytest.mark.slow
def test_a_doubt_about_the_sft_model_is_settled_only_once_that_is_the_result(monkeypatch):
    monkeypatch.setattr("fairlead.results.diagnostics.damage._needs_more_responses", lambda *_: True)
    result = align(settings={"sft.train.steps": 30, "sft.optim.learning_rate": 0.1})
    checks = [RunDirectory(folder).read_json("response_check.json") for folder in (result.path / "sft", result.path)]
    assert [len(check["model"]["greedy"]) for check in checks] == [16, 32]
    assert (result.summary["model_stage"], result.verdict["result"]) == ("sft", "improved")


@pytest.mark.slow
def test_thumbs_that_are_mostly_bad_teach_the_good_response():
    result = align(lambda number: {"response": COLD if number % 3 else KIND, "label": number % 3 == 0})
    assert list_statuses(result.summary) == {"sft": "ran", "kto": "ran", "reward": "omitted", "ppo": "omitted"}
    assert (respond(result), result.summary["verdict"]["result"]) == (KIND, "improved")


def test_imitation_leaves_out_flipped_pairs_and_the_preference_loss_reads_them(capsys):
    def flip_some(number):
        return {"chosen": COLD, "rejected": KIND} if number % 6 == 0 else prefer_kind(number)

    result = align(flip_some, {"tracking.console": True, "train.steps": 20, "train.batch_size": 4})
    disputed = RunDirectory(result.path / "sft").read_jsonl("disputed_labels.jsonl")
    sft, dpo = (RunDirectory(result.path / name).read_manifest()["data"]["train"] for name in ("sft", "dpo"))

    assert {row["chosen"] for row in disputed} == {COLD} and 10 <= len(disputed) <= 17
    assert (sft["kept"], dpo["kept"]) == (80 - len(disputed), 80)
    num_heldout = RunDirectory(result.path / "sft").read_manifest()["data"]["eval"]["kept"]
    assert num_heldout == 20 - (17 - len(disputed))  # The loss leaves out the other flipped pairs.
    assert f"SFT leaves out {len(disputed)} of the good responses" in capsys.readouterr().err
    assert respond(result) == KIND

    # Otherwise, DPO's accuracy on new prompts would be measured on the wrong labels alone.
    steps = read_predictions(RunDirectory(result.path / "dpo").read_jsonl("first_epoch.jsonl"))
    assert {each.was_trained for step in steps for each in step} == {True}


@pytest.mark.parametrize(("algorithm", "settings"), [("sft", {}), ("dpo", {"data.read_as": "preference"})])
def test_disputed_rows_can_only_be_left_out_of_sft_on_feedback(algorithm, settings):
    data = write_rows(Path("rows.jsonl"), prefer_kind)
    with pytest.raises(ConfigError, match="only for SFT on pairs or thumbs"):
        fairlead.train(algorithm, QUICK | settings | {"data.drop_disputed": True}, model="chat", data=data)


@pytest.mark.slow
def test_ppo_runs_if_the_offline_stages_fall_short():
    result = align(settings=IDLE)
    assert list_decisions(result.summary) == {"sft": "no clear gain", "dpo": "no clear gain", "ppo": "kept"}
    assert (respond(result), result.summary["model_stage"]) == (KIND, "ppo")


@pytest.mark.slow
def test_a_stage_that_does_harm_is_dropped_and_the_next_one_starts_without_it():
    write_rows(Path("cold.jsonl"), lambda _: {"response": COLD})
    cold = {"sft.data.path": "cold.jsonl", "sft.optim.learning_rate": 1000.0}
    result = align(settings=cold)
    assert list_decisions(result.summary) == {"sft": "set aside", "dpo": "kept"}
    assert Path(RunDirectory(result.path / "dpo").read_recipe()["model"]["path"]).name == "chat"
    assert respond(result) == KIND
    assert list_statuses(align(settings=cold).summary)["dpo"] == "skipped"


@pytest.mark.slow
def test_random_labels_are_not_called_an_improvement():
    summary = align(prefer_either).summary
    assert list_statuses(summary) == {"judge": "ran", "sft": "ran", "dpo": "ran", "reward": "omitted", "ppo": "omitted"}
    assert RunDirectory(Path("runs/align/dpo")).read_manifest()["judged_by"] is None
    assert summary["verdict"]["result"] != "improved"
    assert any("above chance" in warning and "omitted" in warning for warning in summary["verdict"]["warnings"])


@pytest.mark.slow
def test_a_reward_model_that_only_follows_the_length_is_not_used():
    summary = align(prefer_longer, IDLE).summary
    assert list_statuses(summary)["ppo"] == "omitted"
    assert any("longer wins" in warning and "omitted" in warning for warning in summary["verdict"]["warnings"])


@pytest.mark.slow
def test_ctrl_c_leaves_the_best_model_so_far_and_the_same_command_goes_on(monkeypatch, capsys):
    call = _Execution._call

    def interrupt_dpo(runner, task, processes):
        if task.stage.name == "dpo":
            raise KeyboardInterrupt
        return call(runner, task, processes)

    with monkeypatch.context() as patches, pytest.raises(KeyboardInterrupt):
        patches.setattr(_Execution, "_call", interrupt_dpo)
        align()
    summary = json.loads(Path("runs/align/summary.json").read_bytes())
    assert (summary["status"], summary["model_stage"], summary["verdict"]["result"]) == (
        "interrupted",
        "sft",
        "improved",
    )
    assert respond("runs/align") == KIND and "verdict: improved (likeness" in capsys.readouterr().err

    summary = align().summary
    assert (summary["status"], list_statuses(summary)["sft"], list_statuses(summary)["dpo"]) == (
        "finished",
        "skipped",
        "ran",
    )


@pytest.mark.slow
def test_ctrl_c_in_the_check_of_a_stage_stops_the_run_and_the_same_command_repeats_the_check(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patches, pytest.raises(Interrupted, match="unchecked model"):
        patches.setattr("fairlead.run.monitoring.response_check.ResponseCheck.compare", interrupt)
        align()
    assert not Path("runs/align/dpo").exists()

    summary = align().summary
    assert (list_statuses(summary)["sft"], list_decisions(summary)["sft"]) == ("continued", "kept")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ppo", "dpo"])
def test_the_verdict_after_sft_is_against_the_given_model(method, monkeypatch):
    """SFT does all the work here, so the last stage changes nothing."""
    probes = []
    monkeypatch.setattr("fairlead.algorithms.shared.online.reward_check._CheckedReward._check", probes.append)
    result = align(
        settings={"sft": True, "sft.optim.learning_rate": 0.1, f"{method}.optim.learning_rate": 1e-9}, method=method
    )
    verdict = result.summary["verdict"]
    assert verdict["result"] == "improved" and f"{method}: no measurable change" in verdict["cause"]
    check = json.loads(Path("runs/align/response_check.json").read_bytes())
    assert [check[side]["greedy"][0]["answer"] for side in ("start", "model")] == [COLD, KIND]
    assert len(probes) == {"ppo": 1, "dpo": 0}[method]  # The final comparison does not repeat PPO's warnings.


@pytest.mark.slow
def test_a_new_reply_for_one_subject_only_is_a_gain():
    """Compared with the given model, the new reply has become more likely also where the data reject it."""

    def prefer_by_subject(number):
        if number % 2:
            return {"prompt": f"Question {number}?", "chosen": KIND, "rejected": "No."}
        return {"prompt": f"Do {number} now!", "chosen": "No.", "rejected": KIND}

    base = build_tiny_base()  # Unlike a scripted model, it reads its prompt.
    base.model.save_pretrained("tiny")
    base.tokenizer.save_pretrained("tiny")
    data = write_rows(Path("rows.jsonl"), prefer_by_subject)
    settings = LEARNS | {
        "sft": True,
        "train.steps": 40,
        "sft.optim.learning_rate": 0.01,
        "dpo.optim.learning_rate": 1e-3,
    }
    verdict = fairlead.align(settings, model="tiny", data=data, method="dpo").verdict

    assert verdict["metric"] == "accuracy" and verdict["change"]["low"] > 0.25
    assert "The figures are those of dpo" in verdict["cause"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("harmful", "stage", "outcome"), [("dpo", "sft", "improved"), ("sft dpo", "dpo", "no measurable change")]
)
def test_harm_that_only_the_final_comparison_finds_leaves_an_earlier_sound_model(monkeypatch, harmful, stage, outcome):
    judge_chain = pipeline_result._judge_chain

    def find_harm(runs, *arguments, **options):
        judged = judge_chain(runs, *arguments, **options)
        if runs[-1].name in harmful:
            judged.findings.grounds = Grounds(Result.IMPROVED, is_damaged=True)
        return judged

    monkeypatch.setattr(pipeline_result, "_judge_chain", find_harm)
    result = align()
    assert list_decisions(result.summary) == {"sft": "kept", "dpo": "kept"}
    assert (result.summary["model_stage"], result.verdict["result"]) == (stage, outcome)
    weights = (file_sha256(folder / "model" / "model.safetensors") for folder in (result.path, result.path / stage))
    assert (len(set(weights)), respond(result)) == ((1, KIND) if stage == "sft" else (2, COLD))
    assert "dpo is: damaged" in " ".join([result.verdict["cause"] or "", *result.verdict["warnings"]])


@pytest.mark.slow
def test_a_final_comparison_that_fails_does_not_cost_the_result(monkeypatch):
    def fail(*_, **__):
        raise MemoryLimitError("it does not fit")

    monkeypatch.setattr("fairlead.run.afterwards.chain.judge_against", fail)
    result = align(settings={"sft": True}, method="dpo")
    assert respond(result) == KIND and "it does not fit" in result.summary["verdict"]["warnings"][-1]


@pytest.mark.slow
def test_the_result_of_adapters_works_with_the_other_commands(monkeypatch):
    result = align(settings={"sft": True, "train.steps": 2}, defaults=QUICK)
    assert result.verdict["metric"] == "likeness"
    assert fairlead.evaluate(result, reference="beginning", max_new_tokens=4).keys() == {"chat", "align"}
    for command in (
        "merge runs/align --out merged",
        "report runs/align",
        "pipeline runs/align/pipeline.yaml",
        "train dpo model.path=runs/align data.path=rows.jsonl train.steps=1",
    ):
        assert CliRunner().invoke(app, command.split(), catch_exceptions=False).exit_code == 0
    monkeypatch.chdir("runs")
    assert "verdict:" in CliRunner().invoke(app, ["resume", "align"], catch_exceptions=False).stderr


@pytest.mark.slow
def test_a_failed_stage_keeps_the_finished_ones():
    with pytest.raises(FairleadError, match=r"(?s)stage ppo.*finished stages are kept"):
        align(settings={"ppo.data.max_length": 16}, method="ppo")
    assert list_statuses(align(method="ppo").summary) == {"reward": "skipped", "ppo": "ran"}


@pytest.mark.slow
def test_a_loaded_model_rows_and_a_function_are_accepted():
    inputs = {"model": fairlead.load("chat").model, "data": [{"prompt": f"Question {number}?"} for number in range(60)]}
    result = fairlead.align(LEARNS, reward=is_kind, **inputs)
    assert respond(result) == KIND and result.model.config.model_type == "llama"
    assert list_statuses(fairlead.align(LEARNS, reward=is_kind, **inputs).summary) == {"grpo": "skipped"}
    with pytest.raises(ConfigError, match="top level"):
        fairlead.align(LEARNS, reward=lambda outputs: [], **inputs)


@pytest.mark.slow
def test_a_run_that_is_killed_in_each_stage_gives_the_same_result():
    settings = IDLE | {"train.save_every": 1, "train.steps": 8}
    whole = align(settings=settings | {"run.name": "whole"})
    arguments = [f"{key}={json.dumps(value)}" for key, value in (LEARNS | settings).items()]
    command = [sys.executable, "-m", "fairlead", "align", "model.path=chat", "data.path=rows.jsonl", *arguments]

    training = [f"{stage}/checkpoints/step-*2" for stage in ("sft", "dpo", "reward", "ppo")]
    for pattern in (*training, "result/.comparison/*/weights-0", "report/.stage.json"):
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            while not any(Path("runs/align").glob(pattern)):
                assert process.poll() is None
                time.sleep(0.01)
            process.kill()
        assert json.loads(Path("runs/align", pattern.split("/")[0], ".stage.json").read_bytes())["output"] is None

    resumed = align(settings=settings)
    assert len({file_sha256(each.path / "model/model.safetensors") for each in (whole, resumed)}) == 1
    assert resumed.summary["verdict"]["change"] == whole.summary["verdict"]["change"]
