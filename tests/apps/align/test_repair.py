"""`fairlead align` trains a damaged result against its own defects, and keeps it only if that makes it sound."""

from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, LEARNS, write_rows
from tests.end_to_end.scripted_runs import respond
from tests.scripted import END, START, save_scripted_model

import fairlead
from fairlead.algorithms.settings.tuning import Rates
from fairlead.errors import MemoryLimitError
from fairlead.results.tracking import RunDirectory
from fairlead.run.afterwards import chain, repair
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs

MORE = " Ask me for more of it."
# A little SFT makes the kind opening the greedy one. That leads into a loop, which the starting model never reaches.
SCRIPT = {START: {COLD: 0.51, KIND: 0.49}, KIND: {MORE: 1.0}, MORE: {MORE: 0.65, END: 0.35}}
SETTINGS = LEARNS | {"sft.optim.learning_rate": 0.005, "dpo.optim.learning_rate": 1e-9}
SUFFICIENT_RATES = Rates(lora=0.0, full=0.003)
"""A scripted model has far fewer weights that matter than the automatic rate assumes."""


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_scripted_model(Path("chat"), SCRIPT)
    write_rows(Path("rows.jsonl"), lambda _: {"chosen": KIND + MORE, "rejected": COLD})


def align(**settings):
    return fairlead.align(SETTINGS | settings, model="chat", data="rows.jsonl")


def score_kindness(prompt, response):
    """The damaged model gets half of the score."""
    return (response.startswith(KIND) + (response == KIND + MORE)) / 2


def has_weights_of_stage(result):
    folders = (result.path, result.path / result.summary["model_stage"])
    return len({file_sha256(folder / "model" / "model.safetensors") for folder in folders}) == 1


def test_a_loop_is_repaired_and_later_checks_read_the_repaired_model(monkeypatch):
    monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)
    result = align()
    stage = result.path / result.summary["model_stage"]
    assert RunDirectory(stage).read_json("summary.json")["verdict"]["result"] == "damaged"
    assert (result.verdict["result"], respond(result)) == ("improved", KIND + MORE)
    assert "repaired" in result.verdict["cause"] and "repeat themselves" in " ".join(result.verdict["actions"])

    # The stage's own model is still damaged, which says nothing about the result.
    assert fairlead.check(stage)["result"] == "damaged"
    assert fairlead.check(result.path)["result"] == "improved"
    again = align()
    assert again.summary["repaired"] and again.verdict["result"] == "improved"


@pytest.mark.slow
def test_the_users_metric_is_measured_on_the_repaired_model(monkeypatch):
    monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)
    result = align(**{"train.metric": f"{__name__}:score_kindness"})
    assert (result.verdict["result"], respond(result)) == ("improved", KIND + MORE)
    assert result.verdict["user_metric"]["after"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_memory", [True, False])
def test_a_repair_that_fails_leaves_the_model_and_its_verdict(monkeypatch, has_memory):
    def run_out_of_memory(*_):
        raise MemoryLimitError("it does not fit")

    if not has_memory:
        monkeypatch.setattr(chain, "train_on_pairs", run_out_of_memory)
    result = align()
    assert result.verdict["result"] == "damaged" and has_weights_of_stage(result) and "repaired" not in result.summary
    assert any("repair" in warning for warning in result.verdict["warnings"])


@pytest.mark.slow
def test_a_method_that_the_user_names_is_not_repaired(monkeypatch):
    monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)
    settings = LEARNS | {"optim.learning_rate": 0.005}
    result = fairlead.align(settings, model="chat", data="rows.jsonl", method="sft")
    assert result.verdict["result"] == "damaged" and has_weights_of_stage(result)


@pytest.mark.slow
@pytest.mark.parametrize(("is_repairable", "model_stage"), [(True, "dpo"), (False, "sft")])
def test_a_stage_that_was_set_aside_becomes_the_result_if_it_can_be_repaired(monkeypatch, is_repairable, model_stage):
    # SFT only makes the kind opening the greedy one. DPO adds the second sentence, which leads into the loop.
    save_scripted_model(Path("chat"), SCRIPT | {KIND: {END: 0.6, MORE: 0.4}, MORE: {MORE: 0.67, END: 0.33}})
    if is_repairable:
        monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)

    result = align(**{"dpo.optim.learning_rate": 0.008})
    stages = result.summary["stages"]
    assert stages["sft"]["decision"].startswith("kept") and stages["dpo"]["decision"].startswith("set aside")
    assert (result.verdict["result"], result.summary["model_stage"]) == ("improved", model_stage)
    assert result.summary.get("repaired", False) == is_repairable and respond(result) in (KIND, KIND + MORE)
