"""What a released version stored opens, continues and means the same."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from fairlead._compat.recipes import normalise_settings
from fairlead._compat.releases import ADDED, SHIPPED
from fairlead._compat.retired import as_released
from fairlead._compat.settings import to_former_names
from fairlead.algorithms import REGISTRY
from fairlead.config.resolve import RECIPES, flatten
from fairlead.errors import RunError, Terminated
from fairlead.models.loading.load import find_base
from fairlead.models.merge import merge
from fairlead.pipeline import run_pipeline
from fairlead.report import build_report
from fairlead.run.fork import fork, resume
from fairlead.run.resolve import match_stored_recipe, resolve
from fairlead.sweep import sweep
from tests.released.go_on import losses, stopped_after

HERE = Path(__file__).parent
LOSSES = json.loads((HERE / "22ddf60.json").read_text("utf-8"))
ADAPTER = {"model.path": "runs/sft", "model.adapter.rank": 4, "model.adapter.alpha": 8}
DATA = {"data.template": "question-answer", "data.max_length": 128, "data.eval_fraction": 0.1, "train.num_samples": 0}
ONLINE = {"rollout_size": 16, "max_new_tokens": 24, "reward": "runs/reward"}
COMMANDS: dict[str, dict[str, Any]] = {
    "dpo": {**ADAPTER, **DATA, "data.path": "pairs.jsonl"},
    "ppo": {**ADAPTER, **DATA, "data.path": "prompts.jsonl", **{f"ppo.{k}": v for k, v in ONLINE.items()}},
    "raft": {
        **ADAPTER,
        **DATA,
        "data.path": "prompts.jsonl",
        **{f"raft.{k}": v for k, v in ONLINE.items()},
        "raft.num_samples": 4,
    },
}
"""The settings of the commands that began the runs."""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    with tarfile.open(HERE / "22ddf60.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", LOSSES)
def test_a_stopped_run_goes_on_as_the_release_itself_went_on(
    home: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also from another folder: its paths are those of the folder in which it was begun."""
    (home / "elsewhere").mkdir()
    monkeypatch.chdir(home / "elsewhere")
    run = Path("..") / "runs" / f"{name}-stopped"
    with stopped_after(10):
        if name == "raft":  # which ends by itself before
            resume(run)
        else:
            with pytest.raises(Terminated):
                resume(run)
    assert {str(step): loss for step, loss in losses(run).items() if str(step) in LOSSES[name]} == pytest.approx(
        LOSSES[name], rel=1e-4
    )


@pytest.mark.parametrize("name", COMMANDS)
def test_the_command_that_began_a_run_continues_it(home: Path, name: str) -> None:
    run = f"{name}-stopped"
    given = {**COMMANDS[name], "run.name": run, "train.save_every": 5, "train.steps": 400, "train.batch_size": 8}
    path, resolved = Path("runs") / run, resolve(name, given | {"tracking.console": False})
    assert normalise_settings(match_stored_recipe(path, resolved).as_dict()) == normalise_settings(
        as_released(resolved)
    )
    with pytest.raises(RunError, match=r"other settings: seed was 0 and is now 1\nhint: set run.name=\w+-stopped-2 to"):
        match_stored_recipe(path, resolve(name, given | {"tracking.console": False, "seed": 1}))


def test_a_run_keeps_the_template_that_its_shipped_recipe_had(home: Path) -> None:
    path = Path("runs/dpo-stopped")
    recipe = yaml.safe_load((path / "recipe.yaml").read_text("utf-8"))
    recipe["data"]["template"] = "hh"
    (path / "recipe.yaml").write_text(yaml.safe_dump(recipe), "utf-8")
    given = {**COMMANDS["dpo"], "run.name": "dpo-stopped", "train.save_every": 5, "train.steps": 400}
    given |= {"tracking.console": False, "train.batch_size": 8}
    del given["data.template"]
    assert resolve("dpo", given).recipe.data.template == "auto"
    assert match_stored_recipe(path, resolve("dpo", given)).recipe.data.template == "hh"
    with pytest.raises(RunError, match=r"data\.template was hh and is now auto"):
        match_stored_recipe(path, resolve("dpo", given | {"data.template": "auto"}))


def test_finished_runs_are_forked_merged_and_reported_on(home: Path) -> None:
    runs = [run.parent for run in sorted(Path("runs").glob("*/recipe.yaml"))]
    page = build_report(runs, Path("report.html"))
    assert all(run.name in Path(page).read_text("utf-8") for run in runs)
    merge("runs/sft", Path("merged-again"))
    assert (Path("merged-again") / "config.json").is_file()
    with stopped_after(7), pytest.raises(Terminated):
        fork(Path("runs/dpo-stopped"), ["at=6", "optim.learning_rate=1e-3"])
    assert max(losses(Path("runs/dpo-stopped-at-6"))) == 5


def test_a_finished_pipeline_has_nothing_to_do(home: Path) -> None:
    """Though the recipe that its stage names has another template today."""
    summary = run_pipeline("chain.yaml")
    assert {name: stage["status"] for name, stage in summary["stages"].items()} == {"aligned": "skipped"}


def test_a_finished_sweep_has_nothing_to_do(home: Path) -> None:
    before = json.loads(Path("runs/dpo-sweep/sweep.json").read_text("utf-8"))
    given = {"model.path": "runs/pretrain", "data.path": "pairs.jsonl", "data.max_length": 128, "data.eval_fraction": 0}
    given |= {"train.steps": 2, "train.batch_size": 4, "train.num_samples": 0}
    after = sweep("dpo", "space.yaml", [f"{key}={value}" for key, value in given.items()])
    assert after["trials"] == before["trials"]
    with pytest.raises(RunError, match=r"recipe\.seed: 0 before, 1 now"):
        sweep("dpo", "space.yaml", [f"{key}={value}" for key, value in {**given, "seed": 1}.items()])


def test_every_setting_is_of_the_release_or_says_what_its_lack_means(home: Path) -> None:
    stored: set[str] = set()
    for file in Path("runs").glob("*/recipe.yaml"):
        recipe = yaml.safe_load(file.read_text("utf-8"))
        stored |= set(flatten({key: value for key, value in recipe.items() if key not in REGISTRY}))
    today = to_former_names(resolve("dpo", {"model.adapter": "lora"}).as_dict())
    today = set(flatten({k: v for k, v in today.items() if k != "dpo"}))
    sections = {key for key in stored if any(name.startswith(f"{key}.") for name in today)}
    assert today - stored - sections <= set(ADDED)
    assert set(SHIPPED) <= {path.stem for path in RECIPES.rglob("*.yaml")}


def test_a_moved_adapter_finds_its_base(home: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Which it names relative to the folder of its project."""
    other = tmp_path_factory.mktemp("other") / "project"
    shutil.copytree(home, other)
    shutil.rmtree(home / "runs")
    assert Path(find_base(other / "runs" / "sft" / "model")) == other / "runs" / "pretrain" / "model"
