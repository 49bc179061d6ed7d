"""Setting names from other toolkits produce an error that gives the Fairlead equivalent."""

from __future__ import annotations

import pytest

from fairlead.algorithms import REGISTRY, find
from fairlead.config import Recipe
from fairlead.config.names import NAMES
from fairlead.config.resolve import _list_dotted_keys
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve

KEYS = {name: _list_dotted_keys(find(name).settings, "*.") for name in REGISTRY}


@pytest.mark.parametrize(
    ("recipe", "override", "message"),
    [
        ("dpo", "learning_rate=1e-4", "unknown key 'learning_rate' (command line); write optim.learning_rate"),
        ("dpo", "train.learning_rate=1e-4", "write optim.learning_rate"),
        ("dpo", "beta=0.3", "write dpo.beta"),
        ("dpo", "max_length=512", "write data.max_length"),
        ("dpo", "per_device_train_batch_size=4", "write train.batch_size (records per optimizer step: per-device"),
        ("dpo", "lora_r=8", "write model.adapter.rank"),
        ("dpo", "train.save_steps=10", "write train.save_every (steps, or a time such as 10min)"),
        ("dpo", "resume_from_checkpoint=true", "not needed: run the same command again to resume"),
        ("grpo", "num_generations=8", "write grpo.num_samples (responses per prompt)"),
        ("sft", "num_generations=8", "available: algorithm, data"),
        ("dpo", "optim.learning_rat=1", "did you mean 'learning_rate'?"),
    ],
)
def test_an_unknown_key_error_suggests_the_correct_key(recipe: str, override: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolve(recipe, [override])
    assert message in str(caught.value)


@pytest.mark.parametrize("name", NAMES)
def test_each_foreign_name_maps_to_an_existing_key_and_is_not_itself_a_key(name: str) -> None:
    key, remark = NAMES[name]
    assert key or remark
    if key:
        assert key in _list_dotted_keys(Recipe) or any(key in keys for keys in KEYS.values())
    assert name not in Recipe.model_fields
