"""Names of other toolkits, typed from habit."""

from __future__ import annotations

import pytest

from fairlead.algorithms import REGISTRY, find
from fairlead.config import Recipe
from fairlead.config.names import NAMES
from fairlead.config.resolve import _list_dotted_keys
from fairlead.errors import ConfigError
from fairlead.run.resolve import resolve

KEYS = {name: _list_dotted_keys(find(name).settings, "*.") for name in REGISTRY}


@pytest.mark.parametrize(
    ("recipe", "given", "told"),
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
def test_an_unknown_key_is_answered_with_what_to_write(recipe: str, given: str, told: str) -> None:
    with pytest.raises(ConfigError) as caught:
        resolve(recipe, [given])
    assert told in str(caught.value)


@pytest.mark.parametrize("name", NAMES)
def test_what_a_name_is_called_here_exists_and_the_name_itself_does_not(name: str) -> None:
    key, remark = NAMES[name]
    assert key or remark
    if key:
        assert key in _list_dotted_keys(Recipe) or any(key in keys for keys in KEYS.values())
    assert name not in Recipe.model_fields
