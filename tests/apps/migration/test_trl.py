"""Tests for `fairlead import trl`, which converts TRL configurations to recipes and notes.

The expected defaults come from the configuration classes of TRL 1.20, and the learning rates from the transformers
schedulers.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from transformers import get_scheduler

import fairlead
from fairlead.apps.migration import Imported, import_config
from fairlead.apps.migration.trl import import_trl
from fairlead.apps.migration.trl_keys import KNOWN, TRAINERS
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve
from fairlead.training.optim import learning_rate_factor


def write_file(folder: Path, text: str, name: str = "config.yaml") -> Path:
    path = folder / name
    path.write_text(text, "utf-8")
    return path


def format_notes(imported: Imported) -> list[str]:
    return [str(note) for note in imported.notes]


def resolve_imported(imported: Imported) -> Any:
    return resolve(imported.recipe).recipe


DPO = """\
# Fine-tune with preferences:
#   trl dpo --config config.yaml
model_name_or_path: Qwen/Qwen2.5-1.5B-Instruct
dtype: bfloat16
attn_implementation: flash_attention_2

dataset_name: trl-lib/ultrafeedback_binarized
dataset_test_split: test

use_peft: yes
lora_r: 32
lora_alpha: 16
lora_target_modules: q_proj, k_proj, v_proj, o_proj
load_in_4bit: true

beta: 0.05
loss_type: [sigmoid, sft]
loss_weights: [1.0, 0.2]
max_length: 2048
learning_rate: 2e-4
lr_scheduler_type: cosine
warmup_ratio: 0.1
per_device_train_batch_size: 2
gradient_accumulation_steps: 8
max_steps: 1000
eval_strategy: steps
eval_steps: 100
save_strategy: "no"
output_dir: out/qwen-dpo
run_name: 2026
report_to: [wandb]
push_to_hub: no
max_grad_nrom: 0.5
"""
DPO_RECIPE = """\
# Created from config.yaml by `fairlead import trl`. Each setting is annotated with its origin.
# All other settings have Fairlead's defaults, which `fairlead train FILE --dry-run` shows.
algorithm: dpo  # the trainer
run:
  name: "2026"  # run_name
  directory: out/qwen-dpo  # output_dir
model:
  dtype: bfloat16  # dtype
  path: Qwen/Qwen2.5-1.5B-Instruct  # model_name_or_path
  adapter:
    rank: 32  # lora_r
    alpha: 16  # lora_alpha
    target_modules: ["q_proj", "k_proj", "v_proj", "o_proj"]  # lora_target_modules
  quantize:
    bits: 4  # load_in_4bit
    double_quant: false  # load_in_4bit, without nested quantisation
  gradient_checkpointing: true  # TRL's default
data:
  path: trl-lib/ultrafeedback_binarized  # dataset_name
  eval_path: trl-lib/ultrafeedback_binarized  # dataset_test_split
  max_length: 2048  # max_length
optim:
  learning_rate: 0.0002  # learning_rate
  betas: [0.9, 0.999]  # TRL's default
  schedule: cosine  # lr_scheduler_type
  timing: transformers  # TRL's default
  warmup_ratio: 0.1  # warmup_ratio
train:
  batch_size: 16  # per_device_train_batch_size x gradient_accumulation_steps
  steps: 1000  # max_steps
  save_every: never  # save_strategy
  eval_every: 100  # eval_steps
tracking:
  report_to: ["wandb"]  # report_to
dpo:
  beta: 0.05  # beta
  loss: {"sigmoid": 1.0, "sft": 0.2}  # loss_type
"""


def test_a_dpo_configuration_becomes_a_complete_recipe(tmp_path: Path) -> None:
    imported = import_config("trl", write_file(tmp_path, DPO))
    assert imported.text == DPO_RECIPE
    assert format_notes(imported) == [
        "unknown: max_grad_nrom=0.5: it was ignored; did you mean max_grad_norm?",
        "differs: per_device_train_batch_size=2: with 8 accumulation steps this is 16 per device; multiply "
        "train.batch_size by the number of devices",
        'differs: output_dir="out/qwen-dpo": each run is saved in a subfolder named after run.name',
    ]
    assert resolve_imported(imported).settings.loss == {"sigmoid": 1, "sft": 0.2}


GRPO = """\
#!/bin/bash
export CUDA_VISIBLE_DEVICES=0,1,2,3
MODEL="Qwen/Qwen2.5-0.5B-Instruct"

# trl sft --model_name_or_path $MODEL --dataset_name trl-lib/Capybara
accelerate launch --config_file zero2.yaml --num_processes 4 \\
    trl/scripts/grpo.py \\
    --model_name_or_path $MODEL \\
    --dataset_name trl-lib/DeepMath-103K \\
    --reward_funcs rewards.exact rewards.brief --reward_weights 1 0.1 \\
    --num_generations 8 --max_completion_length 1024 \\
    --per_device_train_batch_size 8 --gradient-accumulation-steps 4 --steps_per_generation 8 \\
    --learning_rate=1e-5 --beta 0.001 --loss_type dr_grpo --no_gradient_checkpointing --bf16 --use_vllm
"""
GRPO_RECIPE: dict[str, Any] = {
    "algorithm": "grpo",
    "model": {"path": "Qwen/Qwen2.5-0.5B-Instruct"},
    "data": {"path": "trl-lib/DeepMath-103K", "max_length": 2048},
    "optim": {"learning_rate": 1e-5, "betas": [0.9, 0.999], "schedule": "linear", "timing": "transformers"},
    "train": {"batch_size": 16, "epochs": 3, "shard": "full"},
    "grpo": {
        "num_samples": 8,
        "rollout_size": 32,
        "kl_coef": 0.001,
        "max_new_tokens": 1024,
        "reward": [{"function": "rewards:exact", "weight": 1}, {"function": "rewards:brief", "weight": 0.1}],
        "loss_agg_mode": "seq-mean-token-sum-norm",
        "engine": "vllm",
        "scale_epsilon": 1e-4,
    },
}


def test_a_shell_script_provides_the_trainer_and_the_number_of_devices(tmp_path: Path) -> None:
    imported = import_config("trl", write_file(tmp_path, GRPO, "run.sh"))
    assert imported.recipe == GRPO_RECIPE
    assert format_notes(imported) == [
        "differs: prompts: prompts longer than 1024 tokens are dropped and counted; raise data.max_length if needed",
        'differs: accelerate_config="zero2.yaml": FSDP2 shards the weights, gradients and optimizer states; '
        "launch with torchrun",
    ]


def test_command_line_options_override_the_config_file(tmp_path: Path) -> None:
    write_file(tmp_path, DPO, "dpo.yaml")
    command = write_file(tmp_path, "CUDA_VISIBLE_DEVICES=0 trl dpo --config dpo.yaml --beta 0.3", "run.sh")
    recipe = import_config("trl", command).recipe
    assert (recipe["dpo"]["beta"], recipe["train"]["steps"]) == (0.3, 1000)
    with pytest.raises(ConfigError, match=r"refers to --config gone\.yaml, which was not found"):
        import_config("trl", write_file(tmp_path, "trl dpo --config gone.yaml", "run.sh"))
    with pytest.raises(ConfigError, match="contains 2 commands"):
        import_config("trl", write_file(tmp_path, "trl dpo --beta 1\ntrl sft --max_length 9", "run.sh"))


# --- defaults ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("trainer", "rate", "expected"),
    [
        ("sft", 2e-5, {}),
        ("dpo", 1e-6, {"beta": 0.1, "loss": "sigmoid"}),
        ("reward", 1e-4, {}),
        ("kto", 1e-6, {"beta": 0.1}),
        ("grpo", 1e-6, {"num_samples": 8, "max_new_tokens": 512, "kl_coef": 0, "loss_agg_mode": "token-mean"}),
        ("rloo", 1e-6, {"num_samples": 2, "max_new_tokens": 512, "kl_coef": 0.05}),
    ],
)
def test_omitted_settings_get_trls_defaults(trainer: str, rate: float, expected: dict[str, Any]) -> None:
    imported = import_trl({"model_name_or_path": "gpt2", "dataset_name": "a/b"}, trainer=trainer)
    recipe = resolve_imported(imported)
    assert recipe.algorithm == trainer and recipe.optim.learning_rate == rate
    assert (recipe.optim.schedule, recipe.optim.betas, recipe.train.epochs) == ("linear", (0.9, 0.999), 3)
    assert recipe.train.batch_size == (8 // expected["num_samples"] if "num_samples" in expected else 8)
    assert recipe.data.max_length == (1024 if "num_samples" not in expected else 1536)
    assert {name: getattr(recipe.settings, name) for name in expected} == expected


def test_a_dump_of_training_arguments_produces_few_notes(tmp_path: Path) -> None:
    """The file has the form of `TrainingArguments.to_dict`, with tabs, a byte order mark and CRLF line endings."""
    dump = {
        **{"output_dir": "out", "learning_rate": 2e-05, "num_train_epochs": 3.0, "max_steps": -1, "bf16": True},
        **{"lr_scheduler_type": "linear", "lr_scheduler_kwargs": None, "warmup_steps": 0, "optim": "adamw_torch_fused"},
        **{
            "gradient_checkpointing": True,
            "logging_steps": 10,
            "report_to": [],
            "push_to_hub": False,
            "deepspeed": None,
        },
        **{"accelerator_config": {"split_batches": False, "even_batches": True}, "fsdp_config": {"min_num_params": 0}},
        **{"packing": False, "packing_strategy": "bfd", "eos_token": "<EOS_TOKEN>", "completion_only_loss": True},
    }
    path = tmp_path / "arguments.json"
    path.write_bytes(b"\xef\xbb\xbf" + json.dumps(dump, indent="\t").replace("\n", "\r\n").encode())
    imported = import_config("trl", path)
    assert [note.what.partition("=")[0] for note in imported.notes] == [
        "data.path",
        "per_device_train_batch_size",
        "output_dir",
    ]
    assert imported.recipe["data"] == {"max_length": 1024, "loss_on": "response"}


# --- trainer detection ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "trainer"),
    [
        ({"packing": True}, "sft"),
        ({"center_rewards_coefficient": None}, "reward"),
        ({"beta": 0.1, "loss_type": "ipo"}, "dpo"),
        ({"beta": 0.1, "max_length": 512, "desirable_weight": 1.5}, "kto"),
        ({"beta": 0.1, "num_generations": 4, "scale_rewards": False}, "grpo"),
        ({"num_generations": 4, "normalize_advantages": True}, "rloo"),
    ],
)
def test_the_trainer_is_inferred_from_the_settings(settings: dict[str, Any], trainer: str) -> None:
    assert import_trl(settings).recipe["algorithm"] == trainer


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"learning_rate": 1e-5},
            "cannot determine the TRL trainer.*sft, dpo, reward, kto, orpo, grpo or rloo\nhint: .*--trainer sft",
        ),
        ({"beta": 0.1, "max_length": 512}, "dpo or kto\nhint: .*--trainer dpo"),
        ({"num_generations": 4}, "grpo or rloo"),
    ],
)
def test_ambiguous_settings_require_an_explicit_trainer(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        import_trl(settings)
    assert import_trl(settings, trainer="kto").recipe["algorithm"] == "kto"
    with pytest.raises(ConfigError, match=r"TRL's ppo trainer cannot be imported\n.*fairlead train ppo"):
        import_trl(settings, trainer="ppo")


# --- every setting is imported or reported -------------------------------------------------------------------------


@pytest.mark.parametrize("trainer", TRAINERS)
def test_no_setting_of_a_trainer_is_unknown(trainer: str) -> None:
    imported = import_trl(dict.fromkeys([*KNOWN]), trainer=trainer)
    assert [note for note in imported.notes if note.kind == "not known"] == []


def test_settings_of_another_trainer_are_distinguished_from_unknown_ones() -> None:
    imported = import_trl({"beta": 0.1, "desirable_weight": 2, "epsilon": 0.3, "epsylon": 1}, trainer="kto")
    notes = format_notes(imported)
    assert "not imported: epsilon: TRL's kto trainer has no such setting" in notes
    assert "unknown: epsylon=1: it was ignored; did you mean epsilon?" in notes


def test_lora_settings_without_use_peft_train_all_weights_as_in_trl() -> None:
    imported = import_trl({"lora_r": 8, "load_in_4bit": False}, trainer="sft")
    assert "adapter" not in imported.recipe["model"]
    assert "not imported: lora_r: TRL uses them only with use_peft=true, so all weights are trained" in format_notes(
        imported
    )


# --- settings that are imported together ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "loss", "length"),
    [
        ({"loss_type": "ipo"}, "ipo", "mean"),
        ({"loss_type": ["sigmoid", "bco_pair", "sft"], "loss_weights": [0.8, 0.2, 1]}, None, "sum"),
        ({"loss_type": "exo_pair", "label_smoothing": 0.001}, "exo", "sum"),
        ({"rpo_alpha": 0.5, "ld_alpha": 0.5}, {"sigmoid": 1, "sft": 0.5}, "sum"),
    ],
)
def test_dpo_loss_types_are_imported(settings: dict[str, Any], loss: Any, length: str) -> None:
    dpo = resolve_imported(import_trl(settings, trainer="dpo")).settings
    assert dpo.loss == (loss or {"sigmoid": 0.8, "bco": 0.2, "sft": 1})
    assert dpo.length == length
    assert dpo.label_smoothing == settings.get("label_smoothing", 0)


def test_a_loss_without_a_weight_is_not_dropped():
    with pytest.raises(ConfigError, match="loss_type has 2 losses, but the weights are"):
        import_trl({"loss_type": ["sigmoid", "hinge"], "loss_weights": [1]}, trainer="dpo")


def test_no_cuda_is_not_read_as_a_negation(tmp_path):
    imported = import_config("trl", write_file(tmp_path, "trl dpo --no_cuda", "run.sh"))
    assert "cuda" not in str(imported.notes)


@pytest.mark.parametrize(("strategy", "eval_path"), [("steps", "org/data-v0.1"), ("no", None)])
def test_a_hub_id_with_a_version_is_evaluated_on_its_own_test_split(strategy, eval_path):
    data = import_trl({"dataset_name": "org/data-v0.1", "eval_strategy": strategy}, trainer="dpo").recipe["data"]
    assert data.get("eval_path") == eval_path and not data.get("eval_fraction")


def test_an_unsupported_loss_raises() -> None:
    with pytest.raises(ConfigError, match=r"loss_type='udpo' is not a supported DPO loss"):
        import_trl({"loss_type": "udpo"}, trainer="dpo")


@pytest.mark.parametrize(
    ("name", "extra_settings"),
    [
        ("linear", {"warmup_steps": 10}),
        ("linear", {"warmup_steps": 0.1}),
        ("cosine", {"warmup_ratio": 0.1}),
        ("constant", {}),
        ("constant_with_warmup", {"warmup_steps": 20}),
        ("cosine_with_min_lr", {"lr_scheduler_kwargs": {"min_lr_rate": 0.1}}),
        ("polynomial", {"lr_scheduler_kwargs": {"lr_end": 1e-4}}),
    ],
)
def test_the_learning_rate_matches_the_transformers_scheduler(name: str, extra_settings: dict[str, Any]) -> None:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=1e-3)
    warmup = extra_settings.get("warmup_steps", 0) or 200 * extra_settings.get("warmup_ratio", 0)
    steps = int(warmup if warmup >= 1 else 200 * warmup)
    scheduler: Any = get_scheduler(name, optimizer, steps, 200, extra_settings.get("lr_scheduler_kwargs"))
    settings = {"learning_rate": 1e-3, "max_steps": 200, "lr_scheduler_type": name, **extra_settings}
    imported = import_trl(settings, trainer="sft")
    optim = resolve_imported(imported).optim
    for step in range(1, 201):
        factor = learning_rate_factor(
            step,
            200,
            schedule=optim.schedule,
            warmup_steps=optim.warmup_steps if optim.warmup_steps is not None else round(200 * optim.warmup_ratio),
            floor=optim.min_learning_rate_ratio,
        )
        optimizer.step()
        scheduler.step()  # transformers uses this rate one step later; the tolerance allows for that
        assert factor * 1e-3 == pytest.approx(optimizer.param_groups[0]["lr"], abs=1.1e-4)


def test_an_unsupported_schedule_is_reported() -> None:
    imported = import_trl({"lr_scheduler_type": "warmup_stable_decay"}, trainer="sft")
    assert imported.recipe["optim"]["schedule"] == "constant"
    assert any("constant, linear and cosine schedules are supported" in note for note in format_notes(imported))


# --- end to end ----------------------------------------------------------------------------------------------------


def test_an_imported_configuration_trains(tmp_path: Path) -> None:
    rows = [{"prompt": f"{a} + {b} =", "completion": f" {a + b}"} for a in range(6) for b in range(6)]
    data = write_file(tmp_path, "\n".join(map(json.dumps, rows)), "sums.jsonl")
    config = {
        **{"model_name_or_path": "tiny", "dataset_name": str(data), "output_dir": str(tmp_path / "runs")},
        **{"max_steps": 2, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "learning_rate": "1e-3"},
        **{"completion_only_loss": True, "max_length": 64, "logging_steps": 1, "save_strategy": "no"},
    }
    recipe = import_config("trl", write_file(tmp_path, yaml.safe_dump(config))).recipe
    del recipe["model"]["path"]
    recipe["model"]["scratch"] = {"hidden_size": 16, "num_layers": 1, "num_heads": 2, "vocab_size": 300}
    result = fairlead.train(recipe, {"data.cache": "none", "tracking.console": False})
    assert result.summary["steps"] == 2
    logged = [json.loads(line) for line in (result.path / "metrics.jsonl").read_text().splitlines()]
    losses = [row["loss"] for row in logged if "loss" in row]
    assert len(losses) == 2 and all(loss > 0 for loss in losses)


def test_cispo_needs_a_cap_above_one() -> None:
    values = {"model_name_or_path": "model", "dataset_name": "data", "num_generations": 4, "loss_type": "cispo"}
    settings = resolve_imported(import_trl(values | {"epsilon_high": 5.0})).settings
    assert (settings.policy_loss, settings.clip, settings.loss_agg_mode) == ("cispo", (1, 4), "token-mean")

    uncapped = import_trl(values)
    assert any("caps the probability ratio at 0.2" in note for note in format_notes(uncapped))
    assert resolve_imported(uncapped).settings.policy_loss == "ppo"
