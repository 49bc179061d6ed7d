"""A TRL script for SmolVLM at one tile per image. Its arguments are the module to import, and `dpo` or `grpo`."""

import importlib
import json
import sys
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig
from PIL import Image
from transformers import AutoProcessor

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
ROLES = {"prompt": "user", "chosen": "assistant", "rejected": "assistant"}


def is_correct(completions, chosen, **_):
    return [float(a[0]["content"].strip() == b[0]["content"]) for a, b in zip(completions, chosen, strict=True)]


def main(module: str, algorithm: str) -> None:
    trl = importlib.import_module(module)
    rows = []
    for row in map(json.loads, Path("pairs.jsonl").read_text("utf-8").splitlines()[:4]):
        turns = {name: [{"role": role, "content": row[name]}] for name, role in ROLES.items()}
        rows.append({**turns, "images": [Image.open(row["image"])]})
    arguments = {
        "model": MODEL,
        "train_dataset": Dataset.from_list(rows),
        "processing_class": AutoProcessor.from_pretrained(MODEL, do_image_splitting=False, size={"longest_edge": 512}),
        "peft_config": LoraConfig(r=8, target_modules=r".*text_model.*_proj"),
    }
    settings = {
        "output_dir": f"{module}-{algorithm}",
        "use_cpu": True,
        "bf16": False,
        "gradient_checkpointing": False,
        "logging_steps": 1,
        "learning_rate": 1e-4,
        "model_init_kwargs": {"dtype": "float32"},
    }
    if algorithm == "dpo":
        config = trl.DPOConfig(per_device_train_batch_size=4, num_train_epochs=3, **settings)
        trl.DPOTrainer(args=config, **arguments).train()
    else:
        config = trl.GRPOConfig(per_device_train_batch_size=8, num_train_epochs=1, max_completion_length=8, **settings)
        trl.GRPOTrainer(args=config, reward_funcs=is_correct, **arguments).train()


if __name__ == "__main__":
    main(*sys.argv[1:])
