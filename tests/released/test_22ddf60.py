"""Checks that runs stored by release 22ddf60 can be opened and resumed, and that their settings keep their meaning."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path

import pytest
import yaml
from fairlead.pipeline import run_pipeline
from fairlead.report import build_report
from fairlead.sweep import sweep

from fairlead._compat.recipes import normalise_settings
from fairlead._compat.releases import ADDED, SHIPPED
from fairlead._compat.retired import as_released
from fairlead._compat.settings import to_former_names
from fairlead.algorithms import REGISTRY
from fairlead.config.resolve import RECIPES, flatten
from fairlead.errors import RunError, Terminated
from fairlead.models.loading.load import find_base
from fairlead.models.merge import merge
from fairlead.run.fork import fork, resume
from fairlead.run.resolve import match_stored_recipe, resolve
from tests.released.commands import COMMANDS
from tests.released.resume import read_losses, stop_after_step

HERE = Path(__file__).parent
LOSSES = json.loads((HERE / "22ddf60.json").read_text("utf-8"))


@pytest.fixture
def project_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    with tarfile.open(HERE / "22ddf60.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", LOSSES)
def test_a_stopped_run_resumes_with_the_same_losses_as_in_the_release(
    project_dir: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run is resumed from another folder, although its paths are relative to the folder where it started."""
    (project_dir / "elsewhere").mkdir()
    monkeypatch.chdir(project_dir / "elsewhere")
    run = Path("..") / "runs" / f"{name}-stopped"
    with stop_after_step(10):
        if name == "raft":  # This run finishes before step 10.
            resume(run)
        else:
            with pytest.raises(Terminated):
                resume(run)
    assert {str(step): loss for step, loss in read_losses(run).items() if str(step) in LOSSES[name]} == pytest.approx(
        LOSSES[name], rel=1e-4
    )


@pytest.mark.parametrize("name", COMMANDS)
def test_the_original_command_matches_the_stored_recipe_of_its_run(project_dir: Path, name: str) -> None:
    run = f"{name}-stopped"
    overrides = {**COMMANDS[name], "run.name": run, "train.save_every": 5, "train.steps": 400, "train.batch_size": 8}
    path, resolved = Path("runs") / run, resolve(name, overrides | {"tracking.console": False})
    assert normalise_settings(match_stored_recipe(path, resolved).as_dict()) == normalise_settings(
        as_released(resolved)
    )
    with pytest.raises(RunError, match=r"other settings: seed was 0 and is now 1\nhint: set run.name=\w+-stopped-2 to"):
        match_stored_recipe(path, resolve(name, overrides | {"tracking.console": False, "seed": 1}))


def test_a_run_keeps_the_template_of_its_original_built_in_recipe(project_dir: Path) -> None:
    path = Path("runs/dpo-stopped")
    recipe = yaml.safe_load((path / "recipe.yaml").read_text("utf-8"))
    recipe["data"]["template"] = "hh"
    (path / "recipe.yaml").write_text(yaml.safe_dump(recipe), "utf-8")
    overrides = {**COMMANDS["dpo"], "run.name": "dpo-stopped", "train.save_every": 5, "train.steps": 400}
    overrides |= {"tracking.console": False, "train.batch_size": 8}
    del overrides["data.template"]
    assert resolve("dpo", overrides).recipe.data.template == "auto"
    assert match_stored_recipe(path, resolve("dpo", overrides)).recipe.data.template == "hh"
    with pytest.raises(RunError, match=r"data\.template was hh and is now auto"):
        match_stored_recipe(path, resolve("dpo", overrides | {"data.template": "auto"}))


@pytest.mark.slow
def test_stored_runs_can_be_forked_merged_and_included_in_a_report(project_dir: Path) -> None:
    runs = [run.parent for run in sorted(Path("runs").glob("*/recipe.yaml"))]
    page = build_report(runs, Path("report.html"))
    assert all(run.name in Path(page).read_text("utf-8") for run in runs)
    merge("runs/sft", Path("merged-again"))
    assert (Path("merged-again") / "config.json").is_file()
    with stop_after_step(7), pytest.raises(Terminated):
        fork(Path("runs/dpo-stopped"), ["at=6", "optim.learning_rate=1e-3"])
    assert max(read_losses(Path("runs/dpo-stopped-at-6"))) == 5


def test_a_finished_pipeline_skips_its_stages(project_dir: Path) -> None:
    """The stage is skipped even though its recipe now has a different template."""
    summary = run_pipeline("chain.yaml")
    assert {name: stage["status"] for name, stage in summary["stages"].items()} == {"aligned": "skipped"}


def test_a_finished_sweep_runs_no_new_trials(project_dir: Path) -> None:
    before = json.loads(Path("runs/dpo-sweep/sweep.json").read_text("utf-8"))
    overrides = {
        "model.path": "runs/pretrain",
        "data.path": "pairs.jsonl",
        "data.max_length": 128,
        "data.eval_fraction": 0,
    }
    overrides |= {"train.steps": 2, "train.batch_size": 4, "train.num_samples": 0}
    after = sweep("dpo", "space.yaml", [f"{key}={value}" for key, value in overrides.items()])
    assert after["trials"] == before["trials"]
    with pytest.raises(RunError, match=r"recipe\.seed: 0 before, 1 now"):
        sweep("dpo", "space.yaml", [f"{key}={value}" for key, value in {**overrides, "seed": 1}.items()])


def test_every_setting_added_since_the_release_has_a_compatible_default(project_dir: Path) -> None:
    stored: set[str] = set()
    for file in Path("runs").glob("*/recipe.yaml"):
        recipe = yaml.safe_load(file.read_text("utf-8"))
        stored |= set(flatten({key: value for key, value in recipe.items() if key not in REGISTRY}))
    current = to_former_names(resolve("dpo", {"model.adapter": "lora"}).as_dict())
    current = set(flatten({k: v for k, v in current.items() if k != "dpo"}))
    sections = {key for key in stored if any(name.startswith(f"{key}.") for name in current)}
    assert current - stored - sections <= set(ADDED)
    assert set(SHIPPED) <= {path.stem for path in RECIPES.rglob("*.yaml")}


def test_a_moved_adapter_finds_its_base_model(project_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """The adapter stores the path of its base model relative to the project folder."""
    moved_dir = tmp_path_factory.mktemp("other") / "project"
    shutil.copytree(project_dir, moved_dir)
    shutil.rmtree(project_dir / "runs")
    assert Path(find_base(moved_dir / "runs" / "sft" / "model")) == moved_dir / "runs" / "pretrain" / "model"
