"""Converts a row of each published data set into rows of the output files."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from fairlead.data.prepare.sets import Parsed, SetOptions
from fairlead.data.sources import Dropped, Row, clip
from fairlead.errors import DataError

_BREAK = re.compile(r"[ \t]*<br\s*/?>[ \t]*", re.IGNORECASE)
_C1 = re.compile(r"[\x80-\x9f]")
_CALCULATION = re.compile(r"<<[^<>]*>>")
_FINAL = re.compile(r"####\s*(\S[^\n]*?)\s*\Z")
PAIRED_FOLDERS = {"finetune": ("sft",), "reward": ("preference",), "rl": ("prompts",)}
"""The output that each folder of stack-exchange-paired is used for. The folders have no questions in common."""


@dataclass(frozen=True, slots=True)
class PairOptions(SetOptions):
    min_margin: Annotated[float, Field(ge=0)] = 0.0
    """Pairs whose scores differ by less than this are dropped. Ties are always dropped."""


@dataclass(frozen=True, slots=True)
class ReviewOptions(SetOptions):
    prompt_words: Annotated[int, Field(ge=1)] = 4
    """The number of words at the start of a review that are used as its prompt."""
    passage_words: Annotated[int, Field(ge=1)] | None = None
    """If set, the first and the last N words of a review become two labelled rows. If null, the whole review is
    used.
    """


@dataclass(frozen=True, slots=True)
class MathOptions(SetOptions):
    calculations: bool = True
    """Whether to keep calculator annotations, such as <<48/2=24>>, in the solutions."""


def parse_demonstration(row: Row, file: Path, options: SetOptions, notes: Counter[str]) -> Parsed:
    """Convert an instruction and its response into an SFT row and a prompt."""
    from fairlead.types import Demonstration

    record = _parse_record(row, Demonstration, notes)
    if isinstance(record, Dropped):
        return record
    tools = {"tools": list(record.tools)} if record.tools else {}
    return [
        ("sft", {"prompt": record.prompt, "response": record.response, **tools}),
        ("prompts", {"prompt": record.prompt, **tools}),
    ]


def parse_pair(row: Row, file: Path, options: SetOptions, notes: Counter[str]) -> Parsed:
    """Convert a preference pair into a preference row, an SFT row with the chosen response, and a prompt."""
    from fairlead.types import Preference

    record = _parse_record(row, Preference, notes)
    if isinstance(record, Dropped):
        return record
    margin = {} if record.margin is None else {"margin": record.margin}
    if margin and isinstance(options, PairOptions) and margin["margin"] < options.min_margin:
        return Dropped("margin below min_margin")
    prompt = {"prompt": record.prompt} | ({"tools": list(record.tools)} if record.tools else {})
    return [
        ("preference", {**prompt, "chosen": record.chosen, "rejected": record.rejected, **margin}),
        ("sft", {**prompt, "response": record.chosen}),
        ("prompts", prompt),
    ]


def parse_paired_answers(row: Row, file: Path, options: SetOptions, notes: Counter[str]) -> Parsed:
    """Convert a stack-exchange-paired row and keep its source columns. Its folder determines the output file."""
    rows = parse_pair(row, file, options, notes)
    if isinstance(rows, Dropped):
        return rows
    output_names = PAIRED_FOLDERS.get(file.parent.name, [name for name, _ in rows])
    origin = {name: row.data[name] for name in ("qid", "date", "metadata") if row.data.get(name) is not None}
    return [(name, {**fields, **origin}) for name, fields in rows if name in output_names]


def parse_review(row: Row, file: Path, options: ReviewOptions, notes: Counter[str]) -> Parsed:
    """Convert a review and its sentiment label. An unlabelled review is only used as pretraining text."""
    text = row.data.get("text")
    if not isinstance(text, str):
        raise DataError(f"{row.place}: text must be a review, got {clip(text)}")
    label = _read_label(row)
    if _C1.search(text):
        text = _C1.sub(_restore_cp1252, text)
        notes["control characters read as Windows-1252"] += 1
    if _BREAK.search(text):
        text = _BREAK.sub("\n", text)
        notes["<br /> made line ends"] += 1
    text = text.strip()
    if not text:
        return Dropped("empty review")
    rows: list[tuple[str, Mapping[str, Any]]] = [("pretrain", {"text": text})]
    if label is None:
        notes["without a label, text alone"] += 1
        return rows
    opening = re.match(rf"(?:\S+\s+){{{options.prompt_words - 1}}}\S+", text)
    prompt = opening[0] if opening else text
    for passage in _split_passages(text, options.passage_words):
        rows.append(("labelled", {"prompt": "", "response": passage, "label": label}))
    rows.append(("prompts", {"prompt": prompt}))
    if label and len(prompt) < len(text):
        rows.append(("sft", {"prompt": prompt, "response": text[len(prompt) :]}))
    return rows


def parse_math_problem(row: Row, file: Path, options: MathOptions, notes: Counter[str]) -> Parsed:
    """Convert a problem whose solution ends in ``#### n``. The number is stored with the prompt for a reward."""
    question = row.data.get("question")
    answer = row.data.get("answer")
    if not isinstance(question, str) or not isinstance(answer, str):
        raise DataError(f"{row.place}: question and answer must be text, got {clip(question)} and {clip(answer)}")
    final = _FINAL.search(answer)
    if not question.strip() or final is None:
        return Dropped("empty question") if final else Dropped("no final answer after ####")
    number = final[1].replace(",", "")
    if not options.calculations:
        answer = _CALCULATION.sub("", answer)
    return [("sft", {"prompt": question, "response": answer}), ("prompts", {"prompt": question, "answer": number})]


def _parse_record(row: Row, record_type: Any, notes: Counter[str]) -> Any:
    """Return the record that a row contains, or the reason for dropping it."""
    from fairlead.data.reading.row_parser import parse_row

    (outcome,) = parse_row(row, record_type, notes=notes)
    return outcome


def _read_label(row: Row) -> bool | None:
    """Return True for a positive review, or None if it is unlabelled (IMDB's ``unsup``, which is -1 on the Hub)."""
    value = row.data.get("label")
    if value is None or value == -1:
        return None
    if value not in (0, 1):
        raise DataError(f"{row.place}: label must be 1 (positive) or 0 (negative), got {clip(value)}")
    return bool(value)


def _split_passages(text: str, num_words: int | None) -> list[str]:
    """Return the first and the last ``num_words`` words of a text, or the whole text if it is no longer than that."""
    spans = [match.span() for match in re.finditer(r"\S+", text)]
    if num_words is None or len(spans) <= num_words:
        return [text]
    return [text[: spans[num_words - 1][1]], text[spans[-num_words][0] :]]


def _restore_cp1252(match: re.Match[str]) -> str:
    """Restore a Windows-1252 character that became a C1 control character when it was decoded as Latin-1."""
    try:
        return match[0].encode("latin-1").decode("cp1252")
    except UnicodeDecodeError:  # Five of the 32 bytes are undefined in Windows-1252.
        return match[0]
