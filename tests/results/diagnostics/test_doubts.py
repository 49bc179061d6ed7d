"""Reasons to doubt a reward model: accuracy at chance, a preference for length, and prompts on another subject."""

import random
from dataclasses import asdict
from pathlib import Path

import pytest

from fairlead.results.diagnostics.doubts import compare_with_length, doubt_subject, list_doubts
from fairlead.results.diagnostics.learning import Prediction, assess_learning
from fairlead.results.tracking import RunDirectory


def build_rows(margins, lengths):
    row = {"kind": "reward_margin", "prompts": list(range(len(margins))), "length_differences": lengths}
    return row | {"step": 0, "values": [0.0] * len(margins)}, row | {"step": 9, "values": margins}


@pytest.mark.parametrize(
    ("margins", "lengths", "expected"),
    [
        ([1] * 80 + [-1] * 20, [3, -3] * 50, None),
        ([1] * 54 + [-1] * 46, [3, -3] * 50, ("not measurably above chance: its accuracy is 0.54 on 100", True)),
        ([1] * 80 + [-1] * 20, [3] * 78 + [-3] * 22, ('"longer wins" ranks 78%', False)),
        ([1] * 100, [-3] * 100, ('"shorter wins" ranks 100%', False)),
        ([1] * 95 + [-1] * 5, [3] * 70 + [-3] * 30, None),
    ],
)
def test_a_reward_model_is_doubted_if_chance_or_length_does_as_well(tmp_path, margins, lengths, expected):
    directory = RunDirectory(tmp_path)
    directory.append("heldout.jsonl", build_rows(margins, lengths))
    directory.write_json("summary.json", {"verdict": {"step": 9}})
    doubts = list_doubts(tmp_path)
    assert [(expected[0] in doubt.text, doubt.is_decisive) for doubt in doubts] == (
        [(True, expected[1])] if expected else []
    )


@pytest.mark.parametrize(
    ("heldout_accuracy", "training_accuracy", "is_doubted"), [(80, 82, False), (80, 78, True), (76, 82, True)]
)
def test_a_lead_over_length_in_the_first_epoch_counts_if_the_saved_model_is_ahead_too(
    tmp_path, heldout_accuracy, training_accuracy, is_doubted
):
    def build_signs(percent):
        return [1] * percent + [-1] * (100 - percent)

    rows = enumerate(zip(build_signs(training_accuracy) * 20, build_signs(78) * 20, strict=True))
    learning = assess_learning([[Prediction(n, n, value, None, length) for n, (value, length) in rows]])
    directory = RunDirectory(tmp_path)
    directory.append("heldout.jsonl", build_rows(build_signs(heldout_accuracy), build_signs(78)))
    directory.write_json("summary.json", {"verdict": {"step": 9, "learning": asdict(learning)}})
    assert bool(list_doubts(tmp_path)) == is_doubted


def test_a_folder_without_an_evaluation_raises_no_doubt(tmp_path):
    assert list_doubts(tmp_path) == []


def test_equal_lengths_count_as_half_right():
    baseline = compare_with_length(*build_rows([1] * 8, [2] * 4 + [0] * 4))
    assert (baseline.rule, baseline.accuracy.mean, baseline.difference.mean) == ("longer wins", 0.75, 0.25)


@pytest.mark.parametrize(
    ("subject", "prefix", "count", "is_doubted"),
    [(100, [], 64, False), (500, [], 64, True), (100, [900, 901, 902], 64, False), (500, [], 10, False)],
    ids=["same subject", "other subject", "same subject in a template", "too few prompts"],
)
def test_prompts_on_another_subject_are_recognised(subject, prefix, count, is_doubted):
    rng = random.Random(0)

    def write_prompt(first_word):
        return [*rng.sample(range(20), 4), *rng.sample(range(first_word, first_word + 100), 6)]

    trained, used = [write_prompt(100) for _ in range(128)], [prefix + write_prompt(subject) for _ in range(count)]
    assert [doubt.is_decisive for doubt in doubt_subject(Path("reward"), trained, used)] == [True] * is_doubted
