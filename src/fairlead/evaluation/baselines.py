"""Baselines that a reward model should beat: response length, and logistic regression on TF-IDF features."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fairlead.data.rendering.templates import render_turns
from fairlead.results.diagnostics.statistics import correctness
from fairlead.types import Preference

FEATURES: dict[str, tuple[tuple[int, int], float]] = {"unigrams": ((1, 1), 1.0), "bigrams": ((1, 2), 0.3)}
"""The n-gram range and the inverse L2 strength C of each feature set. The bigram set includes unigrams."""
TOKEN = r"(?u)\w+|[^\w\s]"
"""Matches a word or a punctuation mark, so that every non-blank response has a token."""


def length_margins(pairs: Sequence[Preference]) -> list[float]:
    """Return the length of the chosen response minus that of the rejected one, in characters."""
    return [float(len(render_turns(pair.chosen)) - len(render_turns(pair.rejected))) for pair in pairs]


def length_only(train: Sequence[Preference], heldout: Sequence[Preference]) -> tuple[str, list[float]]:
    """Return "longer" or "shorter", whichever was chosen more often in ``train``, and that rule's held-out margins."""
    margins = length_margins(heldout)
    if correctness(length_margins(train)).mean() >= 0.5:
        return "longer", margins
    return "shorter", [-margin for margin in margins]


def tf_idf(
    train: Sequence[Preference], heldout: Sequence[Preference], validation: Sequence[bool]
) -> tuple[str, list[float]]:
    """Fit a logistic regression to the difference between the TF-IDF vectors of the two responses.

    The feature set is chosen from ``FEATURES`` on the training pairs marked by ``validation``, and the model is then
    refitted on all of ``train``. Returns the name of the feature set and the held-out margins as log-odds.
    """
    fit_pairs = [pair for pair, marked in zip(train, validation, strict=True) if not marked]
    validation_pairs = [pair for pair, marked in zip(train, validation, strict=True) if marked]

    def validate(features: str) -> float:
        return (
            float(correctness(_fit_and_score(fit_pairs, validation_pairs, features)).mean())
            if fit_pairs and validation_pairs
            else 0.0
        )

    best = max(FEATURES, key=validate)
    return best, _fit_and_score(train, heldout, best)


def _fit_and_score(train: Sequence[Preference], heldout: Sequence[Preference], features: str) -> list[float]:
    from scipy.sparse import vstack
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.linear_model import LogisticRegression

    ngrams, strength = FEATURES[features]
    vectorizer = TfidfVectorizer(ngram_range=ngrams, token_pattern=TOKEN)
    vectorizer.fit([render_turns(each) for pair in train for each in (pair.chosen, pair.rejected)])

    def compute_differences(pairs: Sequence[Preference]) -> Any:
        chosen = [render_turns(pair.chosen) for pair in pairs]
        rejected = [render_turns(pair.rejected) for pair in pairs]
        return vectorizer.transform(chosen) - vectorizer.transform(rejected)

    # scikit-learn needs two classes, so each pair is added in both orders at half the weight. This does not change the
    # fit, because (x, 1) and (-x, -1) have the same loss.
    inputs = compute_differences(train)
    weights = np.full(2 * len(train), strength / 2)  # A larger weight on the data is a weaker penalty.
    model = LogisticRegression(fit_intercept=False, max_iter=1000)
    model.fit(vstack([inputs, -inputs]), np.repeat([1, -1], len(train)), sample_weight=weights)
    return model.decision_function(compute_differences(heldout)).tolist()
