"""Trains a model on a file of pairs or thumbs with TRL, as its user would. It runs in the peers' environment.

    python trl_side.py SETUP MODEL FILE OUT SEED

It changes these defaults of TRL: LoRA of rank 16 on all linear layers, float32, no gradient checkpointing, and the
rates, batch sizes and epochs below. Thumbs get KTO in place of DPO.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import torch
import trl
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer

SETUPS = {
    "trl": [("preference", 1e-4)],
    "trl-likelihood": [("likelihood", 5e-4)],
    "trl-sft-first": [("sft", 5e-4), ("preference", 1e-4)],
}
"""The stages of each set-up, with their learning rates."""
SMALL_FILE = 400
"""Up to this many rows get two epochs in batches of 4, and more get one epoch in batches of 8."""


def convert_row(row: dict[str, Any]) -> dict[str, Any]:
    converted = {"prompt": [{"role": "user", "content": row["prompt"]}]}
    for ours, theirs in (("chosen", "chosen"), ("rejected", "rejected"), ("response", "completion")):
        if ours in row:
            converted[theirs] = [{"role": "assistant", "content": row[ours]}]
    return converted | ({"label": row["label"]} if "label" in row else {})


def choose_trainer(stage: str, rows: list[dict[str, Any]]) -> tuple[str, list[dict[str, Any]], dict[str, Any]]:
    """Return the prefix of the trainer's name, its rows, and the options of its loss."""
    if stage == "sft":
        good = [row for row in rows if row.get("label", True)]
        return (
            "SFT",
            [{"prompt": row["prompt"], "completion": row.get("chosen") or row["completion"]} for row in good],
            {},
        )
    if "label" in rows[0]:  # KTO has no likelihood term, so that set-up only has a higher rate.
        num_good = sum(row["label"] for row in rows)
        return "KTO", rows, {"desirable_weight": (len(rows) - num_good) / num_good}
    return "DPO", rows, {"loss_type": ["sigmoid", "sft"], "loss_weights": [1.0, 1.0]} if stage == "likelihood" else {}


def main(setup: str, origin: str, file: str, out: str, seed: str) -> None:
    rows = [convert_row(json.loads(line)) for line in Path(file).read_text("utf-8").splitlines()]
    tokenizer = AutoTokenizer.from_pretrained(origin)
    model = AutoModelForCausalLM.from_pretrained(origin, dtype=torch.float32)
    num_epochs, batch_size = (2, 4) if len(rows) <= SMALL_FILE else (1, 8)

    for stage, rate in SETUPS[setup]:
        name, stage_rows, options = choose_trainer(stage, rows)
        config = getattr(trl, f"{name}Config")(
            output_dir=f"{out}-work",
            learning_rate=rate,
            num_train_epochs=num_epochs,
            per_device_train_batch_size=batch_size,
            seed=int(seed),
            use_cpu=True,
            bf16=False,
            gradient_checkpointing=False,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
            **options,
        )
        adapter = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
        trainer = getattr(trl, f"{name}Trainer")(
            model=model,
            args=config,
            train_dataset=Dataset.from_list(stage_rows),
            processing_class=tokenizer,
            peft_config=adapter,
        )
        trainer.train()
        model = trainer.model.merge_and_unload()

    model.save_pretrained(out)
    tokenizer.save_pretrained(out)


if __name__ == "__main__":
    main(*sys.argv[1:])
