"""The alarms for diversity, length and constant rewards distinguish a failure from a solved task."""

import math
from random import Random

import pytest
from tests.results.diagnostics.rules.runs import GRPO, create_run, run_rounds, write_prose, write_round

from fairlead.results.diagnostics.responses import Response
from fairlead.results.diagnostics.rules.collapse import measure_overlap, measure_vocabulary

START = [write_round(number) for number in range(3)]


def test_the_overlap_is_the_mean_cosine_of_bigram_sets_across_prompts():
    pairs = [("p", "a b c"), ("p", "a b c"), ("q", "A b, d e"), ("r", "x")]
    responses = [Response(prompt, text, 0.0, (), True, 0) for prompt, text in pairs]
    # Two of the five pairs with different prompts share one bigram, out of two and three.
    assert measure_overlap(responses) == pytest.approx(2 / math.sqrt(6) / 5)


def test_a_collapse_is_reported_once_with_responses_to_different_prompts(tmp_path):
    alike = [f"a great and {write_prose(index, 1)} film, truly {write_prose(-index - 1, 2)}" for index in range(64)]
    (row,) = run_rounds(create_run(tmp_path, section=GRPO | {"reward": "my:reward"}), [*START, alike, alike])
    assert (row["step"], row["alarm"], row["cause"]) == (4, "variety", "collapse")
    assert row["fix"] == ["optim.learning_rate=0.0001"]
    assert len(row["evidence"]) == 3 and all(line.startswith("'a great and ") for line in row["evidence"])


def test_the_vocabulary_ignores_prompts_numbers_formats_and_repeats_within_a_prompt():
    rows = [("cats", "cats purr softly"), ("cats", "purr loudly"), ("dogs", "bark loudly"), ("owls", "hoot")]
    responses = [
        Response(prompt, f"{text} {index} final answer", 0.0, (), True, 0) for index, (prompt, text) in enumerate(rows)
    ]
    # The prompts have 4, 2 and 1 free words. Of the 14 pairs across prompts, only "loudly" matches.
    assert measure_vocabulary(responses) == 14


def test_a_narrower_vocabulary_is_reported_earlier_when_the_kl_is_high(tmp_path):
    def write(seed, num_words):
        rng, words = Random(seed), write_prose(0, num_words).split()
        return [" ".join(rng.sample(words, 12)) for _ in range(64)]

    rounds = [write(seed, num_words) for seed, num_words in enumerate((200, 200, 90, 50))]
    for kl, step in ((5.0, 4), (8.0, 3)):
        (row,) = run_rounds(create_run(tmp_path / str(kl)), rounds, [{"objective/kl": kl}] * 4, group_size=2)
        assert (row["step"], row["cause"]) == (step, "collapse")
    assert "words at a KL of 8 nats per response" in row["message"]
    # With only 16 prompts per round, one narrow round among normal ones is noise.
    rounds = [write(seed, num_words) for seed, num_words in enumerate((200,) * 5 + (60, 200))]
    assert not run_rounds(create_run(tmp_path / "noise"), rounds, [{"objective/kl": 5.0}] * 7)


@pytest.mark.slow
@pytest.mark.parametrize("write", [lambda index: write_prose(index, 5), lambda index: f"The answer is {index}."])
def test_one_short_and_correct_answer_per_prompt_raises_nothing(write, tmp_path):
    solved = [write(index // 4) for index in range(64)]
    before = {"policy/entropy": 0.8, "objective/scores": 1.5, "objective/scores_std": 0.5}
    after = {"policy/entropy": 0.01, "objective/scores": 2.0, "objective/scores_std": 0.0}
    directory = create_run(tmp_path, section=GRPO | {"reward": ["rule:length", "my:reward"]})
    assert run_rounds(directory, [*START, *[solved] * 3], [before] * 3 + [after] * 3) == []


def test_growing_responses_are_blamed_on_a_reward_model_only_if_it_prefers_length(tmp_path):
    mixed = write_round(0, lambda text: text[:20])
    rounds = [mixed, mixed, mixed, write_round(3, num_words=20)]
    (row,) = run_rounds(create_run(tmp_path / "biased"), rounds, score=len)
    assert (row["cause"], row["evidence"]) == (
        "length",
        ["the correlation of score and length in the first samples is +1.00"],
    )
    assert "{rule: length, name: length_penalty, arguments: {max: 60}, weight: 160.0}" in row["fix"][0]
    assert run_rounds(create_run(tmp_path / "fair"), rounds, score=lambda text: ord(text[0])) == []


def test_a_few_prompts_that_ask_for_long_responses_raise_nothing(tmp_path):
    short = write_round(0, lambda text: text[:20])
    with_essays = [write_prose(index, 100) for index in range(8)] + write_round(1, lambda text: text[:20])[8:]
    assert run_rounds(create_run(tmp_path), [short, with_essays], score=len) == []


def test_empty_responses_are_reported_for_any_reward(tmp_path):
    directory = create_run(tmp_path, section=GRPO | {"reward": "my:reward"})
    (row,) = run_rounds(directory, [*START, ["", "No."] * 32])
    assert (row["alarm"], row["cause"], row["fix"]) == ("length", "empty", ["grpo.min_new_tokens=6"])


def test_a_constant_reward_needs_more_than_one_small_round(tmp_path):
    metrics = [{"objective/scores": 0.0, "objective/scores_std": deviation} for deviation in (0, 0, 0, 0.1, 0, 0, 0, 0)]
    rows = run_rounds(create_run(tmp_path), [write_round(number) for number in range(8)], metrics)
    assert [(row["step"], row["alarm"]) for row in rows] == [(8, "reward_constant")]


def test_a_negative_kl_must_exceed_the_sampling_noise(tmp_path):
    rows = run_rounds(create_run(tmp_path), START, [{"objective/kl": kl} for kl in (0.0, -0.11, -0.2)])
    assert [(row["step"], row["alarm"]) for row in rows] == [(3, "kl_negative")]


@pytest.mark.parametrize(("num_words", "is_raised"), [(1, False), (12, True)])
def test_distinct_2_of_a_single_prompt_counts_only_if_the_first_responses_are_not_short(num_words, is_raised, tmp_path):
    rounds = [write_round(number, num_words=num_words) for number in range(8)]
    metrics = [{"rollout/distinct_2": 0.9 if number < 4 else 0.2} for number in range(8)]
    rows = run_rounds(create_run(tmp_path), rounds, metrics, prompt="the only prompt")
    assert any(row["alarm"] == "variety" for row in rows) == is_raised
