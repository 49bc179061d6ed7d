"""Parses preference pairs and rankings, with their margins and scores."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

from fairlead.data.formats.attributes import mean_scores, read_attributes
from fairlead.data.formats.base import (
    Data,
    Notes,
    Parsed,
    Parser,
    build_type_error,
    find_field,
    is_metadata,
    parse_number,
    read_string,
)
from fairlead.data.formats.demonstrations import PROMPTS, read_conversation
from fairlead.data.formats.transcripts import detect_turn_marker, read_transcript
from fairlead.data.formats.turns import (
    UNTRAINED_RESPONSE,
    as_turns,
    get_response_text,
    read_messages,
    read_response_turns,
    read_tools,
)
from fairlead.data.sources import Dropped, Row
from fairlead.errors import DataError
from fairlead.types import Conversation, Message, Preference, Ranking
from fairlead.utils.words import find_common_prefix, is_word_boundary

RANKING_PROMPTS = f"{PROMPTS}|input"
RANKING_RESPONSES = "responses|completions|answers|output"

DIVERGES_EARLY = "the two sides differ before their last turn, which is the only turn that can be compared"

_SCORES = (
    ("score_chosen", "score_rejected"),
    ("chosen_score", "rejected_score"),
    ("chosen_rating", "rejected_rating"),
    ("chosen-rating", "rejected-rating"),
    ("rating_chosen", "rating_rejected"),
    ("chosen_avg_rating", "rejected_avg_rating"),
)
_ITEM_TEXT = "response|text|content|output|answer"
_TRUNCATED = ([True, False], [False, True], [False, False])
"""The values of `finished` that mark a pair with a truncated response."""
_ITEM_SCORE = "score|overall_score|rating|pm_score"
_SCORE_LISTS = ("scores", "ranks", "rewards", "ratings")


def make_pair_parser(chosen: str, rejected: str, prompt: str | None = None) -> Parser:
    """Return a parser for a chosen and a rejected response, given the names of their fields.

    Without ``prompt``, the prompt is the turns that both responses begin with.
    """

    def parse(row: Row, notes: Notes) -> Parsed:
        names = find_field(row.data, chosen), find_field(row.data, rejected)
        explicit_prompt = None if prompt is None else _read_prompt(row, prompt, notes)
        if explicit_prompt is None and any(isinstance(row.data[name], str) for name in names):
            better, worse = (read_transcript(read_string(row, name), notes) for name in names)
        else:
            better, worse = (read_response_turns(row, name, notes) for name in names)
        for side in (better, worse):
            if isinstance(side, Dropped):
                return side
            if side[-1]["role"] != "assistant":
                return Dropped("does not end in an assistant turn")
            if not side[-1].get("counts", True):
                return Dropped(UNTRAINED_RESPONSE)
        return _build_preference(row, explicit_prompt, cast(list[Message], better), cast(list[Message], worse), notes)

    return parse


def _read_prompt(row: Row, names: str, notes: Notes) -> Conversation:
    name = find_field(row.data, names)
    if name in ("messages", "conversations"):
        return tuple(read_messages(row, name, notes))
    return read_conversation(row, name, notes)


def _build_preference(
    row: Row, prompt: Conversation | None, chosen: list[Message], rejected: list[Message], notes: Notes
) -> Parsed:
    shared_turns = chosen[:-1]
    if shared_turns != rejected[:-1]:
        differing = next((a for a, b in zip(chosen, rejected, strict=False) if a != b), chosen[-1])
        if differing["role"] == "assistant" and prompt is not None:
            return Dropped(DIVERGES_EARLY)
        return Dropped("prompts differ")
    if prompt is None:
        prompt = tuple(shared_turns)
    elif shared_turns and shared_turns != list(as_turns(prompt)):
        turns = list(as_turns(prompt))
        if shared_turns[0]["role"] == "assistant":  # Both sides continue the prompt with the same turns.
            prompt = (*turns, *shared_turns)
        elif turns and turns[-1]["content"] in [
            turn["content"] for turn in shared_turns
        ]:  # Both sides repeat the prompt.
            prompt = tuple(shared_turns)
        else:
            return Dropped("prompts differ")
    if not isinstance(prompt, str) and not prompt:
        return Dropped("nothing before the response")
    if isinstance(prompt, str) and not prompt.strip():
        return Dropped("empty prompt")
    better = get_response_text(chosen[-1], notes)
    worse = get_response_text(rejected[-1], notes)
    if better is None or worse is None:
        return Dropped("a tool call is compared")
    finished = row.data.get("finished")
    is_finished = (finished[0], finished[1]) if finished in _TRUNCATED else (True, True)
    return Preference(prompt, better, worse, _read_margin(row), read_tools(row), is_finished)


def are_plain_texts(data: Data) -> bool:
    """Return whether the row is two texts. Any other text column could be their prompt, so it rules the format out."""
    others = (value for name, value in data.items() if name not in ("chosen", "rejected") and not is_metadata(name))
    has_other = any(not isinstance(value, int | float) for value in others)
    return isinstance(data["chosen"], str) and isinstance(data["rejected"], str) and not has_other


def parse_plain_texts(row: Row, notes: Notes) -> Parsed:
    """Parse two texts. The words that both begin with are the prompt, which may be empty."""
    chosen = row.data["chosen"]
    rejected = row.data["rejected"]
    if not chosen.strip() or not rejected.strip():
        return Dropped("empty response")
    end = min(len(find_common_prefix(chosen, rejected)), *(len(text.rstrip()) - 1 for text in (chosen, rejected)))
    while end and not (is_word_boundary(chosen, end) and is_word_boundary(rejected, end)):
        end -= 1
    if not end:
        notes["no shared beginning, so the pair has no prompt"] += 1
    return Preference(chosen[:end], chosen[end:], rejected[end:], _read_margin(row))


def _read_margin(row: Row) -> float | None:
    if "margin" in row.data:
        return parse_number(row, "margin", row.data["margin"])
    metadata = row.data.get("metadata")
    for data in (row.data, metadata if isinstance(metadata, Mapping) else {}):
        for better, worse in _SCORES:
            if data.get(better) is not None and data.get(worse) is not None:
                return parse_number(row, better, data[better]) - parse_number(row, worse, data[worse])
    return None


def parse_judgement(row: Row, notes: Notes) -> Parsed:
    """Parse an AlpacaEval row.

    A preference of 1 chooses the first output and 2 the second. Values in between are weaker preferences, and 0 and
    1.5 are ties.
    """
    preference = row.data.get("preference")
    if preference is None:
        return Dropped("not judged")
    preference = parse_number(row, "preference", preference)
    if preference in (0, 1.5):
        return Dropped("tie")
    if not 1 <= preference <= 2:
        raise DataError(f"{row.place}: preference must be 0 or between 1 and 2, got {preference!r}")
    outputs = read_string(row, "output_1"), read_string(row, "output_2")
    chosen, rejected = outputs if preference < 1.5 else outputs[::-1]
    return Preference(read_conversation(row, "instruction", notes), chosen, rejected, abs(2 * preference - 3))


def is_ranking(data: Data) -> bool:
    """Return whether the row has a list of responses. A list without scores or ranks must be named `responses`."""
    name = find_field(data, RANKING_RESPONSES)
    items = data.get(name)
    if not isinstance(items, list | tuple) or not items:
        return items == [] and name != "output"  # No response was sampled for this prompt.
    if isinstance(items[0], Mapping):
        if name == "output" and _is_extraction(data, items):
            return False
        return items[0].keys() & {*_ITEM_TEXT.split("|")} != set()
    return isinstance(items[0], str) and (name == "responses" or any(key in data for key in _SCORE_LISTS))


def _is_extraction(data: Data, items: Sequence[Any]) -> bool:
    """Return whether an `output` is one answer that lists things. Those have no scores, or a kind or a span."""
    keys = {key for item in items if isinstance(item, Mapping) for key in item}
    has_scores = keys & {*_ITEM_SCORE.split("|"), "rank", "attributes", "annotations"} or data.keys() & {
        *_SCORE_LISTS,
        "attributes",
    }
    return not has_scores or bool(keys & {"type", "label", "entity", "start"})


def parse_ranking(row: Row, notes: Notes) -> Parsed:
    """Parse responses that have scores, have ranks (1 is the best) or are listed best first.

    Responses that only have per-attribute scores are ranked by their mean.
    """
    prompt = read_conversation(row, RANKING_PROMPTS, notes)
    if isinstance(prompt, str) and prompt.isspace():
        return Dropped("empty prompt")

    name = find_field(row.data, RANKING_RESPONSES)
    responses = cast(list[Any], row.data[name])
    key = next((key for key in _SCORE_LISTS if key in row.data), None)
    if key is not None:
        scores = row.data[key]
        if not isinstance(scores, list) or len(scores) != len(responses):
            raise build_type_error(row, key, f"a list of {len(responses)} numbers, one for each of {name}", scores)
    else:
        scores = [_get_item_score(item) if isinstance(item, Mapping) else None for item in responses]
    texts = read_ranked_responses(row)
    attributes = read_attributes(row, responses)
    if attributes and all(score is None for score in scores):
        scores = mean_scores(attributes)
        notes["ranked by the mean of its attributes"] += 1

    # A list of missing scores belongs to a row that nobody has rated yet, so its order means nothing.
    is_scored = any(score is not None for score in scores) or key is not None
    if texts and not is_scored:
        notes["responses without scores, the first is treated as the best"] += 1
    ranked: list[tuple[float, int]] = []
    for index, (text, score) in enumerate(zip(texts, scores, strict=True)):
        if not text.strip():
            notes["empty response removed from a ranking"] += 1
        elif is_scored and score is None:
            notes["response without a score removed from a ranking"] += 1
        else:
            value = parse_number(row, key or "score", score) if is_scored else 0.0
            ranked.append((-value if key == "ranks" else value, index))
    if len(ranked) < 2:
        return Dropped("fewer than two responses")
    ranked.sort(key=lambda item: -item[0])  # The sort is stable, so equal scores keep the row's order.
    return Ranking(
        prompt,
        tuple(texts[index] for _, index in ranked),
        tuple(score for score, _ in ranked) if is_scored else None,
        {name: tuple(values[index] for _, index in ranked) for name, values in attributes.items()},
    )


def _get_item_score(item: Data) -> Any:
    rank = item.get("rank")
    return -rank if isinstance(rank, int | float) else item.get(find_field(item, _ITEM_SCORE))


def read_ranked_responses(row: Row) -> list[str]:
    """Return every response of a ranking, in the row's order."""
    name = find_field(row.data, RANKING_RESPONSES)
    return [_get_item_text(row, name, item) for item in row.data[name]]


def _get_item_text(row: Row, name: str, item: Any) -> str:
    value = item.get(find_field(item, _ITEM_TEXT)) if isinstance(item, Mapping) else item
    if not isinstance(value, str):
        raise build_type_error(row, name, "a list of texts, or of {text, score}", item)
    return value


def is_rejection(data: Data) -> bool:
    return any(isinstance(data.get(name), list) for name in ("messages", "conversations")) or (
        data.get("response") is not None and any(data.get(name) is not None for name in PROMPTS.split("|"))
    )


def parse_rejection(row: Row, notes: Notes) -> Parsed:
    """Parse ms-swift's format: a conversation, or a prompt and its response, plus a rejected response."""
    column = next((name for name in ("messages", "conversations") if isinstance(row.data.get(name), list)), None)
    prompt = () if column else read_conversation(row, PROMPTS, notes)
    turns = read_messages(row, column, notes) if column else read_response_turns(row, "response", notes)
    worse = read_response_turns(row, find_field(row.data, "rejected_response|rejected_messages"), notes)
    if not turns or turns[-1]["role"] != "assistant":
        return Dropped("does not end in an assistant turn")
    context = [*as_turns(prompt), *turns[:-1]] if column or turns[:-1] else prompt
    return _build_preference(
        row, context if isinstance(context, str) else tuple(context), [turns[-1]], [worse[-1]], notes
    )


def are_transcripts(data: Data) -> bool:
    return any(detect_turn_marker(data.get(name)) for name in ("chosen", "rejected", "positive", "negative"))


def are_turns(data: Data) -> bool:
    values = [data.get(name) for name in ("chosen", "rejected", "chosen_messages", "rejected_messages")]
    return sum(isinstance(value, list | Mapping) for value in values) >= 2


def awaits_response(data: Data) -> bool:
    """Return whether the conversation awaits a response, as opposed to already ending in one."""
    turns = data[find_field(data, "conversations|messages")]
    last = turns[-1] if isinstance(turns, list) and turns else None
    speaker = last.get("role", last.get("from")) if isinstance(last, Mapping) else None
    return speaker not in ("assistant", "gpt")
