"""The rules for automatic settings, and how explicit settings take precedence over them."""

import pytest
from tests.end_to_end.rows import ONLINE

from fairlead.algorithms import REGISTRY
from fairlead.config.automatic import is_pending
from fairlead.config.resolve import find_changed_keys, flatten
from fairlead.data.splitting.heldout import find_heldout_fraction, prompt_key, split_records
from fairlead.run.settings.defaults import choose_heldout_size, choose_settings
from fairlead.run.settings.resolve import resolve
from fairlead.types import Prompt

# The lowest and highest published rates: TRL, Unsloth, Axolotl, LLaMA-Factory and Tinker for LoRA; TRL, trlX
# and ms-swift for full weights.
PUBLISHED = {
    "sft": ((1e-4, 2.9e-4), (1e-5, 2e-5)),
    "reward": ((1e-4, 3e-4), (1e-5, 1e-4)),
    **dict.fromkeys(("dpo", "kto", "bco", "simpo"), ((5e-6, 2e-4), (1e-6, 1e-5))),
    **dict.fromkeys(("ppo", "grpo", "rloo", "reinforce", "raft", "online-dpo"), ((5e-6, 4e-5), (1e-6, 3e-5))),
}


def choose(name, *settings, width=768, num_rows=160):
    resolved = resolve(name, settings)
    return choose_settings(resolved.recipe, resolved.section, width=width, num_rows=num_rows, num_heldout=40)


@pytest.mark.parametrize("name", PUBLISHED)
def test_a_7b_model_with_100000_rows_gets_values_that_the_peers_publish(name):
    lora = ["model.adapter=lora"] * (name == "grpo")
    for settings, (low, high) in zip((lora, ["model.adapter=null"]), PUBLISHED[name], strict=True):
        recipe = choose(name, *settings, width=4096, num_rows=99_000)
        assert low <= recipe.optim.learning_rate <= high
        assert 8 <= recipe.train.batch_size <= 256
        assert (recipe.train.steps, recipe.train.epochs) == (None, 1)


@pytest.mark.sample("4-rft")
@pytest.mark.parametrize("name", [*REGISTRY, "rejection-sampling"])
@pytest.mark.parametrize("num_rows", [1, 4, 160, 10**7])
def test_every_generic_recipe_gets_all_its_values_and_lora_a_higher_rate(name, num_rows):
    lora, full = (choose(name.replace("_", "-"), f"model.adapter={a}", num_rows=num_rows) for a in ("lora", "null"))
    # These are chosen elsewhere: while the data are split, from the labels, and by the memory plan.
    from_labels = ["kto.desirable_weight", "kto.undesirable_weight"] if name == "kto" else []
    from_memory = [f"{name}.generation_batch_size"] if name in (*ONLINE, "distill") and name != "rft" else []
    assert [key for key in lora.auto if is_pending(lora, key)] == ["data.eval_fraction", *from_labels, *from_memory]
    assert 5 < lora.optim.learning_rate / full.optim.learning_rate < 25


@pytest.mark.parametrize("name", [name for name in ONLINE if name != "rft"])
def test_200_prompts_give_enough_steps_within_2000_responses(name):
    recipe = choose(name.replace("_", "-"))
    steps = recipe.train.steps or 160 / recipe.train.batch_size
    assert steps >= 30 and steps * recipe.train.batch_size * recipe.settings.num_samples <= 2000


def test_explicit_settings_keep_their_meaning():
    assert choose("sft", "train.epochs=1").train.steps is None
    assert choose("sft", "train.batch_size=32").train.steps == 3 * 5
    assert choose("grpo", "train.batch_size=32").settings.rollout_size == 32
    fixed = choose("ppo", "optim.learning_rate=5e-5")
    assert (fixed.optim.learning_rate, fixed.optim.kl_budget) == (5e-5, None)
    assert (fixed.settings.epochs, fixed.settings.reward_scaling, fixed.settings.value_coef) == (1, "running", 0.01)
    assert resolve("ppo", ["optim.learning_rate=5e-5", "optim.kl_budget=3"]).warnings == (
        "optim.kl_budget has no effect: it needs optim.learning_rate=auto",
    )


def list_values(name, *settings):
    recipe = choose(name.replace("_", "-"), *settings)
    return flatten(recipe.model_dump() | {"settings": recipe.settings.model_dump()})


@pytest.mark.parametrize("name", [*REGISTRY, "rejection-sampling"])
def test_a_fixed_rate_switches_off_steering_and_nothing_else(name):
    changed = find_changed_keys(list_values(name), list_values(name, "optim.learning_rate=1.234e-5"))
    assert set(changed) - {"optim.kl_budget"} == {"optim.learning_rate"}


@pytest.mark.sample("ppo")
@pytest.mark.parametrize("name", [*ONLINE, "reward", "dpo"])
def test_typing_the_value_that_a_setting_already_has_changes_nothing(name):
    default = list_values(name)
    for key, value in default.items():
        if key.startswith("settings.") and isinstance(value, int | float | str):
            assert list_values(name, f"{key.replace('settings', name, 1)}={value}") == default, key


@pytest.mark.parametrize("setting", ["kl_coef=0.2", "reward_clip=3", "missing_eos_penalty=1", "reward_scaling=round"])
def test_a_setting_in_units_of_the_reward_changes_only_itself(setting):
    changed = find_changed_keys(list_values("ppo"), list_values("ppo", f"ppo.{setting}"))
    assert changed == [f"settings.{setting.partition('=')[0]}"]


def test_a_stored_choice_is_explicit_once_edited_and_derived_again_for_other_data():
    stored = {"algorithm": "ppo", "optim": {"learning_rate": 3e-4}, "auto": {"optim.learning_rate": 3e-4}}
    assert resolve(stored).recipe.auto == stored["auto"]
    assert resolve(stored | {"optim": {"learning_rate": 1e-4}}).recipe.auto == {}
    assert resolve(stored, ["optim.learning_rate=3e-4"]).recipe.auto == {}
    assert resolve(stored, ["data.path=other.jsonl"]).as_dict()["optim"]["learning_rate"] == "auto"


@pytest.mark.parametrize(("count", "expected"), [(1, 0), (2, 1), (5, 1), (40, 8), (200, 40), (1000, 128), (9000, 180)])
def test_exactly_the_chosen_number_of_prompts_is_held_out(count, expected):
    records = [Prompt(f"question {index}") for index in range(count)]
    fraction = find_heldout_fraction(map(prompt_key, records), choose_heldout_size(count), seed=3)
    assert len(split_records(records, fraction, seed=3)[1]) == expected
