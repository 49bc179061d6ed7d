"""Which weights a run hands over, given its settings and what its logs say."""

from types import SimpleNamespace

import pytest

from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.selection import Candidate, Selection
from fairlead.run.ending import selector
from fairlead.run.ending.selector import ModelSelector, SavedWeights, compare_weights
from fairlead.run.interventions.applied import Interventions
from fairlead.run.interventions.catalog import CATALOG, Job, choose_interventions
from fairlead.run.interventions.opening import UNITS
from fairlead.run.settings.resolve import resolve
from fairlead.training.early_stopping import BestStep
from fairlead.types import Progress

LAST = SavedWeights(Candidate(40), is_requested=False)
SOUND = Assessment(40)
BY_SECOND_REWARD = Assessment(15, "gold", "The gold score fell.")
BY_DIVERSITY = Assessment(15, "distinct_2", "The diversity fell.")


def build_selector(logs, *settings):
    """Return the selector of a run of 40 steps whose score was best at step 25."""
    recipe = resolve("grpo", ["grpo.reward=runs/reward", *settings]).recipe
    stage = SimpleNamespace(recipe=recipe, settings=recipe.settings, step=lambda: 40, trains_responses=False)
    setup = SimpleNamespace(stage=stage, named=(), use_start=None)
    best = BestStep("eval/score")
    for step, score in ((15, 0.5), (25, 0.9), (40, 0.8)):
        best.after_step(Progress(step, 40, {"eval/score": score}, 0, 0.0))
    monitor = SimpleNamespace(
        assessment=logs,
        best_step=logs.best_step,
        is_overoptimised=logs.is_overoptimised,
    )
    names = choose_interventions(Job(recipe))
    choosing = [name for name in names if CATALOG[name].changes == "weights" or name == "stop_when_overoptimised"]
    interventions = Interventions(stage, [UNITS[name](setup) for name in choosing], None, None)
    interventions.record = lambda *_: None
    return ModelSelector(stage, best, monitor, interventions)


def build_candidates(checkpoints=(15, 25, 40)):
    return SimpleNamespace(list_steps=lambda: [10, 20, 30], has_checkpoint=checkpoints.__contains__)


@pytest.fixture
def offered(monkeypatch):
    """Replace the comparison of responses by one that keeps the last weights, and record what it is offered."""
    arguments = {}

    def select(evidence, last, alternatives, overoptimised_after):
        arguments["overoptimised_after"] = overoptimised_after
        return Selection(last, "damaged", {})

    monkeypatch.setattr(selector, "select", select)
    return arguments


@pytest.mark.parametrize(
    ("logs", "settings", "step"),
    [
        (SOUND, [], 40),
        (BY_SECOND_REWARD, [], 40),
        (SOUND, ["train.save_best=true"], 25),
        (BY_SECOND_REWARD, ["train.save_best=true"], 15),
        (BY_SECOND_REWARD, ["train.save_best=true", "train.best_metric=eval/score"], 25),
        (BY_SECOND_REWARD, ["grpo.stop_when_overoptimised=true"], 15),
    ],
)
def test_the_settings_choose_the_saved_weights(logs, settings, step):
    saved = build_selector(logs, *settings).choose_weights(build_candidates())
    assert saved == SavedWeights(Candidate(step), is_requested=step != 40)


def test_a_run_does_not_go_back_to_a_lost_checkpoint():
    stopping = build_selector(BY_SECOND_REWARD, "grpo.stop_when_overoptimised=true")
    assert stopping.choose_weights(build_candidates([25, 40])) == LAST


def test_the_checkpoints_that_a_setting_may_choose_are_pinned():
    assert sorted(build_selector(BY_SECOND_REWARD).list_pinned()) == [15, 25]


@pytest.mark.parametrize(
    ("logs", "is_checked", "stands"),
    [(BY_SECOND_REWARD, True, True), (BY_DIVERSITY, False, True), (BY_DIVERSITY, True, False)],
)
def test_the_check_overrules_only_indirect_signs_of_overoptimisation(offered, logs, is_checked, stands):
    decision = compare_weights(LAST, [], SimpleNamespace(evaluate=lambda _: None), logs, is_checked=is_checked)
    assert (decision.overoptimisation, decision.overruled) == ((logs, None) if stands else (None, logs))
    assert offered["overoptimised_after"] == (15 if stands else None)
