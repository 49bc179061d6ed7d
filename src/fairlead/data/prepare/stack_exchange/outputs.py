"""Turns questions into the rows of each output, and writes those as Parquet files."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyarrow
from pyarrow import parquet

from fairlead.data.sources import Counts, atomic_write

from .options import StackExchangeOptions
from .questions import Answer, Question, sample_pairs, select_demonstrations

_STRING = pyarrow.string()
_INTEGER = pyarrow.int64()
_QUESTION_COLUMNS = {
    "site": _STRING,
    "question_id": _INTEGER,
    "question_author": _STRING,
    "question_licence": _STRING,
    "tags": pyarrow.list_(_STRING),
}
_ANSWER_COLUMNS = {"answer_id": _INTEGER, "answer_author": _STRING, "answer_licence": _STRING}
_SFT = {"prompt": _STRING, "response": _STRING, "score": _INTEGER, **_QUESTION_COLUMNS, **_ANSWER_COLUMNS}
_PREFERENCE = {
    **dict.fromkeys(("prompt", "chosen", "rejected"), _STRING),
    **dict.fromkeys(("chosen_score", "rejected_score"), _INTEGER),
    **_QUESTION_COLUMNS,
    **{f"{side}_{name[7:]}": kind for side in ("chosen", "rejected") for name, kind in _ANSWER_COLUMNS.items()},
}
_PROMPTS = {"prompt": _STRING, **_QUESTION_COLUMNS}
SCHEMAS = {
    "pretrain": pyarrow.schema({"text": _STRING, **_QUESTION_COLUMNS, **_ANSWER_COLUMNS}),
    "sft": pyarrow.schema(_SFT),
    "preference": pyarrow.schema(_PREFERENCE),
    "prompts": pyarrow.schema(_PROMPTS),
    "heldout_sft": pyarrow.schema(_SFT),
    "heldout_preference": pyarrow.schema(_PREFERENCE),
    "heldout_prompts": pyarrow.schema(_PROMPTS),
    "authors": pyarrow.schema(dict.fromkeys(("site", "author", "name"), _STRING)),
}
_ROWS_IN_GROUP = 8192

NamedRows = tuple[str, Sequence[Mapping[str, Any]]]
"""The name of an output, and some of its rows."""


def write_outputs(folder: Path, batches: Iterable[NamedRows]) -> None:
    """Stream the rows into ``NAME.parquet``. An output without rows gets no file."""
    buffers = defaultdict[str, list[Mapping[str, Any]]](list)
    writers: dict[str, parquet.ParquetWriter] = {}
    with ExitStack() as stack:

        def flush(name: str) -> None:
            if name not in writers:
                file = stack.enter_context(atomic_write(folder / f"{name}.parquet"))
                writers[name] = stack.enter_context(parquet.ParquetWriter(file, SCHEMAS[name], compression="zstd"))
            writers[name].write_table(pyarrow.Table.from_pylist(buffers.pop(name), schema=SCHEMAS[name]))

        for name, rows in batches:
            buffers[name] += rows
            if len(buffers[name]) >= _ROWS_IN_GROUP:
                flush(name)
        for name in [name for name, rows in buffers.items() if rows]:
            flush(name)


def build_rows(
    question: Question, split: str, options: StackExchangeOptions, seed: int, pairs: Counts, merged: Counter[str]
) -> Iterator[NamedRows]:
    """Yield the name of each output and the question's rows for it. Identical answers are merged and counted."""
    question_columns = {
        "site": question.site,
        "question_id": question.id,
        "question_author": question.author,
        "question_licence": question.licence,
        "tags": question.tags,
    }
    prefix = "heldout_" if split == "evaluation" else ""
    if split in ("finetune", "evaluation"):
        answers = _deduplicate(select_demonstrations(question, options.sft), f"{prefix}sft", merged)
        yield (
            f"{prefix}sft",
            [
                {
                    "prompt": question.prompt,
                    "response": answer.text,
                    **question_columns,
                    **_get_attribution("answer", answer),
                }
                for answer in answers
            ],
        )
    if split == "finetune":
        yield (
            "pretrain",
            [
                {
                    "text": f"Question: {question.prompt}\n\nAnswer: {answer.text}",
                    **question_columns,
                    **_get_attribution("answer", answer),
                }
                for answer in _deduplicate(question.answers, "pretrain", merged)
            ],
        )
    if split in ("reward", "evaluation"):
        yield (
            f"{prefix}preference",
            [
                {
                    "prompt": question.prompt,
                    "chosen": chosen.text,
                    "rejected": rejected.text,
                    "chosen_score": chosen.score,
                    "rejected_score": rejected.score,
                    **question_columns,
                    **_get_attribution("chosen", chosen),
                    **_get_attribution("rejected", rejected),
                }
                for chosen, rejected in sample_pairs(question, seed=seed, limit=options.max_pairs, counts=pairs)
            ],
        )
    if split in ("rl", "evaluation"):
        yield f"{prefix}prompts", [{"prompt": question.prompt, **question_columns}]


def _get_attribution(prefix: str, answer: Answer) -> dict[str, Any]:
    return {f"{prefix}_id": answer.id, f"{prefix}_author": answer.author, f"{prefix}_licence": answer.licence}


def _deduplicate(answers: Sequence[Answer], name: str, merged: Counter[str]) -> list[Answer]:
    """Return the answers without duplicates, keeping the first answer with each text."""
    distinct = list({answer.text: answer for answer in reversed(answers)}.values())[::-1]
    merged[name] += len(answers) - len(distinct)
    return distinct
