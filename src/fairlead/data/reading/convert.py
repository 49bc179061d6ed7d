"""Converts records to other types, for example the chosen response of a pair to a demonstration."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from fairlead.data.formats import RecordType
from fairlead.data.formats.responses import is_same_turn, split_responses
from fairlead.data.sources import Counts, Dropped
from fairlead.data.splitting.splits import keyed_hash
from fairlead.types import (
    Demonstration,
    Labelled,
    Preference,
    Prompt,
    Ranking,
    Record,
    Text,
    is_empty_response,
    list_responses,
    list_turns,
)

PLURALS: dict[RecordType, str] = {
    Text: "texts",
    Demonstration: "demonstrations",
    Preference: "pairs",
    Ranking: "rankings",
    Labelled: "labelled texts",
    Prompt: "prompts",
}


def _pair_best_with_worst(record: Ranking) -> list[Record] | Dropped:
    scores = record.scores
    if len(record.responses) < 2:
        return Dropped("fewer than two responses")
    if scores is not None and scores[0] == scores[-1]:
        return Dropped("tie")
    margin = None if scores is None else scores[0] - scores[-1]
    split = split_responses(record.prompt, [list_turns(record.responses[0]), list_turns(record.responses[-1])])
    if isinstance(split, Dropped):
        return split
    return [Preference(split.prompt, split.responses[0], split.responses[1], margin, record.tools)]


def _keep_if_good(record: Labelled) -> list[Record] | Dropped:
    return [Demonstration(record.prompt, record.response, record.tools)] if record.label else Dropped("labelled as bad")


def _extract_text(record: Demonstration | Labelled) -> list[Record] | Dropped:
    if record.prompt or not isinstance(record.response, str):
        return Dropped("has a prompt, so it is not plain text")
    return [Text(record.response)]


CONVERSIONS: dict[tuple[RecordType, RecordType], tuple[str, Callable[[Any], list[Record] | Dropped]]] = {
    (Ranking, Preference): ("the best response against the worst", _pair_best_with_worst),
    (Ranking, Demonstration): ("the best response", lambda r: [Demonstration(r.prompt, r.responses[0], r.tools)]),
    (Ranking, Prompt): ("the prompt", lambda r: [Prompt(r.prompt, tools=r.tools, answer=r.responses[0])]),
    (Preference, Ranking): ("two responses", lambda r: [Ranking(r.prompt, (r.chosen, r.rejected), tools=r.tools)]),
    (Preference, Demonstration): (
        "the chosen response",
        lambda r: [Demonstration(r.prompt, r.chosen, r.tools, r.finished[0])],
    ),
    (Preference, Labelled): (
        "the chosen response as good, the rejected as bad",
        lambda r: [
            Labelled(r.prompt, r.chosen, True, r.finished[0], r.tools),
            Labelled(r.prompt, r.rejected, False, r.finished[1], r.tools),
        ],
    ),
    (Preference, Prompt): ("the prompt", lambda r: [Prompt(r.prompt, tools=r.tools, answer=r.chosen)]),
    (Labelled, Demonstration): ("the responses labelled as good", _keep_if_good),
    (Labelled, Prompt): (
        "the prompt",
        lambda r: [Prompt(r.prompt, tools=r.tools, answer=r.response if r.label else None)],
    ),
    (Labelled, Text): ("the text without its label", _extract_text),
    (Demonstration, Prompt): ("the prompt", lambda r: [Prompt(r.prompt, tools=r.tools, answer=r.response)]),
    (Text, Prompt): ("each text as a prompt", lambda r: [Prompt(r.text)]),
    (Demonstration, Text): ("the response if there is no prompt", _extract_text),
}
"""Maps (source type, target type) to a description and a converter. Other conversions are not possible."""


def get_target_types(held: RecordType) -> tuple[RecordType, ...]:
    """Return ``held`` and the record types that it can be converted to."""
    return (held, *(target for source, target in CONVERSIONS if source is held))


def get_source_types(wanted: RecordType) -> tuple[RecordType, ...]:
    """Return ``wanted`` and the record types that can be converted to it."""
    return (wanted, *(source for source, target in CONVERSIONS if target is wanted))


def convert(records: Sequence[Record], wanted: RecordType) -> list[Record | Dropped]:
    """Convert records to the type ``wanted``, with a `Dropped` in place of each one that is dropped.

    Equal prompts are merged into one.
    """
    converted: list[Record | Dropped] = []
    for record in records:
        if type(record) is wanted:
            converted.append(record)
        elif conversion := CONVERSIONS.get((type(record), wanted)):
            result = conversion[1](record)
            converted += [result] if isinstance(result, Dropped) else result
        else:
            reason = _INCOMPLETE_REASONS.get(type(record), f"contains only {PLURALS[type(record)]}")
            converted.append(Dropped(reason))
    if wanted is Prompt:
        converted = [record for index, record in enumerate(converted) if record not in converted[:index]]
    return [record if isinstance(record, Dropped) else _drop_if_unusable(record) for record in converted]


def _drop_if_unusable(record: Record) -> Record | Dropped:
    reason = find_drop_reason(record)
    return record if reason is None else Dropped(reason)


_INCOMPLETE_REASONS: dict[RecordType, str] = {Prompt: "does not end in an assistant turn", Text: "not labelled"}
"""The drop reasons for rows that are less complete than their format normally is."""


def find_drop_reason(record: Record) -> str | None:
    """Return why nothing can be learned from a valid record, or None if it is usable."""
    prompt = "" if isinstance(record, Text) else record.prompt
    questions = [] if isinstance(prompt, str) else [turn["content"] for turn in prompt if turn["role"] == "user"]
    if len(questions) == 1 and not questions[0].strip():
        return "empty prompt"
    if isinstance(record, Text):
        return None if record.text.strip() else "empty text"
    if isinstance(record, Prompt):
        text = prompt if isinstance(prompt, str) else "".join(turn["content"] for turn in prompt)
        return None if text.strip() else "empty prompt"
    if any(map(is_empty_response, list_responses(record))):
        return "empty response"
    return _find_pair_problem(record) if isinstance(record, Preference) else None


def _find_pair_problem(pair: Preference) -> str | None:
    chosen, rejected = pair.chosen, pair.rejected
    if isinstance(chosen, str) and isinstance(rejected, str):
        if chosen.strip() == rejected.strip():
            return "chosen equal to rejected"
    elif all(map(is_same_turn, list_turns(chosen), list_turns(rejected))):
        is_equal = len(list_turns(chosen)) == len(list_turns(rejected))
        return "chosen equal to rejected" if is_equal else "one side only continues the other"
    if pair.margin is not None and pair.margin <= 0:
        return "tie" if pair.margin == 0 else "chosen scored below rejected"
    return None


def convert_distinct(records: Iterable[Record], wanted: RecordType, counts: Counts) -> Iterator[Record]:
    """Convert records that ``counts`` has counted as kept, and drop those that come out more than once.

    Ten pairs on one question are one prompt, and the response that wins four of them is one demonstration.
    """
    seen: set[int] = set()
    for record in records:
        outcomes = convert([record], wanted)
        counts.read += len(outcomes) - 1
        counts.kept -= 1
        for outcome in outcomes:
            key = keyed_hash(0, repr(replace(outcome, answer=None) if isinstance(outcome, Prompt) else outcome))
            if isinstance(outcome, Dropped):
                counts.dropped[outcome.reason] += 1
            elif key in seen:
                counts.dropped["duplicate"] += 1
            else:
                seen.add(key)
                counts.kept += 1
                yield outcome
