"""Reads prompts with several responses from any supported format, so that a person or a judge can compare them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fairlead.data.formats import Notes, find_response_columns, normalise_fields
from fairlead.data.formats.choices import CHOICE_PROMPTS
from fairlead.data.formats.demonstrations import read_conversation
from fairlead.data.formats.turns import read_response_turns
from fairlead.data.records import load_records
from fairlead.data.sources import Dropped, Row, read_rows
from fairlead.errors import DataError
from fairlead.images.rows import insert_images, read_columns, require_images
from fairlead.types import Conversation, Message, Preference, Ranking
from fairlead.utils.label_parsing import parse_label

Answer = Mapping[str, Any]


def read_items(path: str, models: Sequence[str] = ()) -> Iterator[tuple[Any, Sequence[Answer]]]:
    """Yield each prompt with its responses. Existing verdicts are ignored.

    ``path`` is a file of pairs, rankings or samples from `fairlead generate`, or several files separated by commas.
    Samples are grouped by prompt across files. ``models`` names the model that wrote each file, and defaults to the
    file names. Raises DataError if there is nothing to compare.
    """
    by_prompt: dict[str, tuple[Any, list[Answer]]] = {}
    files = [part.strip() for part in path.split(",")]
    for file, model in zip(files, models or files, strict=True):
        rows = [row for row in map(normalise_fields, read_rows(file)) if not isinstance(row, Dropped)]
        if rows and all(find_response_columns(tuple(row.data)) for row in rows):
            yield from filter(None, map(_read_unjudged, rows))
        elif rows and all(row.data.keys() >= {"prompt", "response"} and "chosen" not in row.data for row in rows):
            for row in (row for row in rows if row.data["response"] is not None):
                data = row.data
                prompt = _add_images(row, read_conversation(row, "prompt", Notes()))
                _, responses = by_prompt.setdefault(str(prompt), (prompt, []))
                responses.append(build_answer(data["response"], data.get("finished"), model=data.get("model") or model))
        else:
            yield from _read_ranked(file)
    comparable = [(prompt, responses) for prompt, responses in by_prompt.values() if len(responses) > 1]
    if by_prompt and not comparable:
        raise DataError(
            f"{path} has one response per prompt, but a comparison needs two",
            hint="run `fairlead generate MODEL PROMPTS --num-samples 2 --out FILE`, or pass two comma-separated files",
        )
    yield from comparable


def build_answer(text: Any, finished: Any, **fields: Any) -> Answer:
    """Return a response in its stored form. Only a truncated response has the field `finished`."""
    return {"text": str(text), **fields} | ({"finished": False} if parse_label(finished) is False else {})


def _read_unjudged(row: Row) -> tuple[Any, Sequence[Answer]] | None:
    """Read a prompt and two responses, ignoring any verdict. Return None if a response is missing."""
    row = replace(row, data={name: value for name, value in row.data.items() if value not in (None, "")})
    if (pair := find_response_columns(tuple(row.data))) is None:
        return None
    if row.data.keys().isdisjoint(CHOICE_PROMPTS.split("|")):
        raise DataError(
            f"{row.place}: the row has no prompt; its fields are {', '.join(row.data)}",
            hint="name the prompt column `prompt`, and fill it in every row",
        )
    prompt = read_conversation(row, CHOICE_PROMPTS, Notes())
    responses = [{"text": read_response_turns(row, side, Notes())[-1]["content"]} for side in pair]
    return _add_images(row, prompt), responses


def _add_images(row: Row, prompt: Conversation) -> str | list[Message]:
    prompt = insert_images(prompt, read_columns(row.data, row.place), row.place)
    require_images(prompt, row.place)
    return prompt if isinstance(prompt, str) else list(prompt)


def _read_ranked(path: str) -> Iterator[tuple[Any, Sequence[Answer]]]:
    # The responses will be judged again, so it does not matter whether the file's own labels are clear.
    try:
        records, _ = load_records(path, Preference, audited=False)
    except DataError:
        records, _ = load_records(path, Ranking, audited=False)
    for record in records:
        texts = [record.chosen, record.rejected] if isinstance(record, Preference) else record.responses
        prompt = record.prompt if isinstance(record.prompt, str) else list(record.prompt)
        finished = record.finished if isinstance(record, Preference) else [True] * len(texts)
        yield prompt, [build_answer(text, is_finished) for text, is_finished in zip(texts, finished, strict=True)]
