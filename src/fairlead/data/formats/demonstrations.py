"""Parses prompts with no, one or several responses: conversations, Alpaca, Self-Instruct, KTO and question sets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from fairlead.data.formats.base import (
    Data,
    Notes,
    Parsed,
    Parser,
    WrittenResponses,
    build_type_error,
    find_field,
    is_list_of,
    parse_boolean_label,
    parse_literal,
    read_string,
    read_strings,
)
from fairlead.data.formats.prompts import PROMPTS, add_context, check_question, read_question
from fairlead.data.formats.responses import UNTRAINED_RESPONSE, split_at_last_question, split_responses
from fairlead.data.formats.turns import is_messages, read_messages, read_response_turns, remove_last_results
from fairlead.data.rendering.templates import is_prefilled
from fairlead.data.sources import Dropped, Row
from fairlead.errors import DataError
from fairlead.types import Conversation, Demonstration, Labelled, Prompt, Record, Response, build_response, list_turns

CONVERSATIONS = "messages|conversations|conversation"
LABELLED_PROMPTS = f"{PROMPTS}|input"
LABELLED_RESPONSES = "completion|response|output|answer"


def parse_messages(row: Row, notes: Notes) -> Parsed:
    """Parse a conversation as a Demonstration of its last turn, or as a Prompt if it ends in another role."""
    turns = read_messages(row, find_field(row.data, CONVERSATIONS), notes)
    if not turns:
        return Dropped("no turns")
    if not turns[-1].get("counts", True):
        trained = [i for i, turn in enumerate(turns) if turn["role"] == "assistant" and turn.get("counts", True)]
        if not trained:
            return Dropped("every response has weight 0")
        turns = turns[: trained[-1] + 1]
        notes["turns after the last trained response removed"] += 1
    if turns[-1]["role"] != "assistant":
        return Prompt(tuple(turns))
    prompt = tuple(turns[:-1])
    return check_question(row, prompt) or Demonstration(prompt, build_response(turns[-1:]))


def make_demonstration_parser(prompts: str, response: str) -> Parser:
    """Return a parser for one prompt and one response, given the names of their fields."""

    def parse(row: Row, notes: Notes) -> Parsed:
        name = find_field(row.data, response)
        split = split_responses(read_question(row, prompts, notes), [read_response_turns(row, name, notes)], row)
        if isinstance(split, Dropped):
            return split
        if reason := check_question(row, split.prompt):
            return reason
        if isinstance(written := row.data[name], WrittenResponses):
            return [Demonstration(split.prompt, text) for text in written.texts]
        finished = "sample" not in row.data or row.data.get("finished") is not False
        return Demonstration(split.prompt, split.responses[0], finished=finished)

    return parse


def make_multi_response_parser(prompts: str, responses: str) -> Parser:
    """Return a parser for one prompt and either one response or a list of them. Each response is a demonstration."""
    single = make_demonstration_parser(prompts, responses)

    def parse(row: Row, notes: Notes) -> Parsed:
        name = find_field(row.data, responses)
        value = row.data[name]
        if not isinstance(value, list) or (value and is_list_of(value, Mapping)):
            return single(row, notes)
        prompt = read_question(row, prompts, notes)
        return [Demonstration(prompt, sample) for sample in read_strings(row, name)] or Dropped("no responses")

    return parse


def parse_seed_task(row: Row, notes: Notes) -> Parsed:
    """Parse a Self-Instruct seed task into one demonstration per instance."""
    instances = row.data["instances"]
    if not is_list_of(instances, Mapping):
        raise build_type_error(row, "instances", "a list of {input, output}", instances)
    instruction = read_question(row, "instruction", notes)
    records: list[Record] = []
    for instance in cast(list[dict[str, Any]], instances):
        instance_row = Row(instance, row.place)
        prompt = add_context(instance_row, "instruction", instruction, notes)
        records.append(Demonstration(prompt, read_string(instance_row, "output")))
    return records or Dropped("no instances")


def parse_labelled(row: Row, notes: Notes) -> Parsed:
    """Parse a prompt, a response and a good or bad label, as KTO uses them."""
    turns = read_response_turns(row, find_field(row.data, LABELLED_RESPONSES), notes)
    split = split_responses(read_question(row, LABELLED_PROMPTS, notes), [turns], row)
    return split if isinstance(split, Dropped) else _build_labelled(row, split.prompt, split.responses[0])


def parse_labelled_messages(row: Row, notes: Notes) -> Parsed:
    """Parse a conversation whose last response is labelled good or bad, as KTO uses them."""
    turns = remove_last_results(read_messages(row, find_field(row.data, CONVERSATIONS), notes), notes)
    if not turns or turns[-1]["role"] != "assistant":
        return Dropped("does not end in an assistant turn")
    prompt, response = split_at_last_question(turns)
    return _build_labelled(row, tuple(prompt), build_response(response))


def _build_labelled(row: Row, prompt: Conversation, response: Response) -> Parsed:
    if not list_turns(response)[-1].get("counts", True):
        return Dropped(UNTRAINED_RESPONSE)
    label = parse_boolean_label(row.data[find_field(row.data, "label|kto_tag")])
    assert label is not None  # `has_label` has checked this.
    return Labelled(prompt, response, label)


def parse_graded(row: Row, notes: Notes) -> Parsed:
    """Parse GSM8K's model solutions: a question and columns of ``{"solution", "is_correct"}``."""
    question = read_question(row, "question", notes)
    records: list[Record] = []
    for name, cell in row.data.items():
        if value := read_graded(cell):
            label = parse_boolean_label(value["is_correct"])
            if label is None or not isinstance(value["solution"], str):
                raise build_type_error(row, name, '{"solution": text, "is_correct": true or false}', value)
            records.append(Labelled(question, value["solution"], label))
    return records


def read_graded(cell: object) -> Data | None:
    """Return the solution and its grade, if a cell has them."""
    value = parse_literal(cell) if isinstance(cell, str) and cell.startswith("{") and "is_correct" in cell else cell
    return value if isinstance(value, Mapping) and {"solution", "is_correct"} <= value.keys() else None


def has_text_response(data: Data) -> bool:
    """Return whether the row has a response. An `answer` that is not text, such as 42, is a column for the reward."""
    name = find_field(data, "completion|response|answer|output")
    return name != "answer" or isinstance(data[name], str) or is_messages(data[name])


def has_label(data: Data) -> bool:
    return parse_boolean_label(data[find_field(data, "label|kto_tag")]) is not None


def parse_questions(row: Row, notes: Notes) -> Parsed:
    """Parse MT-Bench. The first question is the prompt, and the others remain in the column ``turns``."""
    head, *rest = read_strings(row, "turns") or [""]
    return Prompt(head, {"turns": rest})


def parse_prompt(row: Row, notes: Notes) -> Parsed:
    prompt = read_question(row, PROMPTS, notes)
    if not isinstance(prompt, str) and prompt and prompt[-1]["role"] == "assistant" and not is_prefilled(prompt):
        raise DataError(
            f"{row.place}: the prompt ends in an assistant turn that cannot be continued",
            "if the column contains whole conversations, name it `messages`",
        )
    return Prompt(prompt)
