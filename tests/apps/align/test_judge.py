"""If wording does not explain a file's labels, a reward model that no policy trains against compares the stages."""

import random
import shutil
from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, LEARNS, prefer_kind, save_model, write_rows
from tests.end_to_end.scripted_runs import respond

import fairlead
from fairlead.apps.pipeline.decisions import read_likeness
from fairlead.results.tracking import RunDirectory

pytestmark = pytest.mark.whole_runs


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("chat"))


def prefer_kind_mostly(number):
    is_flipped = random.Random(number).random() < 0.3
    return {"chosen": COLD, "rejected": KIND} if is_flipped else prefer_kind(number)


def align(build_row=prefer_kind_mostly, settings=(), **arguments):
    data = write_rows(Path("rows.jsonl"), build_row, count=640)
    return fairlead.align(LEARNS | dict(settings), model="chat", data=data, **arguments)


@pytest.mark.parametrize(
    ("build_row", "settings", "has_judge"),
    [
        (prefer_kind_mostly, {}, True),
        (prefer_kind, {}, False),
        (prefer_kind_mostly, {"train.metric": "rule:length"}, False),
    ],
)
def test_a_judge_is_planned_only_if_nothing_else_can_compare_the_stages(build_row, settings, has_judge):
    stages = align(build_row, settings | {"reward.optim.learning_rate": 0.5}, dry_run=True).plan["stages"]

    assert ("judge" in stages) == has_judge and stages["result"]["result"] == ["sft", "dpo", "ppo"]
    if has_judge:
        assert [stages[name]["judged_by"] for name in ("sft", "dpo", "ppo")] == ["judge"] * 3
        assert stages["judge"]["optim.learning_rate"] == 0.5 and stages["ppo"]["ppo.reward"] == "${reward}"


@pytest.mark.slow
def test_the_judge_scores_every_stage_and_ppo_trains_against_another_model(capsys):
    idle = {"sft.optim.learning_rate": 1e-9, "dpo.optim.learning_rate": 1e-9}
    result = align(settings=idle | {"reward.train.steps": 40})
    runs = {name: RunDirectory(result.path / name) for name in ("judge", "sft", "dpo", "reward", "ppo")}

    assert (result.summary["model_stage"], respond(result)) == ("ppo", KIND)
    assert len({tuple(run.read_manifest()["heldout_prompts"]) for run in runs.values()}) == 1
    assert (
        runs["judge"].read_json("summary.json")["model_fingerprint"]
        != (runs["reward"].read_json("summary.json")["model_fingerprint"])
    )

    # Overlap alone would give as much for a flipped pair as it takes for a correct one. The judge prefers KIND in both.
    pairs = read_likeness(runs["ppo"].path)["pairs"]
    gains = [pair["score_after"] - pair["score_before"] for pair in pairs if pair["decoding"] == "greedy"]
    assert max(gains) + min(gains) > 0.01

    # A later check gives the same figure. It can do without a judge that the user has deleted.
    assert fairlead.check(result.path)["after"] == pytest.approx(result.verdict["after"], abs=1e-3)
    shutil.rmtree(runs["judge"].path)
    assert fairlead.check(result.path)["after"] != pytest.approx(result.verdict["after"], abs=1e-3)
    assert "cannot judge the responses" in capsys.readouterr().err
