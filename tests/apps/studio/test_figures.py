"""Agreement and win rates: their values, and that no order and no name changes them."""

import json
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fairlead.apps.studio.agreement import Unit, estimate_alpha, measure_quality
from fairlead.apps.studio.wins import measure_wins
from fairlead.data.sources.labels import Action, Kind, replay

AGES = {"old": 0, "new": 1}


def build_task(rows):
    """Each row is a prompt, the text of each model, and each person's choice: a model, "tie", "bad" or "skip"."""
    comparisons, actions = {}, []
    for item, (prompt, texts, choices) in enumerate(rows, 1):
        comparisons[item] = prompt, [{"text": text, "model": model} for model, text in texts.items()]
        for person, choice in choices.items():
            stored = str(list(texts).index(choice)) if choice in texts else choice
            actions.append(Action(len(actions) + 1, item, person, Kind.LABEL, stored, "[]", None, None, 2.0, 0.0))
    return replay(actions), comparisons


def build_rows(*choices):
    return [(f"q{number}", {"new": "Yes, gladly.", "old": "No."}, each) for number, each in enumerate(choices)]


def measure_standing(choices, num_identical=0):
    rows = build_rows(*({"me": choice} if choice else {} for choice in choices))
    identical = [(f"same {number}", ["old", "new"]) for number in range(num_identical)]
    (standing,) = measure_wins(*build_task(rows), identical, AGES.get)
    return standing


@pytest.mark.parametrize(("num_agreed", "alpha"), [(19, 1 - 39 * 2 / 800), (20, 1.0), (10, 1 - 39 * 20 / 800)])
def test_agreement_on_a_file_whose_better_response_is_always_first(num_agreed, alpha):
    """Of 40 labels, 20 fall on each position by chance. So 40 * 40 - 2 * 20 * 20 ordered pairs would disagree."""
    rows = build_rows(*({"ann": "new", "bob": "new" if number < num_agreed else "old"} for number in range(20)))
    estimate = measure_quality(*build_task(rows))["alpha"]
    assert (estimate["mean"], estimate["n"]) == (pytest.approx(alpha), 20)


def test_labellers_who_guess_agree_by_chance():
    rng = random.Random(0)
    rows = build_rows(*({name: rng.choice(["old", "new", "tie"]) for name in "abc"} for _ in range(400)))
    estimate = measure_quality(*build_task(rows))["alpha"]
    assert -0.1 < estimate["low"] < 0 < estimate["high"] < 0.1


def test_alpha_matches_krippendorffs_example():
    """Krippendorff (2011, section C) reports 0.743 for four observers and nominal data with missing values."""
    ratings = ["111", "2232", "3333", "3333", "2222", "1234", "4444", "1121", "2222", "555", "11", "3"]
    assert estimate_alpha([Unit((), tuple(unit)) for unit in ratings])["mean"] == pytest.approx(0.743, abs=5e-4)
    assert estimate_alpha([Unit((0, 0), ("tie", "tie"))] * 2) == {"mean": None, "low": None, "high": None, "n": 2}


@pytest.mark.parametrize(
    ("wins", "losses", "result", "further"),
    [
        (0, 0, "too few votes", 7),
        (6, 0, "too few votes", 1),
        (7, 0, "better", 0),
        (0, 7, "worse", 0),
        (9, 1, "not settled", 1),
    ],
)
def test_the_sequential_test_decides_and_there_is_no_rate_before_it_has(wins, losses, result, further):
    """The evidence is 18.1 after 6 wins and 31.9 after 7. With one loss, it is 18.5 after 9 wins and 30.9 after 10."""
    standing = measure_standing(["new"] * wins + ["old"] * losses + [None] * 20, num_identical=50)
    assert (standing["result"], standing["further_votes"]) == (result, further)
    assert (standing["rate"] is None) == (further > 0)


def test_identical_pairs_count_at_the_rate_at_which_the_others_are_drawn():
    assert measure_standing([None] * 40, num_identical=60)["identical"] == 0
    quarter = measure_standing(["new"] * 10 + [None] * 30, num_identical=60)
    whole = measure_standing(["new"] * 40, num_identical=60)
    assert (quarter["identical"], whole["identical"]) == (15, 60)
    assert quarter["rate"] == whole["rate"] == pytest.approx(0.7)


def test_many_votes_on_one_prompt_are_one_piece_of_evidence():
    rows = build_rows({f"person {number}": "new" for number in range(20)})
    (standing,) = measure_wins(*build_task(rows), [], AGES.get)
    assert (standing["wins"], standing["result"]) == (1, "too few votes")


PEOPLE = ("ann", "bob", "cyd")


@st.composite
def draw_row(draw):
    models = draw(st.lists(st.sampled_from(["old", "new", "twin"]), min_size=2, unique=True))
    texts = {model: model[0] * draw(st.integers(1, 2)) for model in models}
    choices = st.dictionaries(st.sampled_from(PEOPLE), st.sampled_from([*models, "tie", "bad", "skip"]))
    return f"q{draw(st.integers(0, 12))}", texts, draw(choices)


@settings(max_examples=25)
@given(st.lists(draw_row(), max_size=25), st.randoms(use_true_random=False))
def test_swapping_columns_renaming_labellers_and_reordering_rows_change_no_figure(rows, rng):
    def shuffle(items):
        return rng.sample(list(items), len(items))

    def measure(rows, names):
        task = build_task(rows)
        quality = measure_quality(*task)
        people = [quality["people"].get(names[person]) for person in PEOPLE]
        wins = measure_wins(*task, [("same", shuffle(["old", "new"]))], lambda model: AGES.get(model, 0))
        return json.dumps([quality["alpha"], people, wins])

    names = dict(zip(PEOPLE, shuffle(["x", "y", "z"]), strict=True))
    changed = [
        (prompt, dict(shuffle(texts.items())), {names[person]: choice for person, choice in shuffle(choices.items())})
        for prompt, texts, choices in shuffle(rows)
    ]
    assert measure(changed, names) == measure(rows, {person: person for person in PEOPLE})
