"""Tests for `fairlead import llama-factory`, which converts configurations and their `dataset_info.json` to recipes.

The expected defaults come from LLaMA-Factory's argument classes.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fairlead.apps.migration import Imported, import_config
from fairlead.apps.migration.llama_factory import import_llama_factory
from fairlead.data.reading.records import load_records
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve
from fairlead.types import Demonstration

DPO = """\
### model
model_name_or_path: meta-llama/Meta-Llama-3-8B-Instruct
quantization_bit: 4
trust_remote_code: true

### method
stage: dpo
do_train: true
finetuning_type: lora
lora_rank: 16
lora_target: q_proj,v_proj
pref_beta: 0.2
pref_loss: sigmoid  # choices: [sigmoid (dpo), orpo, simpo]
pref_ftx: 0.5

### dataset
dataset: pairs
template: llama3
cutoff_len: 1024
max_samples: 1000
overwrite_cache: true
preprocessing_num_workers: 16

### output
output_dir: saves/llama3-8b/lora/dpo
logging_steps: 10
save_steps: 500
plot_loss: true
overwrite_output_dir: true

### train
per_device_train_batch_size: 1
gradient_accumulation_steps: 8
learning_rate: 5.0e-6
num_train_epochs: 3.0
lr_scheduler_type: cosine
warmup_ratio: 0.1
bf16: true
ddp_timeout: 180000000

### eval
val_size: 0.1
per_device_eval_batch_size: 1
eval_strategy: steps
eval_steps: 500
"""
DATASET_INFO = {
    "pairs": {
        "file_name": "pairs.json",
        "ranking": True,
        "columns": {"prompt": "ask", "chosen": "good", "rejected": "bad"},
    },
    "chats": {
        "file_name": "chats.json",
        "formatting": "sharegpt",
        "columns": {"messages": "turns"},
        "tags": {"role_tag": "role", "content_tag": "content", "user_tag": "user", "assistant_tag": "assistant"},
    },
    "alpaca": {"hf_hub_url": "owner/alpaca", "subset": "en"},
    "texts": {"file_name": "texts.jsonl", "columns": {"prompt": "text"}},
    "script": {"script_url": "build"},
}


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Create LLaMA-Factory's layout, with configurations in examples/train_lora and data next to examples."""
    (tmp_path / "examples" / "train_lora").mkdir(parents=True)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "dataset_info.json").write_text(json.dumps(DATASET_INFO, indent=2))
    return tmp_path


def import_text(project: Path, text: str) -> Imported:
    path = project / "examples" / "train_lora" / "config.yaml"
    path.write_text(text)
    return import_config("llama-factory", path)


def test_a_dpo_configuration_becomes_a_complete_recipe(project: Path) -> None:
    imported = import_text(project, DPO)
    assert imported.recipe == {
        "algorithm": "dpo",
        "run": {"directory": "saves/llama3-8b/lora/dpo"},
        "model": {
            "path": "meta-llama/Meta-Llama-3-8B-Instruct",
            "adapter": {"rank": 16, "alpha": 32, "target_modules": ["q_proj", "v_proj"]},
            "quantize": {"bits": 4},
            "gradient_checkpointing": True,
        },
        "data": {
            "path": str(project / "data" / "pairs.json"),
            "columns": {"instruction": "ask", "chosen": "good", "rejected": "bad"},
            "template": "llama-3",
            "max_length": 1024,
            "eval_fraction": 0.1,
            "limit": 1000,
            "workers": 16,
        },
        "optim": {
            "learning_rate": 5e-6,
            "betas": [0.9, 0.999],
            "schedule": "cosine",
            "timing": "transformers",
            "warmup_ratio": 0.1,
        },
        "train": {"batch_size": 8, "epochs": 3, "log_every": 10, "save_every": 500, "eval_every": 500},
        "dpo": {"beta": 0.2, "loss": {"sigmoid": 1, "sft": 0.5}},
    }
    assert [str(note) for note in imported.notes] == [
        "not imported: trust_remote_code=true: Fairlead never runs code from a model's repository",
        "differs: per_device_train_batch_size=1: with 8 accumulation steps this is 8 per device; multiply "
        "train.batch_size by the number of devices",
        'differs: output_dir="saves/llama3-8b/lora/dpo": each run is saved in a subfolder named after run.name',
    ]


def test_datasets_are_read_according_to_their_dataset_info_entry(project: Path) -> None:
    turns = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "hello"}]
    (project / "data" / "chats.json").write_text(json.dumps([{"turns": turns}]))
    data = import_text(project, "stage: sft\ndataset: chats\nmodel_name_or_path: gpt2").recipe["data"]
    records, _ = load_records(data["path"], Demonstration, columns=data["columns"])
    assert [record.response for record in records] == ["hello"]


def test_unsupported_missing_and_conflicting_datasets_are_noted(project: Path) -> None:
    imported = import_text(project, "stage: sft\ndataset: alpaca, script, gone\nmodel_name_or_path: gpt2")
    assert imported.recipe["data"]["path"] == "owner/alpaca:en"
    assert [note.what for note in imported.notes if note.kind == "not carried over"] == [
        "dataset: script",
        "dataset: gone",
    ]
    imported = import_text(project, "stage: sft\ndataset: alpaca,chats\nmodel_name_or_path: gpt2")
    assert any(note.what == "dataset: columns" for note in imported.notes)
    (project / "data" / "dataset_info.json").unlink()
    imported = import_text(project, "stage: sft\ndataset: alpaca\nmodel_name_or_path: gpt2")
    assert any("json was not found; set the file, folder or Hub ID of alpaca" in note.text for note in imported.notes)


def test_pretraining_uses_the_prompt_column_as_text(project: Path) -> None:
    imported = import_text(project, "stage: pt\ndataset: texts\nfinetuning_type: full")
    recipe = resolve(imported.recipe).recipe
    assert (recipe.algorithm, recipe.data.packing, recipe.data.columns) == ("pretrain", "wrapped", {})


# --- stages --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "algorithm", "expected"),
    [
        ({"stage": "dpo", "pref_loss": "ipo"}, "dpo", {"beta": 0.1, "loss": "ipo", "length": "mean"}),
        ({"stage": "dpo", "dpo_label_smoothing": 0.1}, "dpo", {"loss": "sigmoid", "label_smoothing": 0.1}),
        ({"stage": "dpo", "pref_bco_weight": 0.25}, "dpo", {"loss": {"sigmoid": 0.8, "bco": 0.2}}),
        ({"stage": "dpo", "pref_loss": "orpo", "pref_beta": 0.3}, "orpo", {"weight": 0.3}),
        ({"stage": "dpo", "pref_loss": "simpo"}, "simpo", {"beta": 0.1, "gamma": 0.5, "sft_weight": 0}),
        ({"stage": "kto", "kto_rejected_weight": 0.5}, "kto", {"beta": 0.1, "undesirable_weight": 0.5}),
        ({"stage": "rm"}, "reward", {"loss": "bradley_terry"}),
        ({"stage": "sft", "use_dft_loss": True}, "sft", {"loss": "dft"}),
    ],
)
def test_each_stage_maps_to_an_algorithm_with_llama_factorys_defaults(
    settings: dict[str, Any], algorithm: str, expected: dict[str, Any]
) -> None:
    recipe = resolve(import_llama_factory({"model_name_or_path": "gpt2", **settings}).recipe).recipe
    assert recipe.algorithm == algorithm
    assert {name: getattr(recipe.settings, name) for name in expected} == expected
    adapter = recipe.model.adapter
    assert adapter is not None and (adapter.rank, adapter.alpha, adapter.target_modules) == (8, 16, "all-linear")
    assert (recipe.optim.learning_rate, recipe.optim.schedule, recipe.train.epochs) == (5e-5, "linear", 3)
    assert (recipe.data.max_length, recipe.train.batch_size) == (2048, 8)


def test_a_llama_factory_ppo_step_becomes_one_rollout_round() -> None:
    settings = {"stage": "ppo", "max_steps": 10, "per_device_train_batch_size": 4, "ppo_buffer_size": 2, "top_k": 0}
    imported = import_llama_factory({**settings, "reward_model": "saves/rm", "max_new_tokens": 512})
    recipe = resolve(imported.recipe).recipe
    ppo = recipe.settings
    assert (recipe.train.steps, recipe.train.batch_size, ppo.rollout_size, ppo.epochs) == (10 * 4 * 2, 4, 8, 4)
    assert (ppo.top_k, ppo.top_p, ppo.temperature, ppo.max_new_tokens) == (0, 0.7, 0.95, 512)
    assert (ppo.kl_coef, ppo.adaptive_kl.target, ppo.adaptive_kl.horizon) == (0.2, 6, 10000)
    assert any(note.what == "ppo.reward" and "saves/rm" in note.text for note in imported.notes)


def test_adapters_and_frozen_layers_are_imported_and_unknown_values_raise() -> None:
    from_adapter = import_llama_factory(
        {"stage": "dpo", "model_name_or_path": "gpt2", "adapter_name_or_path": "saves/sft"}
    )
    assert from_adapter.recipe["model"]["path"] == "saves/sft"
    frozen = import_llama_factory({"finetuning_type": "freeze", "freeze_trainable_layers": 3})
    assert resolve(frozen.recipe).recipe.model.num_layers_unfrozen == 3
    with pytest.raises(ConfigError, match=r"finetuning_type='oft'"):
        import_llama_factory({"finetuning_type": "oft"})
    with pytest.raises(ConfigError, match=r"stage='dop' is not a stage.*\nhint: did you mean 'dpo'"):
        import_llama_factory({"stage": "dop"})
