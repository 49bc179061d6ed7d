"""Lists the supported data formats, and detects the format of a row from its fields."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from difflib import get_close_matches
from functools import lru_cache

from fairlead.data.formats.attributes import RATED_RESPONSES, is_rated, parse_rated
from fairlead.data.formats.base import MEDIA, PROMPT_EXTRAS, Notes, Parsed, RecordType, find_field, is_list_of
from fairlead.data.formats.choices import (
    CHOICE_PROMPTS,
    RESPONSE_COLUMNS,
    SCORE_COLUMNS,
    VERDICTS,
    find_response_columns,
    is_alpaca_eval,
    is_choice,
    parse_choice,
)
from fairlead.data.formats.definition import Format
from fairlead.data.formats.demonstrations import (
    LABELLED_PROMPTS,
    LABELLED_RESPONSES,
    has_label,
    has_text_response,
    make_demonstration_parser,
    make_multi_response_parser,
    parse_graded,
    parse_labelled,
    parse_labelled_messages,
    parse_messages,
    parse_prompt,
    parse_questions,
    parse_seed_task,
    read_graded,
)
from fairlead.data.formats.preferences import (
    PAIR_SCORES,
    are_plain_texts,
    are_transcripts,
    are_turns,
    awaits_response,
    is_rejection,
    make_pair_parser,
    parse_judgement,
    parse_plain_texts,
    parse_rejection,
)
from fairlead.data.formats.prompts import PROMPTS
from fairlead.data.formats.rankings import (
    RANKING_PROMPTS,
    RANKING_RESPONSES,
    SCORE_LISTS,
    is_ranking,
    parse_ranking,
    read_ranked_responses,
)
from fairlead.data.formats.scores import SCORE_FIELDS, THUMB_FIELDS
from fairlead.data.formats.text import is_labelled, parse_sentiment, parse_text
from fairlead.data.formats.tidy import (
    CONVERSATION_FIELDS,
    LIST_FIELDS,
    normalise_columns,
    to_snake_case,
)
from fairlead.data.formats.transcripts import is_transcript, parse_transcript
from fairlead.data.sources import Dropped, Row
from fairlead.errors import ConfigError, DataError
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Text
from fairlead.utils.label_parsing import parse_verdict

__all__ = [
    "FORMATS",
    "UNSUPPORTED_LMFLOW_TYPES",
    "Format",
    "Notes",
    "Parsed",
    "RecordType",
    "build_missing_verdict_error",
    "build_unknown_format_error",
    "find_format",
    "find_misspelt_column",
    "find_null_field",
    "find_response_columns",
    "match_format",
    "normalise_fields",
    "read_ranked_responses",
    "recognise",
    "to_snake_case",
]

_PROMPT = "prompt|question|query|anchor"
_CHOSEN = "chosen|positive|chosen_response|preferred_output|good_answer|good_response"
_REJECTED = "rejected|negative|rejected_response|non_preferred_output|bad_answer|bad_response"
_CHOSEN_MESSAGES = "chosen|chosen_messages"
_REJECTED_MESSAGES = "rejected|rejected_messages"
_CONVERSATION = "conversations|messages"
_RESPONSE = "completion|response|answer|output"

FORMATS: dict[str, Format] = {
    format.name: format
    for format in (
        Format(
            "preference",
            "a prompt with a chosen and a rejected response",
            Preference,
            (_PROMPT, _CHOSEN, _REJECTED),
            make_pair_parser(_CHOSEN, _REJECTED, _PROMPT),
        ),
        Format(
            "alpaca-preference",
            "an instruction, an optional input, and a chosen and a rejected response",
            Preference,
            ("instruction", "chosen|chosen_response", "rejected|rejected_response"),
            make_pair_parser("chosen|chosen_response", "rejected|rejected_response", "instruction"),
        ),
        Format(
            "conversation-preference",
            "a conversation with a chosen and a rejected next turn, as in LLaMA-Factory",
            Preference,
            (_CONVERSATION, "chosen", "rejected"),
            make_pair_parser("chosen", "rejected", _CONVERSATION),
            awaits_response,
        ),
        Format(
            "implicit-preference",
            "two conversations whose shared beginning is the prompt",
            Preference,
            (_CHOSEN_MESSAGES, _REJECTED_MESSAGES),
            make_pair_parser(_CHOSEN_MESSAGES, _REJECTED_MESSAGES),
            are_turns,
            prompt=(_CHOSEN_MESSAGES, _REJECTED_MESSAGES),
        ),
        Format(
            "hh",
            "two transcripts with `Human:` and `Assistant:` turns",
            Preference,
            (_CHOSEN, _REJECTED),
            make_pair_parser(_CHOSEN, _REJECTED),
            are_transcripts,
            prompt=(_CHOSEN, _REJECTED),
        ),
        Format(
            "text-pair",
            "two texts whose shared beginning, if any, is the prompt",
            Preference,
            ("chosen", "rejected"),
            parse_plain_texts,
            are_plain_texts,
            prompt=("chosen", "rejected"),
            has_prompt=False,
        ),
        Format(
            "stack-exchange-paired",
            "a question, the better response and the worse one",
            Preference,
            ("question", "response_j", "response_k"),
            make_pair_parser("response_j", "response_k", "question"),
        ),
        Format(
            "rejected-response",
            "a conversation, or a prompt with its response, and a rejected response, as in ms-swift",
            Preference,
            ("messages|response", "rejected_response|rejected_messages"),
            parse_rejection,
            is_rejection,
        ),
        Format(
            "alpaca-eval",
            "an instruction, two outputs and a judge's numeric preference",
            Preference,
            ("instruction", "output_1", "output_2"),
            parse_judgement,
            is_alpaca_eval,
        ),
        Format(
            "choice",
            "a prompt, two responses and a verdict",
            Preference,
            (CHOICE_PROMPTS,),
            parse_choice,
            is_choice,
        ),
        Format(
            "ranking",
            "a prompt and several responses with scores or ranks, or listed best first",
            Ranking,
            (RANKING_PROMPTS, RANKING_RESPONSES),
            parse_ranking,
            is_ranking,
        ),
        Format(
            "kto",
            "a prompt, a response and a good or bad label",
            Labelled,
            (LABELLED_PROMPTS, LABELLED_RESPONSES, "label|kto_tag"),
            parse_labelled,
            has_label,
        ),
        Format(
            "kto-messages",
            "a conversation and a good or bad label for its last response",
            Labelled,
            (f"{_CONVERSATION}|conversation", "label|kto_tag"),
            parse_labelled_messages,
            has_label,
        ),
        Format(
            "graded-solutions",
            "a question and columns of {solution, is_correct}",
            Labelled,
            ("question",),
            parse_graded,
            lambda data: any(map(read_graded, data.values())),
        ),
        Format(
            "seed-tasks",
            "an instruction and instances of {input, output}, as in Self-Instruct",
            Demonstration,
            ("instruction", "instances"),
            parse_seed_task,
        ),
        Format(
            "alpaca",
            "an instruction, an optional input, and an output or a list of sampled outputs",
            Demonstration,
            ("instruction", "output|response"),
            make_multi_response_parser("instruction", "output|response"),
        ),
        Format(
            "messages",
            "a conversation of {role, content}, optionally with tools",
            Demonstration,
            ("messages",),
            parse_messages,
        ),
        Format(
            "sharegpt",
            "a conversation of {from, value}, optionally with system and tools",
            Demonstration,
            ("conversations|conversation",),
            parse_messages,
        ),
        Format(
            "prompt-response",
            "a prompt and its response",
            Demonstration,
            ("prompt|question|query", _RESPONSE),
            make_demonstration_parser("prompt|question|query", _RESPONSE),
            has_text_response,
        ),
        Format(
            "input-output",
            "an input and an output or a list of sampled outputs",
            Demonstration,
            ("input", "output"),
            make_multi_response_parser("input", "output"),
        ),
        Format(
            "rated",
            "a prompt and one response with a score per attribute, as in HelpSteer",
            Ranking,
            (PROMPTS, RATED_RESPONSES, "attributes|helpfulness"),
            parse_rated,
            is_rated,
        ),
        Format(
            "mt-bench",
            "a list of consecutive questions",
            Prompt,
            ("turns",),
            parse_questions,
            lambda data: is_list_of(data["turns"], str),
        ),
        Format(
            "transcript",
            "one transcript with `Human:` and `Assistant:` turns",
            Demonstration,
            ("text|chosen",),
            parse_transcript,
            is_transcript,
        ),
        Format(
            "sentiment",
            "a text and a positive or negative label",
            Labelled,
            ("text", "label"),
            parse_sentiment,
            is_labelled,
            has_prompt=False,
        ),
        Format("text", "plain text", Text, ("text",), parse_text),
        Format("prompt", "a prompt without a response", Prompt, (PROMPTS,), parse_prompt),
    )
}
"""The formats by name, in order of precedence. A row has the first format that matches it."""

KNOWN_FIELDS = frozenset(
    (
        *(name for format in FORMATS.values() for names in format.fields for name in names.split("|")),
        *(
            *PROMPT_EXTRAS,
            *MEDIA,
            *CONVERSATION_FIELDS,
            *LIST_FIELDS,
            *RESPONSE_COLUMNS,
            *VERDICTS,
            "input",
            "context",
            "margin",
        ),
    )
)
"""The field names that formats use. Columns are matched to them regardless of case."""
_RENAMED_FIELDS = KNOWN_FIELDS.union(
    SCORE_FIELDS, SCORE_COLUMNS, SCORE_LISTS, THUMB_FIELDS, ["problem"], (name for pair in PAIR_SCORES for name in pair)
)

UNSUPPORTED_LMFLOW_TYPES = {
    "float_only": "its rows are numbers, so there is no text to train on",
    "image_text": "convert its rows to a prompt, a response and a column `images`",
}
"""The LMFlow types that are not supported, with the reason."""


def normalise_fields(row: Row, notes: Notes | None = None) -> Row | Dropped:
    """Return the normalised row, or the reason to drop it, such as an annotator's rejection."""
    return normalise_columns(row, _RENAMED_FIELDS, Notes() if notes is None else notes)


def recognise(row: Row) -> Format:
    """Return the first format that matches the row. Raises DataError if there is none."""
    if (format := match_format(row)) is None:
        raise build_unknown_format_error(row)
    return format


def match_format(
    row: Row, kinds: Collection[RecordType] | None = None, among: Collection[Format] | None = None
) -> Format | None:
    """Return the first matching format whose record type is in ``kinds``.

    If there is none, return the first matching format of any type, or None. ``among`` restricts the formats that are
    tried.
    """
    if row.kind in UNSUPPORTED_LMFLOW_TYPES:
        raise DataError(f"{row.place}: LMFlow's type {row.kind} is not supported: {UNSUPPORTED_LMFLOW_TYPES[row.kind]}")
    fallback = None
    for format in _find_candidates(frozenset(name for name, value in row.data.items() if value is not None)):
        if (among is None or format in among) and format.has_shape(row.data):
            if kinds is None or format.record in kinds:
                return format
            fallback = fallback or format
    return fallback


@lru_cache(maxsize=1024)
def _find_candidates(names: frozenset[str]) -> tuple[Format, ...]:
    """Return the formats whose fields are all in ``names``. This is cached because most rows of a file have the same
    fields.
    """
    return tuple(format for format in FORMATS.values() if all(names & {*f.split("|")} for f in format.fields))


def find_format(name: str) -> Format:
    """Return the format with this name. Raises ConfigError if the name is unknown."""
    if name not in FORMATS:
        suggestions = get_close_matches(name, FORMATS, n=1)
        raise ConfigError(
            f"data.format={name} is unknown",
            hint=f"did you mean {suggestions[0]}?" if suggestions else f"available: auto, {', '.join(FORMATS)}",
        )
    return FORMATS[name]


def find_null_field(row: Row, formats: Collection[Format]) -> str | None:
    """Return the null field that prevents the row from matching one of ``formats``, or None if that is not the
    cause.
    """
    for format in formats:
        absent = [names for names in format.fields if row.data.get(find_field(row.data, names)) is None]
        nulls = [name for names in absent for name in names.split("|") if name in row.data]
        if absent and len(nulls) == len(absent):
            return nulls[0]
    return None


def find_misspelt_column(row: Row, field: str) -> str:
    """Return the unknown column that resembles ``field``, or else a placeholder for the user to replace."""
    unknown = [str(name) for name in row.data if name not in KNOWN_FIELDS]
    return next(iter(get_close_matches(field, unknown, n=1, cutoff=0.7)), "COLUMN")


def build_unknown_format_error(row: Row, wanted: Format | None = None) -> DataError:
    """Return the error for a row that matches no format, or not the format ``wanted``."""
    fields = ", ".join(map(str, row.data)) or "none"
    if wanted is not None:
        required = " and ".join(names.replace("|", " or ") for names in wanted.fields)
        return DataError(
            f"{row.place}: the row is not in the format {wanted.name}; its fields are {fields}",
            f"{wanted.name} ({wanted.about}) needs {required}",
        )
    if (pair := find_response_columns(tuple(row.data))) is not None:
        return build_missing_verdict_error(row, pair)
    if {"chosen", "rejected"} < row.data.keys():
        other = next(name for name in row.data if name not in ("chosen", "rejected"))
        return DataError(
            f"{row.place}: no known format has these fields: {fields}",
            f"name the columns, as in data.columns='{{prompt: {other}}}'; if chosen and rejected include their prompt, "
            "list the other columns in data.ignore_columns",
        )
    values = list(row.data.values())
    if values and all(isinstance(value, Mapping) and value.keys() & _DATASET_INFO_KEYS for value in values):
        return DataError(
            f"{row.place}: this file is LLaMA-Factory's index of data sets and contains no data",
            f"pass one of the data sets that it lists: {', '.join(list(row.data)[:5])}",
        )
    if empty := [name for name in ("prompt", "response") if row.data.get(name, "") is None]:
        return DataError(
            f"{row.place}: the column {empty[0]} is empty",
            f"fill it in, or name another column with data.columns='{{{empty[0]}: COLUMN}}'",
        )
    missing = [name for name in ("prompt", "response") if name not in row.data] or ["prompt", "response"]
    columns = ", ".join(f"{name}: {find_misspelt_column(row, name)}" for name in missing)
    return DataError(
        f"{row.place}: no known format has these fields: {fields}",
        f"name the columns, as in data.columns='{{{columns}}}'; `fairlead docs data-formats` lists the formats",
    )


def build_missing_verdict_error(row: Row, pair: tuple[str, str]) -> DataError:
    """Return the error for a row that has two responses but lacks a verdict column or a prompt."""
    if is_choice(row.data):
        return DataError(
            f"{row.place}: the row has two responses and a verdict, but no prompt; its fields are "
            f"{', '.join(map(str, row.data))}",
            "name the prompt column with data.columns='{prompt: COLUMN}'",
        )
    candidates = (name for name, value in row.data.items() if name not in pair and parse_verdict(value or ""))
    return DataError(
        f"{row.place}: the row has {pair[0]} and {pair[1]}, but no known verdict column",
        f"name the verdict column with data.columns='{{choice: {next(candidates, 'COLUMN')}}}'; if one column is "
        f"always the better response, use data.columns='{{chosen: {pair[0]}, rejected: {pair[1]}}}'",
    )


_DATASET_INFO_KEYS = {"file_name", "hf_hub_url", "ms_hub_url", "om_hub_url", "script_url", "cloud_file_name"}
