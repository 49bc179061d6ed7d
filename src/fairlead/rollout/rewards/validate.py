"""Validates what a reward returns: a finite number per sample, or numbers for the tokens or spans of each response.

Anything else stops the run with an error that names the reward and quotes a sample.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple, cast

from fairlead.data.rendering.render import Renderer
from fairlead.data.splitting.splits import keyed_hash
from fairlead.errors import TrainingError
from fairlead.types import FAILURES, Ranks, Rollout, Scores

_MAX_SAMPLE_LENGTH = 200
"""The number of characters of a response that an error message shows."""
_MAX_VALUE_LENGTH = 80
"""The number of characters of a returned value that an error message shows."""
MIN_CONSTANT_SAMPLES = 8
"""The number of samples from which identical scores suggest that the reward is constant."""


def parse_scores(found: Any, rollouts: Sequence[Rollout], name: str, renderer: Renderer) -> Scores:
    """Convert the return value of a reward to `Scores`. Raises TrainingError if it is invalid.

    A reward returns either one number per sample or, if it is dense, one sequence per sample. A sequence contains
    one number per response token, or character spans (start, end, value).
    """
    entries = _unwrap_column(require_one_per_sample(found, len(rollouts), name))
    pairs = list(zip(entries, rollouts, strict=True))
    if entries and _is_sequence(entries[0]):
        token_rewards = tuple(_parse_dense(entry, rollout, name, renderer) for entry, rollout in pairs)
        totals = tuple(math.fsum(rewards) for rewards in token_rewards)
        return Scores(totals, token_rewards)

    values: list[float] = []
    missing: list[int] = []
    for index, (entry, rollout) in enumerate(pairs):
        if entry is NotImplemented:  # The sample was not scored; see `fill_missing`.
            missing.append(index)
            values.append(0.0)
        else:
            values.append(require_finite(entry, name, rollout.text))
    return Scores(tuple(values), missing=tuple(missing))


def _unwrap_column(entries: list[Any]) -> list[Any]:
    """Treat scores of the shape (samples, 1), such as a classifier's logits, as one number per sample."""
    entries = [list(entry) if _is_sequence(entry) else entry for entry in entries]
    rows = [entry for entry in entries if entry is not NotImplemented]
    if not all(isinstance(row, list) and len(row) == 1 and _is_number(row[0]) for row in rows):
        return entries
    return [entry[0] if isinstance(entry, list) else entry for entry in entries]


def fill_missing(scores: Scores, rollouts: Sequence[Rollout], ranks: Ranks | None = None) -> Scores:
    """Give an unscored response the mean score of its prompt, or else of the batch, so that it gets no advantage.

    An episode that timed out, or whose agent did not get to its score, gets no advantage either.
    With ``ranks``, the batch consists of the shares of all ranks, which must call this together.
    """
    ranks = ranks or Ranks()
    failed = _list_failures(rollouts, ranks)
    if not any(ranks.gather(bool(scores.missing or failed))):
        return scores

    return _cap_failures(fill_unscored(scores, rollouts, ranks), failed, ranks)


def fill_unscored(scores: Scores, rollouts: Sequence[Rollout], ranks: Ranks) -> Scores:
    values = list(scores.values)
    prompt_keys = [keyed_hash(0, repr((rollout.prompt_ids, rollout.prompt.prompt))) for rollout in rollouts]
    local_scores = []
    for index, value in enumerate(values):
        if index not in scores.missing and not math.isnan(value):
            local_scores.append([prompt_keys[index], value])
    batch_scores = [pair for share in ranks.gather(local_scores) for pair in share]

    for index in scores.missing:
        group = [value for key, value in batch_scores if key == prompt_keys[index]]
        if not group:
            group = [value for _, value in batch_scores]
        if group and not math.isnan(values[index]):  # NaN marks a discarded response.
            values[index] = math.fsum(group) / len(group)
    return replace(scores, values=tuple(values))


def _list_failures(rollouts: Sequence[Rollout], ranks: Ranks) -> list[int]:
    """Return the indices of the episodes that failed, or that lack a score although their agent returns scores."""
    episodes = {index: rollout.episode for index, rollout in enumerate(rollouts) if rollout.episode is not None}
    has_scores = any(ranks.gather(any(episode.score is not None for episode in episodes.values())))
    return [
        index
        for index, episode in episodes.items()
        if episode.ending in FAILURES or (has_scores and episode.score is None and episode.ending != "answered")
    ]


def _cap_failures(scores: Scores, failed: Sequence[int], ranks: Ranks) -> Scores:
    """Cap the score of an episode that failed at the lowest of the others, because it escaped its penalties."""
    if not any(ranks.gather(bool(failed))):
        return scores

    values = list(scores.values)
    tokens = list(scores.tokens or ())
    others = [value for index, value in enumerate(values) if index not in failed and not math.isnan(value)]
    lowest = min(ranks.gather(min(others, default=math.inf)))

    for index in failed:
        if values[index] > lowest:
            if tokens:
                # Adjust the last token so that the token rewards still add up to the score.
                tokens[index] = (*tokens[index][:-1], tokens[index][-1] + lowest - values[index])
            values[index] = lowest
    return replace(scores, values=tuple(values), tokens=tuple(tokens) or None)


def require_one_per_sample(found: Any, wanted: int, name: str) -> list[Any]:
    """Return the values as a list. Raises TrainingError unless there is exactly one per sample."""
    if not _is_sequence(found):
        raise TrainingError(
            f"the reward {name} returned {_describe_value(found)} for {wanted} samples",
            hint="return a list with one number per sample",
        )

    values = list(found)
    if len(values) != wanted:
        raise TrainingError(
            f"the reward {name} returned {len(values)} scores for {wanted} samples", hint="return one score per sample"
        )
    return values


def require_finite(value: Any, name: str, text: str) -> float:
    """Return the value as a float.

    Raises TrainingError, naming the reward and the sample, unless it is a finite number.
    """
    if not _is_number(value):
        raise TrainingError(
            f"the reward {name} returned {_describe_value(value)}, which is not a number, for the sample "
            f"{quote_sample(text)}"
        )

    score = float(value)
    if not math.isfinite(score):
        raise TrainingError(f"the reward {name} returned {score} for the sample {quote_sample(text)}")
    return score


def quote_sample(text: str) -> str:
    """Quote a response for an error message, shortened to 200 characters."""
    if len(text) > _MAX_SAMPLE_LENGTH:
        text = f"{text[:_MAX_SAMPLE_LENGTH]}..."
    return repr(text)


def is_constant(scores: Scores) -> bool:
    """Return whether a sufficiently large batch has identical scores, which give no learning signal."""
    return len(scores.values) >= MIN_CONSTANT_SAMPLES and min(scores.values) == max(scores.values)


def _parse_dense(value: Any, rollout: Rollout, name: str, renderer: Renderer) -> tuple[float, ...]:
    if not _is_sequence(value):
        raise TrainingError(
            f"the reward {name} returned {_describe_value(value)} for the sample {quote_sample(rollout.text)}, but "
            "sequences for other samples",
            hint="a dense reward must return a sequence for every sample",
        )

    items = list(value)
    length = len(rollout.response_ids)
    if items and all(map(_is_number, items)):
        if len(items) != length:
            raise TrainingError(
                f"the reward {name} returned {len(items)} numbers for the {length} tokens of the sample "
                f"{quote_sample(rollout.text)}",
                hint="return one number per token of response_ids, or character spans (start, end, value)",
            )
        return tuple(require_finite(item, name, rollout.text) for item in items)

    spans = [_parse_span(item, name, rollout.text) for item in items]
    return spans_to_token_rewards(spans, rollout, renderer, name)


def _parse_span(item: Any, name: str, text: str) -> Span:
    fields = list(item) if _is_sequence(item) else []
    is_three_numbers = len(fields) == 3 and all(map(_is_number, fields))
    if is_three_numbers and all(float(offset).is_integer() for offset in fields[:2]):
        start = int(fields[0])
        end = int(fields[1])
        if 0 <= start <= end <= len(text):
            return Span(start, end, require_finite(fields[2], name, text))

    raise TrainingError(
        f"the reward {name} returned {_describe_value(item)}, which is not a span of the sample {quote_sample(text)} "
        f"of {len(text)} characters",
        hint="a span is (start, end, value), with 0 <= start <= end <= len(output)",
    )


def _is_number(value: Any) -> bool:
    """Return whether the value is a Python or NumPy scalar, or a zero-dimensional tensor."""
    return hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0


def _is_sequence(value: Any) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, str | bytes | dict | set) and not _is_number(value)


def _describe_value(value: Any) -> str:
    text = repr(value)
    if len(text) > _MAX_VALUE_LENGTH:
        text = text[: _MAX_VALUE_LENGTH - len("...")] + "..."
    return f"{text} ({type(cast(object, value)).__name__})"


# --- rewards for character spans -------------------------------------------------------------------------------------


_REPLACEMENT_CHARACTER = "\ufffd"
"""The character that a decoder emits for an incomplete UTF-8 sequence."""


class Span(NamedTuple):
    start: int
    end: int
    value: float


def spans_to_token_rewards(spans: Sequence[Span], rollout: Rollout, renderer: Renderer, name: str) -> tuple[float, ...]:
    """Convert character spans to one reward per response token.

    A span's value goes to the last token that overlaps it, and values on the same token are summed. An empty span
    goes to the preceding token, or to the first token. Raises TrainingError if the tokens do not decode to the text.
    """
    ends = find_token_ends(renderer, rollout.response_ids)
    text = renderer.text(rollout.response_ids)
    # Spans refer to `rollout.text`, which may lack the leading whitespace of the decoded text.
    offset = 0 if rollout.text[:1].isspace() else len(text) - len(text.lstrip())
    if not text.startswith(rollout.text, offset):
        raise TrainingError(
            f"the reward {name} returned spans for the sample {rollout.text[:_MAX_SAMPLE_LENGTH]!r}, but its tokens "
            f"decode to {text[:_MAX_SAMPLE_LENGTH]!r}",
            hint="spans require the decoded tokens to match the text; return one number per token instead",
        )

    rewards = [0.0] * len(ends)
    token_starts = [(index, start) for index, (start, end) in enumerate(pairwise([0, *ends])) if start < end]
    for span in spans:
        span_end = offset + span.end
        last_token = max((index for index, start in token_starts if start < span_end), default=0)
        rewards[last_token] += span.value
    return tuple(rewards)


def find_token_ends(renderer: Renderer, ids: Sequence[int]) -> list[int]:
    """Return the character offset at which each token ends in the decoded response.

    A character that spans several tokens belongs to the last of them. Structural tokens have no characters.
    """
    tokenizer = renderer.tokenizer
    structural = renderer.structural
    kept: list[int] = []
    ends: list[int] = []
    last = 0  # The position in `ids` of the last token that is not structural.

    # Decode a window that starts one token early, because some tokenizers drop a leading space.
    start = 0
    read = 0
    num_characters = 0
    for token in ids:
        if token not in structural:
            kept.append(token)
            last = len(ends)
            decoded = tokenizer.decode(kept[start:])
            if not decoded.endswith(_REPLACEMENT_CHARACTER):
                num_characters += len(decoded) - len(tokenizer.decode(kept[start:read]))
                start = read
                read = len(kept)
        ends.append(num_characters)

    total_length = len(tokenizer.decode(kept))  # Incomplete bytes at the end count as a character.
    return ends[:last] + [total_length] * (len(ends) - last)
