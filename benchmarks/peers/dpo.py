"""Trains one task of `benchmarks/quality` with TRL's DPO. The argument is the job as JSON."""

from __future__ import annotations

import json
import math
import sys

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer

CPU_OPTIONS = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False}
QUIET_OPTIONS = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}


def main() -> None:
    job = json.loads(sys.argv[1])
    with open(job["rows"], encoding="utf-8") as lines:
        rows = [json.loads(line) for line in lines]
    tokenizer = AutoTokenizer.from_pretrained(job["model"], padding_side="right")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token

    adapter = job["adapter"]
    lora = LoraConfig(
        task_type="CAUSAL_LM",
        r=adapter["rank"],
        lora_alpha=adapter["alpha"],
        lora_dropout=adapter["dropout"],
        target_modules="all-linear",
    )
    config = DPOConfig(job["out"], learning_rate=job["learning_rate"], **CPU_OPTIONS, **QUIET_OPTIONS)
    config.max_steps = math.ceil(job["examples"] / config.per_device_train_batch_size)

    trainer = DPOTrainer(
        model=AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32),
        args=config,
        train_dataset=Dataset.from_list(rows),
        processing_class=tokenizer,
        peft_config=lora,
    )
    trainer.train()
    trainer.save_model(f"{job['out']}/model")


if __name__ == "__main__":
    main()
