"""Tests for the data filters: duplicates, length, margin, language, contamination and untrainable data."""

from __future__ import annotations

import json
import os
import random
import re
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.tiny import build_tiny_tokenizer
from transformers import BertTokenizer

from fairlead.config import FilterSection
from fairlead.data.filtering import near_duplicates
from fairlead.data.filtering.filters import (
    NUM_PROBE_RECORDS,
    Contamination,
    apply_filters,
    check_trainable,
    find_duplicates,
    find_training_problem,
    split_words,
)
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.data.rendering.text_pair import create_renderer
from fairlead.data.sources import Counts
from fairlead.errors import ConfigError, DataError
from fairlead.types import PAIR_TEMPLATE, Demonstration, Labelled, Preference, Prompt, Ranking, Record, Text

DATA = os.environ.get("FAIRLEAD_DATA")
STORY = "Once upon a time a fox crossed the frozen river at night because the moon was bright and the ice was thick"
"""This text has 22 words."""


def run_filters(records: list[Any], **settings: Any) -> tuple[list[Any], Counts]:
    counts = Counts(read=len(records), kept=len(records))
    return apply_filters(records, FilterSection(**settings), counts), counts


def replace_words(text: str, *positions: int) -> str:
    """Return the text with the words at the given positions replaced."""
    return " ".join(f"other{i}" if i in positions else word for i, word in enumerate(text.split()))


# --- properties ----------------------------------------------------------------------------------------------------

some_text = st.lists(
    st.sampled_from(["a", "fox", "ran", "over", "the", "ice", "and", "did", "not", "stop"]), max_size=14
).map(" ".join)
some_record = st.one_of(
    st.builds(Text, some_text),
    st.builds(Demonstration, some_text, some_text),
    st.builds(Preference, some_text, some_text, some_text, st.sampled_from([None, 0.5, 2.0])),
    st.builds(Labelled, some_text, some_text, st.booleans()),
    st.builds(Prompt, some_text),
)
some_settings = st.builds(
    FilterSection,
    dedupe=st.sampled_from(["none", "exact", "near"]),
    near_similarity=st.sampled_from([0.3, 0.8, 1.0]),
    min_response_length=st.sampled_from([None, 3]),
    max_response_length=st.sampled_from([None, 40]),
    min_margin=st.sampled_from([None, 1.0]),
)


@given(st.lists(some_record, max_size=12), some_settings)
def test_filters_keep_the_order_count_dropped_records_and_are_idempotent(
    records: list[Record], section: FilterSection
) -> None:
    counts = Counts(read=len(records) + 3, kept=len(records), dropped=Counter({"seen before": 3}))
    try:
        kept = apply_filters(records, section, counts)
    except DataError:
        kept = []
    remaining = iter(records)
    assert all(any(record is other for other in remaining) for record in kept)
    assert counts.read == counts.kept + counts.dropped.total()
    assert counts.kept == len(kept) and counts.dropped["seen before"] == 3
    if kept:
        again = Counts(read=len(kept), kept=len(kept))
        assert apply_filters(kept, section, again) == kept
        assert not again.dropped


@given(st.lists(some_record, min_size=1, max_size=12))
def test_exact_dedupe_keeps_the_first_of_each(records: list[Record]) -> None:
    kept, _ = run_filters(records, dedupe="exact")
    first = [record for index, record in enumerate(records) if record not in records[:index]]
    assert kept == first


def jaccard(one: str, other: str) -> float:
    """Compute the Jaccard similarity of five-word shingles independently. A shorter text is one shingle."""
    sets = []
    for text in (one, other):
        words = re.findall(r"\w+", text.lower())
        sets.append({tuple(words[i : i + 5]) for i in range(len(words) - 4)} if len(words) >= 5 else {text.strip()})
    return len(sets[0] & sets[1]) / len(sets[0] | sets[1])


@settings(deadline=None)
@given(st.lists(st.builds(Demonstration, some_text, some_text), max_size=12), st.sampled_from([0.4, 0.8]))
def test_every_near_duplicate_is_similar_to_a_kept_record(records: list[Demonstration], similarity: float) -> None:
    duplicates = find_duplicates(records, similarity)
    for index, reason in duplicates.items():
        earlier = [record for i, record in enumerate(records[:index]) if i not in duplicates]
        near = [
            other
            for other in earlier
            if jaccard(records[index].prompt, other.prompt) >= similarity  # pyright: ignore[reportArgumentType]
            and jaccard(records[index].response, other.response) >= similarity  # pyright: ignore[reportArgumentType]
        ]
        assert near
        assert reason == ("duplicate" if records[index] in records[:index] else "near duplicate")


some_words = st.lists(st.sampled_from(["a", "b", "c", "d"]), max_size=14).map(" ".join)


@given(st.lists(st.builds(Demonstration, some_words, some_words), max_size=12), st.sampled_from([0.3, 0.5, 0.8, 1.0]))
def test_no_near_duplicate_is_missed(records: list[Demonstration], similarity: float) -> None:
    duplicates = find_duplicates(records, similarity)
    kept = [record for index, record in enumerate(records) if index not in duplicates]
    for index, record in enumerate(kept):
        for earlier in kept[:index]:
            assert min(jaccard(record.prompt, earlier.prompt), jaccard(record.response, earlier.response)) < similarity


# --- duplicates ----------------------------------------------------------------------------------------------------


def test_near_duplicates_are_found_where_a_word_or_two_differ() -> None:
    """The story has 18 shingles. Replacing an inner word changes five of them, which gives a Jaccard similarity of
    13 / 23 = 0.57. Replacing the last word changes one, which gives 17 / 19 = 0.89.
    """
    inside, last, twice = replace_words(STORY, 10), replace_words(STORY, 20), STORY.upper() + "!"
    texts = [Text(STORY), Text(inside), Text(last), Text(twice)]
    assert find_duplicates(texts, 0.8) == {2: "near duplicate", 3: "near duplicate"}
    assert find_duplicates(texts, 0.5) == {1: "near duplicate", 2: "near duplicate", 3: "near duplicate"}
    assert find_duplicates(texts, 0.9) == {3: "near duplicate"}


def test_different_pairs_for_one_question_are_not_near_duplicates() -> None:
    """The pairs share the prompt and one response, so they would look alike if compared as whole texts."""
    first, second = f"{STORY} and that is one end", f"{STORY} but there are others too"
    question = " ".join(f"word{i}" for i in range(200))
    pairs = [Preference(question, first, second), Preference(question, first, "No idea at all, sorry, ask them.")]
    assert find_duplicates(pairs, 0.8) == {}
    assert find_duplicates([*pairs, Preference(question, first, replace_words(second, 0))], 0.8) == {
        2: "near duplicate"
    }
    assert jaccard(f"{question} {first} {second}", f"{question} {first} No idea at all, sorry, ask them.") > 0.8


def test_texts_of_fewer_than_five_words_are_compared_exactly() -> None:
    records = [Text("Yes, I do."), Text("yes I do"), Text("Yes, I do.")]
    assert find_duplicates(records, 0.8) == {2: "duplicate"}


def test_equal_texts_with_opposite_labels_are_not_duplicates() -> None:
    records = [Labelled("", STORY, True), Labelled("", STORY, False), Labelled("", STORY + " indeed", True)]
    assert find_duplicates(records, 0.8) == {2: "near duplicate"}


def test_a_record_repeated_by_its_weight_is_kept() -> None:
    """A repeated object comes from the weight of its source, whereas an equal object is a duplicate."""
    twice = Text(STORY)
    kept, counts = run_filters([twice, twice, Text("other"), Text(STORY)], dedupe="near")
    assert kept == [twice, twice, Text("other")]
    assert counts.dropped == {"duplicate": 1}


def test_chinese_text_is_compared_by_character() -> None:
    assert split_words("你好, World_1 ひ") == ["你", "好", "world_1", "ひ"]
    long = "春天来了山上的花都开了孩子们在河边唱歌跳舞非常快乐"
    assert find_duplicates([Text(long), Text(long[:-1] + "兴")], 0.8) == {1: "near duplicate"}


# --- length, margin, language --------------------------------------------------------------------------------------


def test_every_response_of_a_record_must_meet_the_length_limits() -> None:
    sides = [("12345", "1234"), ("123456", "12345"), ("12345", "123456789")]
    pairs = [Preference("?", chosen, rejected) for chosen, rejected in sides]
    kept, counts = run_filters(pairs, min_response_length=5, max_response_length=8)
    assert kept == [pairs[1]]
    assert counts.dropped == {"response shorter than 5 characters": 1, "response longer than 8 characters": 1}


def test_a_tool_call_counts_towards_the_response_length() -> None:
    call = {"type": "function", "function": {"name": "weather", "arguments": {"city": "Oslo"}}}
    record = Demonstration("?", {"role": "assistant", "content": "", "tool_calls": [call]})
    assert run_filters([record], min_response_length=60)[0] == [record]


def test_pairs_and_rankings_with_a_small_or_unknown_margin_are_dropped() -> None:
    records: list[Record] = [
        Preference("?", "a", "b", 2.0),
        Preference("?", "a", "b", 1.0),
        Preference("?", "a", "b"),
        Ranking("?", ("a", "b", "c"), (5.0, 4.0, 3.0)),
        Ranking("?", ("a", "b"), (5.0, 4.0)),
        Demonstration("?", "a"),
    ]
    kept, counts = run_filters(records, min_margin=1.5)
    assert kept == [records[0], records[3], records[5]]
    assert counts.dropped == {"margin below 1.5": 2, "margin unknown": 1}
    assert counts.notes.total() == 1


def test_other_languages_are_dropped_and_undetermined_text_is_kept() -> None:
    english = Demonstration("Why is the sky blue during the day?", "Because the air scatters blue light the most.")
    german = Demonstration("Warum ist der Himmel am Tag blau?", "Weil die Luft das blaue Licht am stärksten streut.")
    numbers = Demonstration("1 + 1", "2")
    kept, counts = run_filters([english, german, numbers], language="en")
    assert kept == [english, numbers]
    assert counts.dropped == {"language is not en": 1}
    assert counts.notes == {"language undecided, kept": 1}
    with pytest.raises(ConfigError, match="'english' is not a known language code"):
        run_filters([english], language="english")


def test_settings_that_drop_every_record_raise() -> None:
    with pytest.raises(DataError, match=r"no record is left after data\.filter: .*shorter than 9"):
        run_filters([Text("short")], min_response_length=9)
    with pytest.raises(ConfigError, match="max_response_length=2 is below min_response_length=3"):
        run_filters([Text("short")], min_response_length=3, max_response_length=2)


# --- contamination -------------------------------------------------------------------------------------------------

QUESTION = "A farmer has seventeen sheep and all but nine of them run away one night, how many are left"
"""This text has 19 words."""


def find_contamination(evaluated: list[Record], record: Record) -> str | None:
    return Contamination(evaluated).fault(record)


def test_thirteen_words_in_a_row_contaminate_and_twelve_do_not() -> None:
    evaluated: list[Record] = [Prompt(QUESTION)]
    thirteen, twelve = " ".join(QUESTION.split()[2:15]), " ".join(QUESTION.split()[2:14])
    near = "shares 13 consecutive words with an evaluation prompt, or all of it"
    assert find_contamination(evaluated, Demonstration("Go on", f"He said: {thirteen.upper()}!")) == near
    assert find_contamination(evaluated, Demonstration(f"He said: {thirteen}", "Yes")) == near
    assert find_contamination(evaluated, Text(f"well {thirteen}")) == near
    assert find_contamination(evaluated, Demonstration("Go on", f"He said: {twelve}!")) is None
    assert find_contamination(evaluated, Demonstration("He said: " + replace_words(QUESTION, 6, 13), "Yes")) is None


def test_the_same_prompt_contaminates_however_short_it_is() -> None:
    evaluated: list[Record] = [Demonstration("Who?", "Zoe"), Demonstration("Where is she going?", "Home")]
    assert find_contamination(evaluated, Prompt("Who?")) == "prompt also in the evaluation data"
    assert (
        find_contamination(evaluated, Prompt(({"role": "user", "content": "Who?"},)))
        == "prompt also in the evaluation data"
    )
    assert find_contamination(evaluated, Prompt("Tell me: where is she going?")) is None


def test_a_turn_of_eight_to_twelve_words_contaminates_as_a_whole() -> None:
    evaluated: list[Record] = [Prompt("What is the capital of Burkina Faso called?")]
    assert find_contamination(evaluated, Prompt("Quick: what is the capital of Burkina Faso called?")) is not None
    assert find_contamination(evaluated, Prompt("Quick: what is the capital of Burkina Faso, please?")) is None


def test_system_turns_earlier_responses_and_common_phrases_do_not_contaminate() -> None:
    long = " ".join(f"w{i}" for i in range(20))
    turns = (
        {"role": "system", "content": long},
        {"role": "user", "content": "Hello"},
        {"role": "assistant", "content": QUESTION},
        {"role": "user", "content": "Well?"},
    )
    assert find_contamination([Prompt(turns)], Demonstration(long, QUESTION)) is None  # pyright: ignore[reportArgumentType]
    preamble = "Answer the following question as truthfully and as shortly as you possibly can please now:"
    few: list[Record] = [Prompt(f"{preamble} question{i}") for i in range(10)]
    assert find_contamination(few, Prompt(f"{preamble} something else")) is not None
    assert find_contamination([*few, Prompt(f"{preamble} question10")], Prompt(f"{preamble} something else")) is None


def test_the_record_type_of_each_contamination_file_is_detected(tmp_path: Path) -> None:
    pairs = tmp_path / "pairs.jsonl"
    pairs.write_text(json.dumps({"prompt": QUESTION, "chosen": "Nine", "rejected": "Eight"}) + "\n")
    texts = tmp_path / "texts.txt"
    texts.write_text(f"{STORY}\n")
    records = [Demonstration("Who?", "Zoe"), Demonstration(QUESTION, "9"), Demonstration("Go on", f"So: {STORY}")]
    kept, counts = run_filters(records, contamination=(str(pairs), str(texts)))
    assert kept == records[:1]
    assert counts.dropped == {
        "prompt also in the evaluation data": 1,
        "shares 13 consecutive words with an evaluation prompt, or all of it": 1,
    }


# --- untrainable data ----------------------------------------------------------------------------------------------


def test_a_dataset_in_which_every_response_is_truncated_is_rejected() -> None:
    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=12)
    long = [Demonstration("Why?", "the fuse is loose " * 10)] * 300
    with pytest.raises(DataError, match=r"all responses of 300 records are truncated at data\.max_length=12"):
        check_trainable(renderer, long)
    check_trainable(renderer, [*long, Demonstration("Why?", "ok")])


def test_responses_marked_unfinished_need_no_end_token() -> None:
    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=12)
    check_trainable(renderer, [Preference("Why?", "the", "fuse", finished=(False, False))])
    with pytest.raises(DataError, match="never learn to stop"):
        check_trainable(renderer, [Preference("Why?", "the fuse is loose " * 10, "fuse", finished=(True, False))])


def test_a_dataset_that_is_fully_masked_or_has_no_end_token_is_detected() -> None:
    masked, learned = Tree((1, 2), ((),), (False, False)), Tree((1, 2), ((),), (False, True))
    assert find_training_problem([masked, masked], eos=9) == "masked"
    assert find_training_problem([masked, learned], eos=9) == "endless"
    assert find_training_problem([masked, learned, Tree((1,), ((3, 4), (3, 9)))], eos=9) is None


@pytest.mark.parametrize(("template", "num_chunks"), [("plain", 2), (PAIR_TEMPLATE, 1)])
def test_the_check_renders_records_only_until_one_is_usable(template, num_chunks, monkeypatch):
    tokenizer = BertTokenizer() if template == PAIR_TEMPLATE else build_tiny_tokenizer()
    renderer = create_renderer(tokenizer, template=template, max_length=12)
    render = Mock(wraps=renderer.limited)
    monkeypatch.setattr(renderer, "limited", render)
    truncated = [Demonstration("Why?", "the fuse is loose " * 10)] * NUM_PROBE_RECORDS

    check_trainable(renderer, [*truncated, Demonstration("Why?", "ok"), *truncated, *truncated])
    assert [len(call.args[0]) for call in render.call_args_list] == [NUM_PROBE_RECORDS] * num_chunks


def test_plain_text_needs_no_end_token() -> None:
    check_trainable(
        Renderer(build_tiny_tokenizer(), template="plain", max_length=12), [Text("the fuse is loose " * 10)]
    )


# --- real data -----------------------------------------------------------------------------------------------------


@pytest.mark.skipif(DATA is None, reason="FAIRLEAD_DATA names no folder of real data")
def test_minhash_finds_what_comparing_all_pairs_finds() -> None:
    """The data are long HH responses, each with a copy in which every 60th word is changed."""
    records, _ = load_records(str(Path(str(DATA)) / "hh-rlhf" / "harmless-base"), Preference)
    texts = [r.chosen for r in records if len(r.chosen.split()) > 40][:250]
    noisy = [replace_words(text, *range(30, len(text.split()), 60)) for text in texts]
    duplicates = find_duplicates([Text(text) for text in [*texts, *noisy]], 0.8)
    expected = {i + len(texts) for i, text in enumerate(texts) if jaccard(text, noisy[i]) >= 0.8}
    assert set(duplicates) <= expected
    assert len(duplicates) >= 0.99 * len(expected) > 50


def fill_template(count: int, num_slots: int, num_values: int) -> list[str]:
    """Return prompts of 40 words, which differ only in some evenly spaced ones."""
    generator = random.Random(0)
    slots = {(slot + 1) * 40 // (num_slots + 1) for slot in range(num_slots)}
    return [
        " ".join(f"value{generator.randrange(num_values)}" if i in slots else f"word{i}" for i in range(40))
        for _ in range(count)
    ]


@pytest.mark.parametrize("similarity", [0.3, 0.6, 0.75, 1.0])
@pytest.mark.parametrize(("num_slots", "num_values"), [(2, 12), (4, 3), (12, 2)])
def test_near_duplicates_of_one_template_are_those_that_comparing_all_pairs_finds(
    num_slots: int, num_values: int, similarity: float
) -> None:
    texts = fill_template(60, num_slots, num_values)
    kept: list[int] = []
    for index, text in enumerate(texts):
        if all(jaccard(text, texts[other]) < similarity for other in kept):
            kept.append(index)
    assert near_duplicates.near_duplicates([[text] for text in texts], similarity) == {*range(60)} - {*kept}


@pytest.mark.parametrize(("num_slots", "num_values"), [(1, 10**9), (3, 12)])
def test_prompts_of_one_template_are_not_all_compared(
    num_slots: int, num_values: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = Mock(wraps=near_duplicates._are_similar)
    monkeypatch.setattr(near_duplicates, "_are_similar", compare)
    near_duplicates.near_duplicates([[text] for text in fill_template(1000, num_slots, num_values)], 0.8)
    assert compare.call_count < 10 * 1000
