"""Tests for keyed random numbers, token sampling, and top-k and top-p truncation."""

import math
import os
import subprocess
import sys

import pytest
import torch
from tests.operations import Operations
from torch import Tensor

from fairlead.ops.sampling import (
    keep_top_p,
    kept_tokens,
    keyed_uniform,
    permutation,
    sample_tokens,
    stream_key,
    token_uniforms,
)
from fairlead.rollout.sampling.draws import Choice, restrict_logits
from fairlead.types import Sampling

MASK = (1 << 64) - 1


def chi_square_p_value(counts: Tensor, expected: Tensor) -> float:
    """Return the p-value of Pearson's chi-square test. Cells with an expected count below five are pooled."""
    counts, expected = counts.double().flatten(), expected.double().flatten()
    small = expected < 5
    if small.any():
        counts = torch.cat([counts[~small], counts[small].sum()[None]])
        expected = torch.cat([expected[~small], expected[small].sum()[None]])
    statistic = ((counts - expected) ** 2 / expected).sum()
    return torch.special.gammaincc(torch.tensor((len(counts) - 1) / 2).double(), statistic / 2).item()


def uniformity_p_value(uniforms: Tensor, bins: int = 100) -> float:
    return chi_square_p_value(torch.histc(uniforms, bins, 0, 1), torch.full((bins,), len(uniforms) / bins))


def joint_p_value(first: Tensor, second: Tensor) -> float:
    """Return the p-value of a test that the pairs are uniform over 10 x 10 cells."""
    cells = (first * 10).long() * 10 + (second * 10).long()
    return chi_square_p_value(cells.bincount(minlength=100), torch.full((100,), len(first) / 100))


# --- keys and uniforms ---------------------------------------------------------------------------------------------

GOLDEN = [
    # printf 'int:0\x1fstr:order\x1fint:3' | sha256sum | cut -c1-16
    ((0, "order", 3), "b4fbde37c3f66625"),
    (("0",), "479b4cc4518dd33f"),
    ((0,), "669b4c24c93570eb"),
    ((-7, "é"), "d1e40a4a2560c36e"),
]


@pytest.mark.parametrize(("parts", "digest"), GOLDEN)
def test_a_stream_key_is_63_bits_of_the_hash_of_its_typed_parts(parts: tuple[int | str, ...], digest: str) -> None:
    assert stream_key(*parts) == int.from_bytes(bytes.fromhex(digest), "little") >> 1


@pytest.mark.slow
def test_stream_keys_do_not_depend_on_the_process_or_its_hash_seed() -> None:
    code = "from fairlead.ops.sampling import stream_key; print(stream_key(0, 'order', 3), hash('order'))"
    environment = os.environ | {"PYTHONHASHSEED": "12345", "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", code]
    key, string_hash = subprocess.run(
        command, env=environment, capture_output=True, text=True, check=True
    ).stdout.split()
    assert int(string_hash) != hash("order")
    assert int(key) == int.from_bytes(bytes.fromhex(GOLDEN[0][1]), "little") >> 1


def split_mix(x: int) -> int:
    """Return one output of SplitMix64 from the state ``x``, using Python's unbounded integers."""
    x = (x + 0x9E3779B97F4A7C15) & MASK
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & MASK
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & MASK
    return x ^ (x >> 31)


def test_uniforms_match_split_mix_in_exact_arithmetic() -> None:
    assert split_mix(0) == 0xE220A8397B1DCDAF  # the published first output of seed 0
    keys = [0, 1, stream_key(1, "x"), (1 << 63) - 1]
    items, tokens = torch.tensor([0, 1, 5, 1 << 40]), torch.tensor([0, 3, 4095, 7])
    for key in keys:
        for draw in (0, 1):
            expected = [
                (split_mix((split_mix((split_mix((i + key) & MASK) + t) & MASK) + draw) & MASK) >> 11) / 2**53
                for i, t in zip(items.tolist(), tokens.tolist(), strict=True)
            ]
            uniforms = keyed_uniform(key, items, tokens, draw)
            assert uniforms.dtype == torch.float64
            assert uniforms.tolist() == expected


def test_values_are_uniform_along_every_part_of_the_key() -> None:
    count = 20_000
    index, zero = torch.arange(count), torch.zeros(count, dtype=torch.long)
    key = stream_key(0, "uniform")
    along = {
        "items": keyed_uniform(key, index, zero, 0),
        "tokens": keyed_uniform(key, zero, index, 0),
        "draws": torch.cat([keyed_uniform(key, zero[:1], zero[:1], draw) for draw in range(2000)]),
        "keys": torch.cat([keyed_uniform(stream_key(0, k), zero[:1], zero[:1], 0) for k in range(2000)]),
    }
    for name, uniforms in along.items():
        assert 0 <= uniforms.min().item() <= uniforms.max().item() < 1, name
        assert uniformity_p_value(uniforms) > 1e-3, name


def test_neighbours_along_every_part_of_the_key_are_independent() -> None:
    count = 20_000
    items = torch.arange(count)
    tokens = items % 64
    key = stream_key(0, "uniform")
    base = keyed_uniform(key, items, tokens, 0)
    neighbours = {
        "key": keyed_uniform(stream_key(1, "uniform"), items, tokens, 0),
        "adjacent key": keyed_uniform(key + 1, items, tokens, 0)[1:],
        "item": keyed_uniform(key, items + 1, tokens, 0),
        "token": keyed_uniform(key, items, tokens + 1, 0),
        "swapped": keyed_uniform(key, tokens, items, 0),
        "draw": keyed_uniform(key, items, tokens, 1),
    }
    for name, other in neighbours.items():
        assert joint_p_value(base[: len(other)], other) > 1e-3, name
        assert not torch.isin(other, base).all(), name


@pytest.mark.parametrize("length", [0, 1, 2, 7, 1000])
def test_a_permutation_contains_every_index_once(length: int) -> None:
    assert sorted(permutation(stream_key(0, length), length)) == list(range(length))


def test_permutations_are_determined_by_their_key() -> None:
    orders = {tuple(permutation(stream_key(0, "order", epoch), 50)) for epoch in range(20)}
    assert len(orders) == 20
    assert permutation(stream_key(0, "order", 3), 50) == permutation(stream_key(0, "order", 3), 50)


def test_all_orders_of_a_permutation_are_equally_likely() -> None:
    orders = [tuple(permutation(stream_key("orders", k), 3)) for k in range(1200)]
    counts = torch.tensor([orders.count(order) for order in sorted(set(orders))])
    assert len(counts) == 6
    assert chi_square_p_value(counts, torch.full((6,), 200.0)) > 1e-3


# --- sampling --------------------------------------------------------------------------------------------------------


def sample_rows(logits: Tensor, rows: int, *, key: int = 0) -> tuple[Tensor, Tensor]:
    items = torch.arange(rows)
    return sample_tokens(logits.expand(rows, -1), token_uniforms(stream_key(key, "draws"), items // 16, items % 16))


@pytest.mark.sample("5", "65")
@pytest.mark.parametrize("vocabulary", [5, 64, 65, 1000])
def test_tokens_are_sampled_in_proportion_to_their_probability(vocabulary: int) -> None:
    rows = 20_000
    logits = 2 * torch.randn(vocabulary, generator=torch.Generator().manual_seed(vocabulary), dtype=torch.float64)
    tokens, logprobs = sample_rows(logits.float(), rows)
    assert logprobs.dtype == torch.float32
    counts, expected = tokens.bincount(minlength=vocabulary), rows * logits.softmax(0)
    assert chi_square_p_value(counts, expected) > 1e-3
    torch.testing.assert_close(logprobs.double(), logits.log_softmax(0)[tokens], rtol=0, atol=1e-5)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_log_probabilities_are_at_least_float32(dtype: torch.dtype) -> None:
    logits = torch.randn(3, 70, generator=torch.Generator().manual_seed(0)).to(dtype)
    tokens, logprobs = sample_tokens(logits, token_uniforms(1, torch.arange(3), torch.arange(3)))
    assert logprobs.dtype == (torch.float64 if dtype == torch.float64 else torch.float32)
    expected = logits.double().log_softmax(1)[torch.arange(3), tokens]
    torch.testing.assert_close(logprobs.double(), expected, rtol=0, atol=1e-6)


def test_a_row_samples_the_same_token_regardless_of_other_rows() -> None:
    rows, vocabulary = 40, 1000
    logits = 3 * torch.randn(rows, vocabulary, generator=torch.Generator().manual_seed(5))
    items, steps = torch.arange(rows) * 7, torch.arange(rows) % 3
    together, logprobs = sample_tokens(logits, token_uniforms(9, items, steps))
    shuffled = torch.randperm(rows, generator=torch.Generator().manual_seed(6))[: rows // 2]
    part, part_logprobs = sample_tokens(logits[shuffled], token_uniforms(9, items[shuffled], steps[shuffled]))
    assert torch.equal(part, together[shuffled])
    torch.testing.assert_close(part_logprobs, logprobs[shuffled], rtol=0, atol=1e-6)
    for row in range(rows):
        one = slice(row, row + 1)
        alone, _ = sample_tokens(logits[one], token_uniforms(9, items[one], steps[one]))
        assert alone.item() == together[row].item()


def test_item_and_token_index_each_change_the_sample() -> None:
    logits, same, index = torch.zeros(50, 1000), torch.zeros(50, dtype=torch.long), torch.arange(50)
    assert sample_tokens(logits, token_uniforms(0, same, same))[0].unique().numel() == 1
    assert sample_tokens(logits, token_uniforms(0, index, same))[0].unique().numel() > 40
    assert sample_tokens(logits, token_uniforms(0, same, index))[0].unique().numel() > 40


def test_a_logit_of_minus_infinity_is_never_sampled() -> None:
    """The test masks the first and last tokens, single tokens, a full block, and all but one token of a block.

    The vocabulary size of 130 is not a multiple of the block size.
    """
    allowed = [1, 3, 60, 63, 128]
    logits = torch.full((130,), -math.inf)
    logits[allowed] = torch.tensor([0.0, -3.0, 1.0, -8.0, -2.0])
    tokens, logprobs = sample_rows(logits, 20_000)
    assert set(tokens.tolist()) <= set(allowed)
    weights = torch.tensor([0.0, -3.0, 1.0, -8.0, -2.0]).double().softmax(0)
    counts = tokens.bincount(minlength=130)[allowed]
    assert chi_square_p_value(counts, 20_000 * weights) > 1e-3
    assert logprobs.isfinite().all()


@pytest.mark.parametrize(("uniform", "token"), [(0.0, 2), (1 - 2.0**-53, 131)])
def test_the_ends_of_the_unit_interval_sample_tokens_with_nonzero_probability(uniform: float, token: int) -> None:
    for scale in (1.0, 1 / 3, 1e-3):
        logits = torch.full((1, 200), -math.inf)
        logits[0, [2, 70, 131]] = torch.tensor([0.0, scale, -scale])
        assert sample_tokens(logits, torch.full((2, 1), uniform).double())[0].item() == token


# --- truncation ----------------------------------------------------------------------------------------------------


def keep_top(logits, *, top_k, top_p):
    settings = [Sampling(1, top_k=top_k, top_p=top_p)] * len(logits)
    return restrict_logits(logits, Choice.of(settings, (), logits.device))


def find_kept_tokens(probabilities: list[float], *, top_k: int = 0, top_p: float = 1.0) -> list[int]:
    logits = torch.tensor([probabilities]).log()
    result = keep_top(logits, top_k=top_k, top_p=top_p)
    survivors = result[0].isfinite().nonzero()[:, 0].tolist()
    assert result[0, survivors].tolist() == logits[0, survivors].tolist()
    return survivors


SKEWED = [0.125, 0.5, 0.0625, 0.25, 0.0625]


@pytest.mark.parametrize(
    ("top_k", "top_p", "wanted"),
    [
        (0, 1.0, [0, 1, 2, 3, 4]),
        (1, 1.0, [1]),
        (3, 1.0, [0, 1, 3]),
        (5, 1.0, [0, 1, 2, 3, 4]),
        (9, 1.0, [0, 1, 2, 3, 4]),
        (0, 0.01, [1]),  # The most likely token is always kept.
        (0, 0.49, [1]),
        (0, 0.51, [1, 3]),
        (0, 0.76, [0, 1, 3]),
        (0, 0.9, [0, 1, 2, 3]),  # Ties go to the first token.
        (2, 0.6, [1]),  # After top-k, the probabilities are 2/3 and 1/3.
        (2, 0.7, [1, 3]),
    ],
)
def test_top_k_and_top_p_keep_the_hand_computed_tokens(top_k: int, top_p: float, wanted: list[int]) -> None:
    assert find_kept_tokens(SKEWED, top_k=top_k, top_p=top_p) == wanted


@pytest.mark.parametrize("top_p", [0.3004, 0.9003, 0.9987])
@pytest.mark.parametrize("top_k", [0, 400])
def test_the_kept_set_matches_a_stable_sort_of_the_full_vocabulary(top_k: int, top_p: float) -> None:
    """The batch mixes rows that keep few tokens with rows that keep most, and has many tied logits."""
    scales = torch.tensor([0.1, 1.0, 3.0, 9.0, 0.0])[:, None]
    logits = (torch.randn(5, 1000, generator=torch.Generator().manual_seed(3)) * scales * 4).round().double() / 4
    result = keep_top(logits, top_k=top_k, top_p=top_p)
    sizes: list[int] = []
    for row, truncated in zip(logits, result, strict=True):
        order = sorted(range(1000), key=lambda i: (-float(row[i]), i))
        if top_k:
            floor = row[order[top_k - 1]]
            order = [i for i in order if row[i] >= floor]
        probs = row[order].softmax(0)
        expected = {i for i, before in zip(order, (probs.cumsum(0) - probs).tolist(), strict=True) if before < top_p}
        assert set(truncated.isfinite().nonzero()[:, 0].tolist()) == expected
        sizes.append(len(expected))
    assert min(sizes) < 30 and max(sizes) > 250


@pytest.mark.parametrize("num_candidates", [1, 256], ids=["whole vocabulary", "candidates first"])
@pytest.mark.parametrize("spread", [0.5, 4.0])
def test_top_p_finds_the_nucleus_of_a_large_vocabulary_without_sorting_it(spread, num_candidates, monkeypatch):
    monkeypatch.setattr("fairlead.ops.sampling.TOP_P_CANDIDATES", num_candidates)
    logits = spread * torch.randn(6, 50_000, generator=torch.Generator().manual_seed(0))
    logits[:, ::7] = -torch.inf
    top_p = torch.tensor([1e-6, 0.2, 0.5, 0.9, 0.999, 1.0])
    with Operations() as operations:
        kept = keep_top_p(logits, top_p).isfinite()
    assert all(each.given[0].shape[1] <= 256 for each in operations.seen if "sort" in each.name)

    probs = logits.double().softmax(1)
    least_kept = probs.where(kept, 1).amin(1)
    mass = (probs * kept).sum(1)
    assert (mass > top_p - 1e-5).all() and (mass - least_kept < top_p + 1e-5).all()
    assert (probs.where(~kept, 0).amax(1) <= least_kept * (1 + 1e-5)).all()
    assert kept[-1].equal(logits[-1].isfinite())


def test_the_rows_of_a_batch_can_have_different_settings():
    settings = [Sampling(1), Sampling(1, top_k=1), Sampling(1, top_k=3), Sampling(1, top_p=0.51)]
    settings += [Sampling(1, top_p=0.51, temperature=0.5), Sampling(2, top_k=1, min_new_tokens=1)]
    logits = restrict_logits(torch.tensor([SKEWED] * 6).log(), Choice.of(settings, (1,), torch.device("cpu")))
    kept = [row.isfinite().nonzero()[:, 0].tolist() for row in logits]
    assert kept == [[0, 1, 2, 3, 4], [1], [0, 1, 3], [1, 3], [1], [3]]


def test_each_row_is_truncated_independently() -> None:
    logits = torch.tensor([SKEWED, SKEWED[::-1]]).log()
    assert keep_top(logits, top_k=2, top_p=1.0).isfinite().tolist() == [
        [False, True, False, True, False],
        [False, True, False, True, False],
    ]
    assert keep_top(logits, top_k=0, top_p=0.4).isfinite().tolist() == [
        [False, True, False, False, False],
        [False, False, False, True, False],
    ]


def test_log_probabilities_are_renormalised_over_the_kept_tokens() -> None:
    logits = keep_top(torch.tensor([SKEWED]).log(), top_k=2, top_p=1.0)
    tokens, logprobs = sample_rows(logits[0], 100)
    assert set(tokens.tolist()) == {1, 3}
    expected = torch.where(tokens == 1, 2 / 3, 1 / 3)
    torch.testing.assert_close(logprobs.exp(), expected)


def test_the_kept_tokens_are_listed_row_after_row() -> None:
    logits = keep_top(torch.tensor([SKEWED, SKEWED[::-1]]).log(), top_k=3, top_p=0.8)
    ids, counts = kept_tokens(logits)
    assert (ids.tolist(), counts.tolist()) == ([1, 3, 1, 3], [2, 2])


@pytest.mark.parametrize("vocabulary", [64, 130, 1000])
@pytest.mark.parametrize("top_k", [1, 70])
def test_kept_tokens_are_found_in_every_block_of_the_vocabulary(vocabulary: int, top_k: int) -> None:
    logits = torch.randn(5, vocabulary, generator=torch.Generator().manual_seed(0))
    logits[0, -1] = 9.0
    expected = logits.argsort(1, descending=True)[:, :top_k].sort(1).values
    ids, counts = kept_tokens(keep_top(logits, top_k=top_k, top_p=1.0))
    assert ids.tolist() == expected.flatten().tolist()
    assert counts.tolist() == [expected.shape[1]] * 5
