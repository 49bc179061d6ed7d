"""Reads from sampled responses what `measure_defects` needs."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.filtering.filters import get_turn_texts
from fairlead.data.rendering.parts import find_reply_start, split_response
from fairlead.data.rendering.render import Renderer
from fairlead.images.markers import hide_markers
from fairlead.results.diagnostics.defects import MAX_LABEL_TOKENS, ParsedResponse
from fairlead.results.diagnostics.responses import format_episode
from fairlead.rollout.rewards.answers import UnreadableAnswer, choice_answer, numeric_answer, text_answer
from fairlead.rollout.rewards.numbers import read_only_number
from fairlead.rollout.rewards.signatures import read_column
from fairlead.types import Prompt, Rollout, interleave, split_branches
from fairlead.utils.words import contains_word, split_text


def gather_responses(stage: RunContext, local: Sequence[ParsedResponse]) -> list[ParsedResponse]:
    return [ParsedResponse(**fields) for part in stage.ranks.gather(list(map(asdict, local))) for fields in part]


def parse_response(rollout: Rollout, renderer: Renderer) -> ParsedResponse:
    """Return the reply of a response's last turn, which is what a user reads, and the size of its other parts."""
    parts = split_response(rollout, renderer)
    ids = (*rollout.prompt_ids, *interleave(*split_branches(rollout.response_ids, rollout.inserts)[-1])[0])
    turn = rollout.response_ids[rollout.inserts[-1][0] :] if rollout.inserts else rollout.response_ids
    start = 0
    if parts.reply != rollout.text:
        start = min(find_reply_start(turn, renderer), len(turn) - rollout.finished)  # An end token is in the reply.
    return ParsedResponse(
        tokens=turn[start:],
        finished=rollout.finished,
        prompt_tokens=ids[: len(ids) - len(turn)],
        symbols=[token for token in sorted(set(turn[start:])) if not _is_word(token, renderer)],
        prompt=hide_markers(get_turn_texts(rollout.prompt.prompt)[-1]),
        text=rollout.text,
        transcript=format_episode(rollout.episode.messages) if rollout.episode else "",
        answer=parts.answer,
        reasoning_length=start if parts.reasoning else 0,
        calls=[json.dumps(call, sort_keys=True, default=str) for call in parts.calls],
    )


def _is_word(token: int, renderer: Renderer) -> bool:
    """A token that is only a part of a character decodes to U+FFFD."""
    return any(each.isalpha() or each == "\ufffd" for each in renderer.tokenizer.decode([token]))


def grade_row(response: ParsedResponse, prompt: Prompt, others: Iterable[Prompt] = ()) -> bool | None:
    """Return whether a response ends on the number in its row's `answer`, or contains its label, if it has one.

    The label does not count as part of a longer label of the ``others``, as "spam" is of "not spam".
    """
    expected = read_column(prompt.columns, "answer")
    if expected is None or not response.tokens:
        return None
    text = str(expected).strip()
    num_words = len(split_text(text))
    with suppress(UnreadableAnswer):
        if "####" in text or (num_words == 1 and read_only_number(text)):
            return bool(numeric_answer(response.answer, expected))
        if len(text) == 1 and text.isascii() and text.isupper():
            return bool(choice_answer(response.answer, expected))
        if num_words <= MAX_LABEL_TOKENS:
            labels = {str(read_column(each.columns, "answer") or "").strip() for each in others}
            longer = [label for label in labels if len(label) > len(text) and contains_word(label, text)]
            is_other = any(contains_word(response.answer, label) for label in longer)
            return bool(text_answer(response.answer, expected)) or (
                contains_word(response.answer, text) and not is_other
            )
    return None
