"""`fairlead align` weakens the update of a damaged result, and keeps it only if it is then sound and the best."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.apps.align.files import COLD, KIND, LEARNS, write_rows
from tests.end_to_end.scripted_runs import respond
from tests.scripted import END, START, save_scripted_model

import fairlead
from fairlead.errors import MemoryLimitError, RunError
from fairlead.results.diagnostics import selection
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.run.afterwards import chain

pytestmark = pytest.mark.whole_runs

MORE = " Ask me for more of it."
# SFT first makes the kind opening the greedy one. The second sentence comes later, and leads into a loop.
SCRIPT = {START: {COLD: 0.51, KIND: 0.49}, KIND: {END: 0.6, MORE: 0.4}, MORE: {MORE: 0.75, END: 0.25}}
LOOPS_AT_ONCE = SCRIPT | {KIND: {MORE: 1.0}}
# A response that loops has no likeness, so only a metric can see that this damaged model has learned something.
METRIC = {"train.metric": f"{__name__}:score_kindness"}
SETTINGS = LEARNS | METRIC | {"sft.optim.learning_rate": 0.012, "dpo.optim.learning_rate": 1e-9}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_scripted_model(Path("chat"), SCRIPT)
    write_rows(Path("rows.jsonl"), lambda _: {"chosen": KIND + MORE, "rejected": COLD})


def align(**settings):
    return fairlead.align(SETTINGS | settings, model="chat", data="rows.jsonl")


def score_kindness(prompt, response):
    """The damaged model gets half of the score."""
    return (response.startswith(KIND) + (response == KIND)) / 2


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


def test_a_weaker_update_is_delivered_and_later_checks_read_that_model():
    result = align()
    stage = result.path / result.summary["model_stage"]
    assert RunDirectory(stage).read_json("summary.json")["verdict"]["result"] == "damaged"
    assert (result.verdict["result"], respond(result)) == ("improved", KIND)
    assert result.verdict["user_metric"]["after"] == 1 and result.verdict["scale"] < 1
    assert "of the trained update" in result.verdict["cause"] and "repeat themselves" in " ".join(
        result.verdict["actions"]
    )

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

    if has_memory:
        save_scripted_model(Path("chat"), LOOPS_AT_ONCE)
    else:
        monkeypatch.setattr(chain, "select", run_out_of_memory)
    result = align()
    require_users_model(result)
    assert result.verdict["user_metric"]["change"]["mean"] == 0
    assert any("repair" in warning or "weaker" in warning for warning in result.verdict["warnings"])


def test_a_method_that_the_user_names_is_not_repaired_and_its_damaged_model_is_not_delivered():
    settings = LEARNS | {"optim.learning_rate": 0.012}
    result = fairlead.align(settings, model="chat", data="rows.jsonl", method="sft")
    require_users_model(result)
    assert fairlead.align(settings, model="chat", data="rows.jsonl", method="sft").verdict == result.verdict
    assert "The saved model is the starting model." in (result.path / "model/README.md").read_text()
    with pytest.raises(RunError, match="weights of its starting model"):
        fairlead.check(result.path)


@pytest.mark.slow
@pytest.mark.parametrize(("scale", "model_stage"), [(0.75, "dpo"), (0.25, "sft")])
def test_a_weaker_update_replaces_an_earlier_model_only_if_it_is_still_better(monkeypatch, scale, model_stage):
    monkeypatch.setattr(selection, "SCALES", [scale])
    # SFT only makes the kind opening the greedy one. DPO adds the second sentence, which leads into the loop.
    rates = {"sft.optim.learning_rate": 0.005, "dpo.optim.learning_rate": 0.008}
    result = align(**rates, **{"train.metric": f"{__name__}:score_second_sentence"})

    stages = result.summary["stages"]
    assert stages["sft"]["decision"].startswith("kept") and stages["dpo"]["decision"].startswith("kept")
    assert (result.verdict["result"], result.summary["model_stage"], respond(result)) == ("improved", model_stage, KIND)
    assert result.summary.get("repaired", False) == (model_stage == "dpo")
