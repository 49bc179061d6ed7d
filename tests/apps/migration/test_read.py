"""Tests for reading configuration files and command lines, including files that belong to a different toolkit."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from fairlead.apps.migration import axolotl_keys, import_config, llama_factory_keys, trl_keys
from fairlead.apps.migration.axolotl import import_axolotl
from fairlead.apps.migration.llama_factory import import_llama_factory
from fairlead.apps.migration.read import read_configuration
from fairlead.apps.migration.trl import import_trl
from fairlead.errors import ConfigError


def test_string_values_are_converted_to_their_types(tmp_path: Path) -> None:
    path = tmp_path / "config.yaml"
    path.write_text(
        "a: '2e-4'\nb: yes\nc: Off\nd: '12'\ne: null  # none\nf: none\n"
        "g: '{\"x\": 1}'\nh: '{% if a %}{{ b }}'\ni: [1, 'no']\n"
    )
    assert read_configuration(path)[0] == {
        **{"a": 2e-4, "b": True, "c": False, "d": 12, "e": None, "f": "none", "g": {"x": 1}},
        **{"h": "{% if a %}{{ b }}", "i": [1, False]},
    }


@pytest.mark.parametrize(
    ("command", "settings", "script"),
    [
        ("trl sft --max_length 9 --bf16 --no_packing", {"max_length": 9, "bf16": True, "packing": False}, "sft"),
        ("python -m trl.scripts.kto --beta=.5", {"beta": 0.5}, "kto"),
        ("accelerate launch --num_processes 8 -m trl.scripts.rloo --beta 0", {"beta": 0, "num_processes": 8}, "rloo"),
        ("torchrun --nproc_per_node 2 dpo.py --run_name 'a b'", {"run_name": "a b", "num_processes": 2}, "dpo"),
        ("A=1 nohup trl grpo --reward_funcs a b \\\n --beta 0 # c", {"reward_funcs": ["a", "b"], "beta": 0}, "grpo"),
        ("llamafactory-cli train --stage dpo --lora_target q,v", {"stage": "dpo", "lora_target": "q,v"}, ""),
    ],
)  # fmt: skip
def test_command_lines_are_parsed_into_settings_and_a_script_name(
    tmp_path: Path, command: str, settings: dict[str, object], script: str
) -> None:
    path = tmp_path / "run.sh"
    path.write_text(command)
    assert read_configuration(path) == (settings, script)


@pytest.mark.parametrize(
    ("toolkit", "text", "message"),
    [
        ("trl", "", "is empty"),
        ("trl", " \n\n", "is empty"),
        ("trl", "just words", "expected a mapping of settings, got str"),
        ("trl", "- 1", "expected a mapping of settings, got list"),
        ("trl", "a: [1", r":2: not valid YAML|:1: not valid YAML"),
        ("trl", "base_model: a\nmicro_batch_size: 1", "for Axolotl, not for TRL\nhint: run `fairlead import axolotl"),
        ("axolotl", "stage: sft\ncutoff_len: 9", "looks like a configuration for LLaMA-Factory"),
        ("llama-factory", "dataset_name: a\nuse_peft: true", "looks like a configuration for TRL"),
        ("axolotl", "train: {batch_size: 1}\nmethod: {name: ppoconfig}", "looks like a configuration for trlX"),
        ("trl", "algorithm: dpo", "is already a Fairlead recipe"),
        ("axolotl", "compute_environment: LOCAL\ndowncast_bf16: no", "is not a configuration for Axolotl"),
    ],
)  # fmt: skip
def test_a_file_that_is_not_a_configuration_of_the_toolkit_raises(
    tmp_path: Path, toolkit: str, text: str, message: str
) -> None:
    path = tmp_path / "config.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=message):
        import_config(toolkit, path)


def test_the_trainer_option_applies_only_to_trl_and_a_missing_file_raises(tmp_path: Path) -> None:
    path = tmp_path / "config.yaml"
    path.write_text("base_model: gpt2")
    with pytest.raises(ConfigError, match="--trainer applies only to trl"):
        import_config("axolotl", path, trainer="dpo")
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        import_config("trl", tmp_path / "gone.yaml")


@pytest.mark.sample("['a']")
@pytest.mark.parametrize("value", ["words", ["a"], {"a": 1}, 0], ids=str)
def test_a_value_of_the_wrong_type_raises_only_config_errors(value: object) -> None:
    for key in trl_keys.KNOWN:
        for trainer in ("dpo", "grpo"):
            with contextlib.suppress(ConfigError):
                import_trl({key: value}, trainer=trainer)
    for key in axolotl_keys.KNOWN:
        with contextlib.suppress(ConfigError):
            import_axolotl({"adapter": "lora", "rl": "dpo", key: value})
    for key in llama_factory_keys.KNOWN:
        with contextlib.suppress(ConfigError):
            import_llama_factory({"stage": "ppo", key: value})
