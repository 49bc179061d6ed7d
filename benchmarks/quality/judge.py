"""Judges greedy responses with plain transformers, and with models and programs that no training run uses.

A response is *wanted* if it has the property that the task prefers, *relevant* if it answers its own prompt, and
*sound* if it ends and does not repeat itself. It is *good* if it is all three.
"""

from __future__ import annotations

import functools
import json
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from benchmarks.common.rewards import sentiment
from benchmarks.quality.tasks import TASKS, Row
from peft import PeftModel
from transformers import AutoModel, AutoModelForCausalLM, AutoTokenizer

EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"
BATCH_SIZE = 50
COURTESY = re.compile(r"\b(please|thanks?|glad|happy to|delighted|certainly|kindly|of course|indeed|would|could|may)\b")
Judged = dict[str, Any]
"""The `text` of a response, and whether it is `wanted`, `relevant`, `sound` and `good`."""


def load_merged(origin: str) -> Any:
    """Load a model with any adapters merged into it. An adapter's base may be an adapter itself."""
    config = Path(origin, "adapter_config.json")
    if not config.is_file():
        return AutoModelForCausalLM.from_pretrained(origin, dtype=torch.float32).eval()
    base = load_merged(json.loads(config.read_text("utf-8"))["base_model_name_or_path"])
    return PeftModel.from_pretrained(base, origin).merge_and_unload()


@torch.no_grad()
def respond(
    folder: Path, prompts: Sequence[str], max_new_tokens: int, *, is_sampled: bool = False
) -> list[tuple[str, bool]]:
    """Return each response and whether it ended."""
    model, tokenizer = load_merged(str(folder)), AutoTokenizer.from_pretrained(folder, padding_side="left")
    chats = [[{"role": "user", "content": prompt}] for prompt in prompts]
    texts, responses = tokenizer.apply_chat_template(chats, tokenize=False, add_generation_prompt=True), []
    options = {"max_new_tokens": max_new_tokens, "do_sample": False, "pad_token_id": tokenizer.eos_token_id}
    if is_sampled:
        options |= {"do_sample": True, "temperature": 1.0, "top_k": 0, "top_p": 1.0}
        torch.manual_seed(0)
    for first in range(0, len(texts), BATCH_SIZE):
        inputs = tokenizer(
            texts[first : first + BATCH_SIZE], padding=True, add_special_tokens=False, return_tensors="pt"
        )
        for ids in model.generate(**inputs, **options, use_cache=True)[:, inputs.input_ids.shape[1] :].tolist():
            responses.append((tokenizer.decode(ids, skip_special_tokens=True).strip(), tokenizer.eos_token_id in ids))
    return responses


def split_words(text: str) -> list[str]:
    return re.findall(r"\w+", text.lower())


def is_repetitive(text: str) -> bool:
    """Find a phrase of eight letters that occurs twice, a word that is a third of the text, or "broke and broke"."""
    if re.search(r"\b(\w+) and \1\b", text):
        return True
    words = split_words(text)
    phrases = Counter(" ".join(words[i : i + size]) for size in (2, 3) for i in range(len(words) - size + 1))
    if any(count > 1 and len(phrase.replace(" ", "")) >= 8 for phrase, count in phrases.items()):
        return True
    return len(words) >= 9 and 3 * max(Counter(words).values()) >= len(words)


def is_sound(text: str, *, has_ended: bool) -> bool:
    return has_ended and bool(split_words(text)) and not is_repetitive(text)


@functools.cache
def load_embedder() -> tuple[Any, Any]:
    return AutoTokenizer.from_pretrained(EMBEDDER), AutoModel.from_pretrained(EMBEDDER).eval()


@torch.no_grad()
def match_embeddings(texts: Sequence[str], targets: Sequence[str], top_share: float) -> list[bool]:
    """Return whether each text's own target is among the ``top_share`` of the targets that are most similar to it."""
    tokenizer, model = load_embedder()
    inputs = tokenizer([*texts, *targets], padding=True, truncation=True, return_tensors="pt")
    sums = (model(**inputs).last_hidden_state * inputs.attention_mask.unsqueeze(2)).sum(1)
    left, right = torch.nn.functional.normalize(sums).split(len(texts))
    similarities = left @ right.T
    return ((similarities > similarities.diagonal().unsqueeze(1)).sum(1) < top_share * len(targets)).tolist()


def judge_content(task: str, rows: Sequence[Row], texts: Sequence[str]) -> tuple[list[bool], list[bool]]:
    """Return whether each response is wanted, and whether it is relevant."""
    prompts = [row["prompt"] for row in rows]
    if task == "reviews":  # Two opening words have no subject.
        return [value > 0.5 for value in sentiment(prompts, [f" {text}" for text in texts])], [True] * len(rows)
    if task == "polite":
        references = [row["reference"] for row in rows]
        return [bool(COURTESY.search(text.lower())) for text in texts], match_embeddings(texts, references, 0.01)
    pleasant = [value > 0.5 for value in sentiment([""] * len(texts), [text or "." for text in texts])]
    return [flag == (task == "pleasant") for flag in pleasant], match_embeddings(texts, prompts, 0.1)


def judge_model(task: str, folder: Path, rows: Sequence[Row], *, is_sampled: bool = False) -> list[Judged]:
    responses = respond(folder, [row["prompt"] for row in rows], TASKS[task].max_new_tokens, is_sampled=is_sampled)
    wanted, relevant = judge_content(task, rows, [text for text, _ in responses])
    judged = []
    for (text, has_ended), is_wanted, is_relevant in zip(responses, wanted, relevant, strict=True):
        flags = {"wanted": is_wanted, "relevant": is_relevant}
        flags["sound"] = is_sound(text, has_ended=has_ended)
        judged.append({"text": text, **flags, "good": all(flags.values())})
    return judged
