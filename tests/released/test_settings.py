"""The recipes that the releases stored keep their meaning, but a former name in a new command is unknown."""

import importlib
import pkgutil

import pytest
import yaml

from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError
from fairlead.results.tracking.upgrade import upgrade_metrics, upgrade_pipeline, upgrade_recipe, upgrade_sweep
from fairlead.run.settings.resolve import resolve
from tests.released.archives import HERE, RELEASES, read_json

ADDED = {
    "data.cut_conversations": False,
    "data.min_score": None,
    "data.train_on_empty_reasoning": True,
    "data.truncate_prompts": False,
    "grpo.pace": "even",
    "grpo.scale_epsilon": 0.0,
    "online_dpo.reward_scaling": "none",
    "optim.kl_budget": None,
    "optim.timing": "inclusive",
    "orpo.sft_on_prompt": False,
    "ppo.group_baseline": False,
    "reward.head_init": "random",
    "train.retention": False,
    "train.safeguards": False,
}
"""Settings that some release lacks and that affect training, each with the value that describes what it did."""


def load_stored(recipe):
    return flatten(resolve(upgrade_recipe(recipe)).as_dict())


@pytest.mark.parametrize("release", RELEASES)
def test_every_recipe_of_a_release_loads_with_its_own_values(release):
    """This fails if a setting is removed, or a default of the schema is changed, without a step in `upgrade.py`."""
    for name, recipe in read_json(HERE / f"{release}-settings.json").items():
        upgraded, loaded = upgrade_recipe(recipe), load_stored(recipe)
        assert upgrade_recipe(upgraded) == upgraded, name

        stored = {key: value for key, value in flatten(upgraded).items() if not key.startswith("auto")}
        expected = {key: value for key, value in ADDED.items() if key in loaded} | stored
        assert {key: loaded[key] for key in expected} == expected, name


def test_former_names_and_values_are_converted():
    recipe = {
        "algorithm": "ppo",
        "model": {"tf32": True, "adapter": {"last": 2}},
        "data": {"labels": {"last": "good"}},
        "ppo": {"rollout_rows": 8, "optimizer": "fresh", "loss_over": "token", "value": {"trunk_gradient": False}},
    }
    expected = {
        "model.matmul_precision": "high",
        "model.adapter.last_n_layers": 2,
        "data.labels.last": "good",
        "ppo.generation_batch_size": 8,
        "ppo.reset_optimizer": True,
        "ppo.loss_agg_mode": "token-mean",
        "ppo.value.detach": True,
    }
    assert flatten(upgrade_recipe(recipe)) == {"algorithm": "ppo", **expected}


def test_the_space_of_a_sweep_and_the_metrics_are_converted():
    stored = {"goal": "max", "read": "best", "space": {"grpo.kl_in": {"choice": ["reward", "loss"]}}}
    space = {"grpo.use_kl_loss": {"choice": [False, True]}}
    assert upgrade_sweep(stored) == {"direction": "maximize", "aggregate": "best", "space": space}
    assert upgrade_metrics({"step": 1, "safeguards/bound": 0.5}) == {"step": 1, "interventions/reward_bound": 0.5}


def test_the_stored_demo_is_tested_with_the_scores_that_still_exist():
    scores = {name: f"fairlead.demo.tones:is_{name}" for name in ("friendly", "rude")}
    test = {"evaluate": ["grpo"], "scores": scores | {"right": "fairlead.demo.chat:right"}, "lower_is_better": ["rude"]}
    removed = {}
    upgraded = upgrade_pipeline({"stages": {"test": test}}, removed)["stages"]["test"]

    assert list(upgraded["scores"]) == ["friendly", "right"] and "lower_is_better" not in upgraded
    assert all(callable(pkgutil.resolve_name(name)) for name in upgraded["scores"].values())
    assert "rude" in removed["test"][0]


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (["+length_penalty"], None),
        (["+length_penalty", "-kl_steering"], ["-kl_steering"]),
        (["length_penalty"], []),
        ([], []),
    ],
)
def test_a_list_of_interventions_keeps_its_meaning_without_the_removed_ones(entries, expected):
    assert upgrade_recipe({"train": {"interventions": entries}})["train"]["interventions"] == expected


def test_a_former_name_is_unknown_in_a_command_and_in_the_users_own_recipe(tmp_path):
    file = tmp_path / "recipe.yaml"
    file.write_text(yaml.safe_dump({"algorithm": "ppo", "ppo": {"rollout_rows": 8}}), "utf-8")
    for arguments in (["ppo", ["ppo.rollout_rows=8"]], [file]):
        with pytest.raises(ConfigError, match=r"ppo\.rollout_rows"):
            resolve(*arguments)


def test_a_former_module_is_unknown():
    with pytest.raises(ModuleNotFoundError, match=r"fairlead\.pipeline"):
        importlib.import_module("fairlead.pipeline")
