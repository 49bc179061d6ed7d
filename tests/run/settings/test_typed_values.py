"""Typing a value that a run printed changes none of its other automatic settings."""

import pytest

from fairlead.config.automatic import chosen_values, replace_chosen
from fairlead.run.inputs.automatic import describe_choices
from fairlead.run.settings.defaults import balance_labels, choose_settings, scale_for_length
from fairlead.run.settings.resolve import resolve
from fairlead.types import Labelled

GENERIC_RECIPES = (
    *("pretrain", "sft", "reward", "dpo", "simpo", "cpo", "orpo", "kto", "bco", "distill"),
    *("ppo", "reinforce", "rloo", "grpo", "online-dpo", "raft", "rejection-sampling", "rft"),
)


def choose(name, typed, num_rows, is_learned):
    resolved = resolve(name, typed)
    recipe = balance_labels(resolved.recipe, [Labelled("p", "r", index < 2) for index in range(10)])
    sizes = {"width": 576, "num_rows": num_rows, "num_heldout": 40}
    recipe = choose_settings(recipe, resolved.section, **sizes, is_reward_learned=is_learned)
    scaled = scale_for_length(recipe, 90)
    return replace_chosen(recipe, {key: value for key, value in scaled.items() if key in recipe.auto})


@pytest.mark.parametrize(("num_rows", "is_learned"), [(23, True), (300, False), (300, True), (50_000, True)])
@pytest.mark.parametrize("name", GENERIC_RECIPES)
def test_a_typed_value_changes_only_itself(name, num_rows, is_learned):
    automatic = choose(name, [], num_rows, is_learned)
    for setting in describe_choices(automatic)[0].removeprefix("automatic settings: ").split():
        key = setting.partition("=")[0].replace("train.epochs", "train.steps")
        # A fixed rate is not steered, so it has no budget.
        explicit = {key, "optim.kl_budget"} if key == "optim.learning_rate" else {key}
        expected = {other: value for other, value in chosen_values(automatic).items() if other not in explicit}
        assert chosen_values(choose(name, [setting], num_rows, is_learned)) == expected, setting
