"""Tests for `fairlead import axolotl`, which converts Axolotl configurations to recipes and notes.

The expected defaults come from Axolotl's configuration schema and, for preference methods, from the TRL trainers that
it uses.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fairlead.apps.migration import import_config
from fairlead.apps.migration.axolotl import import_axolotl
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve

QLORA = """\
base_model: meta-llama/Llama-3.2-3B
model_type: LlamaForCausalLM
load_in_4bit: true
strict: false

datasets:
  - path: tatsu-lab/alpaca
    type: alpaca
  - path: data/chats.jsonl
    type: chat_template
    field_messages: messages
dataset_prepared_path: last_run_prepared
val_set_size: 0.05
output_dir: ./outputs/qlora-out

chat_template: chatml
adapter: qlora
sequence_len: 4096
sample_packing: true
pad_to_sequence_len: true

lora_r: 32
lora_alpha: 16
lora_dropout: 0.05
lora_target_modules:
lora_target_linear: true

wandb_project: llama
wandb_entity: team
wandb_watch:
wandb_name:

gradient_accumulation_steps: 4
micro_batch_size: 2
num_epochs: 4
optimizer: paged_adamw_8bit
lr_scheduler: cosine
learning_rate: 2e-4
train_on_inputs: false

bf16: auto
tf32: no
gradient_checkpointing: true
flash_attention: true

warmup_steps: 10
evals_per_epoch: 4
saves_per_epoch: 1
weight_decay: 0.01
special_tokens:
  pad_token: "<|end_of_text|>"
deepspeed: deepspeed_configs/zero2.json
"""
QLORA_RECIPE: dict[str, Any] = {
    "algorithm": "sft",
    "run": {"directory": "./outputs/qlora-out"},
    "model": {
        "path": "meta-llama/Llama-3.2-3B",
        "adapter": {"rank": 32, "alpha": 16, "dropout": 0.05, "target_modules": "all-linear"},
        "quantize": {"bits": 4},
        "gradient_checkpointing": True,
    },
    "data": {
        "path": ["tatsu-lab/alpaca", "data/chats.jsonl"],
        "template": "chatml",
        "loss_on": "assistant",
        "max_length": 4096,
        "eval_fraction": 0.05,
    },
    "optim": {
        "name": "paged-adamw-8bit",
        "learning_rate": 2e-4,
        "betas": [0.9, 0.999],
        "weight_decay": 0.01,
        "schedule": "cosine",
        "timing": "transformers",
        "warmup_steps": 10,
    },
    "train": {"batch_size": 8, "epochs": 4},
    "tracking": {"report_to": ["wandb"], "project": "llama"},
}

NOTES = """\
not imported: wandb_entity="team": W&B reads WANDB_ENTITY from the environment
not imported: deepspeed="deepspeed_configs/zero2.json": each process that torchrun starts loads the base model, unless you set train.shard=full
not imported: evals_per_epoch, saves_per_epoch: set train.save_every and train.eval_every in steps; train.save_every also accepts a time such as 10min
differs: sample_packing=true: the original batch size counts packed rows, but train.batch_size counts samples; multiply it by the number of samples per row (`fairlead inspect` shows their lengths)
differs: micro_batch_size=2: with 4 accumulation steps this is 8 per device; multiply train.batch_size by the number of devices
differs: sequence_len=4096: longer rows are truncated and counted; Axolotl drops them
differs: output_dir="./outputs/qlora-out": each run is saved in a subfolder named after run.name
"""  # noqa: E501


def test_a_qlora_configuration_becomes_a_complete_recipe(tmp_path: Path) -> None:
    path = tmp_path / "qlora.yml"
    path.write_text(QLORA)
    imported = import_config("axolotl", path)
    assert imported.recipe == QLORA_RECIPE
    assert [str(note) for note in imported.notes] == NOTES.splitlines()


BASE: dict[str, Any] = {"base_model": "gpt2", "datasets": [{"path": "a/b"}], "learning_rate": 1e-5}


@pytest.mark.parametrize(
    ("settings", "algorithm", "expected"),
    [
        ({"rl": "dpo", "rl_beta": 0.2}, "dpo", {"beta": 0.2, "loss": "sigmoid", "length": "sum"}),
        ({"rl": "ipo"}, "dpo", {"beta": 0.1, "loss": "ipo", "length": "mean"}),
        ({"rl": "kto", "kto_undesirable_weight": 0.2}, "kto", {"beta": 0.1, "undesirable_weight": 0.2}),
        ({"rl": "orpo", "orpo_alpha": 0.3}, "orpo", {"weight": 0.3}),
        ({"rl": "simpo", "cpo_alpha": 0.5}, "simpo", {"beta": 0.1, "gamma": 0.5, "sft_weight": 0.5}),
        ({"reward_model": True}, "reward", {"loss": "bradley_terry"}),
        ({"datasets": [{"path": "a/b", "type": "completion", "field": "body"}]}, "pretrain", {}),
    ],
)
def test_each_method_maps_to_an_algorithm_with_axolotls_defaults(
    settings: dict[str, Any], algorithm: str, expected: dict[str, Any]
) -> None:
    recipe = resolve(import_axolotl({**BASE, **settings}).recipe).recipe
    assert recipe.algorithm == algorithm
    assert {name: getattr(recipe.settings, name) for name in expected} == expected
    assert (recipe.data.max_length, recipe.train.batch_size, recipe.optim.warmup_ratio) == (512, 1, 0.03)
    assert recipe.data.columns == ({"text": "body"} if algorithm == "pretrain" else {})


def test_grpo_reads_the_trl_section() -> None:
    trl_section = {
        **{"num_generations": 4, "max_completion_length": 256, "use_vllm": True, "reward_funcs": ["rewards.exact"]},
        **{"vllm_server_port": 8000, "beta": 0.01, "scale_rewards": False, "replay_buffer_size": 8},
    }
    imported = import_axolotl({**BASE, "rl": "grpo", "micro_batch_size": 16, "trl": trl_section})
    recipe = resolve(imported.recipe).recipe
    grpo = recipe.settings
    assert (recipe.train.batch_size, grpo.num_samples, grpo.max_new_tokens) == (4, 4, 256)
    assert (grpo.kl_coef, grpo.scale, grpo.engine, grpo.reward) == (0.01, "none", "vllm", "rewards:exact")
    assert [note.what for note in imported.notes if note.kind == "not carried over"] == ["trl.replay_buffer_size=8"]


def test_gdpo_standardises_each_reward() -> None:
    trl_section = {"reward_funcs": ["rewards.exact", "rewards.brief"], "scale_rewards": False}
    imported = import_axolotl({**BASE, "rl": "gdpo", "micro_batch_size": 8, "trl": trl_section})
    assert resolve(imported.recipe).recipe.settings.scale == "per_reward"


def test_full_fine_tuning_with_fsdp_uses_bfloat16_and_full_sharding() -> None:
    imported = import_axolotl({**BASE, "fsdp_config": {"reshard_after_forward": True}, "fsdp_version": 2, "lora_r": 8})
    recipe = resolve(imported.recipe).recipe
    assert (recipe.model.dtype, recipe.model.adapter, recipe.train.shard) == ("bfloat16", None, "full")
    assert any(str(note).startswith("not imported: lora_r: ignored, because all weights") for note in imported.notes)


def test_a_custom_dataset_type_is_mapped_to_columns() -> None:
    dataset_type = {"field_instruction": "ask", "field_output": "reply", "format": "[INST] {instruction} [/INST]"}
    imported = import_axolotl({**BASE, "datasets": [{"path": "json", "data_files": "a.jsonl", "type": dataset_type}]})
    assert imported.recipe["data"]["path"] == "a.jsonl"
    assert imported.recipe["data"]["columns"] == {"instruction": "ask", "output": "reply"}
    assert any(note.what == "datasets: json: format" for note in imported.notes)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"rl": "ebft"}, "rl='ebft' is not supported"),
        ({"process_reward_model": True}, "process reward models are not supported"),
        ({"adapter": "llama-adapter"}, "only LoRA, rsLoRA and DoRA are supported"),
        ({"micro_batch_size": "two"}, "cannot import micro_batch_size='two': expected a number"),
    ],
)
def test_unsupported_or_invalid_settings_raise(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        import_axolotl({**BASE, **settings})
