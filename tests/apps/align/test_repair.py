"""`fairlead align` trains a damaged result against its own defects, and keeps it only if that makes it sound."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.apps.align.files import COLD, KIND, LEARNS, write_rows
from tests.end_to_end.scripted_runs import respond
from tests.scripted import END, START, save_scripted_model

import fairlead
from fairlead.algorithms.settings.tuning import Rates
from fairlead.errors import MemoryLimitError, RunError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.run.afterwards import chain, repair

pytestmark = pytest.mark.whole_runs

MORE = " Ask me for more of it."
# A little SFT makes the kind opening the greedy one. That leads into a loop, which the starting model never reaches.
SCRIPT = {START: {COLD: 0.51, KIND: 0.49}, KIND: {MORE: 1.0}, MORE: {MORE: 0.65, END: 0.35}}
# A response that loops has no likeness, so only a metric can see that this damaged model has learned something.
METRIC = {"train.metric": f"{__name__}:score_kindness"}
SETTINGS = LEARNS | METRIC | {"sft.optim.learning_rate": 0.005, "dpo.optim.learning_rate": 1e-9}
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


def score_second_sentence(prompt, response):
    return response.startswith(KIND) + response.startswith(KIND + MORE)


def require_users_model(result):
    """The damaged weights stay in their stage's folder."""
    assert result.summary["untrained"] and "repaired" not in result.summary
    assert result.verdict["result"] == "no measurable change" and "still the best" in result.verdict["cause"]
    assert "repeat themselves" in result.verdict["cause"] and "More rows" in result.verdict["cause"]

    given, delivered = (load_file(folder / "model.safetensors") for folder in (Path("chat"), result.path / "model"))
    assert all(torch.equal(given[name], delivered[name]) for name in given)
    assert read_verdict(result.path / "sft").result == "damaged" and respond(result.path / "sft") != COLD


def test_a_loop_is_repaired_and_later_checks_read_the_repaired_model(monkeypatch):
    monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)
    result = align()
    stage = result.path / result.summary["model_stage"]
    assert RunDirectory(stage).read_json("summary.json")["verdict"]["result"] == "damaged"
    assert (result.verdict["result"], respond(result)) == ("improved", KIND + MORE)
    assert result.verdict["user_metric"]["after"] == 1 and result.verdict["training_objective"]["after"] > 0.6
    assert "repaired" in result.verdict["cause"] and "repeat themselves" in " ".join(result.verdict["actions"])

    # The stage's own model is still damaged, which says nothing about the result.
    assert fairlead.check(stage)["result"] == "damaged"
    assert fairlead.check(result.path)["result"] == "improved"
    again = align()
    assert again.summary["repaired"] and again.verdict["result"] == "improved"


@pytest.mark.slow
@pytest.mark.parametrize("has_memory", [True, False])
def test_a_repair_that_fails_leaves_the_users_model(monkeypatch, has_memory):
    def run_out_of_memory(*_):
        raise MemoryLimitError("it does not fit")

    if not has_memory:
        monkeypatch.setattr(chain, "train_on_pairs", run_out_of_memory)
    result = align()
    require_users_model(result)
    assert result.verdict["user_metric"]["change"]["mean"] == 0
    assert any("repair" in warning for warning in result.verdict["warnings"])


def test_a_method_that_the_user_names_is_not_repaired_and_its_damaged_model_is_not_delivered(monkeypatch):
    monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)
    settings = LEARNS | {"optim.learning_rate": 0.005}
    result = fairlead.align(settings, model="chat", data="rows.jsonl", method="sft")
    require_users_model(result)
    assert fairlead.align(settings, model="chat", data="rows.jsonl", method="sft").verdict == result.verdict
    assert "The saved model is the starting model." in (result.path / "model/README.md").read_text()
    with pytest.raises(RunError, match="weights of its starting model"):
        fairlead.check(result.path)


@pytest.mark.slow
@pytest.mark.parametrize(("is_repairable", "model_stage"), [(True, "dpo"), (False, "sft")])
def test_a_damaged_stage_becomes_the_result_only_if_it_can_be_repaired(monkeypatch, is_repairable, model_stage):
    # SFT only makes the kind opening the greedy one. DPO adds the second sentence, which leads into the loop.
    save_scripted_model(Path("chat"), SCRIPT | {KIND: {END: 0.6, MORE: 0.4}, MORE: {MORE: 0.67, END: 0.33}})
    if is_repairable:
        monkeypatch.setattr(repair, "RATES", SUFFICIENT_RATES)

    result = align(**{"dpo.optim.learning_rate": 0.008, "train.metric": f"{__name__}:score_second_sentence"})
    stages = result.summary["stages"]
    assert stages["sft"]["decision"].startswith("kept") and stages["dpo"]["decision"].startswith("kept")
    assert (result.verdict["result"], result.summary["model_stage"]) == ("improved", model_stage)
    assert result.summary.get("repaired", False) == is_repairable and respond(result) in (KIND, KIND + MORE)
