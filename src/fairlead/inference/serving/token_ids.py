"""Adds token ids and log-probabilities to the replies of the transformers server, as vLLM returns them.

Tools that record an agent's episodes for training ask for them, because tokenising a reply again can change it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any

from fairlead.utils.token_fields import describe_token

MAX_TOP_LOGPROBS = 20


@dataclass(slots=True)
class TokenRecord:
    """The options of a request that ask for its tokens, and the tokens once they are sampled."""

    wants_ids: bool
    wants_logprobs: bool
    num_alternatives: int
    names_by_id: bool
    prompt_ids: list[int] = field(default_factory=list[int])
    ids: list[int] = field(default_factory=list[int])
    logprobs: list[dict[str, Any]] = field(default_factory=list[dict[str, Any]])

    def add_to(self, reply: dict[str, Any]) -> None:
        (choice,) = reply["choices"]
        if self.wants_logprobs:
            choice["logprobs"] = {"content": self.logprobs}
        if self.wants_ids:
            choice["token_ids"] = self.ids
            (reply if "message" in choice else choice)["prompt_token_ids"] = self.prompt_ids


CURRENT_RECORD: ContextVar[TokenRecord | None] = ContextVar("token record", default=None)


def take_token_options(request: dict[str, Any], path: str) -> TokenRecord | None:
    """Remove the options that ask for tokens from a request, where its route supports them.

    Raises ValueError if they cannot be served.
    """
    is_chat = path.endswith("/chat/completions")
    if not path.endswith("/completions"):
        return None
    wants_ids = bool(request.pop("return_token_ids", False))
    names_by_id = bool(request.pop("return_tokens_as_token_ids", False))
    wants_logprobs = is_chat and bool(request.get("logprobs"))

    num_alternatives = 0
    if wants_logprobs:
        del request["logprobs"]
        num_alternatives = request.pop("top_logprobs", 0)
    if type(num_alternatives) is not int or not 0 <= num_alternatives <= MAX_TOP_LOGPROBS:
        raise ValueError(f"top_logprobs must be from 0 to {MAX_TOP_LOGPROBS}, got {json.dumps(num_alternatives)}")
    if wants_ids and request.get("stream") and not is_chat:
        raise ValueError("return_token_ids cannot be streamed from /v1/completions; use /v1/chat/completions")
    return (
        TokenRecord(wants_ids, wants_logprobs, num_alternatives, names_by_id) if wants_ids or wants_logprobs else None
    )


@contextmanager
def record_tokens() -> Iterator[None]:
    """Make the transformers server fill the `CURRENT_RECORD` of each request that has one."""
    from transformers.cli.serving.utils import GenerateManager

    manager: Any = GenerateManager
    original = manager.generate_non_streaming

    async def generate(self: Any, model: Any, *arguments: Any, **options: Any) -> Any:
        if (record := CURRENT_RECORD.get()) is not None:
            model = SimpleNamespace(generate=partial(_generate_and_record, model, record))
        return await original(self, model, *arguments, **options)

    manager.generate_non_streaming = generate
    try:
        yield
    finally:
        manager.generate_non_streaming = original


def _generate_and_record(model: Any, record: TokenRecord, **inputs: Any) -> Any:
    """The log-probabilities are those of the distribution that was sampled from, so they include the temperature."""
    inputs["generation_config"].update(return_dict_in_generate=True, output_scores=record.wants_logprobs)
    output = model.generate(**inputs)
    record.prompt_ids = inputs["input_ids"][0].tolist()
    record.ids = output.sequences[0, len(record.prompt_ids) :].tolist()

    def describe(token: int, logprob: float) -> dict[str, Any]:
        return describe_token(token, inputs["tokenizer"].decode([token]), logprob, as_id=record.names_by_id)

    for token, scores in zip(record.ids, output.scores or (), strict=False):
        logprobs = scores[0].float().log_softmax(0)
        best = logprobs.topk(min(record.num_alternatives, int(logprobs.isfinite().sum())))
        alternatives = list(map(describe, best.indices.tolist(), best.values.tolist()))
        record.logprobs.append(describe(token, float(logprobs[token])) | {"top_logprobs": alternatives})
    return output.sequences
