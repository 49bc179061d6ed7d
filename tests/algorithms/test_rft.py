"""RFT selects responses by a percentile in each pass, and accumulates the samples of a prompt across rounds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from fairlead.algorithms import rft
from fairlead.algorithms.shared.online.reward_shaping import NoKLSettings, Shaper
from fairlead.data.rendering.render import Tree
from fairlead.errors import TrainingError
from fairlead.rollout.collect import Experience
from fairlead.rollout.store import RolloutStore

NAN = float("nan")


def _make_experience(scores: dict[tuple[int, ...], dict[int, float]], number: int = 0) -> Experience:
    """Return an experience from a mapping of each prompt to its response tokens and their scores."""
    trees = [Tree(prompt, tuple((token, 1) for token in by_token)) for prompt, by_token in scores.items()]
    flat = torch.tensor([score for by_token in scores.values() for score in by_token.values()])
    return Experience(trees, {}, flat, torch.ones(len(flat), dtype=torch.bool), number=number)


def _make_store(folder: Path, *rounds: Experience) -> RolloutStore:
    store = RolloutStore(folder)
    for number, experience in enumerate(rounds):
        store.save(number, experience.tensors(), {})
    return store


def _select(folder: Path, *rounds: Experience, **settings: Any) -> list[dict[tuple[int, ...], list[int]]]:
    """Return, for each pass over the last round, the first token of each kept response, grouped by prompt."""
    config, last = rft.Settings(**settings), rounds[-1]
    pool = rft.Pool(_make_store(folder, *rounds))
    estimate = rft.estimate(last, Shaper(NoKLSettings())(last), settings=config, pool=pool)
    assert estimate.keep is not None and estimate.experience is not None
    flat = [(tree.prompt, response[0]) for tree in estimate.experience.trees for response in tree.responses]
    passes: list[dict[tuple[int, ...], list[int]]] = []
    for row in estimate.keep.tolist():
        kept: dict[tuple[int, ...], list[int]] = {}
        for (prompt, token), is_kept in zip(flat, row, strict=True):
            if is_kept:
                kept.setdefault(prompt, []).append(token)
        passes.append(kept)
    return passes


def test_the_percentile_rises_linearly_across_passes(tmp_path: Path) -> None:
    """The 0.7 quantile of 0..9 is 6.3.

    Each pass moves a quarter of the way to 0.95, giving 6.8625, 7.425 and 7.9875.
    """
    scores = {(5,): {20 + value: float(value) for value in range(10)}}
    highest, high = [27, 28, 29], [28, 29]
    # A single prompt has one threshold, which cannot be both above the lowest and below the highest threshold. The
    # second bound takes precedence.
    assert [kept[(5,)] for kept in _select(tmp_path, _make_experience(scores))] == [highest, highest, high, high]


def test_with_discrete_rewards_the_lowest_scores_are_dropped_and_the_highest_are_kept(tmp_path: Path) -> None:
    scores = {
        (5,): {20: 0.0, 21: 0.0, 22: 0.0, 23: 0.0},
        (6,): {20: 0.0, 21: 0.0, 22: 0.0, 23: 1.0},
        (7,): {20: 1.0, 21: 1.0, 22: 1.0, 23: 1.0},
    }
    (kept,) = _select(tmp_path, _make_experience(scores), epochs=1)
    assert kept == {(6,): [23], (7,): [20, 21, 22, 23]}


def test_a_response_exactly_at_the_threshold_is_kept(tmp_path: Path) -> None:
    """The 0.75 quantile of 0..4 is 3. The other prompts ensure that it is not the highest threshold."""
    by_prompt = {(5,): [0.0, 1.0, 2.0, 3.0, 4.0], (6,): [-9.0] * 5, (7,): [9.0] * 5}
    scores = {prompt: dict(zip(range(20, 25), values, strict=True)) for prompt, values in by_prompt.items()}
    (kept,) = _select(tmp_path, _make_experience(scores), epochs=1, start_percentile=0.75)
    assert kept[(5,)] == [23, 24]


def test_the_samples_of_a_prompt_accumulate_without_duplicates(tmp_path: Path) -> None:
    first = _make_experience({(5,): {20: 0.1, 21: 0.9}, (6,): {20: 0.3, 21: 0.2}})
    second = _make_experience({(6,): {20: 0.3, 22: 0.8}, (5,): {23: 0.5, 24: NAN}}, number=1)
    pooled = rft.Pool(_make_store(tmp_path, first, second)).of(second)
    assert [(tree.prompt, [response[0] for response in tree.responses]) for tree in pooled.trees] == [
        ((6,), [20, 21, 22]),
        ((5,), [20, 21, 23]),
    ]
    assert pooled.scores.tolist() == pytest.approx([0.3, 0.2, 0.8, 0.1, 0.9, 0.5])


def test_a_resumed_run_has_the_same_pool_as_an_uninterrupted_run(tmp_path: Path) -> None:
    rounds = [_make_experience({(5,): {20 + number: float(number), 30: 7.0}}, number=number) for number in range(4)]
    store = _make_store(tmp_path, *rounds)
    pool = rft.Pool(store)
    incremental = [pool.of(each).scores.tolist() for each in rounds]
    assert [len(scores) for scores in incremental] == [2, 3, 4, 5]
    assert [
        rft.Pool(store).of(each).scores.tolist() for each in rounds
    ] == incremental  # Each pool is rebuilt from the store.


def test_the_pool_of_a_round_excludes_samples_from_later_rounds(tmp_path: Path) -> None:
    rounds = [_make_experience({(5,): {20 + number: 1.0}}, number=number) for number in range(2)]
    assert len(rft.Pool(_make_store(tmp_path, *rounds)).of(rounds[0]).scores) == 1


def test_too_many_prompts_without_responses_raise_an_error(tmp_path: Path) -> None:
    empty = replace(
        _make_experience({(5,): {20: NAN}, (6,): {20: NAN}, (7,): {20: 1.0}}), measured={"discarded/empty": 0.7}
    )
    with pytest.raises(TrainingError, match=r"to 67% of the round's prompts were discarded: .*empty.*70%"):
        _select(tmp_path, empty)


def test_an_end_percentile_below_the_start_percentile_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"end_percentile=0\.5 is below start_percentile=0\.7"):
        rft.Settings(end_percentile=0.5)
