"""Tests of validating a search space, alone and against its recipe, before any trial runs."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.apps.sweep.conftest import Files

from fairlead.apps.sweep import make_plan
from fairlead.apps.sweep.space import Parameter, Space, read_space
from fairlead.errors import ConfigError, DataError, FairleadError


def make_parameter(**fields: Any) -> Parameter:
    return Parameter.model_validate(fields)


@pytest.mark.parametrize(
    ("parameter", "values", "samples"),
    [
        (make_parameter(choice=["adamw", "lion", None]), ("adamw", "lion", None), ("adamw", "lion", None)),
        (make_parameter(int=[2, 5]), range(2, 6), (2, 5)),
        (make_parameter(int=[2, 8], step=4), range(2, 9, 4), (2, 6)),
        (make_parameter(int=[1, 64], log=True), range(1, 65), (1, 64)),
        (make_parameter(uniform=[0.1, 0.45], step=0.1), [0.1, 0.2, 0.3, 0.4], (0.1, 0.4)),
        (make_parameter(uniform=[0, 1]), None, (0.0, 1.0, pytest.approx(0.618034))),
        (make_parameter(loguniform=[1, 2]), None, (1.0, 2.0, pytest.approx(1.618034))),
    ],
)
def test_a_parameter_lists_its_values_and_its_validation_samples(
    parameter: Parameter, values: Any, samples: tuple[Any, ...]
) -> None:
    assert parameter.values == values
    assert tuple(parameter.samples) == samples


def test_a_grid_contains_every_combination_once_and_varies_the_last_key_fastest() -> None:
    space = {"a": {"choice": ["x", "y"]}, "b": {"int": [1, 3]}}
    grid = Space.model_validate({"metric": "loss", "direction": "minimize", "sampler": "grid", "space": space})
    assert grid.num_trials == 6
    pairs = [tuple(grid.combination(n)[key] for key in "ab") for n in range(6)]
    assert pairs == [("x", 1), ("x", 2), ("x", 3), ("y", 1), ("y", 2), ("y", 3)]
    assert grid.model_copy(update={"trials": 4}).num_trials == 4
    assert grid.model_copy(update={"trials": 40}).num_trials == 6


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"directon": "maximize"}, r"unknown key 'directon' \(.*space.yaml:\d+\); did you mean 'direction'\?"),
        ({"direction": "up"}, r"direction \(.*space.yaml:2\): input should be 'maximize' or 'minimize', got 'up'"),
        ({"direction": None}, "direction.*input should be 'maximize' or 'minimize', got None"),
        ({"metric": ""}, "metric.*at least 1 character"),
        ({"trials": 0}, "trials.*greater than or equal to 1"),
        ({"aggregate": "first"}, "aggregate.*'last', 'mean' or 'best'"),
        ({"sampler": "bayes"}, "sampler.*'tpe', 'random' or 'grid'"),
        ({"pruner": True}, "pruner.*'none' or 'median'"),
        ({"space": {}}, "space.*at least 1 item"),
        ({"space": None}, "space.*valid dictionary"),
        ({"space": {"x": [1, 2]}}, "space.x.*expected a section of settings"),
        ({"space": {"x": {}}}, "space.x.*expected exactly one of uniform, loguniform, int, choice, got {}"),
        ({"space": {"x.y": {"choise": [1]}}}, r"unknown key 'space.x.y.choise' \(.*:\d+\); did you mean 'choice'\?"),
        ({"space": {"x": {"choice": [1], "int": [1, 2]}}}, "expected exactly one of .*, got {'choice': .*, 'int': "),
        ({"space": {"x": {"uniform": [1]}}}, "space.x.uniform.1.*field required"),
        ({"space": {"x": {"uniform": [2, 1]}}}, r"a lower bound below its upper bound, got .*\[2, 1\]"),
        ({"space": {"x": {"uniform": ["a", 1]}}}, "space.x.uniform.0.*valid number"),
        ({"space": {"x": {"uniform": [0, float("inf")]}}}, "space.x.uniform.1.*finite number"),
        ({"space": {"x": {"loguniform": [0, 1]}}}, r"scale needs positive bounds, got .*\[0, "),
        ({"space": {"x": {"loguniform": [1, 9], "step": 1}}}, "step applies only to uniform"),
        ({"space": {"x": {"int": [0, 9], "log": True}}}, r"scale needs positive bounds, got .*\[0, "),
        ({"space": {"x": {"int": [1, 9], "step": 0.5}}}, "int without log, where it must be an integer"),
        ({"space": {"x": {"int": [1, 9], "step": 10}}}, "step=10 is larger than the range from 1 to 9"),
        ({"space": {"x": {"int": [1.5, 9]}}}, "space.x.int.0.*valid integer"),
        ({"space": {"x": {"uniform": [1, 9], "log": True}}}, "log applies only to int"),
        ({"space": {"x": {"choice": []}}}, "choice must be a non-empty list without duplicates"),
        ({"space": {"x": {"choice": [1, 2, 1]}}}, "choice must be a non-empty list without duplicates"),
        ({"space": {"x": {"choice": [float("nan")]}}}, "choice contains a value that is not valid in a recipe"),
        (
            {"sampler": "grid"},
            "a grid needs choice, int, or uniform with a step, but these are continuous: optim.learning_rate",
        ),
    ],
)
def test_an_invalid_space_is_reported_with_its_line(write_files: Files, change: dict[str, Any], message: str) -> None:
    _, space = write_files(**change)
    with pytest.raises(ConfigError, match=message):
        read_space(space)


def test_a_space_that_is_missing_or_not_a_mapping_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        read_space(tmp_path / "space.yaml")
    (tmp_path / "space.yaml").write_text("- 1\n")
    with pytest.raises(ConfigError, match="expected a mapping of settings, got list"):
        read_space(tmp_path / "space.yaml")


# --- against a recipe ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("space", "message"),
    [
        ({"optim.learning_rat": {"choice": [1]}}, r"unknown key 'optim.learning_rat' \(.*space.yaml\); did you mean"),
        ({"dpo.beta": {"choice": [0.1]}}, r"with dpo.beta=0.1: unknown key 'dpo'"),
        ({"optim.learning_rate": {"uniform": [0, 1]}}, r"with optim.learning_rate=0.0: .*greater than 0, got 0.0"),
        ({"data.eval_fraction": {"uniform": [0, 1]}}, r"with data.eval_fraction=1.0: .*less than 1, got 1.0"),
        ({"train.batch_size": {"uniform": [1, 8]}}, r"with train.batch_size=5.3\d*: .*valid integer"),
        ({"optim.name": {"choice": ["adamw", "adamm"]}}, r'with optim.name="adamm": '),
        ({"optim.name": {"choice": ["lion"]}, "optim.state_dtype": {"choice": ["bfloat16"]}}, "only by adamw, not by"),
        ({"run.name": {"choice": ["a", "b"]}}, r"run.name cannot be searched"),
        ({"train.steps": {"int": [1, 2]}}, r"train.steps is also set on the command line"),
        ({"seed.x": {"int": [1, 2]}}, r"seed.x=1: seed.*valid integer|'seed' is a value"),
    ],
)
def test_a_key_or_value_that_the_recipe_rejects_fails_before_anything_is_written(
    write_files: Files, tmp_path: Path, space: dict[str, Any], message: str
) -> None:
    recipe, path = write_files(space=space)
    with pytest.raises(ConfigError, match=message):
        make_plan(recipe, path, ["train.steps=2"])
    assert sorted(item.name for item in tmp_path.iterdir()) == ["rows.jsonl", "sft.yaml", "space.yaml"]


def test_the_sweep_folder_is_next_to_the_runs_of_the_recipe(write_files: Files, tmp_path: Path) -> None:
    recipe, space = write_files()
    plan = make_plan(recipe, space)
    assert plan.folder == tmp_path / "sft-sweep"
    assert make_plan(recipe, space, ["run.name=mine"]).folder == tmp_path / "mine-sweep"
    assert make_plan(recipe, space, out=tmp_path / "here").folder == tmp_path / "here"
    assert (plan.num_trials, plan.as_dict()["planned"]) == (4, 4)
    assert plan.as_dict()["space"] == yaml.safe_load(space.read_text())["space"]


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        ({"data.path": "missing.jsonl"}, DataError, "missing.jsonl"),
        ({"data.path": None}, ConfigError, r"data.path is required\nhint: add data.path=... to the command"),
        ({"model.scratch": None}, ConfigError, "model.path is required"),
    ],
)
def test_a_recipe_with_missing_inputs_is_rejected(
    write_files: Files, change: dict[str, Any], error: type[FairleadError], message: str
) -> None:
    with pytest.raises(error, match=message):
        make_plan(*write_files(recipe=change))


def test_files_in_the_search_space_must_exist(write_files: Files, tmp_path: Path) -> None:
    paths = [str(tmp_path / "rows.jsonl"), str(tmp_path / "other.jsonl")]
    with pytest.raises(DataError, match=re.escape(paths[1])):
        make_plan(*write_files(recipe={"data.path": None}, space={"data.path": {"choice": paths}}))


GUIDE = (Path(__file__).parents[3] / "docs" / "guides" / "sweeps.md").read_text("utf-8")


def test_the_space_in_the_guide_is_valid_for_its_recipe(tmp_path: Path) -> None:
    (space := tmp_path / "space.yaml").write_text(re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL)[0])
    (data := tmp_path / "pairs.jsonl").touch()
    plan = make_plan("dpo", space, [f"model.path={tmp_path}", f"data.path={data}", "data.eval_fraction=0.1"])
    assert (plan.space.metric, plan.space.direction, plan.num_trials) == ("eval/rewards/accuracies", "maximize", 20)


def test_the_guide_lists_every_setting_of_a_space() -> None:
    rows = re.findall(r"^\| (`.*?) \|", GUIDE.partition("\n## ")[0], re.MULTILINE)
    assert [name for row in rows for name in re.findall(r"`(\w+)`", row)] == list(Space.model_fields)


def test_a_pipeline_is_rejected_with_a_hint(write_files: Files, tmp_path: Path) -> None:
    _, space = write_files()
    (tmp_path / "chain.yaml").write_text("stages: {sft: {train: sft}}\n")
    for source in ("raft-tiny", str(tmp_path / "chain.yaml")):
        with pytest.raises(
            ConfigError, match=r"is a pipeline, but a sweep needs a single recipe\nhint: run the pipeline"
        ):
            make_plan(source, space)


def test_a_searched_value_that_needs_a_missing_extra_is_reported_before_the_first_trial(
    write_files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    recipe, space = write_files(space={"optim.name": {"choice": ["adamw", "adamw-8bit"]}})
    with pytest.raises(ConfigError, match=r"optim\.name=adamw-8bit needs bitsandbytes"):
        make_plan(recipe, space)
