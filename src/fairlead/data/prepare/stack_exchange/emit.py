"""The last pass, which converts the questions of one partition into rows of each output file."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy
import pyarrow

from fairlead.data.sources import Counts, atomic_write

from .options import StackExchangeOptions
from .questions import Answer, Question, sample_pairs, select_demonstrations
from .resolve import REPEATED
from .scatter import BY_DATE, COMPRESSED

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
}
_ROWS_IN_BATCH = 2048


def emit(target: Path, questions: Path, resolved: Path, options: StackExchangeOptions, seed: int) -> dict[str, Any]:
    """Write a partition's rows to ``TARGET-NAME.arrow`` for each non-empty output, and return the counts."""
    counts = Counts()
    pairs = Counts()
    splits = Counter[str]()
    scores = Counter[str]()
    merged = Counter[str]()
    row_counts = Counter[str]()
    buffers: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    writers: dict[str, pyarrow.RecordBatchFileWriter] = {}
    with ExitStack() as stack:

        def flush(name: str) -> None:
            if name not in writers:
                sink = stack.enter_context(atomic_write(target.with_name(f"{target.name}-{name}.arrow")))
                writers[name] = stack.enter_context(pyarrow.ipc.new_file(sink, SCHEMAS[name], options=COMPRESSED))
            writers[name].write_batch(pyarrow.RecordBatch.from_pylist(buffers[name], schema=SCHEMAS[name]))
            row_counts[name] += len(buffers[name])
            buffers[name].clear()

        for question, split in _assign_splits(
            questions, numpy.load(resolved.with_suffix(".npy")), list(options.shares)
        ):
            if split is None:
                counts.dropped["duplicate question"] += 1
                counts.dropped["answer of a dropped question"] += len(question.answers)
                continue
            posts = (question, *question.answers)
            counts.kept += len(posts)
            counts.notes["licence by date"] += sum(BY_DATE in (post.licence or "") for post in posts)
            counts.notes["author unknown"] += sum(post.author is None for post in posts)
            splits[split] += 1
            scores.update(str(answer.score) for answer in question.answers)
            for name, rows in _build_rows(question, split, options, seed, pairs, merged):
                buffers[name] += rows
                if len(buffers[name]) >= _ROWS_IN_BATCH:
                    flush(name)
        for name in [name for name, rows in buffers.items() if rows]:
            flush(name)
    return {
        "counts": counts.as_dict(),
        "pairs": pairs.as_dict(),
        "splits": dict(splits),
        "scores": dict(scores),
        "merged": dict(merged),
        "rows": dict(row_counts),
    }


def _assign_splits(path: Path, resolved: numpy.ndarray, names: Sequence[str]) -> Iterator[tuple[Question, str | None]]:
    """Yield each question with the name of its split, or with None if it repeats another question."""
    keys = iter(numpy.load(path.with_suffix(".npy")))
    with pyarrow.memory_map(f"{path}.arrow") as source, pyarrow.ipc.open_file(source) as file:
        for index in range(file.num_record_batches):
            for row in file.get_batch(index).to_pylist():
                _, place, split = next(keys)
                position = int(numpy.searchsorted(resolved["place"], place))
                if position < len(resolved) and resolved["place"][position] == place:
                    split = resolved["split"][position]
                row |= {"answers": tuple(Answer(**answer) for answer in row["answers"]), "tags": tuple(row["tags"])}
                yield Question(**row), None if split == REPEATED else names[int(split)]


def _build_rows(
    question: Question, split: str, options: StackExchangeOptions, seed: int, pairs: Counts, merged: Counter[str]
) -> Iterator[tuple[str, list[dict[str, Any]]]]:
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
