"""The FSDP and DeepSpeed configurations of scripts and of `accelerate launch` shard a run."""

import os
from types import SimpleNamespace

import datasets
import pytest
import torch
import transformers
import yaml
from peft import LoraConfig
from safetensors.torch import load_file
from tests.end_to_end.rows import PAIRS
from tests.ranks import launch_ranks
from tests.tiny import build_tiny_base, relative_error

from fairlead import trl
from fairlead.trl.launch import convert_sharding, keep_loading_plain

FSDP = {"ACCELERATE_USE_FSDP": "true", "FSDP_CPU_RAM_EFFICIENT_LOADING": "true"}
ZERO = {"ACCELERATE_USE_DEEPSPEED": "true"}
ZERO_3 = ZERO | {"ACCELERATE_DEEPSPEED_ZERO_STAGE": "3"}
OFFLOADED = {"zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}}}


@pytest.mark.parametrize(
    ("environment", "fields", "has_adapter", "expected"),
    [
        ({}, {}, True, ()),
        (FSDP | {"FSDP_OFFLOAD_PARAMS": "true"}, {}, True, ("full", True)),
        (FSDP | {"FSDP_SHARDING_STRATEGY": "HYBRID_SHARD"}, {}, True, ("node", False)),
        (FSDP | {"FSDP_RESHARD_AFTER_FORWARD": "no_shard"}, {}, False, ("none", False)),
        (ZERO_3, {}, True, ("full", False)),
        (ZERO, {}, True, ("none", False)),
        (ZERO | {"ACCELERATE_DEEPSPEED_OFFLOAD_OPTIMIZER_DEVICE": "cpu"}, {}, False, ("full", True)),
        ({}, {"deepspeed": OFFLOADED}, True, ("full", True)),
        ({}, {"fsdp": True, "fsdp_config": {"cpu_offload": True}}, True, ("full", True)),
    ],
)
def test_a_configuration_becomes_settings(environment, fields, has_adapter, expected, monkeypatch):
    monkeypatch.setattr(os, "environ", dict(environment))
    keep_loading_plain()
    args = SimpleNamespace(**{"deepspeed": None, "fsdp": None, "fsdp_config": None, "world_size": 2} | fields)
    assert tuple(convert_sharding(args, has_adapter=has_adapter).values()) == expected
    assert not {"ACCELERATE_USE_DEEPSPEED", "FSDP_CPU_RAM_EFFICIENT_LOADING"} & os.environ.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("environment", "kind"), [(FSDP, "lora"), (ZERO_3, "qlora"), (ZERO_3, "full")])
def test_a_launched_script_is_sharded_and_saves_the_model_of_one_process(environment, kind, tmp_path):
    base = build_tiny_base(dtype=torch.float32, hidden_size=64, intermediate_size=128)
    base.model.save_pretrained(tmp_path / "base")
    base.tokenizer.save_pretrained(tmp_path / "base")

    def train(size):
        os.environ |= environment if size > 1 else {}
        keep_loading_plain()  # A script would import fairlead.trl here.
        fields = {"max_steps": 2, "learning_rate": 0.1, "optim": "sgd", "per_device_train_batch_size": 4 // size}
        trainer = trl.DPOTrainer(
            str(tmp_path / "base"),
            args=trl.DPOConfig(str(tmp_path / str(size)), use_cpu=True, ddp_timeout=700, **fields),
            train_dataset=datasets.Dataset.from_list(PAIRS),
            peft_config=None if kind == "full" else LoraConfig(r=2),
            quantization_config=transformers.BitsAndBytesConfig(load_in_4bit=True) if kind == "qlora" else None,
        )
        trainer.train()
        trainer.save_model()

    assert launch_ranks(1, tmp_path / "fork", lambda: train(1)) == [None]
    assert launch_ranks(2, tmp_path / "forks", lambda: train(2)) == [None, None]
    settings = yaml.safe_load((tmp_path / "2/run/recipe.yaml").read_text())["train"]
    assert (settings["shard"], settings["timeout"]) == ("full", "700s")
    saved = [load_file(next((tmp_path / size).glob("*.safetensors"))) for size in "12"]
    assert relative_error(saved[1], load_file(next(tmp_path.glob("2/checkpoint-2/*.safetensors")))) == 0
    trained = [{name: weight for name, weight in each.items() if "lora_A" not in name} for each in saved]
    assert relative_error(*trained) < 1e-4
