"""Parses preference pairs, with their margins."""

from __future__ import annotations

from collections.abc import Mapping

from fairlead.data.formats.base import (
    Data,
    Notes,
    Parsed,
    Parser,
    find_field,
    is_list_of,
    is_metadata,
    parse_number,
    read_string,
)
from fairlead.data.formats.prompts import PROMPTS, check_question, read_question
from fairlead.data.formats.responses import (
    UNTRAINED_RESPONSE,
    Turns,
    is_same_turn,
    split_at_last_question,
    split_responses,
)
from fairlead.data.formats.transcripts import detect_turn_marker, read_transcript
from fairlead.data.formats.turns import (
    parse_response,
    read_messages,
    read_response_turns,
    remove_last_results,
    split_system,
)
from fairlead.data.sources import Dropped, Row
from fairlead.errors import DataError
from fairlead.types import Conversation, Preference, Record
from fairlead.utils.words import find_common_prefix, is_word_boundary

PAIR_SCORES = (
    ("score_chosen", "score_rejected"),
    ("chosen_score", "rejected_score"),
    ("chosen_rating", "rejected_rating"),
    ("chosen-rating", "rejected-rating"),
    ("rating_chosen", "rating_rejected"),
    ("chosen_avg_rating", "rejected_avg_rating"),
)
_MARGIN_FIELDS = frozenset(("margin", "metadata", *(better for better, _ in PAIR_SCORES)))
_TRUNCATED = ([True, False], [False, True], [False, False])
"""The values of `finished` that mark a pair with a truncated response."""


def make_pair_parser(chosen: str, rejected: str, prompt: str | None = None) -> Parser:
    """Return a parser for a chosen and a rejected response, given the names of their fields.

    Without ``prompt``, the prompt is the turns that both responses begin with.
    """

    def parse(row: Row, notes: Notes) -> Parsed:
        names = find_field(row.data, chosen), find_field(row.data, rejected)
        question = () if prompt is None else read_question(row, prompt, notes)
        if prompt is None and any(isinstance(row.data[name], str) for name in names):
            better, worse = (read_transcript(read_string(row, name), notes) for name in names)
        else:
            better, worse = (read_response_turns(row, name, notes) for name in names)
        if isinstance(better, Dropped):
            return better
        if isinstance(worse, Dropped):
            return worse
        return build_preference(row, question, better, worse, _read_margin(row))

    return parse


def build_preference(
    row: Row, prompt: Conversation, chosen: Turns, rejected: Turns, margin: float | None
) -> Preference | Dropped:
    """Return the pair of two sides that continue or repeat ``prompt``, or the reason why they are none."""
    for last_turn in (chosen[-1], rejected[-1]):
        if last_turn["role"] != "assistant":
            return Dropped("does not end in an assistant turn")
        if not last_turn.get("counts", True):
            return Dropped(UNTRAINED_RESPONSE)

    split = split_responses(prompt, (chosen, rejected), row)
    if isinstance(split, Dropped):
        return split
    finished = row.data.get("finished")
    is_finished = (finished[0], finished[1]) if finished in _TRUNCATED else (True, True)
    better, worse = split.responses
    return check_question(row, split.prompt) or Preference(split.prompt, better, worse, margin, finished=is_finished)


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
    if _MARGIN_FIELDS.isdisjoint(row.data):
        return None
    if "margin" in row.data:
        return parse_number(row, "margin", row.data["margin"])
    metadata = row.data.get("metadata")
    for data in (row.data, metadata if isinstance(metadata, Mapping) else {}):
        for better, worse in PAIR_SCORES:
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
    outputs = [read_response_turns(row, name, notes) for name in ("output_1", "output_2")]
    chosen, rejected = outputs if preference < 1.5 else outputs[::-1]
    return build_preference(row, read_question(row, "instruction", notes), chosen, rejected, abs(2 * preference - 3))


def is_rejection(data: Data) -> bool:
    return any(isinstance(data.get(name), list) for name in ("messages", "conversations")) or (
        data.get("response") is not None and any(data.get(name) is not None for name in PROMPTS.split("|"))
    )


def parse_rejection(row: Row, notes: Notes) -> Parsed:
    """Parse ms-swift's format: a conversation, or a prompt and its response, and what was rejected in its place.

    A rejected response replaces all that follows the last user turn. Each text of a list is one such response.
    """
    name = find_field(row.data, "rejected_response|rejected_messages")
    is_several = bool(row.data[name]) and is_list_of(row.data[name], str)
    sides = [parse_response(row, name, value, notes) for value in (row.data[name] if is_several else [row.data[name]])]

    column = next((name for name in ("messages", "conversations") if isinstance(row.data.get(name), list)), None)
    if column is None:
        prompt = read_question(row, PROMPTS, notes)
        chosen = read_response_turns(row, "response", notes)
    else:
        turns = remove_last_results(read_messages(row, column, notes), notes)
        if not turns or turns[-1]["role"] != "assistant":
            return Dropped("does not end in an assistant turn")
        prompt, chosen = _split_chosen(turns, sides[0])

    pairs = [build_preference(row, prompt, chosen, rejected, _read_margin(row)) for rejected in sides]
    usable: list[Record] = [pair for pair in pairs if not isinstance(pair, Dropped)]
    return usable if len(usable) > 1 else pairs[0]


def _split_chosen(turns: Turns, rejected: Turns) -> tuple[Conversation, Turns]:
    """Return the part of the chosen conversation that the rejected side continues or repeats, and the rest."""
    earlier, response = split_at_last_question(turns)
    _, rejected_turns = split_system(rejected)
    opening = next((index + 1 for index, turn in enumerate(turns) if turn["role"] == "user"), 0)
    if opening and is_same_turn(turns[opening - 1], rejected_turns[0]):
        return tuple(turns[:opening]), turns
    return tuple(earlier), response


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
