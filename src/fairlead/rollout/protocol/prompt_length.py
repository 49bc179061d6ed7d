"""Refuses a prompt that is far too long, without the time and memory that tokenising all of it would take."""

from __future__ import annotations

import json

from fairlead.data.rendering.render import Renderer
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.protocol.requests import ChatRequest

PIECE_LENGTH = 2**15
"""This many characters are tokenised at a time. A shorter request is not checked."""
RENDERED_LENGTH = 2**18
"""A longer request is also checked as the template renders it, with its tools, calls and reasoning."""
MARGIN = 2
"""The count is an estimate, so it decides only about a prompt that exceeds this multiple of the limit."""


def refuse_huge_prompt(request: ChatRequest, renderer: Renderer, limit: int, limit_name: str, code: str) -> None:
    """Raise RequestError with ``code`` if a prompt is certain to exceed ``limit`` tokens.

    Raises DataError if the template rejects the messages.
    """

    def check(text: str) -> None:
        num_tokens = len(request.messages)
        for start in range(0, len(text), PIECE_LENGTH):
            piece = text[start : start + PIECE_LENGTH]
            num_tokens += len(renderer.tokenizer(piece, add_special_tokens=False, verbose=False).input_ids)
            if num_tokens > MARGIN * limit:
                raise RequestError(
                    f"the prompt has more than {MARGIN * limit} tokens, but {limit_name} is {limit}", code
                )

    if isinstance(request.raw_prompt, str) and len(request.raw_prompt) > PIECE_LENGTH:
        check(request.raw_prompt)

    # The texts of the turns are checked first, which needs no rendering. A template may leave out earlier reasoning.
    length = len(json.dumps([request.messages, request.tools], ensure_ascii=False))
    if length > PIECE_LENGTH:
        closing = renderer.reasoning_format.tags[1]
        check(" ".join(message["content"].rpartition(closing)[2] for message in request.messages))
    if length > RENDERED_LENGTH:
        check(renderer.prompt_text(request.prompt))
