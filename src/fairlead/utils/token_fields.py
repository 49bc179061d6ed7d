"""Writes the log-probabilities of a chat completion as vLLM does."""

from __future__ import annotations

from typing import Any


def describe_token(token: int, text: str, logprob: float, *, as_id: bool) -> dict[str, Any]:
    """Return an entry of `logprobs.content`. ``as_id`` is the request's option `return_tokens_as_token_ids`."""
    name = f"token_id:{token}" if as_id else text
    return {"token": name, "logprob": logprob, "bytes": list(text.encode()), "top_logprobs": []}
