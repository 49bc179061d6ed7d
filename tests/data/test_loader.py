"""Tests for `DatasetSource`: epochs, shuffling, resuming and micro-batches."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from fairlead.data.batching.loader import SHUFFLE_CHUNK, DatasetSource, shuffle_indices
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.ops.sampling import permutation
from fairlead.types import TokenBatch

SIZES = [3, 5, 2, 7, 4, 6, 2, 3, 8, 5]


def collate(indices: Sequence[int]) -> TokenBatch:
    """Build a batch in which example i consists of the token i repeated SIZES[i] times."""
    return token_batch([Tree((), ((i,) * SIZES[i],)) for i in indices], packed=True, pad_id=0)


def build_source(**options: Any) -> DatasetSource:
    settings = {"batch_size": 4, "micro_batch_tokens": 10, "packed": True, "seed": 0, "epochs": 1.0} | options
    settings["micro_batch_tokens"] = partial(int, settings["micro_batch_tokens"])
    return DatasetSource(SIZES, collate, **settings)


def get_example_indices(micro_batches: Sequence[TokenBatch]) -> list[int]:
    """Return the indices of the examples of one optimizer step, in order."""
    return [i for batch in micro_batches for i in batch.input_ids[0, batch.sequence_ends].tolist()]


def list_steps(source: DatasetSource) -> list[list[int]]:
    return [get_example_indices(step) for step in source]


def test_an_epoch_contains_every_example_once_and_its_last_batch_may_be_smaller() -> None:
    steps = list_steps(build_source())
    assert [len(step) for step in steps] == [4, 4, 2]
    assert sorted(i for step in steps for i in step) == list(range(10))


def test_every_epoch_has_a_different_order() -> None:
    steps = list_steps(build_source(epochs=4))
    epochs = [[i for step in steps[at : at + 3] for i in step] for at in range(0, 12, 3)]
    assert all(sorted(epoch) == list(range(10)) for epoch in epochs)
    assert len({tuple(epoch) for epoch in epochs}) == 4
    assert list(range(10)) not in epochs


def test_the_order_depends_only_on_the_seed() -> None:
    assert list_steps(build_source(epochs=2)) == list_steps(build_source(epochs=2))
    assert list_steps(build_source(epochs=2)) != list_steps(build_source(epochs=2, seed=1))
    order = [i for step in list_steps(build_source(packed=False)) for i in step]
    assert order == [
        i for step in list_steps(build_source(packed=False, batch_size=3, micro_batch_tokens=100)) for i in step
    ]
    packed = [sorted(step) for step in list_steps(build_source())]
    assert packed == [sorted(order[at : at + 4]) for at in (0, 4, 8)]


@pytest.mark.parametrize("stop", range(10))
def test_a_source_resumed_after_any_step_matches_the_uninterrupted_one(stop: int) -> None:
    uninterrupted = list_steps(build_source(epochs=3))
    first, second = build_source(epochs=3), build_source(epochs=3)
    steps = iter(first)
    before = [get_example_indices(next(steps)) for _ in range(stop)]
    second.load_state_dict(first.state_dict())
    assert before + list_steps(second) == uninterrupted


def test_the_state_after_a_step_counts_that_step() -> None:
    source = build_source(epochs=3)
    assert source.state_dict() == {"step": 0}
    steps = iter(source)
    for number in (1, 2, 3, 4):
        next(steps)
        assert source.state_dict() == {"step": number}


@pytest.mark.sample("9.0-1-1")
@pytest.mark.parametrize(
    ("epochs", "steps", "num_steps"),
    [
        (1.0, None, 3),
        (2.0, None, 6),
        (0.34, None, 1),
        (0.01, None, 1),  # there is always at least one step
        (1.7, None, 5),
        (2.4, None, 7),
        (1.0, 7, 7),  # steps take precedence over epochs
        (9.0, 1, 1),
    ],
)
def test_the_number_of_steps_follows_from_epochs_or_steps(epochs: float, steps: int | None, num_steps: int) -> None:
    source = build_source(epochs=epochs, steps=steps)
    assert source.num_steps == num_steps
    assert list_steps(source) == list_steps(build_source(epochs=99))[:num_steps]


def test_a_batch_is_split_into_micro_batches_within_the_token_budget() -> None:
    steps = list(build_source())
    assert max(map(len, steps)) > 1
    assert all(batch.num_tokens <= 10 for step in steps for batch in step)


def test_a_packed_batch_uses_as_few_micro_batches_as_possible() -> None:
    """The ten examples have 45 tokens and fit into five micro-batches of ten: 8+2, 7+3, 6+4, 5+5, 3+2."""
    (step,) = build_source(batch_size=10)
    assert sorted(batch.num_tokens for batch in step) == [5, 10, 10, 10, 10]


def test_evaluation_yields_every_example_once_in_the_original_order() -> None:
    batches = list(build_source().in_order())
    assert get_example_indices(batches) == list(range(10))
    assert all(batch.num_tokens <= 10 for batch in batches)


def test_a_dataset_source_reports_no_metrics() -> None:
    assert build_source().after_step({}) == {}


@pytest.mark.parametrize("steps", [1, 2, 3, 4, 9])
def test_read_lists_the_examples_that_the_steps_yield(steps: int) -> None:
    source = build_source(steps=steps)
    assert list(source.read()) == sorted({index for step in list_steps(source) for index in step})


def test_the_order_of_a_large_data_set_is_that_of_permutation():
    assert shuffle_indices(7, SHUFFLE_CHUNK + 5).tolist() == permutation(7, SHUFFLE_CHUNK + 5)
