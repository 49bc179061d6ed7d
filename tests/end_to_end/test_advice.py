"""Follows a verdict's advice from where it is printed: a command, `align`, a pipeline, a call and a script."""

import ast
import inspect
import json
import re
from pathlib import Path

import pytest
import typer
from tests.apps.align.files import COLD, KIND, LEARNS, prefer_kind, save_model, write_rows
from tests.scripted import END, START, save_scripted_model
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.causes import diagnose, suggest_evaluation
from fairlead.results.diagnostics.outcome import Result, read_verdict
from fairlead.results.diagnostics.remedies import RunSettings, suggest_retry
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.report.ending import format_run_summary
from fairlead.results.tracking import RunDirectory
from fairlead.trl import GRPOConfig, GRPOTrainer
from fairlead.utils import system

QUICK = ["train.check_prompts=0", "train.num_samples=0", "train.steps=2"]
PROMPTS = [{"prompt": [{"role": "user", "content": f"Question {number}?"}]} for number in range(40)]


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("my rows.jsonl"), prefer_kind, 120)


def run_command(*words):
    result = CliRunner().invoke(app, list(words))
    assert result.exit_code == 0, result.output


def count_steps(run):
    return RunDirectory(Path(run)).read_json("summary.json")["steps"]


def is_kind(completions, **_):
    return [float(KIND in str(each)) for each in completions]


@pytest.mark.parametrize(
    ("command", "first", "second"),
    [
        (["train", "dpo"], "runs/dpo", "runs/dpo-2"),
        (["align", "method=dpo"], "runs/align", "runs/align-2/dpo"),
    ],
    ids=["train", "align"],
)
def test_the_settings_and_the_next_command_of_a_verdict_can_be_pasted(command, first, second):
    command = [*command, "model.path=chat", "data.path=my rows.jsonl", "optim.kl_budget=8", *QUICK]
    run_command(*command)
    verdict = read_verdict(first)

    settings = re.search(r"To move it further, set (.*)\.$", verdict.limit)[1]
    run_command(*command, *system.split_command(settings))
    assert count_steps(second) == 4

    program, *words = system.split_command(verdict.next)
    assert (program, words[0]) == ("fairlead", command[0]) and words[-1].endswith("train.steps=60")
    run_command(*words[:-1], words[-1].replace("60", "3"), "run.name=next")  # 60 steps would only take longer.
    assert count_steps("runs/next") == 3


def test_a_pipeline_gets_the_setting_of_its_stage():
    stage = {"train": "dpo", "model.path": "chat", "data.path": "my rows.jsonl", "train.check_prompts": 0}
    pipeline = {"stages": {"tune": stage | {"train.steps": 2, "optim.kl_budget": 8}}}
    fairlead.run_pipeline(pipeline)

    settings = re.search(r"set (.*)\.$", read_verdict("runs/pipeline/tune").limit)[1]
    fairlead.run_pipeline(pipeline, system.split_command(settings))
    assert count_steps("runs/pipeline/tune") == 4


@pytest.mark.slow
@pytest.mark.parametrize("is_align", [True, False], ids=["align", "pipeline"])
def test_the_suggested_run_after_a_damaged_first_stage_is_compared_with_the_users_model(is_align):
    # A little SFT makes the kind opening the greedy one, which leads into a loop.
    more = " Ask me for more of it."
    script = {START: {COLD: 0.51, KIND: 0.49}, KIND: {more: 1.0}, more: {more: 0.65, END: 0.35}}
    save_scripted_model(Path("loop"), script)
    write_rows(Path("rows.jsonl"), lambda _: {"chosen": KIND + more, "rejected": COLD})
    settings = LEARNS | {"model.path": "loop", "data.path": "rows.jsonl", "optim.learning_rate": 0.005}
    plan = fairlead.align(settings | {"method": "dpo", "sft": True}, dry_run=not is_align).plan
    if not is_align:
        fairlead.run_pipeline({key: value for key, value in plan.items() if key != "about"})
    assert read_verdict("runs/align").result is Result.DAMAGED

    run_command(*system.split_command(suggest_retry(read_run(Path("runs/align/dpo")), {"train.steps": 2}))[1:])
    assert count_steps("runs/align-2/dpo") == 2 and read_run(Path("runs/align-2")).recipe["model"]["path"] == "loop"
    assert read_verdict("runs/align-2").result is Result.DAMAGED


def test_a_call_with_objects_gets_settings_for_the_same_call():
    rows = [{"prompt": f"{number}?", "chosen": KIND, "rejected": COLD} for number in range(120)]
    advice = fairlead.train("dpo", QUICK, model="chat", data=rows).summary["verdict"]["next"]
    assert ast.literal_eval(re.search(r"\{.*\}", advice)[0]) == {"run.name": "dpo-2", "train.steps": 60}


def test_a_trl_script_gets_a_field_of_its_configuration():
    def train(folder, **fields):
        config = GRPOConfig(folder, max_steps=1, num_generations=4, use_cpu=True, report_to="none", **fields)
        GRPOTrainer("chat", is_kind, config, train_dataset=PROMPTS).train()
        return next(Path(folder).rglob("train.log")).read_text()

    arguments = re.search(r"if they need more room, train with (.*)", train("short", max_completion_length=1))[1]
    assert arguments == "max_completion_length=4"
    assert "cut off" not in train("long", max_completion_length=4)


# --- every remedy, from every caller ---------------------------------------------------------------------------------

PLACEHOLDERS = {
    "MORE_ROWS.jsonl": "more.jsonl",
    "THE_EARLIER_RUNS_ROWS.jsonl": "more.jsonl",
    "ANOTHER_REWARD": f"{__name__}:is_cold",
}
REWARD = f"{__name__}:is_kind"
REMEDIES = {
    "slow_down": RunSettings.slow_down,
    "speed_up": RunSettings.speed_up,
    "scale_learning_rate": lambda settings: settings.scale_learning_rate(0.5),
    "retain": RunSettings.retain,
    "remove_interventions": lambda settings: settings.remove_interventions(["kl_steering"]),
    "explain_truncation": lambda settings: settings.explain_truncation(0.0)[1],
    "reject": lambda settings: settings.reject([], "empty", {"rule": "repetition", "weight": 1}),
    "penalize": lambda settings: settings.penalize([], {"rule": "repetition", "weight": 1}),
    "set": lambda settings: settings.set(kl_coef=0.1, temperature=0.9, num_samples=2),
    "more rows": lambda _: {"data.path": "MORE_ROWS.jsonl"},
    "more held-out rows": lambda _: {"data.eval_path": "MORE_ROWS.jsonl"},
    "earlier rows": lambda settings: settings.retain() | {"train.retention_prompts": "THE_EARLIER_RUNS_ROWS.jsonl"},
    "another reward": lambda _: {"grpo.reward": "ANOTHER_REWARD"},
    "stop earlier": lambda _: {"grpo.stop_when_overoptimised": True},
}
"""Each change of settings that a verdict, an alarm or a hint can name."""


def is_cold(completions, **_):
    return [float(COLD in str(each)) for each in completions]


def fill_in(text):
    for placeholder, value in PLACEHOLDERS.items():
        text = text.replace(placeholder, value)
    return text


def write_more_rows():
    Path("more.jsonl").write_text("".join(json.dumps({"prompt": f"More {number}?"}) + "\n" for number in range(60)))


def test_the_list_has_every_remedy_of_the_settings():
    methods = {name for name, value in vars(RunSettings).items() if inspect.isfunction(value) and name[0] != "_"}
    assert methods - {"describe_limit"} <= REMEDIES.keys()


@pytest.mark.sample("align-penalize", "train-more rows")
@pytest.mark.parametrize("remedy", REMEDIES)
@pytest.mark.parametrize("caller", ["train", "align"])
def test_every_remedy_works_as_added_settings_and_as_the_next_command(caller, remedy):
    write_more_rows()
    start = ["train", "grpo"] if caller == "train" else ["align"]
    command = [*start, "model.path=chat", "data.path=my rows.jsonl", f"grpo.reward={REWARD}", *QUICK]
    run_command(*command)
    run = read_run(Path("runs/grpo" if caller == "train" else "runs/align/grpo"))
    fix = REMEDIES[remedy](RunSettings.of(run))

    run_command(*command, *system.split_command(fill_in(Caller.of(run).format_change(fix))))
    second = read_run(Path("runs/grpo-2" if caller == "train" else "runs/align-2/grpo"))
    assert second.summary["status"] == "finished"

    _, *words = system.split_command(fill_in(suggest_retry(run, fix)))
    run_command(*words)


@pytest.mark.sample("retain")
@pytest.mark.parametrize("remedy", REMEDIES)
def test_every_remedy_works_in_a_trl_script(remedy):
    def train(folder, **changes):
        arguments = {"reward_funcs": is_kind, "train_dataset": PROMPTS, "eval_dataset": None}
        arguments |= {name: changes.pop(name) for name in list(changes) if name in arguments}
        fields = {"max_steps": 1, "num_generations": 4} | changes
        config = GRPOConfig(folder, use_cpu=True, report_to="none", **fields)
        GRPOTrainer("chat", args=config, **arguments).train()
        return read_run(next(Path(folder).rglob("train.log")).parent)

    write_more_rows()
    run = train("first")
    advice = suggest_retry(run, REMEDIES[remedy](RunSettings.of(run))).removeprefix("run the script again with ")
    names = {"MORE_ROWS": PROMPTS[:20], "ANOTHER_REWARD": is_cold}
    changes = eval(f"dict({advice.replace('THE_EARLIER_RUNS_ROWS', 'more')})", names)
    assert changes and train("second", **changes).summary["status"] == "finished"


@pytest.mark.sample("align")
@pytest.mark.parametrize("caller", ["train", "align", "trl"])
def test_every_command_below_a_verdict_runs(caller):
    write_more_rows()
    if caller == "trl":
        config = GRPOConfig("out", max_steps=1, num_generations=4, use_cpu=True, report_to="none")
        GRPOTrainer("chat", is_kind, config, train_dataset=PROMPTS, eval_dataset=PROMPTS[:8]).train()
        folder = next(Path("out").rglob("train.log")).parent
    else:
        start = ["train", "dpo"] if caller == "train" else ["align", "method=dpo"]
        run_command(*start, "model.path=chat", "data.path=my rows.jsonl", *QUICK)
        folder = Path("runs/dpo" if caller == "train" else "runs/align")

    run = read_run(folder)
    listed = re.findall(r"^  (fairlead .*?)(?:  .*)?$", format_run_summary(folder), re.MULTILINE)
    commands = [*listed, suggest_evaluation(run), diagnose(run, Result.IMPROVED, None)[1]]
    assert len(listed) >= 2
    for command in commands:
        run_command(*system.split_command(fill_in(command).replace("FILE", "more.jsonl"))[1:])


def test_every_command_in_a_message_has_a_verb_and_options_that_exist():
    verbs = typer.main.get_group(app).commands
    num_commands = 0
    for file in Path(fairlead.__file__).parent.rglob("*.py"):
        for verb, rest in re.findall(r"`fairlead ([a-z][a-z-]+)([^`]*)`", file.read_text("utf-8")):
            options = {name for each in verbs[verb].params for name in (*each.opts, *each.secondary_opts)}
            assert set(re.findall(r"--[a-z][a-z-]+", rest)) <= {*options, "--help"}, (file.name, verb)
            num_commands += 1
    assert num_commands > 50
