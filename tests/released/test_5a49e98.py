"""Runs of 5a49e98 resume with their automatic settings and steering state, and its programs keep working."""

import json
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
import yaml
from fairlead.sweep import sweep

import fairlead
from fairlead._compat.recipes import drop_added_defaults, is_equivalent_recipe, resolve_as_releases
from fairlead.data.records import load_records
from fairlead.errors import RunError, Terminated
from fairlead.run.defaults import choose_settings
from fairlead.run.fork import fork, resume
from fairlead.run.resolve import resolve
from fairlead.types import Preference
from tests.released.commands import COMMANDS, DATA
from tests.released.resume import read_losses, stop_after_step

HERE = Path(__file__).parent
LOSSES, RECIPES, SECTIONS = (
    json.loads((HERE / f"5a49e98{suffix}.json").read_text("utf-8")) for suffix in ("", "-settings", "-commands")
)
NOTICE = f"last trained with Fairlead 0.1; version {fairlead.__version__} continues it with its stored settings"


@pytest.fixture
def project(tmp_path, monkeypatch):
    with tarfile.open(HERE / "5a49e98.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path / "5a49e98")


def assert_released_losses(name):
    logged = read_losses(Path(f"runs/{name}-stopped"))
    assert {step: logged[int(step)] for step in LOSSES[name]} == pytest.approx(LOSSES[name], rel=1e-3, abs=1e-5)


def test_the_released_values_of_every_shipped_recipe_are_known():
    for name, released in RECIPES.items():
        assert drop_added_defaults(resolve_as_releases(resolve(name))["5a49e98"]) == drop_added_defaults(released), name


def test_the_settings_that_other_settings_used_to_reset_are_known():
    for command, released in SECTIONS.items():
        name, *overrides = json.loads(command)
        resolved = resolve(name, overrides)
        settings, prefix = resolve_as_releases(resolved)["5a49e98"], f"{resolved.section}."
        assert drop_added_defaults(settings[resolved.section], prefix) == drop_added_defaults(released, prefix), command
        assert is_equivalent_recipe(settings, resolved), command


@pytest.mark.parametrize("name", ["ppo", "raft", "online-dpo", "reward"])
@pytest.mark.parametrize("overrides", [[], ["optim.learning_rate=1e-5"]])
def test_a_copy_of_a_released_recipe_gives_the_values_of_the_current_one(name, overrides):
    former = {  # A copy keeps the release's group size and its filters.
        "online-dpo": ["online_dpo.num_samples=4", "online_dpo.missing_eos_penalty=1", "online_dpo.discard=[empty]"],
        "raft": ["raft.clean=[first_turn,strip]", "raft.discard=[empty,hashes,repeats]"],
    }.get(name, [])
    copy, current = resolve(RECIPES[name], overrides), resolve(name, [*overrides, *former])
    chosen = [choose_settings(r.recipe, r.section, width=64, num_rows=99, num_heldout=9) for r in (copy, current)]
    added = {"group_baseline"}  # It has no effect with the one response per prompt that both recipes sample here.
    assert chosen[0].settings.model_dump(exclude=added) == chosen[1].settings.model_dump(exclude=added)


@pytest.mark.sample("ppo", "pretrain")
@pytest.mark.parametrize("name", LOSSES)
def test_resume_gives_the_losses_of_the_release_and_reports_the_upgrade_once(project, name):
    run = Path(f"runs/{name}-stopped")
    recipe = yaml.safe_load((run / "recipe.yaml").read_text("utf-8"))
    for step in (8, 10):
        with stop_after_step(step), suppress(Terminated):
            resume(run)
    assert_released_losses(name)
    assert (run / "train.log").read_text("utf-8").count(NOTICE) == 1
    assert yaml.safe_load((run / "recipe.yaml").read_text("utf-8")) == recipe


@pytest.mark.sample("dpo", "raft")
@pytest.mark.parametrize("name", COMMANDS)
def test_the_original_command_gives_the_losses_of_the_release(project, name):
    settings = {**COMMANDS[name], "run.name": f"{name}-stopped", "tracking.console": False}
    settings |= {"train.save_every": 5, "train.steps": 400, "train.batch_size": 8}
    with pytest.raises(RunError, match="other settings"):
        fairlead.train(name, settings | {"optim.learning_rate": 1e-4})
    with stop_after_step(10), suppress(Terminated):
        fairlead.train(name, settings)
    assert_released_losses(name)


def test_a_fork_with_a_fixed_rate_keeps_the_other_automatic_values(project):
    with stop_after_step(2), suppress(Terminated):
        fork(Path("runs/ppo-stopped"), ["at=1", "optim.learning_rate=1e-4"])
    recipe = resolve("runs/ppo-stopped-at-1/recipe.yaml").recipe
    assert (recipe.optim.learning_rate, recipe.settings.epochs, recipe.settings.reward_scaling) == (1e-4, 1, "running")


def test_the_pipeline_the_sweep_the_labels_and_the_finished_runs_open(project):
    assert fairlead.run_pipeline("chain.yaml")["stages"]["dpo"]["status"] == "skipped"
    before = json.loads(Path("runs/dpo-sweep/sweep.json").read_text("utf-8"))
    settings = {"model.path": "runs/sft", "data.path": "pairs.jsonl", **DATA, "train.steps": 5}
    arguments = [*(f"{key}={value}" for key, value in settings.items()), "tracking.console=false"]
    assert sweep("dpo", "space.yaml", arguments)["trials"] == before["trials"]
    assert len(load_records("studio:runs/kitchen", Preference)[0]) == 11
    page = fairlead.build_report(["runs/sft", "runs/reward"], "report.html").read_text("utf-8")
    assert json.loads(Path("runs/reward/summary.json").read_text("utf-8"))["verdict"]["result"] in page


def test_the_released_statistics_keep_their_arguments_and_means():
    from fairlead.data.stats.measure import rate
    from fairlead.evaluation import metrics

    estimates = [
        metrics.bootstrap_interval([[0.0, 0.0, 0.0], [6.0]], seed=0, resamples=10, level=0.9),
        metrics.ratio_interval([1.0, 3.0], [1.0, 9.0], seed=0),
        metrics.win_rate([[1.0, 2.0], [0.0, 0.0]], [[0.0, 1.0], [5.0, 5.0]], seed=0),
        metrics.pair_accuracy([1.0, 2.0, 0.0, -3.0], "aaab", seed=0),
        metrics.paired_difference([101.0, 3.0], [100.0, 0.0], "ab", seed=0),
        metrics.pair_mean([1.0, 2.0, 6.0], "aab", seed=0),
        metrics.perplexity([0.0, 0.0], [2, 2], seed=0),
    ]
    assert [each.mean for each in estimates] == pytest.approx([3.0, 0.4, 3.5 / 8, 2.5 / 4, 2.0, 3.0, 1.0])
    assert [each.n for each in estimates] == [2, 2, 2, 4, 2, 3, 2]
    assert rate(81, 263).low == pytest.approx(0.2553, abs=1e-4)  # Newcombe 1998, table 2.


def test_the_released_numerics_can_still_be_used():
    from fairlead.ops import numerics

    with numerics.using(numerics.Numerics.recorded({"logit_rows": 64, "device": "cpu"})):
        assert numerics.current().fast_rollouts
