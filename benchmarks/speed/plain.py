"""What a user of transformers and peft would write instead of Fairlead's commands. `interfaces` times both."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import batched
from pathlib import Path
from typing import Any

import torch
from benchmarks.common.inputs import read_jsonl
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForSequenceClassification, AutoTokenizer

BATCH_SIZE = 32
SCORED_TEXTS = 8


def load_policy(run: str, dtype: torch.dtype | str = torch.float32) -> tuple[Any, Any]:
    model = AutoPeftModelForCausalLM.from_pretrained(f"{run}/model", dtype=dtype)
    return model, AutoTokenizer.from_pretrained(f"{run}/model", padding_side="left")


def render_prompts(tokenizer: Any, path: str, count: int | None = None) -> list[str]:
    """Return the prompts in the order of their length, which saves padding."""
    chats = [[{"role": "user", "content": row["prompt"]}] for row in read_jsonl(Path(path))[:count]]
    return sorted(tokenizer.apply_chat_template(chats, add_generation_prompt=True, tokenize=False), key=len)


def sample(model: Any, tokenizer: Any, prompts: Sequence[str], limit: int) -> list[str]:
    responses: list[str] = []
    for texts in batched(prompts, BATCH_SIZE, strict=False):
        batch = tokenizer(list(texts), padding=True, return_tensors="pt")
        ids = model.generate(**batch, do_sample=True, top_k=0, max_new_tokens=limit)
        responses += tokenizer.batch_decode(ids[:, batch.input_ids.shape[1] :], skip_special_tokens=True)
    return responses


def generate(run: str, prompts: str, limit: int, count: int | None = None) -> list[str]:
    model, tokenizer = load_policy(run)
    return sample(model.merge_and_unload(), tokenizer, render_prompts(tokenizer, prompts, count), limit)


@torch.no_grad()
def score(folder: str, pairs: str) -> list[float]:
    """``folder`` has the reward model with its adapter merged."""
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    texts = [f"{row['prompt']}\n{row[side]}" for row in read_jsonl(Path(pairs)) for side in ("chosen", "rejected")]
    scores: list[float] = []
    for batch in batched(sorted(texts, key=len), SCORED_TEXTS, strict=False):
        scores += model(**tokenizer(list(batch), padding=True, return_tensors="pt")).logits[:, 0].tolist()
    return scores


@torch.no_grad()
def evaluate(run: str, path: str, limit: int) -> float:
    """Sample from a model and from its base, and return the KL divergence per response."""
    model, tokenizer = load_policy(run)
    prompts = render_prompts(tokenizer, path)
    texts = list(map(str.__add__, prompts, sample(model, tokenizer, prompts, limit)))
    with model.disable_adapter():
        sample(model, tokenizer, prompts, limit)

    total = 0.0
    for each in batched(texts, SCORED_TEXTS, strict=False):
        batch = tokenizer(list(each), padding=True, padding_side="right", return_tensors="pt")
        labels = batch.input_ids.masked_fill(batch.attention_mask == 0, -100)
        loss = model(**batch, labels=labels).loss
        with model.disable_adapter():
            total += float((model(**batch, labels=labels).loss - loss) * batch.attention_mask.sum())
    return total / len(texts)


def merge(run: str, out: str) -> None:
    model, tokenizer = load_policy(run, "auto")
    model.merge_and_unload().save_pretrained(out)
    tokenizer.save_pretrained(out)
