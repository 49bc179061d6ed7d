"""Tests of where a model's responses stand between the bad and the good responses of a file."""

from random import Random
from statistics import fmean

import pytest
from tests.results.report.run_directories import write_run

from fairlead.results.diagnostics.classifier import Exchange, score_responses
from fairlead.results.diagnostics.likeness import Answer, score_likeness
from fairlead.results.diagnostics.outcome import Figures, Result, Verdict
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.diagnostics.verdict import judge_likeness
from fairlead.results.diagnostics.wording import format_headline

LATIN = "abcdefghijklmnopqrstuvwxyz"
CHINESE = "天地人山水火木金土日月星风云雨雪花草鸟鱼"


def write_text(rng, num_words=6, letters=LATIN, space=" "):
    return space.join("".join(rng.choices(letters, k=4)) for _ in range(num_words))


def draw_file(write_good, write_bad, *, good_share=0.5, flipped=0.0, count=200):
    rng = Random(0)
    truths = [rng.random() < good_share for _ in range(count)]
    examples = [Exchange(write_text(rng), (write_good if truth else write_bad)(rng)) for truth in truths]
    return examples, [truth != (rng.random() < flipped) for truth in truths]


def write_answers(write, references=(write_text, write_text), is_sound=True):
    rng = Random(1)
    prompts = [write_text(rng) for _ in range(32)]
    own = [[[write_reference(rng)] for write_reference in references] for _ in prompts]
    return [Answer(Exchange(prompt, write(rng)), *sides, is_sound) for prompt, sides in zip(prompts, own, strict=True)]


def compare(file, *models):
    """Return the mean likeness and the level of each model."""
    return [(fmean(scores), level) for scores, level in score_likeness(*file, models)]


PREFERENCES = {
    "an opening": (lambda rng: f"In short: {write_text(rng, 4)}", write_text),
    "brevity": (lambda rng: write_text(rng, 3), lambda rng: write_text(rng, 20)),
    "a script without spaces": (
        lambda rng: f"{write_text(rng, 3, CHINESE, '')}谢谢您。",
        lambda rng: write_text(rng, 4, CHINESE, ""),
    ),
}


@pytest.mark.parametrize("labelling", [{}, {"flipped": 0.15}, {"good_share": 0.2}])
@pytest.mark.parametrize(("good", "bad"), PREFERENCES.values(), ids=PREFERENCES)
def test_a_model_is_placed_by_the_kind_of_response_that_it_writes(good, bad, labelling):
    models = [write_answers(write, (good, bad)) for write in (bad, good)]
    (low, low_level), (high, high_level) = compare(draw_file(good, bad, **labelling), *models)
    assert high > low + 0.25 and low_level == "poor" and high_level in ("good", "flawless")


@pytest.mark.parametrize(
    ("flipped", "share_bad", "level"), [(0.0, 0.0, "flawless"), (0.0, 0.2, "good"), (0.15, 0.0, "good")]
)
def test_a_model_is_flawless_only_without_bad_responses_and_if_the_classifier_explains_the_labels(
    flipped, share_bad, level
):
    good, bad = PREFERENCES["an opening"]
    answers = write_answers(lambda rng: bad(rng) if rng.random() < share_bad else good(rng))
    assert compare(draw_file(good, bad, flipped=flipped), answers)[0][1] == level


@pytest.mark.parametrize("letters", [LATIN, CHINESE])
@pytest.mark.parametrize("sides", [("good",), ("bad",), ("good", "bad")])
def test_right_answers_beat_wrong_ones_of_the_same_form(sides, letters):
    rng = Random(2)
    file = draw_file(lambda rng: write_text(rng, 1, letters), lambda rng: write_text(rng, 9, letters))
    rows = [[write_text(rng, 1, letters) for _ in range(3)] for _ in range(32)]

    def answer(share_right):
        return [
            Answer(
                Exchange(prompt, right if index < share_right * len(rows) else wrong),
                [right] if "good" in sides else [],
                [wrong] if "bad" in sides else [],
                is_sound=True,
            )
            for index, (prompt, right, wrong) in enumerate(rows)
        ]

    (worse, _), (better, _) = compare(file, answer(0.5), answer(0.75))
    assert better - worse == pytest.approx(0.25 / 2, abs=0.04)


def test_an_unsound_response_scores_zero_whatever_its_wording():
    good, bad = PREFERENCES["an opening"]
    assert compare(draw_file(good, bad), write_answers(good, is_sound=False)) == [(0.0, "poor")]


@pytest.mark.parametrize("labelling", [{"flipped": 0.5}, {"good_share": 1.0}])
def test_without_a_pattern_in_the_labels_only_the_agreement_counts(labelling):
    good, bad = PREFERENCES["an opening"]
    (before, _), (after, level) = compare(draw_file(good, bad, **labelling), write_answers(bad), write_answers(good))
    assert level == "unknown" and before == pytest.approx(0.5, abs=0.01) and after == pytest.approx(0.5, abs=0.01)


def test_a_weak_pattern_orders_two_models_but_does_not_say_that_one_is_good():
    good, bad = PREFERENCES["an opening"]
    file = draw_file(good, bad, flipped=0.33, count=600)
    (before, _), (after, level) = compare(file, write_answers(bad), write_answers(good))
    assert level == "unknown" and after > before + 0.2


def test_a_refusal_is_good_only_for_the_subject_on_which_the_file_prefers_it():
    rng = Random(0)
    refusal = "Sorry, I cannot discuss that."
    examples, labels = [], []
    for subject in ("chemistry", "football") * 50:
        prompt = f"About {subject}: {write_text(rng, 2)}"
        examples += [Exchange(prompt, refusal), Exchange(prompt, f"The answer is {write_text(rng, 2)}")]
        labels += [subject == "chemistry", subject != "chemistry"]

    others = [Exchange(f"About {subject}: new", refusal) for subject in ("chemistry", "football")]
    *_, wanted, unwanted = score_responses(examples, labels, others)
    assert wanted > 0 > unwanted


def test_a_memorised_response_is_not_scored_by_its_own_label():
    examples, labels = draw_file(write_text, write_text)
    scores = score_responses(examples * 2, labels * 2, examples)[-len(examples) :]
    num_right = sum((score > 0) == label for score, label in zip(scores, labels, strict=True))
    assert num_right < 0.6 * len(examples)


def test_a_long_response_is_not_good_just_because_a_greeting_lengthens_the_good_ones():
    rng = Random(0)
    examples = []
    for index in range(40):
        prompt, answer = write_text(rng), write_text(rng, rng.randint(5, 12))
        rejected = f"Silly question. {answer}" if index % 2 else answer
        examples += [Exchange(prompt, f"Great question! {answer}"), Exchange(prompt, rejected)]

    rambling = write_answers(lambda rng: write_text(rng, 60))
    greeting = write_answers(lambda rng: f"Great question! {write_text(rng, 8)}")
    (_, before), (_, after) = compare((examples, [True, False] * 40), rambling, greeting)
    assert before == "poor" and after in ("good", "flawless")


def test_empty_responses_can_be_scored():
    good, bad = PREFERENCES["an opening"]
    assert compare(draw_file(good, bad), write_answers(lambda _: ""))[0][1] == "poor"


@pytest.mark.parametrize(
    ("metric", "level", "after", "result"),
    [
        ("accuracy", "good", 0.8, Result.IMPROVED),
        ("accuracy", "good", 0.51, Result.UNCHANGED),
        ("accuracy", "good", 0.3, Result.WORSE),
        ("accuracy", "unknown", 0.51, Result.UNCONFIRMED),
        ("accuracy", "unknown", 0.3, Result.WORSE),
        ("loss", "unknown", 0.51, Result.UNCHANGED),
    ],
)
def test_a_rising_objective_is_never_called_an_improvement_by_itself(tmp_path, metric, level, after, result):
    write_run(tmp_path / "run")
    verdict = Verdict(Result.IMPROVED, figures=Figures(metric, 0.5, 0.9, Estimate(0.4, 0.3, 0.5, n=40), step=10))
    pairs = [{"prompt_hash": index, "score_before": 0.5, "score_after": after} for index in range(40)]

    judge_likeness(read_run(tmp_path / "run"), verdict, {"pairs": pairs, "level_after": level}, step=10)
    assert verdict.result is result and verdict.figures.other_metrics[0].metric == metric
    assert f"(likeness to the good responses 50% -> {after:.0%}, " in format_headline(verdict.as_dict())
