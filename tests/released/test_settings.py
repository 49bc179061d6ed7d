"""Every setting of 22ddf60 is accepted under the name and with the values that it had there, and means the same."""

import json
from pathlib import Path
from typing import Any

import pytest
from pydantic import Field

from fairlead._compat.recipes import drop_added_defaults, normalise_settings
from fairlead._compat.retired import as_released
from fairlead._compat.settings import RENAMED
from fairlead.algorithms.grpo import Settings
from fairlead.config import AdapterSection
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError
from fairlead.run.resolve import resolve
from fairlead.sweep.space import Space

RECIPES: dict[str, dict[str, Any]] = json.loads((Path(__file__).parent / "settings.json").read_text("utf-8"))
"""Shipped recipe -> its settings as that release resolved them, with a model M and data D where it took them."""


def given(name: str) -> dict[str, Any]:
    recipe = RECIPES[name]
    return (
        {}
        if recipe["model"]["scratch"]
        else {"model.path": recipe["model"]["path"], "data.path": recipe["data"]["path"]}
    )


@pytest.mark.parametrize("name", RECIPES)
def test_a_shipped_recipe_is_read_as_that_release_read_it(name: str) -> None:
    """To the letter: unfinished pipelines compare hashes of it."""
    assert flatten(drop_added_defaults(as_released(resolve(name, given(name))))) == flatten(RECIPES[name])


@pytest.mark.parametrize("name", RECIPES)
def test_old_names_are_accepted_in_a_file_and_on_the_command_line(name: str) -> None:
    from_file = resolve(RECIPES[name])
    assert normalise_settings(from_file.as_dict()) == normalise_settings(RECIPES[name])
    sections = {name: section for name, section in RECIPES[name].items() if isinstance(section, dict)}
    settings = {f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()}
    assert resolve(name, settings).as_dict() == from_file.as_dict()


def test_the_recipes_have_every_renamed_setting_but_those_of_other_files() -> None:
    known = {part for recipe in RECIPES.values() for key in flatten(recipe) for part in key.split(".")}
    assert set(RENAMED) - known == {"goal", "read", "double", "mixed"} - known


def test_a_program_may_use_old_names() -> None:
    settings = Settings(rollout_rows=8, kl_in="reward", kl_estimator="k1", drop=["alike"])  # pyright: ignore
    assert (settings.generation_batch_size, settings.use_kl_loss, settings.drop_responses) == (8, False, ("zero_std",))
    assert (settings.rollout_rows, settings.kl_in, settings.drop) == (8, "reward", ["alike"])
    assert settings.model_copy(update={"rollout_rows": 9}).generation_batch_size == 9
    assert AdapterSection(last=2).last_n_layers == 2  # pyright: ignore
    assert not hasattr(AdapterSection(), "rollout_rows")
    space = Space.model_validate({"metric": "loss", "goal": "max", "read": "best", "space": {"seed": {"int": [1, 2]}}})
    assert (space.direction, space.aggregate, space.goal) == ("maximize", "best", "max")


def test_a_default_of_ones_own_may_stand_under_an_old_name() -> None:
    class Own(Settings):
        rollout_rows: int = Field(default=7, ge=1)
        optimizer: str = "fresh"

    class Next(Own):
        rollout_rows: int = 11

    assert (Own().generation_batch_size, Own().reset_optimizer, Own().rollout_rows) == (7, True, 7)
    assert (Next().generation_batch_size, Next().optimizer) == (11, "fresh")
    assert Next(rollout_rows=3).generation_batch_size == 3


def test_an_old_name_beside_its_new_one_is_an_error_but_a_command_wins_over_a_file(tmp_path: Path) -> None:
    file = tmp_path / "ppo.yaml"
    file.write_text("algorithm: ppo\nppo:\n  rollout_rows: 8\n", "utf-8")
    assert resolve(file, {"ppo.generation_batch_size": 16}).recipe.settings.generation_batch_size == 16
    assert resolve(file).origins["ppo.generation_batch_size"] == f"{file}:3"
    file.write_text("algorithm: ppo\nppo:\n  rollout_rows: 8\n  generation_batch_size: 16\n", "utf-8")
    with pytest.raises(ConfigError, match=r"ppo.yaml: rollout_rows and generation_batch_size are both given"):
        resolve(file)


def test_a_command_with_an_old_name_is_told_the_new_one() -> None:
    assert resolve("ppo", ["ppo.rollout_rows=8"]).warnings == (
        "ppo.rollout_rows has been renamed to ppo.generation_batch_size",
    )
    assert resolve("ppo", ["ppo.generation_batch_size=8"]).warnings == ()
