"""Renders records as text with a template, and decides which turns are trained on in which row."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from fairlead.data.rendering.chat import Chat
from fairlead.data.rendering.reasoning import ReasoningFormat
from fairlead.data.rendering.templates import Segment, Template, is_prefilled, render_turns
from fairlead.types import (
    Conversation,
    Demonstration,
    Labelled,
    Message,
    Preference,
    Record,
    Text,
    Tools,
    list_responses,
    list_turns,
)


@dataclass(frozen=True, slots=True)
class Draft:
    """A training row that has been rendered as text but not yet tokenised."""

    prompt: list[Segment]
    responses: list[str]
    finished: Sequence[bool] = (True,)
    learns_prompt: bool = False
    """Whether the loss mask of the prompt's segments applies."""
    owner: int | None = None
    """If a compared or labelled response has several turns, each response has its own rows. This is its index."""

    def pieces(self, end: str) -> Iterator[tuple[str, str]]:
        """Yield each text that is tokenised separately, with the text before it. ``end`` is the end token."""
        before = ""
        for segment in self.prompt:
            yield segment.text, before
            before = end if segment.ends else segment.text or before
        for response in self.responses:
            yield response, before


def write_drafts(record: Record, template: Template, loss_on: str, default_tools: Tools) -> list[Draft]:
    """Return the training rows of a record. There are none if its response is excluded from training."""
    if isinstance(record, Text):
        return [Draft([], [record.text])]
    responses = list(map(list_turns, list_responses(record)))
    last_turns = [response[-1] for response in responses]
    if any(not turn.get("counts", True) for turn in last_turns):
        return []
    if isinstance(record, Labelled | Preference) and not record.prompt:
        return [Draft([], list(map(render_turns, list_responses(record))), (True,) * len(responses))]

    turns = to_turns(record.prompt)
    tools = record.tools or default_tools
    finished = _get_finished_flags(record, len(responses))
    if isinstance(record, Demonstration):
        return _write_demonstration(template, turns, responses[0], tools, finished[0], loss_on)
    if all(len(response) == 1 for response in responses):
        return [_write_row(template, turns, last_turns, tools, finished)]

    # Each response gets the rows that it would have as a demonstration.
    return [
        replace(draft, owner=index)
        for index, response in enumerate(responses)
        for draft in _write_demonstration(template, turns, response, tools, finished[index], "response")
    ]


def _write_demonstration(
    template: Template, prompt: Sequence[Message], response: Sequence[Message], tools: Tools, ends: bool, loss_on: str
) -> list[Draft]:
    if loss_on == "auto":
        loss_on = "assistant" if any(turn.get("tool_calls") for turn in (*prompt, *response)) else "response"
    if loss_on == "response" and len(response) == 1:
        return [_write_row(template, prompt, response, tools, [ends])]

    if loss_on == "response":
        prompt = [{**turn, "counts": False} if turn["role"] == "assistant" else turn for turn in prompt]
    turns, last_turn = split_last_turn(prompt, response)
    last = _write_row(template, turns, [last_turn], tools, [ends])
    if loss_on == "all" or not isinstance(template, Chat):
        return [replace(last, learns_prompt=True)]
    is_continued = is_prefilled(turns) and _is_text(last_turn)
    return _add_rewritten_turns(last, template, turns[:-1] if is_continued else turns, tools)


def split_last_turn(prompt: Sequence[Message], response: Sequence[Message]) -> tuple[Sequence[Message], Message]:
    """Return the conversation before the last turn of a response, and that turn."""
    *earlier, last = response
    if earlier and earlier[-1]["role"] == "assistant":  # Without the mark, the last turn would continue this one.
        earlier[-1] = {"counts": True, **earlier[-1]}
    return (*prompt, *earlier), last


def _add_rewritten_turns(row: Draft, template: Template, turns: Sequence[Message], tools: Tools) -> list[Draft]:
    """Add rows until each assistant turn is trained on exactly once.

    An assistant turn before the first user turn has no prompt, so it does not get a separate row.
    """
    missing = {i for i, turn in enumerate(turns) if turn["role"] == "assistant" and turn.get("counts", True)}
    first_user_turn = next((i for i, turn in enumerate(turns) if turn["role"] == "user"), 0)
    rows: list[Draft] = []
    while True:
        prompt = [replace(segment, counts=segment.turn in missing) for segment in row.prompt]
        rows.insert(0, replace(row, prompt=prompt, learns_prompt=True))
        missing -= {segment.turn for segment in prompt}
        if (index := max(missing, default=0)) <= first_user_turn:
            return rows
        missing.remove(index)
        row = _write_row(template, turns[:index], [turns[index]], tools, [True])


def _write_row(
    template: Template, turns: Sequence[Message], responses: Sequence[Message], tools: Tools, finished: Sequence[bool]
) -> Draft:
    if is_prefilled(turns) and not all(map(_is_text, responses)):  # A tool call is a turn of its own.
        turns = [*turns[:-1], {**turns[-1], "counts": True}]
    prompt = template.prompt(turns, tools)
    texts = list[str]()
    before = join_segments(prompt, template.end)
    for response, is_finished in zip(responses, finished, strict=True):
        if not is_finished and ends_in_reasoning(template.reasoning, before, response["content"]):
            texts.append(response["content"])
        else:
            texts.append(template.response(before, turns, response, tools))
    return Draft(prompt, texts, finished)


def exclude_empty_reasoning(draft: Draft, record: Record, template: Template) -> Draft:
    """Turn the empty reasoning blocks that the template added into context, so that they are not trained on.

    A block stays in the loss if the data contain it, or if only some of the compared responses have it.
    """
    reasoning = template.reasoning
    if isinstance(record, Text) or not draft.prompt:
        return draft
    responses = list_responses(record)
    turns = [turn for response in responses for turn in list_turns(response) if turn["role"] == "assistant"]
    if any(reasoning.find_empty_block(turn["content"], reasoning.opening) for turn in turns):
        return draft
    is_compared_apart = draft.owner is not None and len(responses) > 1
    if is_compared_apart and any(turn.get("reasoning_content") or reasoning.split(turn["content"]) for turn in turns):
        return draft
    prompt: list[Segment] = []
    for segment in draft.prompt:
        block = reasoning.find_empty_block(segment.text, prompt[-1].text) if prompt and segment.counts else ""
        if block and draft.learns_prompt:
            prompt.append(Segment(block, excluded=True))
            segment = replace(segment, text=segment.text.removeprefix(block))
        prompt.append(segment)
    block = reasoning.find_empty_block(draft.responses[0], prompt[-1].text)
    if not block or not all(text.startswith(block) for text in draft.responses):
        return replace(draft, prompt=prompt)
    texts = [text.removeprefix(block) for text in draft.responses]
    return replace(draft, prompt=[*prompt, Segment(block, excluded=True)], responses=texts)


def ends_in_reasoning(reasoning: ReasoningFormat, prompt: str, truncated: str) -> bool:
    """Return whether a truncated response ends inside a reasoning block that its prompt opened."""
    return reasoning.is_opened_by(prompt) and reasoning.split(truncated, is_opened=True) is None


def join_segments(segments: Sequence[Segment], end: str) -> str:
    return "".join(segment.text + (end if segment.ends else "") for segment in segments)


def _is_text(turn: Message) -> bool:
    return not (turn.get("tool_calls") or turn.get("reasoning_content"))


def to_turns(prompt: Conversation) -> Sequence[Message]:
    return [Message(role="user", content=prompt)] if isinstance(prompt, str) else prompt


def _get_finished_flags(record: Record, num_responses: int) -> Sequence[bool]:
    """Return, for each response of a record, whether it ended normally instead of being truncated."""
    if isinstance(record, Preference):
        return record.finished
    return [not isinstance(record, Demonstration | Labelled) or record.finished] * num_responses
