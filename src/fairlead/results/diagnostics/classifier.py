"""Tells good responses from bad ones by their wording and length, as a file of feedback labels them.

It is kernel ridge regression on TF-IDF vectors. That takes seconds, needs no model, and knows no language's words. It
sees a form, a tone or a subject, but not whether a statement is true.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

NUM_FOLDS = 10
SHINGLE_BYTES = (4, 7)
"""In UTF-8, these are a part of a word and one or two words in most scripts, whether or not they have spaces."""
EDGE_BYTES = 500
"""Only this much of each end of a long text is read."""
RIDGE = 1.0
SHAPE_WEIGHT = 0.25
"""Two responses often have the same length, but their wording rarely has a higher cosine than this."""
MIDPOINT = 0.5
MIN_SHARE_IN_ORDER = 0.75
"""The classifier must order this share of all pairs of a good and a bad example, which is halfway from chance to all.

A weaker one has found only a small part of the preference, and a model can match that part without being good.
"""

Array = NDArray[np.float64]
Shingles = NDArray[np.uint64]


class Exchange(NamedTuple):
    prompt: str
    response: str


def place_responses(examples: Sequence[Exchange], labels: Sequence[bool]) -> Array | None:
    """Return the scores on a scale on which the mean is 0 for the bad examples, and 1 for the good ones.

    Returns None if wording and length do not tell the good examples from the bad ones.
    """
    is_good = np.array(labels)
    if is_good.all() or not is_good.any():
        return None
    scores = score_responses(examples, labels, ())
    if np.greater.outer(scores[is_good], scores[~is_good]).mean() < MIN_SHARE_IN_ORDER:
        return None
    return scale_scores(scores, is_good)


def scale_scores(scores: Array, is_good: NDArray[np.bool_]) -> Array:
    """Scale scores that begin with those of the examples, so that the bad ones have a mean of 0, and the good of 1."""
    of_examples = scores[: len(is_good)]
    good_mean = of_examples[is_good].mean()
    bad_mean = of_examples[~is_good].mean()
    return (scores - bad_mean) / (good_mean - bad_mean)


def score_responses(examples: Sequence[Exchange], labels: Sequence[bool], others: Sequence[Exchange]) -> Array:
    """Return a score for each of the examples, and then for each of the others. A good response scores above 0.

    No score comes from a classifier that has seen an example with the same prompt.
    """
    exchanges = [*examples, *others]
    kernel = _build_kernel(exchanges, len(examples))
    folds = np.array([zlib.crc32(each.prompt.encode(errors="replace")) % NUM_FOLDS for each in exchanges])

    # Good and bad responses count equally, however many there are of each.
    is_good = np.array(labels)
    targets = np.where(is_good, 1.0, -1.0)
    weights = 0.5 / np.where(is_good, is_good.mean(), 1 - is_good.mean())

    scores = np.zeros(len(exchanges))
    for fold in range(NUM_FOLDS):
        seen = np.flatnonzero(folds[: len(examples)] != fold)
        scored = np.flatnonzero(folds == fold)
        coefficients = np.linalg.solve(kernel[np.ix_(seen, seen)] + np.diag(RIDGE / weights[seen]), targets[seen])
        scores[scored] = kernel[np.ix_(scored, seen)] @ coefficients
    return scores


def _build_kernel(exchanges: Sequence[Exchange], num_examples: int) -> Array:
    """Return the similarity of every exchange to each of the first ``num_examples``."""
    prompts = [list_shingles(each.prompt) for each in exchanges]
    responses = [list_shingles(each.response) for each in exchanges]

    # The product lets a response be good for one subject and bad for another, as a refusal may be.
    wording = measure_cosines(responses, num_examples)
    subject = measure_cosines(prompts, num_examples)

    log_lengths = np.log1p([len(each.response) for each in exchanges])
    overlaps = np.array([_count_shared(own, prompt) / len(own) for own, prompt in zip(responses, prompts, strict=True)])
    shape = _measure_closeness(log_lengths, num_examples) * _measure_closeness(overlaps, num_examples)

    return 1 + wording * (1 + subject) + SHAPE_WEIGHT * shape


def _measure_closeness(values: Array, num_examples: int) -> Array:
    """This is a Gaussian kernel, so that a value far from those of all examples says nothing.

    The good responses may be a little longer only because they have a greeting. A very long one is not good for that.
    """
    examples = values[:num_examples]
    distances = np.subtract.outer(values, examples) / (examples.std() or 1.0)
    return np.exp(-(distances**2) / 2)


def measure_cosines(texts: Sequence[Shingles], num_examples: int) -> Array:
    from scipy.sparse import csr_array

    _, columns = np.unique(np.concatenate(texts), return_inverse=True)
    offsets = np.cumsum([0, *map(len, texts)])
    presence = csr_array((np.ones(offsets[-1]), columns, offsets))

    # A shingle of a single example cannot carry over to a new response, and would only dilute the others.
    num_containing = presence[:num_examples].sum(axis=0)
    rarity = 1 + np.log((1 + num_examples) / (1 + num_containing))
    vectors = csr_array(presence * np.where(num_containing > 1, rarity, 0.0))
    vectors.eliminate_zeros()

    norms = np.sqrt((vectors**2).sum(axis=1)).clip(min=1.0)
    products = (vectors @ vectors[:num_examples].T).toarray()
    return products / np.outer(norms, norms[:num_examples])


def measure_overlap(text: str, other: str) -> float:
    """This is Dice's coefficient. A cosine would fall when a model rightly learns to be brief."""
    first = list_shingles(text)
    second = list_shingles(other)
    return 2 * _count_shared(first, second) / (len(first) + len(second))


def _count_shared(first: Shingles, second: Shingles) -> int:
    return len(np.intersect1d(first, second, assume_unique=True))


def list_shingles(text: str) -> Shingles:
    """Return the distinct byte sequences of a text, each packed into an integer."""
    encoded = f"\n{' '.join(text.casefold().split())}\n".encode(errors="replace")
    if len(encoded) > 2 * EDGE_BYTES:
        encoded = encoded[:EDGE_BYTES] + encoded[-EDGE_BYTES:]

    # Each window has the eight bytes from one position on, and a mask keeps the first few of them.
    windows = np.ndarray(len(encoded), "<u8", encoded + bytes(8), strides=(1,))
    return np.unique([windows & np.uint64(256**size - 1) for size in SHINGLE_BYTES])
