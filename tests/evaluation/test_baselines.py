"""Tests of the length-only and TF-IDF baselines for reward models."""

import math

import pytest

from fairlead.evaluation.baselines import length_margins, length_only, tf_idf
from fairlead.types import Preference


def make_pair(chosen: str, rejected: str) -> Preference:
    return Preference("p", chosen, rejected)


def test_length_margins_are_in_characters():
    assert length_margins([make_pair("abc", "a"), make_pair("a", "a b")]) == [2.0, -2.0]


def test_the_length_baseline_takes_its_direction_from_the_training_pairs():
    short, long = make_pair("a", "abc"), make_pair("abcd", "a")
    assert length_only([short, short, long], [short, long]) == ("shorter", [2.0, -3.0])
    assert length_only([short, long, long], [short, long]) == ("longer", [-2.0, 3.0])


def test_tf_idf_learns_a_discriminative_word():
    train = [make_pair(f"good {w}", f"bad {w}") for w in ("tea", "milk", "rice", "salt")]
    features, margins = tf_idf(
        train, [make_pair("good soup", "bad soup"), make_pair("bad fish", "good fish")], [False] * 4
    )
    assert features == "unigrams"
    assert margins[0] > 0
    assert margins[1] == pytest.approx(-margins[0])


def test_tf_idf_uses_bigrams_when_only_the_word_order_differs():
    # Both responses have the same words, so unigrams cannot separate them.
    train = [make_pair("salt then tea", "tea then salt"), make_pair("salt then milk", "milk then salt")] * 4
    features, margins = tf_idf(train, [make_pair("salt then rice", "rice then salt")], [False, True] * 4)
    assert features == "bigrams"
    assert margins[0] > 0


def test_the_weight_of_a_single_word_solves_the_logistic_equation():
    # For the single pair "x" against "y", the feature difference is d = (1, -1) and w = (a, -a). The loss |w|^2 / 2 + C
    # log(1 + e^-w.d) is minimal where a = C sigmoid(-2a), with C = 1. Bisection finds a, and the margin is 2a.
    low, high = 0.0, 1.0
    for _ in range(60):
        a = (low + high) / 2
        low, high = (a, high) if a < 1 / (1 + math.exp(2 * a)) else (low, a)
    _, margins = tf_idf([make_pair("x", "y")], [make_pair("x", "y")], [False])
    assert margins[0] == pytest.approx(2 * low, abs=1e-3)


def test_responses_with_only_punctuation_are_tokenised():
    _, margins = tf_idf([make_pair("!!", "??")], [make_pair("!", "?")], [False])
    assert margins[0] > 0
