"""Generates responses with plain transformers, so that no code of the training run measures its own result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict

import torch
from benchmarks.learning.goals import Goal
from transformers import DynamicCache

DECODINGS = ("greedy", "sampled")


class Response(TypedDict):
    text: str
    length: int
    finished: bool
    quality: float


Responses = dict[str, list[Response]]
"""For each decoding, one response to each prompt."""


@torch.no_grad()
def respond(model: Any, tokenizer: Any, prompts: Sequence[str], goal: Goal) -> Responses:
    """Return a greedy and a sampled response to each prompt. Every model gets the same random numbers."""
    conversations = [[{"role": "user", "content": prompt}] for prompt in prompts]
    texts = tokenizer.apply_chat_template(conversations, tokenize=False, add_generation_prompt=True)
    inputs = tokenizer(texts * 2, return_tensors="pt", padding=True, padding_side="left", add_special_tokens=False)
    is_greedy = torch.arange(2 * len(prompts)) < len(prompts)
    generated = _generate(model, inputs["input_ids"], inputs["attention_mask"], is_greedy, tokenizer, goal.max_tokens)

    responses: list[Response] = []
    lengths = (generated != tokenizer.eos_token_id).sum(1).tolist()
    for prompt, tokens, length in zip([*prompts, *prompts], generated.tolist(), lengths, strict=True):
        text = tokenizer.decode(tokens[:length]).strip()
        finished = length < goal.max_tokens
        quality = goal.score(prompt, text) if finished else 0.0
        responses.append({"text": text, "length": length, "finished": finished, "quality": quality})
    return {"greedy": responses[: len(prompts)], "sampled": responses[len(prompts) :]}


def _generate(
    model: Any, tokens: torch.Tensor, mask: torch.Tensor, is_greedy: torch.Tensor, tokenizer: Any, max_tokens: int
) -> torch.Tensor:
    """Return the new tokens, padded with the end token. `generate` would keep finished rows, and take much longer."""
    uniform = torch.rand(max_tokens, len(tokens), 1, generator=torch.Generator().manual_seed(0))
    generated = torch.full((len(tokens), max_tokens), tokenizer.eos_token_id)
    rows = torch.arange(len(tokens))
    cache = DynamicCache(config=model.config)
    for index in range(max_tokens):
        positions = (mask.cumsum(1) - 1).clamp(min=0)[:, -tokens.shape[1] :]
        output = model(tokens, attention_mask=mask, position_ids=positions, cache=cache, logits_to_keep=1)
        logits = output.logits[:, -1, : len(tokenizer)]
        cumulative = logits.softmax(-1).cumsum(-1)
        sampled = torch.searchsorted(cumulative, uniform[index, rows] * cumulative[:, -1:])[:, 0]
        next_tokens = torch.where(is_greedy[rows], logits.argmax(-1), sampled)
        generated[rows, index] = next_tokens

        is_open = next_tokens != tokenizer.eos_token_id
        if not is_open.any():
            break
        if not is_open.all():
            cache.batch_select_indices(is_open)
        rows = rows[is_open]
        tokens = next_tokens[is_open, None]
        mask = torch.cat([mask[is_open], torch.ones_like(tokens)], dim=1)
    return generated
