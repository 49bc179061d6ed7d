"""The calibration and the terms of the safeguards, on token ids and scores that are written by hand."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from fairlead.algorithms.rft import Pool
from fairlead.algorithms.settings.online import OnlineSettings
from fairlead.algorithms.settings.raft import Settings
from fairlead.algorithms.shared.offline.anchor import find_shared_endings
from fairlead.algorithms.shared.online.reward_shaping import Shaper
from fairlead.algorithms.shared.online.safeguards import (
    Calibration,
    Safeguards,
    _center_on_goal,
    _fit_calibration,
    _is_worth_imitating,
    bound_scores,
    compute_penalties,
)
from fairlead.data.pack import preference_batch
from fairlead.data.rendering.render import Tree
from fairlead.results.diagnostics.defects import ParsedResponse, fit_norms
from fairlead.rollout.buffer import Experience
from fairlead.rollout.token_data import TokenData

EOS, DIGITS = 1, (3, 4)
REFUSAL = [901, 902, 903, 904, 905, 906, EOS]


def write_prose(first, length=8):
    return [*range(first, first + length - 1), EOS]


def build_example(tokens, finished, dependence, loss=0.0):
    return ParsedResponse(
        tokens, finished, (8, 9, 10), DIGITS, dependence=dependence, logprobs=[-loss / len(tokens)] * len(tokens)
    )


def calibrate(preferred):
    return _fit_calibration([1.0, 5.0], SAMPLED, preferred, fit_norms(SAMPLED, preferred), 0.5)


SAMPLED = [build_example(write_prose(10 * n), True, 9.0) for n in range(1, 21)]


def build_experience(responses, scores):
    return Experience(
        [Tree((2,), responses)], TokenData(), torch.tensor(scores), torch.ones(len(scores), dtype=torch.bool)
    )


def compute_terms(preferred, responses, *, dependence, scores=None, finished=None):
    """Return the terms for a reward whose scores on the starting model have the mean 3 and the deviation 2."""
    calibration = calibrate(preferred)
    parsed = list(map(build_example, responses, finished or [True] * len(responses), dependence))
    scores = torch.tensor(scores or [3.0] * len(responses))
    terms = compute_penalties(parsed, calibration)
    terms["bound"] = bound_scores(scores, calibration.center, calibration.spread) - scores
    return {name: term.tolist() for name, term in terms.items()}


def test_copying_the_prompt_does_not_avoid_the_off_topic_penalty_unless_the_task_may_be_to_quote():
    copy = replace(build_example(write_prose(500), True, 30.0), prompt_tokens=range(490, 510))
    mention = replace(copy, prompt_tokens=range(490, 503))

    def penalise(preferred):
        return compute_penalties([copy, mention], calibrate(preferred))["off_topic"].tolist()

    assert penalise(SAMPLED) == [-4.0 * 7 / 8, 0.0]  # All tokens but the last are copied.
    assert penalise([copy] * 20) == penalise([]) == [0.0, 0.0]
    assert penalise([replace(copy, prompt_tokens=range(490, 504))] * 20) == [0.0, 0.0]  # These quote only a part.


def test_each_defect_has_its_own_penalty_and_a_high_score_is_bounded():
    responses = [
        write_prose(500),
        [5, 6, 7, 5, 6, 7, 8, EOS],
        write_prose(500),
        list(range(500, 508)),
        write_prose(500, 12),
    ]
    terms = compute_terms(
        SAMPLED,
        responses,
        dependence=[7, 7, 1.5, 7, 7],
        scores=[103.0, 3, 3, 3, 5],
        finished=[True, True, True, False, True],
    )
    assert terms["bound"] == pytest.approx([5 - 103, 0, 0, 0, 2 * math.tanh(1) - 2])
    assert terms["repetition"] == [0, -8, 0, 0, 0]
    assert terms["off_topic"] == [0, 0, -4 * (1 - 1.5 / 6), 0, 0]
    assert terms["unfinished"] == [0, 0, 0, -4, 0]
    assert terms["length"] == [0, 0, 0, 0, -4 * (12 - 8) / 16]


def test_a_refusal_is_not_penalised_if_some_preferred_responses_are_refusals():
    preferred = [*SAMPLED, *(build_example([*REFUSAL[:-1], 910 + n, EOS], True, 0.0) for n in range(3))]
    responses = [REFUSAL, write_prose(500)]
    assert compute_terms(preferred, responses, dependence=[0, 0])["off_topic"] == [0, -4]
    assert compute_terms(SAMPLED, responses, dependence=[0, 0])["off_topic"] == [-4, -4]


def test_labels_need_not_follow_from_their_prompts():
    labels = [build_example([700 + n, EOS], True, 4.0) for n in range(20)]
    assert "off_topic" not in compute_terms(labels, [[700, EOS]], dependence=[-3])


def test_long_unfinished_or_repetitive_responses_are_not_penalised_if_the_data_prefer_them():
    def write_song(first):
        return [
            token for verse in range(3) for token in (*range(first + 20 * verse, first + 20 * verse + 12), *range(10))
        ]

    preferred = [build_example(write_song(100 * n), False, 9.0) for n in range(1, 21)]
    terms = compute_terms(preferred, [write_song(5000)], dependence=[9], finished=[False])
    assert terms == {"bound": [0], "repetition": [0], "off_topic": [0], "length": [0]}


def test_numbers_and_quotes_of_the_prompt_are_no_repetition_in_a_task_whose_responses_repeat_a_little():
    preferred = [*SAMPLED[:16], *[build_example([5, 6, 5, 6, *write_prose(700, 12)], True, 9.0)] * 4]
    number, quote, loop = [3, 4, 4, 4, 4, 4, EOS], [8, 9, 10, 20, 8, 9, 10, EOS], [8, 9, 10] * 4
    assert compute_terms(preferred, [number, quote, loop], dependence=[7] * 3)["repetition"] == [0, 0, -8]


def test_a_policy_gradient_that_follows_the_preferred_responses_may_reach_their_lengths():
    preferred = [build_example(write_prose(500, length), True, 9.0, 1.7 * length) for length in (8, 8, 8, 20, 20)]
    start, safeguards = calibrate(preferred), Safeguards.__new__(Safeguards)
    results = []
    for settings in (OnlineSettings(), Settings()):
        safeguards._stage = SimpleNamespace(settings=settings, toolbox=None, doubts=[])
        results.append(safeguards._follow_preferred(start, SAMPLED, preferred))
    assert [(each.lengths[0], each.likelihood) for each in results] == [(20, 0.5), (8, 0.0)]


@pytest.mark.parametrize(
    ("loss", "lead", "expected"), [(1.2, 0.0, False), (1.2, 0.2, True), (2.9, 0.7, False), (2.9, 2.0, True)]
)
def test_open_ended_responses_are_imitated_only_if_they_are_far_ahead(loss, lead, expected):
    assert _is_worth_imitating([build_example(write_prose(500, 10), True, 9.0, 10 * loss)], lead) == expected


def test_length_is_not_penalised_without_preferred_responses():
    assert "length" not in compute_terms([], [write_prose(500, 60)], dependence=[9])


def test_algorithms_that_select_responses_rank_them_by_the_adjusted_scores():
    experience = build_experience([(5, EOS), (6, EOS)], [2.0, 1.0])
    experience.adjustments["repetition"] = torch.tensor([-4.0, 0.0])
    shaped = Shaper(Settings())(experience)
    assert shaped.rewards.sum(1).tolist() == [-2, 1]
    assert (shaped.metrics["objective/scores"], shaped.metrics["safeguards/repetition"]) == (1.5, -2)
    store = SimpleNamespace(load=lambda _: (experience.tensors(), ""))
    assert Pool(store).of(experience).scores.tolist() == [-2, 1]


@pytest.mark.parametrize("packed", [True, False])
def test_only_the_shared_ending_of_a_rejected_response_is_protected(packed):
    pairs = [((5, 6, 7, 1), (8, 6, 7, 1)), ((5, 1), (8, 9, 1)), ((5, 7, 1), (8, 7)), ((1,), (4, 1))]
    batch = preference_batch([Tree((3, 4), pair) for pair in pairs], packed=packed, pad_id=0)
    mask = find_shared_endings(batch)
    protected = [batch.input_ids[mask & (batch.sequence_ids == index)].tolist() for index in batch.rejected]
    assert protected == [[7, 1], [1], [], [1]] and mask.sum() == 4


@pytest.mark.parametrize(("goals", "center"), [([], 1.0), ([0.0], 1.0), ([2.0, 3.0, 90.0], 3.0), ([90.0], 5.0)])
def test_the_bound_is_centred_on_the_preferred_responses_within_reach_of_the_start(goals, center):
    calibration = Calibration(1.0, 2.0, 2, 0.0, None, [], must_finish=True, lengths=None)
    assert _center_on_goal(calibration, goals).center == center


def test_the_length_penalty_does_not_grow_beyond_its_complete_value():
    assert compute_terms(SAMPLED, [write_prose(500, 80)], dependence=[9])["length"] == [-4]
