"""The user's own test, `train.metric`, decides the verdict of a run, of `align` and of a later check."""

import json
from pathlib import Path

import pandas
import pytest
from tests.apps.align.files import COLD, KIND, LEARNS, prefer_kind, save_model, write_rows
from tests.released.resume import stop_after_step
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.errors import ConfigError, Terminated, TrainingError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs

UNCHECKED = LEARNS | {"train.check_prompts": 0}
GRPO = UNCHECKED | {"grpo.max_new_tokens": 4, "train.steps": 2}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))
    write_rows(Path("pairs.jsonl"), prefer_kind, 120)


def is_kind(prompt, response):
    return response == KIND


def train(metric, algorithm="dpo", settings=UNCHECKED, data="pairs.jsonl", **arguments):
    return fairlead.train(algorithm, settings | {"train.metric": metric}, model="chat", data=data, **arguments)


def test_the_metric_is_the_first_line_sees_only_held_out_prompts_and_changes_no_weight():
    seen = set()

    def style_ok(prompt, response):
        seen.add(prompt)
        return response == KIND

    result = train(style_ok, settings=LEARNS)

    assert repr(result).splitlines()[1].startswith("verdict: improved (style_ok 0% -> 100%, change +100% [")
    assert "style_ok 0% to 100%" in (result.path / "model" / "README.md").read_text()
    heldout = json.loads((result.path / "heldout_prompts.json").read_text())["prompts"]
    assert seen == {row["prompt"] for row in heldout}
    greedy = pandas.DataFrame(result.responses).query("decoding == 'greedy'")
    assert set(zip(greedy.before, greedy.after, greedy.score_after, strict=True)) == {(COLD, KIND, 1)}

    plain = train(None, settings=LEARNS | {"run.name": "plain"})
    assert len({file_sha256(each.path / "model" / "model.safetensors") for each in (result, plain)}) == 1
    assert list(plain.responses[0]) == ["prompt", "decoding", "before", "after"]


@pytest.mark.parametrize(
    ("metric", "expected"),
    [
        (lambda prompt, response: "JSON" in response, "no measurable change"),
        ({"rule": "regex", "arguments": {"pattern": "yourself"}}, "worse"),
    ],
    ids=["never passes", "falls"],
)
def test_a_better_objective_is_not_improved_if_the_metric_did_not_rise(metric, expected):
    result = train(metric)

    assert result.verdict["training_objective"]["after"] == 1 and result.verdict["result"] == expected
    assert "Example: (fails " in format_verdict(result.verdict) and f"after: {KIND}" in format_verdict(result.verdict)


def test_a_list_of_batch_functions_reads_the_other_columns_of_pairs():
    write_rows(Path("pairs.jsonl"), lambda number: prefer_kind(number) | {"wanted": "Gladly"}, 120)

    def has_word(outputs, wanted, **_):
        return [word in text for text, word in zip(outputs, wanted, strict=True)]

    metric = train([has_word, {"function": is_kind, "weight": 2}]).verdict["user_metric"]

    assert (metric["metric"], metric["before"], metric["after"]) == ("has_word + is_kind", 0, 3)


@pytest.mark.parametrize(
    ("metric", "error", "named"),
    [
        (lambda question, reply: True, ConfigError, "question"),
        (lambda prompt, response: "yes", TrainingError, "'yes'"),
        ("no_such_module:test", ConfigError, "no_such_module"),
    ],
    ids=["signature", "value", "import"],
)
def test_a_mistake_in_the_metric_is_reported_before_the_first_step(metric, error, named):
    steps = []
    with pytest.raises(error, match=named):
        train(metric, callbacks=steps.append)
    assert steps == [] and not Path("runs/dpo").exists()


def test_a_metric_that_fails_after_training_leaves_the_model_unconfirmed_until_a_check_has_a_better_one():
    result = train(lambda outputs: [1 / outputs.count(COLD)] * len(outputs))
    assert result.verdict["result"] == "reward rose, quality unconfirmed"
    assert "ZeroDivisionError" in str(result.verdict["warnings"])

    Path("checks.py").write_text("def gladly(prompt, response):\n    return response.startswith('Gladly')\n")
    output = CliRunner().invoke(app, ["check", "runs/dpo", "train.metric=checks.py:gladly"]).stdout
    assert output.startswith("verdict: improved (gladly 0% -> 100%")

    Path("checks.py").unlink()
    assert fairlead.check(result)["user_metric"]["after"] == 1


def test_an_online_run_has_a_metric_but_not_its_own_reward():
    prompts = [{"prompt": f"Question {number}?"} for number in range(120)]
    with pytest.raises(ConfigError, match="rule:length"):
        train("rule:length", "grpo", GRPO, prompts, reward="rule:length")

    result = train(is_kind, "grpo", GRPO, prompts, reward=lambda prompt, response: "Gladly" in response)
    assert (result.verdict["result"], result.verdict["user_metric"]["after"]) == ("improved", 1)


def test_align_decides_by_the_metric_and_widens_its_interval_for_that_choice():
    result = fairlead.align(UNCHECKED | {"train.metric": is_kind}, model="chat", data="pairs.jsonl")

    assert "is_kind went from" in result.summary["stages"]["sft"]["decision"]
    final = result.verdict["user_metric"]
    assert (result.verdict["result"], final["before"], final["after"]) == ("improved", 0, 1)
    assert final["change"]["low"] < read_verdict(result.path / "sft").user_metric.change.low


@pytest.mark.parametrize("settings", [{"method": "dpo"}, {"method": "dpo", "sft": True}], ids=["one stage", "chain"])
def test_a_check_reaches_the_result_of_align_and_stays_when_the_command_is_repeated(settings):
    def align(**changes):
        return fairlead.align(UNCHECKED | settings | changes, model="chat", data="pairs.jsonl")

    result = align()
    assert result.verdict["result"] == "improved"

    assert fairlead.check(result, {"train.metric": lambda prompt, response: response == COLD})["result"] == "worse"
    assert "**worse" in (result.path / "model" / "README.md").read_text()
    assert "The held-out lambda went from 100% to 0%" in (result.path / "report.html").read_text()
    assert align().verdict["result"] == "worse"
    assert align(**{"train.metric": is_kind}).verdict["user_metric"]["metric"] == "is_kind"


def test_an_edit_of_the_reward_during_a_run_is_no_gain():
    write_rows(Path("prompts.jsonl"), lambda _: {}, 120)
    settings = GRPO | {"optim.learning_rate": 1e-12, "grpo.reward": "edited.py:score"}
    code = "from pathlib import Path\ndef score(response):\n    return len(response) + int(Path('bonus').read_text())\n"
    Path("edited.py").write_text(code)
    Path("bonus").write_text("0")
    with stop_after_step(1), pytest.raises(Terminated):
        train(None, "grpo", settings, "prompts.jsonl")

    # This process keeps the module that it has imported, so the new scores come from the file.
    Path("edited.py").write_text(f"{code}# Edited.\n")
    Path("bonus").write_text("100")
    result = train(None, "grpo", settings, "prompts.jsonl")

    for verdict in (result.verdict, fairlead.check(result)):
        assert (verdict["result"], verdict["change"]["mean"]) == ("no measurable change", 0)
