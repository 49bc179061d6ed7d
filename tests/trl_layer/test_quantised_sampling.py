"""QLoRA on TRL's default float32 base samples with continuous batching and a 16-bit cache."""

import pytest
import torch
from peft import LoraConfig
from tests.census.check import read_fallbacks
from tests.census.models import save_checkpoint
from transformers import BitsAndBytesConfig

from fairlead.rollout.sampling.slots import SlotCache
from fairlead.trl import GRPOConfig, GRPOTrainer


@pytest.mark.sample("qwen3-dtype0")
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize("family", ["qwen3", "gemma3", "qwen3_moe"])
def test_the_cache_has_the_autocast_dtype(tmp_path, monkeypatch, family, dtype):
    dtypes, write = set(), SlotCache.write
    monkeypatch.setattr(
        SlotCache, "write", lambda cache, *args: write(cache, *args) or dtypes.add(cache.layers[args[0]].dtype)
    )
    monkeypatch.setattr("fairlead.models.precision.has_fast_bf16", lambda _: dtype == torch.bfloat16)
    trainer = GRPOTrainer(
        save_checkpoint(family, tmp_path / "base"),
        lambda completions, **_: [float(len(each)) for each in completions],
        GRPOConfig(tmp_path / "out", max_steps=1, max_completion_length=4, fp16=dtype == torch.float16, use_cpu=True),
        [{"prompt": "Why?"}],
        peft_config=LoraConfig(r=2, target_modules=["q_proj", "v_proj"]),
        quantization_config=BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_compute_dtype=dtype),
    )
    trainer.train()
    assert read_fallbacks(trainer.result.path) == {}
    assert dtypes == {dtype}
