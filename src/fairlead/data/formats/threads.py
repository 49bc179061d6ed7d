"""Joins related rows: the messages of an OpenAssistant tree, and labelled responses to the same prompt."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any, cast

from fairlead.data.formats.attributes import HELPSTEER
from fairlead.data.formats.base import (
    ALPACA_EXTRAS,
    PROMPT_EXTRAS,
    Notes,
    find_field,
    parse_boolean_label,
    parse_number,
)
from fairlead.data.formats.demonstrations import CONVERSATIONS
from fairlead.data.formats.rankings import is_ranking
from fairlead.data.formats.responses import split_at_last_question
from fairlead.data.formats.scores import find_score_column
from fairlead.data.formats.turns import (
    FEEDBACK_FIELDS,
    is_messages,
    read_messages,
    read_response_turns,
    remove_last_results,
)
from fairlead.data.rendering.templates import render_turns
from fairlead.data.sources import Dropped, Row
from fairlead.images import rows as images
from fairlead.types import Response, build_response, remove_call_ids

_MESSAGE_FIELDS = frozenset(("message_id", "parent_id", "role", "text"))
_ROLES = {"prompter": "user"}
_PROMPT_FIELDS = ("prompt", "question", "instruction", "query")
_RESPONSE_FIELDS = ("response", "completion", "output", "answer")
_LABEL_FIELDS = ("helpfulness", "label", "kto_tag")

_TreeMessage = tuple[Mapping[str, Any], str]
"""A message and its place in the file."""


def flatten_message_trees(rows: Iterator[Row], *, as_rankings: bool = False, skip_spam: bool = False) -> Iterator[Row]:
    """Convert OpenAssistant messages into one row per prompt, with its ranked replies. Other rows pass through.

    The messages of a tree must be consecutive. A reply that was not ranked against another becomes a conversation, or
    with ``as_rankings`` a ranking of one response. ``skip_spam`` skips messages that failed their review.
    """
    for tree, group in itertools.groupby(rows, key=_get_tree_id):
        if tree is None:
            yield from group
        else:
            messages = [(message, row.place) for row in group for message in _flatten_tree(row.data)]
            if skip_spam:
                messages = [item for item in messages if item[0].get("review_result") is not False]
            yield from _build_reply_rows(messages, as_rankings)


def _get_tree_id(row: Row) -> object:
    if row.data.keys() >= _MESSAGE_FIELDS:
        return row.data.get("message_tree_id") or row.data["message_id"]
    prompt = row.data.get("prompt")
    return row.data.get("message_tree_id") if isinstance(prompt, Mapping) and "replies" in prompt else None


def _flatten_tree(data: Mapping[str, Any], parent: str | None = None) -> Iterator[Mapping[str, Any]]:
    """Yield the row itself if it is one message, and otherwise every message of the tree that it contains."""
    if data.keys() >= _MESSAGE_FIELDS and "replies" not in data:
        yield data
        return
    message = cast(Mapping[str, Any], data.get("prompt", data))
    yield {"parent_id": parent, "rank": None, **message}
    for reply in message.get("replies") or ():
        yield from _flatten_tree({"prompt": reply}, message["message_id"])


def _build_reply_rows(messages: list[_TreeMessage], as_rankings: bool) -> Iterator[Row]:
    by_id = {message["message_id"]: message for message, _ in messages if not message.get("deleted")}

    def build_conversation(message_id: object) -> list[dict[str, Any]]:
        if (message := by_id.get(message_id)) is None:
            return []
        role = _ROLES.get(message["role"], message["role"])
        return [*build_conversation(message["parent_id"]), {"role": role, "content": message["text"]}]

    by_parent: dict[str, list[_TreeMessage]] = {}
    for message, place in messages:
        if message["message_id"] in by_id and message["role"] == "assistant" and message["parent_id"] in by_id:
            by_parent.setdefault(message["parent_id"], []).append((message, place))
    for parent, replies in by_parent.items():
        ranked = [(message, place) for message, place in replies if message.get("rank") is not None]
        if len(ranked) > 1 or as_rankings:
            responses, ranks = ([message[key] for message, _ in ranked] for key in ("text", "rank"))
            fields = {"prompt": build_conversation(parent), "responses": responses, "ranks": ranks}
            yield Row(fields, (ranked or replies)[0][1])
        else:
            for message, place in replies:
                yield Row({"messages": build_conversation(message["message_id"])}, place)


def join_consecutive_rows(rows: Iterator[Row], tidy: Callable[[Row], Row | Dropped]) -> Iterator[Row]:
    """Join consecutive rows that each label one response to the same prompt (HelpSteer, KTO) into one ranking.

    This is how pairs are built when labels are not audited. Otherwise rows are grouped by `get_group_key`.
    """
    unique_keys = itertools.count()

    def get_key(row: Row) -> object:
        tidied = tidy(row)
        if isinstance(tidied, Dropped) or tidied.data.get("prompt") is None or get_group_key(tidied) is None:
            return next(unique_keys)
        return repr(tidied.data["prompt"])

    for _, group in itertools.groupby(rows, get_key):
        members = list(group)
        if len(members) == 1:
            yield from members
        else:
            tidied_rows = [cast(Row, tidy(row)) for row in members]
            yield Row({"prompt": tidied_rows[0].data["prompt"], **_collect_responses(tidied_rows)}, members[0].place)


def get_group_key(row: Row, *, uses_scores: bool = False) -> str | None:
    """Return a key for the row's complete prompt, or None unless the row labels or rates a single response."""
    is_judged = not row.data.keys().isdisjoint(_LABEL_FIELDS) or (uses_scores and find_score_column(row.data))
    if not is_judged or is_ranking(row.data):
        return None
    row = _split_conversation(row) if uses_scores else row
    fields = _get_prompt_fields(row)
    has_prompt = not fields.keys().isdisjoint((*_PROMPT_FIELDS, "input") if uses_scores else _PROMPT_FIELDS)
    if not has_prompt or row.data.keys().isdisjoint(_RESPONSE_FIELDS):
        return None
    texts = {name: value for name, value in fields.items() if name not in images.COLUMNS}
    if is_messages(texts.get("prompt")):  # Two logs of one conversation have different IDs for its calls.
        texts["prompt"] = list(map(remove_call_ids, read_messages(row, "prompt", Notes())))
    return repr(texts) + "".join(images.read_columns(fields, row.place))


def lacks_prompt(row: Row) -> bool:
    """Return whether a row would have a group key, if the cell of its prompt were not empty."""
    filled = {name: "?" for name in (*_PROMPT_FIELDS, "input") if row.data.get(name, "?") in (None, "")}
    return bool(filled) and get_group_key(Row({**row.data, **filled}, row.place), uses_scores=True) is not None


def join_group(rows: Sequence[Row]) -> Row:
    """Join rows with the same group key into one ranking. The result does not depend on their order."""
    ordered = sorted(map(_split_conversation, rows), key=lambda row: render_turns(_get_response(row)))
    return Row({**_get_prompt_fields(ordered[0]), **_collect_responses(ordered)}, rows[0].place)


def _split_conversation(row: Row) -> Row:
    """Return a row whose conversation ends in a response as a prompt and that response. Other rows are unchanged."""
    name = find_field(row.data, CONVERSATIONS)
    messages = row.data.get(name)
    if not isinstance(messages, list) or len(messages) < 2 or not row.data.keys().isdisjoint(_RESPONSE_FIELDS):
        return row

    # The row itself judges its last response, so a thumb down on that message must not exclude it.
    *earlier, last = cast(list[Any], messages)
    if isinstance(last, Mapping):
        last = {key: value for key, value in last.items() if key not in FEEDBACK_FIELDS}
    turns = remove_last_results(read_messages(Row({name: [*earlier, last]}, row.place), name, Notes()), Notes())
    if not turns or turns[-1]["role"] != "assistant":
        return row
    prompt, response = split_at_last_question(turns)
    others = {name: value for name, value in row.data.items() if name not in _PROMPT_FIELDS}
    return Row({**others, "prompt": prompt, "response": response}, row.place)


def _get_prompt_fields(row: Row) -> dict[str, Any]:
    names = (*_PROMPT_FIELDS, *PROMPT_EXTRAS, *ALPACA_EXTRAS, *images.COLUMNS, "chat_template_kwargs")
    return {name: row.data[name] for name in names if row.data.get(name) not in (None, "")}


def _get_response(row: Row) -> Response:
    name = next(name for name in _RESPONSE_FIELDS if name in row.data)
    return "" if row.data[name] in (None, []) else build_response(read_response_turns(row, name, Notes()))


def _collect_responses(rows: Sequence[Row]) -> dict[str, Any]:
    """Return the fields of a ranking: the rows' responses, and their scores or attributes."""
    responses = list(map(_get_response, rows))
    if "helpfulness" in rows[0].data:
        attributes = {name: [row.data.get(name) for row in rows] for name in HELPSTEER if name in rows[0].data}
        return {"responses": responses, "attributes": attributes}
    if all(find_score_column(row.data) for row in rows):  # A response that was scored twice gets the mean.
        by_text: dict[str, tuple[Response, list[float]]] = {}
        for response, row in zip(responses, rows, strict=True):
            if row.data[name := str(find_score_column(row.data))] is not None:
                _, scores = by_text.setdefault(render_turns(response), (response, []))
                scores.append(parse_number(row, name, row.data[name]))
        means = [fmean(scores) for _, scores in by_text.values()]
        return {"responses": [response for response, _ in by_text.values()], "scores": means}
    labels = [parse_boolean_label(row.data.get("label", row.data.get("kto_tag"))) for row in rows]
    if all(label is None for label in labels):  # Without scores, the responses would be ranked by their order.
        return {"responses": []}
    return {"responses": responses, "scores": [None if label is None else float(label) for label in labels]}
