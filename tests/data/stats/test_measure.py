"""Tests for dataset statistics: lengths, shared prompts, rates, length bias, histograms and duplicates."""

from __future__ import annotations

import gzip
import json
import os
import re
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.tiny import build_tiny_tokenizer

from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.data.stats.measure import Bar, Lengths, Measures, clustered_rate, histogram, measure, summarise_lengths
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Text

DATA = os.environ.get("FAIRLEAD_DATA")
PAIRS = [
    Preference("Who is it?", "It is me.", "No", 2.0),
    Preference("Who is it?", "You", "It is you.", 1.0),
    Preference("Why?", "Because", "Because", 1.0),
    Preference("When is it?", "Now and then", "Never", 3.0),
]


def build_renderer(max_length: int = 64, max_prompt_length: int | None = None) -> Renderer:
    return Renderer(
        build_tiny_tokenizer(), template="question-answer", max_length=max_length, max_prompt_length=max_prompt_length
    )


def count_tokens(text: str) -> int:
    return len(build_tiny_tokenizer()(text).input_ids)


# --- lengths -------------------------------------------------------------------------------------------------------


def test_percentiles_use_the_nearest_rank() -> None:
    """The nearest-rank method selects the 1st, 10th and 19th of 20 values."""
    assert summarise_lengths(list(range(20, 0, -1))) == Lengths(20, 10.5, 1, 10, 19, 20)
    assert summarise_lengths([7]) == Lengths(1, 7, 7, 7, 7, 7)


def test_without_a_tokenizer_lengths_are_in_words_and_characters() -> None:
    measures = measure(PAIRS)
    assert list(measures.lengths) == ["words", "characters"]
    assert measures.lengths["words"]["chosen"] == Lengths(4, 2.0, 1, 1, 3, 3)
    assert measures.lengths["characters"] == {
        "prompt": Lengths(4, (10 + 10 + 4 + 11) / 4, 4, 10, 11, 11),
        "chosen": Lengths(4, (9 + 3 + 7 + 12) / 4, 3, 7, 12, 12),
        "rejected": Lengths(4, (2 + 10 + 7 + 5) / 4, 2, 5, 10, 10),
        "row": Lengths(4, (21 + 23 + 18 + 28) / 4, 18, 21, 28, 28),
    }
    assert measures.tokenizer is None and measures.limits is None and measures.packing is None


def test_token_lengths_are_measured_before_truncation_and_limits_report_their_effect() -> None:
    prompts = ["Question: a?\n\nAnswer:", "Question: why so?\n\nAnswer:"]
    records = [Demonstration("a?", "yes"), Demonstration("why so?", "no " * 40), Demonstration("a?", "no " * 40)]
    limit = count_tokens(prompts[0]) + 8
    measures = measure(
        records, build_renderer(max_length=limit, max_prompt_length=count_tokens(prompts[0])), tokenizer="tiny"
    )
    assert (
        measures.lengths["tokens"]["prompt"].max == count_tokens(prompts[1]) > measures.lengths["tokens"]["prompt"].p50
    )
    assert measures.lengths["tokens"]["response"].max == count_tokens(" " + "no " * 40) + 1
    assert measures.limits is not None
    assert (measures.limits.kept, measures.limits.cut, sum(measures.limits.dropped.values())) == (2, 1, 1)
    assert [tree.num_tokens for tree in measures.trees] == [count_tokens(prompts[0] + " yes") + 1, limit]
    assert measures.kept == [0, 2]


def test_prompt_records_have_only_prompt_lengths() -> None:
    records = [Prompt("a?"), Prompt("why so, and why not otherwise?")]
    limit = count_tokens("Question: a?\n\nAnswer:")
    measures = measure(records, build_renderer(max_length=limit + 1), tokenizer="tiny")
    assert list(measures.lengths["tokens"]) == ["prompt"]
    assert measures.limits is not None and (measures.limits.kept, sum(measures.limits.dropped.values())) == (1, 1)
    assert measures.packing is None and measures.length_bias is None


def test_text_records_have_only_text_lengths() -> None:
    measures = measure([Text("one two"), Text("three")], build_renderer())
    assert list(measures.lengths["tokens"]) == ["text"]
    assert measures.shared_prompts is None


def test_good_and_bad_responses_are_measured_separately_and_empty_prompts_are_skipped() -> None:
    measures = measure([Labelled("", "fine", True), Labelled("", "terrible", False), Labelled("", "good", True)])
    assert list(measures.lengths["characters"]) == ["bad response", "good response", "row"]
    assert measures.lengths["characters"]["good response"].number == 2
    assert measures.labels is not None and (measures.labels.hits, measures.labels.number) == (2, 3)
    assert measures.shared_prompts is None


# --- prompts -------------------------------------------------------------------------------------------------------


def test_shared_prompts_and_the_tokens_they_save_are_counted() -> None:
    measures = measure(PAIRS, build_renderer())
    prompts = [count_tokens(f"Question: {pair.prompt}\n\nAnswer:") for pair in PAIRS if pair.chosen != pair.rejected]
    responses = [
        count_tokens(f" {text}") + 1 for p in PAIRS if p.chosen != p.rejected for text in (p.chosen, p.rejected)
    ]
    separate, shared = 2 * sum(prompts) + sum(responses), sum(prompts) + sum(responses)
    assert measures.shared_prompts is not None
    assert (measures.shared_prompts.prompts, measures.shared_prompts.records) == (3, 2)
    assert measures.shared_prompts.saved == pytest.approx(1 - shared / separate)


def test_the_fraction_of_real_tokens_is_reported_for_packing_and_padding() -> None:
    """Texts of 20, 12 and 8 tokens fill 40 of 40 positions when packed and 40 of 60 when padded."""
    texts = [Text("a" * 19), Text("b" * 11), Text("c" * 7)]
    sizes = [measure([text], build_renderer(), tokenizer="tiny").lengths["tokens"]["text"].max for text in texts]
    packing = measure(texts, build_renderer(max_length=max(sizes))).packing
    assert packing is not None and sizes == [20, 12, 8]
    assert (packing["packed"], packing["rows"], packing["padded"]) == (1.0, 2, pytest.approx(40 / 60))


def test_held_out_prompts_that_overlap_the_training_data_are_counted() -> None:
    words = " ".join(f"word{i}" for i in range(20))
    heldout = [Prompt(f"Say {words}"), Prompt(f"Say {words}"), Prompt("Say something of your own choice, would you?")]
    measures = measure([Demonstration("Go on", f"Well, {words} is what I say")], heldout=heldout)
    assert measures.heldout == {"records": 3, "prompts": 2, "near": 1}


# --- rates ---------------------------------------------------------------------------------------------------------


@given(st.lists(st.booleans(), min_size=1, max_size=30), st.integers(1, 9))
def test_copies_of_a_pair_under_one_prompt_do_not_narrow_the_interval(outcomes: list[bool], copies: int) -> None:
    once = clustered_rate((str(index), outcome) for index, outcome in enumerate(outcomes))
    repeated = clustered_rate((str(index), outcome) for index, outcome in enumerate(outcomes) for _ in range(copies))
    assert once is not None and repeated is not None
    assert once.low <= sum(outcomes) / len(outcomes) <= once.high
    assert (repeated.low, repeated.high) == (pytest.approx(once.low), pytest.approx(once.high))
    assert repeated.number == copies * len(outcomes)


def test_the_length_bias_excludes_pairs_of_equal_length() -> None:
    bias = measure(PAIRS).length_bias
    assert bias is not None and bias.unit == "characters"
    assert (bias.longer.hits, bias.longer.number, bias.equal) == (2, 3, 1)


def test_the_length_bias_of_rankings_compares_the_best_with_the_worst() -> None:
    rankings = [
        Ranking("?", ("long best", "longer middle", "bad"), (3.0, 2.0, 1.0)),
        Ranking("??", ("best", "even longer bad"), (2.0, 1.0)),
        Ranking("???", ("a tie", "of two", "scores"), (1.0, 1.0, 1.0)),
    ]
    measures = measure(rankings)
    assert measures.length_bias is not None
    assert (measures.length_bias.longer.hits, measures.length_bias.longer.number) == (1, 2)
    assert measures.histograms["score"] == [Bar(1.0, 1.0, 5), Bar(2.0, 2.0, 2), Bar(3.0, 3.0, 1)]
    assert measures.histograms["margin"] == [Bar(0.0, 0.0, 1), Bar(1.0, 1.0, 1), Bar(2.0, 2.0, 1)]


@pytest.mark.slow
@pytest.mark.skipif(DATA is None, reason="FAIRLEAD_DATA names no folder of real data")
def test_the_length_bias_of_hh_matches_an_independent_count() -> None:
    folder = Path(str(DATA)) / "hh-rlhf" / "harmless-base"
    longer = unequal = equal = 0
    lines = gzip.decompress((folder / "test.jsonl.gz").read_bytes()).decode().split("\n")
    for row in map(json.loads, filter(None, lines)):
        prompt, _, chosen = row["chosen"].rpartition("\n\nAssistant:")
        other, _, rejected = row["rejected"].rpartition("\n\nAssistant:")
        speakers = [re.findall(r"\n\n(Human|Assistant):", row[k]) for k in ("chosen", "rejected")]
        is_broken = any(a == b for roles in speakers for a, b in pairwise(roles))
        if prompt != other or is_broken or not chosen.strip() or not rejected.strip():
            continue
        a, b = len(chosen.strip()), len(rejected.strip())
        longer, unequal, equal = longer + (a > b), unequal + (a != b), equal + (a == b)
    records, _ = load_records(str(folder), Preference)
    bias = measure(records).length_bias
    assert bias is not None
    assert (bias.longer.hits, bias.longer.number, bias.equal) == (longer, unequal, equal) == (709, 1582, 10)


# --- histograms and duplicates -------------------------------------------------------------------------------------


def test_histograms_have_one_bar_per_integer_or_twelve_bars_of_equal_width() -> None:
    assert histogram([1, 1, -1, 3.0]) == [Bar(-1, -1, 1), Bar(1, 1, 2), Bar(3, 3, 1)]
    bars = histogram([0.0, 0.5, 1.0, 11.99, 12.0])
    assert [bar.number for bar in bars] == [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]
    assert (bars[0].low, bars[0].high, bars[-1].high) == (0, 1, 12)
    assert histogram([0.5, 0.5]) == [Bar(0.5, 0.5, 2)]


@given(st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=60))
def test_a_histogram_counts_every_value(values: list[float]) -> None:
    assert sum(bar.number for bar in histogram(values)) == len(values)


def test_score_columns_become_histograms() -> None:
    measures = measure(PAIRS, scores={"chosen_score": [3, 3, 1], "rejected_score": []})
    assert measures.histograms["chosen_score"] == [Bar(1, 1, 1), Bar(3, 3, 2)]
    assert "rejected_score" not in measures.histograms


def test_exact_and_near_duplicates_are_counted() -> None:
    long = " ".join(f"word{i}" for i in range(40))
    measures: Measures = measure([Text(long), Text(long), Text(long + " more"), Text("other")])
    assert (measures.duplicates.searched, measures.duplicates.exact, measures.duplicates.near) == (4, 1, 1)
