"""Tests of where a model's responses stand between the bad and the good responses of a file."""

from random import Random

import pytest

from fairlead.results.diagnostics.classifier import Exchange, score_responses
from fairlead.results.diagnostics.standing import measure_standing

LATIN = "abcdefghijklmnopqrstuvwxyz"
CHINESE = "天地人山水火木金土日月星风云雨雪花草鸟鱼"


def write_text(rng, num_words=6, letters=LATIN, space=" "):
    return space.join("".join(rng.choices(letters, k=4)) for _ in range(num_words))


def draw_file(write_good, write_bad, *, good_share=0.5, flipped=0.0, count=200):
    rng = Random(0)
    truths = [rng.random() < good_share for _ in range(count)]
    examples = [Exchange(write_text(rng), (write_good if truth else write_bad)(rng)) for truth in truths]
    return examples, [truth != (rng.random() < flipped) for truth in truths]


def build_check(write_before, write_after):
    rng = Random(1)
    prompts = [write_text(rng) for _ in range(32)]
    sides = {"start": write_before, "model": write_after}
    return {
        side: {"greedy": [{"prompt": each, "answer": write(rng)} for each in prompts]} for side, write in sides.items()
    }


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
    file = draw_file(good, bad, **labelling)

    learned = measure_standing(*file, build_check(bad, good))
    assert (learned.direction, learned.is_start_good, learned.is_model_good) == (1, False, True)

    unlearned = measure_standing(*file, build_check(good, bad))
    assert (unlearned.direction, unlearned.is_start_good, unlearned.is_model_good) == (-1, True, False)


@pytest.mark.parametrize(
    ("flipped", "share_bad", "is_flawless"), [(0.0, 0.0, True), (0.0, 0.2, False), (0.15, 0.0, False)]
)
def test_a_model_is_flawless_only_without_bad_responses_and_if_the_classifier_explains_the_labels(
    flipped, share_bad, is_flawless
):
    good, bad = PREFERENCES["an opening"]
    check = build_check(bad, lambda rng: bad(rng) if rng.random() < share_bad else good(rng))
    assert measure_standing(*draw_file(good, bad, flipped=flipped), check).is_flawless is is_flawless


def test_a_change_does_not_count_if_the_responses_to_similar_prompts_say_the_opposite():
    good, bad = PREFERENCES["brevity"]
    check = build_check(good, bad)

    standing = measure_standing(*draw_file(good, bad), check | {"preferred": check["model"]["greedy"]})

    assert standing.change.is_below(0) and standing.direction == 0


@pytest.mark.parametrize("labelling", [{"flipped": 0.5}, {"flipped": 0.35}, {"good_share": 1.0}])
def test_labels_without_a_clear_pattern_give_no_standing(labelling):
    good, bad = PREFERENCES["an opening"]
    assert measure_standing(*draw_file(good, bad, **labelling), build_check(bad, good)) is None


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

    check = build_check(lambda rng: write_text(rng, 60), lambda rng: f"Great question! {write_text(rng, 8)}")
    standing = measure_standing(examples, [True, False] * 40, check)
    assert (standing.direction, standing.is_start_good, standing.is_model_good) == (1, False, True)


def test_empty_responses_can_be_scored():
    good, bad = PREFERENCES["an opening"]
    assert not measure_standing(*draw_file(good, bad), build_check(bad, lambda _: "")).is_model_good
