"""Filters records before training by length, margin, language, duplication and overlap with evaluation data.

Dropped records are counted by reason. This module also rejects data that nothing could be learned from.
"""

from __future__ import annotations

import hashlib
import json
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal

from fairlead.config import FilterSection
from fairlead.data.filtering.near_duplicates import near_duplicates, split_words
from fairlead.data.formats import Notes, RecordType, recognise
from fairlead.data.formats.open_webui import expand_chats
from fairlead.data.reading.label_audit import LabelAudit
from fairlead.data.reading.record_sources import has_heldout
from fairlead.data.reading.records import load_records
from fairlead.data.reading.row_parser import normalise_row, read_label
from fairlead.data.rendering.trees import LengthCounts
from fairlead.data.sources import Counts, Dropped, Row, read_source
from fairlead.data.splitting.heldout import prompt_key
from fairlead.data.storage.lazy import select
from fairlead.errors import ConfigError, DataError
from fairlead.images.markers import list_digests
from fairlead.types import (
    PAIR_TEMPLATE,
    Conversation,
    Demonstration,
    Labelled,
    Message,
    Preference,
    Prompt,
    Ranking,
    Record,
    Response,
    Text,
    list_responses,
    list_turns,
)

if TYPE_CHECKING:
    from fairlead.data.rendering.render import Renderer, Tree

NGRAM_SIZE = 13
MIN_NGRAM_SIZE = 8
"""The length of a word n-gram that shows contamination (Brown et al. 2020, "Language Models are Few-Shot Learners",
appendix C), and the minimum length for shorter prompts."""
MAX_NGRAM_PROMPTS = 10
"""An n-gram that occurs in more evaluation prompts than this is a common phrase, and is ignored."""
NUM_PROBE_RECORDS = 256
"""The number of records that `check_trainable` renders first. One usable record among them ends the check."""


def apply_filters[R: Record](records: Sequence[R], settings: FilterSection, counts: Counts) -> Sequence[R]:
    """Return the records that pass the filters, in their original order. The first of several duplicates is kept.

    The other records are moved from kept to dropped in ``counts``. A record that occurs several times as the same
    object was repeated on purpose and is not a duplicate. Raises DataError if no record is left, and ConfigError if
    a filter needs a library that is not installed.
    """
    builders = (_build_length_filter, _build_margin_filter, _build_language_filter, _build_contamination_filter)
    checks = [check for build in builders if (check := build(settings, counts))]
    if not checks and settings.dedupe == "none":
        return select(records, range(len(records)))
    kept = array("i")
    dropped = Counter[str]()
    for index, record in enumerate(records):
        if reason := next((reason for check in checks if (reason := check(record))), None):
            dropped[reason] += 1
        else:
            kept.append(index)
    if settings.dedupe != "none":
        reasons = find_duplicates(
            select(records, kept), settings.near_similarity if settings.dedupe == "near" else None
        )
        kept = array("i", (index for position, index in enumerate(kept) if position not in reasons))
        dropped.update(reasons.values())
    counts.kept -= dropped.total()
    counts.dropped.update(dropped)
    if records and not kept:
        raise DataError(
            f"no record is left after data.filter: dropped {dict(dropped)}",
            hint="relax the filter, or check the records with `fairlead inspect`",
        )
    return select(records, kept)


# --- The texts of a record -----------------------------------------------------------------------------------------


def get_record_texts(record: Record) -> tuple[str, ...]:
    """Return the texts of a record, prompt first. Two records are near duplicates if each of their parts is."""
    if isinstance(record, Text):
        return (record.text,)
    label = (str(record.label),) if isinstance(record, Labelled) else ()
    return ("\n\n".join(get_turn_texts(record.prompt)), *get_responses(record), *label)


def get_responses(record: Record) -> tuple[str, ...]:
    """Return the responses of a record as text. Plain text counts as one response."""
    return (record.text,) if isinstance(record, Text) else tuple(map(_get_response_text, list_responses(record)))


def _get_response_text(response: Response) -> str:
    return response if isinstance(response, str) else "\n\n".join(map(_get_message_text, list_turns(response)))


def get_turn_texts(prompt: Conversation, roles: Iterable[str] | None = None) -> list[str]:
    """Return the text of each turn of a prompt, optionally only for ``roles``. A plain prompt is one user turn."""
    turns = [Message(role="user", content=prompt)] if isinstance(prompt, str) else prompt
    return [_get_message_text(turn) for turn in turns if roles is None or turn["role"] in roles]


def _get_message_text(message: Message) -> str:
    calls = [json.dumps(call, ensure_ascii=False, sort_keys=True) for call in message.get("tool_calls", ())]
    pieces = [message.get("reasoning_content", ""), message["content"], *calls]
    return "\n".join(piece for piece in pieces if piece)


# --- Filters that check each record separately ---------------------------------------------------------------------

RecordFilter = Callable[[Record], str | None]
"""A filter, which returns the reason to drop a record or None to keep it."""


def _build_length_filter(settings: FilterSection, counts: Counts) -> RecordFilter | None:
    shortest = settings.min_response_length or 0
    longest = settings.max_response_length
    if not shortest and longest is None:
        return None
    if longest is not None and longest < shortest:
        raise ConfigError(f"data.filter: max_response_length={longest} is below min_response_length={shortest}")

    def fault(record: Record) -> str | None:
        lengths = [len(text) for text in get_responses(record)]
        if any(length < shortest for length in lengths):
            return f"response shorter than {shortest} characters"
        if longest is not None and any(length > longest for length in lengths):
            return f"response longer than {longest} characters"
        return None

    return fault


def _build_margin_filter(settings: FilterSection, counts: Counts) -> RecordFilter | None:
    min_margin = settings.min_margin
    if min_margin is None:
        return None

    def fault(record: Record) -> str | None:
        if not isinstance(record, Preference | Ranking):
            counts.notes["data.filter.min_margin was not applied: the record is not a pair or ranking"] += 1
            return None
        margin = score_margin(record)
        if margin is None:
            return "margin unknown"
        return f"margin below {min_margin:g}" if margin < min_margin else None

    return fault


def score_margin(record: Preference | Ranking) -> float | None:
    """Return the score difference between the best and the worst response, or None if the data has no scores."""
    if isinstance(record, Preference):
        return record.margin
    return None if record.scores is None else record.scores[0] - record.scores[-1]


def _build_language_filter(settings: FilterSection, counts: Counts) -> RecordFilter | None:
    target = settings.language
    if target is None:
        return None
    from py3langid.langid import MODEL_FILE, LanguageIdentifier

    # Below 50% confidence the text is too short or too mixed to identify, and dropping it would be a guess.
    identifier = LanguageIdentifier.from_model_file(MODEL_FILE, norm_probs=True, min_confidence=0.5)
    if target not in identifier.labels:
        raise ConfigError(
            f"data.filter.language={target!r} is not a known language code",
            hint=f"use one of these ISO 639-1 codes: {', '.join(sorted(identifier.labels))}",
        )

    def fault(record: Record) -> str | None:
        language, _ = identifier.classify("\n".join(get_record_texts(record)))
        if language == "und":
            counts.notes["language undecided, kept"] += 1
            return None
        return None if language == target else f"language is not {target}"

    return fault


# --- Duplicates ----------------------------------------------------------------------------------------------------


def find_duplicates(records: Sequence[Record], similarity: float | None) -> dict[int, str]:
    """Return the index and drop reason of each record that duplicates an earlier record that is kept.

    Exact duplicates are equal in every field. If ``similarity`` is given, records also count if the prompt and each
    response are at least that similar; see `near_duplicates`.
    """
    first: dict[bytes, int] = {}
    origins = [first.setdefault(_hash_record(record), index) for index, record in enumerate(records)]
    reasons = {i: "duplicate" for i, origin in enumerate(origins) if records[i] is not records[origin]}
    if similarity is not None:
        by_images: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
        for index in first.values():
            by_images[tuple(list_digests(get_record_texts(records[index])[0]))].append(index)
        near: set[int] = set()
        for group in by_images.values():
            texts = [get_record_texts(records[index]) for index in group]
            near.update(group[position] for position in near_duplicates(texts, similarity))
        reasons |= {i: "near duplicate" for i, origin in enumerate(origins) if origin in near and i not in reasons}
    return reasons


def _hash_record(record: Record) -> bytes:
    values = [type(record).__name__, *(getattr(record, field.name) for field in fields(record) if field.compare)]
    return hashlib.blake2b(json.dumps(values, sort_keys=True, default=str).encode(), digest_size=16).digest()


def _grams(tokens: Sequence[str], size: int) -> Iterator[str]:
    return (" ".join(tokens[start : start + size]) for start in range(len(tokens) - size + 1))


# --- Contamination -------------------------------------------------------------------------------------------------


class Contamination:
    """An index of evaluation prompts, used to find them in training records.

    An exact match has the same prompt. A near match follows appendix C of the GPT-3 paper: 13 consecutive words of
    an evaluated user turn, in lower case and without punctuation, occur anywhere in the record. A turn of 8 to 12
    words must occur as a whole, and a shorter one only matches exactly.

    An n-gram that occurs in more than ten evaluation prompts is a common phrase and is ignored. The paper counts
    such phrases in the training data; counting them here lets each record be checked independently. System turns and
    earlier responses in the evaluation prompts are ignored, because many of them are alike.
    """

    def __init__(self, evaluated: Iterable[Record]) -> None:
        self._prompts: dict[str, int] = {}
        grams: defaultdict[int, defaultdict[str, set[int]]] = defaultdict(lambda: defaultdict(set))
        for record in evaluated:
            prompt_index = self._prompts.setdefault(prompt_key(record), len(self._prompts))
            turns = [record.text] if isinstance(record, Text) else get_turn_texts(record.prompt, ("user",))
            if any(map(list_digests, turns)):  # The same question about another image is another problem.
                continue
            for turn in map(split_words, turns):
                size = min(NGRAM_SIZE, len(turn))
                for gram in _grams(turn, size) if size >= MIN_NGRAM_SIZE else ():
                    grams[size][gram].add(prompt_index)
        self._grams = {
            size: {
                gram: prompt_indices
                for gram, prompt_indices in index.items()
                if len(prompt_indices) <= MAX_NGRAM_PROMPTS
            }
            for size, index in grams.items()
        }
        # Looking up the first and last word rules out most positions without building the n-gram.
        self._ends = {size: {tuple(gram.split()[:: size - 1]) for gram in index} for size, index in self._grams.items()}

    def __len__(self) -> int:
        """Return the number of distinct evaluation prompts."""
        return len(self._prompts)

    def near(self, record: Record) -> set[int]:
        """Return the indices of the evaluation prompts that share an n-gram with the record."""
        texts = (record.text,) if isinstance(record, Text) else (*get_turn_texts(record.prompt), *get_responses(record))
        return {
            prompt_index
            for text in map(split_words, texts)
            for size, index in self._grams.items()
            for start, ends in enumerate(zip(text, text[size - 1 :], strict=False))
            if ends in self._ends[size]
            for prompt_index in index.get(" ".join(text[start : start + size]), ())
        }

    def fault(self, record: Record) -> str | None:
        """Return the reason why the record must not be trained on, or None."""
        if prompt_key(record) in self._prompts:
            return "prompt also in the evaluation data"
        return (
            f"shares {NGRAM_SIZE} consecutive words with an evaluation prompt, or all of it"
            if self.near(record)
            else None
        )


def _build_contamination_filter(settings: FilterSection, counts: Counts) -> RecordFilter | None:
    if not settings.contamination:
        return None
    return Contamination(record for path in settings.contamination for record in _load_evaluation_records(path)).fault


def _load_evaluation_records(path: str) -> list[Any]:
    is_text = not has_heldout(path, Prompt) and detect_record_type(path, heldout=True) is Text
    return load_records(path, Text if is_text else Prompt, heldout=True)[0]


NUM_DETECTION_ROWS = 10
"""The number of rows from which a source's record type is detected. One row is not enough, as it may lack a value."""


def detect_record_type(
    source: str,
    *,
    heldout: bool = False,
    columns: Mapping[str, str] | None = None,
    labels: Mapping[Any, str] | None = None,
    ignore_columns: Collection[str] = (),
) -> RecordType:
    """Return the record type of a source, judged by the most complete of its first rows that are not skipped.

    The keyword arguments are those of `load_records`.
    """
    audit = LabelAudit(labels, ignore_columns)

    def normalise(row: Row) -> Row | Dropped:
        present = {name: column for name, column in (columns or {}).items() if column in row.data}
        return normalise_row(row, present, audit, Notes(), reads_thumbs=True).row

    normalised = map(normalise, expand_chats(read_source(source, heldout=heldout), Notes(), is_judged=True))
    rows = list(islice((row for row in normalised if not isinstance(row, Dropped)), NUM_DETECTION_ROWS))
    if not rows:  # Every row is skipped. Loading the source as any type reports why.
        return Text
    row = max(rows, key=lambda row: sum(value is not None for value in row.data.values()))
    format = recognise(row)
    if format.record is Demonstration and any(read_label(other) is not None for other in rows):
        return Labelled
    parsed = format.parse(row) if format.record is Demonstration else None
    return Prompt if isinstance(parsed, Prompt) else format.record


# --- Data that nothing can be learned from -------------------------------------------------------------------------


def _has_finished_response(record: Any) -> bool:
    return any(record.finished) if isinstance(record, Preference) else getattr(record, "finished", True)


def check_trainable(renderer: Renderer, records: Sequence[Any]) -> None:
    """Raise DataError if every token is masked or every response is truncated. This runs before the model is loaded.

    Records are rendered only until a usable one is found.
    """
    ends = None if renderer.template == PAIR_TEMPLATE else renderer.ends  # An encoder does not generate.
    match find_training_problem(_iter_trees(renderer, records), ends):
        case "masked":
            raise DataError(
                f"every token of all {len(records)} records is masked, so there is nothing to train on",
                hint="check them with `fairlead inspect`; data.loss_on and data.template determine which tokens are "
                "trained on",
            )
        case "endless" if any(map(_has_finished_response, records)):
            raise DataError(
                f"all responses of {len(records)} records are truncated at data.max_length={renderer.max_length}, so "
                "the model would never learn to stop",
                hint="increase data.max_length, or drop long responses with data.filter.max_response_length",
            )
        case _:
            pass


def _iter_trees(renderer: Renderer, records: Sequence[Any]) -> Iterator[Tree]:
    """Render a few records at a time, and raise DataError at the end if none of them fits."""
    counts = LengthCounts()
    for start in range(0, len(records), NUM_PROBE_RECORDS):
        trees, _, chunk_counts = renderer.limited(records[start : start + NUM_PROBE_RECORDS])
        counts.add(chunk_counts)
        yield from trees
    if not counts.kept:
        renderer.refuse_none([], counts)


def find_training_problem(
    trees: Iterable[Tree], eos: int | Sequence[int] | None
) -> Literal["masked", "endless"] | None:
    """Return "masked" if no token is trained on, "endless" if no response ends in ``eos``, and otherwise None.

    Plain text, which has no prompt, does not need to end, because it may be part of a longer document.
    Nothing needs to end if ``eos`` is None.
    """
    is_masked = True
    is_endless = eos is not None
    ends = {(token,) for token in ([eos] if isinstance(eos, int) else eos or ())}
    for tree in trees:
        is_masked = is_masked and not any(tree.responses) and not any(tree.prompt_mask)
        is_endless = is_endless and bool(tree.prompt) and not any(ids[-1:] in ends for ids in tree.responses)
        if not is_masked and not is_endless:
            return None
    return "masked" if is_masked else "endless"
