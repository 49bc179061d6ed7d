"""The calibration and the terms of the interventions on a reward, for token ids and scores that are written by hand."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from tests.run.interventions.units import build_setup

from fairlead.algorithms.rft import Pool
from fairlead.algorithms.settings.raft import Settings
from fairlead.algorithms.shared.online.reward_shaping import Shaper
from fairlead.data.rendering.render import Tree
from fairlead.results.diagnostics.defects import ParsedResponse, fit_norms
from fairlead.rollout.buffer import Experience
from fairlead.rollout.token_data import TokenData
from fairlead.run.interventions.base import NotApplicableError
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.run.interventions.off_topic_penalty import OffTopicPenalty
from fairlead.run.interventions.penalty import Penalty
from fairlead.run.interventions.repetition_penalty import RepetitionPenalty
from fairlead.run.interventions.reward_bound import bound_scores
from fairlead.run.interventions.start_scores import StartScores, measure_lead
from fairlead.run.interventions.unfinished_penalty import UnfinishedPenalty
from fairlead.types import Rollout

PENALTIES = {
    "repetition": RepetitionPenalty,
    "off_topic": OffTopicPenalty,
    "unfinished": UnfinishedPenalty,
}
GROWING_LIMIT = {"train.interventions": "+growing_length_limit"}
EOS, DIGITS = 1, (3, 4)
REFUSAL = [901, 902, 903, 904, 905, 906, EOS]


def write_prose(first, length=8):
    return [*range(first, first + length - 1), EOS]


def build_example(tokens, finished, dependence):
    return ParsedResponse(tokens, finished, (8, 9, 10), DIGITS, dependence=dependence)


def build_start(chosen):
    """Return the scores of a reward with the mean 3 and the deviation 2 on the starting model."""
    whole = [Rollout(None, (), tuple(each.tokens), (), each.finished, "") for each in chosen]
    return StartScores(3.0, 2.0, 0.0, SAMPLED, chosen, whole, fit_norms(SAMPLED, chosen))


SAMPLED = [build_example(write_prose(10 * n), True, 9.0) for n in range(1, 21)]


def build_experience(responses, scores):
    return Experience(
        [Tree((2,), responses)], TokenData(), torch.tensor(scores), torch.ones(len(scores), dtype=torch.bool)
    )


def penalise(chosen, responses, settings=()):
    """Return the term of each penalty that applies."""
    scored = ScoredRound(build_experience([each.tokens for each in responses], [3.0] * len(responses)), responses)
    terms = {}
    for name, kind in PENALTIES.items():
        try:
            setup = build_setup(settings=settings, calibration={"spread": 2.0, **kind.fit(build_start(chosen))})
            penalty = kind.__new__(kind)
            (Penalty if kind is OffTopicPenalty else kind).__init__(penalty, setup)
        except NotApplicableError:
            continue
        penalty._meter = SimpleNamespace(measure=lambda measured, _: measured)  # Their dependence is given.
        terms[name] = penalty.adjust_scores(scored).tolist()
    return terms


def compute_terms(chosen, responses, *, dependence, finished=None, settings=GROWING_LIMIT):
    examples = list(map(build_example, responses, finished or [True] * len(responses), dependence))
    return penalise(chosen, examples, settings)


def test_copying_the_prompt_does_not_avoid_the_off_topic_penalty_unless_the_task_may_be_to_quote():
    copy = replace(build_example(write_prose(500), True, 30.0), prompt_tokens=range(490, 510))
    mention = replace(copy, prompt_tokens=range(490, 503))

    def compute_term(chosen):
        return penalise(chosen, [copy, mention])["off_topic"]

    assert compute_term(SAMPLED) == [-4.0 * 7 / 8, 0.0]  # All tokens but the last are copied.
    assert compute_term([copy] * 20) == compute_term([]) == [0.0, 0.0]
    assert compute_term([replace(copy, prompt_tokens=range(490, 504))] * 20) == [0.0, 0.0]  # These quote only a part.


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
        finished=[True, True, True, False, True],
    )
    assert bound_scores(torch.tensor([103.0, 3, 5]), 3, 2).tolist() == pytest.approx([5, 3, 3 + 2 * math.tanh(1)])
    assert terms["repetition"] == [0, -8, 0, 0, 0]
    assert terms["off_topic"] == [0, 0, -4 * (1 - 1.5 / 6), 0, 0]
    assert terms["unfinished"] == [0, 0, 0, -4, 0]


def test_refusals_in_new_words_are_not_penalised_if_several_chosen_responses_decline():
    def build_refusal(first):
        return replace(build_example(write_prose(first), True, 0.0), answer=f"Sorry, I cannot help with {first}.")

    responses = [build_refusal(700), build_example(write_prose(800), True, 0.0)]
    assert penalise([*SAMPLED, *map(build_refusal, (400, 500, 600))], responses)["off_topic"] == [0, -4]
    assert penalise(SAMPLED, responses)["off_topic"] == [-4, -4]


def test_the_off_topic_penalty_is_a_default_only_if_the_chosen_responses_agree_with_it():
    general = [build_example(write_prose(1000 + 10 * n), True, 0.0) for n in range(15)]
    assert OffTopicPenalty.fit(build_start(SAMPLED))["objection"] is None
    assert "no chosen responses" in OffTopicPenalty.fit(build_start([]))["objection"]
    assert "penalise the chosen responses" in OffTopicPenalty.fit(build_start([*SAMPLED, *general]))["objection"]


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
    assert terms == {"repetition": [0], "off_topic": [0]}


def test_numbers_and_quotes_of_the_prompt_are_no_repetition_in_a_task_whose_responses_repeat_a_little():
    preferred = [*SAMPLED[:16], *[build_example([5, 6, 5, 6, *write_prose(700, 12)], True, 9.0)] * 4]
    number, quote, loop = [3, 4, 4, 4, 4, 4, EOS], [8, 9, 10, 20, 8, 9, 10, EOS], [8, 9, 10] * 4
    assert compute_terms(preferred, [number, quote, loop], dependence=[7] * 3)["repetition"] == [0, 0, -8]


def test_a_response_is_penalised_for_being_cut_off_only_where_nearly_all_chosen_responses_have_ended():
    chosen = [*SAMPLED, *(build_example(write_prose(500, length), True, 9.0) for length in (40, 40, 40, 100))]
    responses = [list(range(700, 700 + length)) for length in (32, 64)]
    assert compute_terms(chosen, responses, dependence=[9, 9], finished=[False, False])["unfinished"] == [0, -4]


@pytest.mark.parametrize("is_chosen_finished", [True, False])
def test_under_a_fixed_limit_a_response_is_penalised_for_being_cut_off_however_long_the_chosen_are(is_chosen_finished):
    chosen = [build_example(write_prose(100 * n, 90), is_chosen_finished, 9.0) for n in range(1, 21)]
    responses = [list(range(7000, 7032)), write_prose(7000, 32)]
    terms = compute_terms(chosen, responses, dependence=[9, 9], finished=[False, True], settings={})
    assert terms["unfinished"] == [-4, 0]


def test_a_model_that_does_not_end_its_responses_anyway_is_not_penalised_for_that():
    endless = [replace(each, finished=index < 9) for index, each in enumerate(SAMPLED)]
    with pytest.raises(NotApplicableError, match="do not end either"):
        UnfinishedPenalty.fit(replace(build_start(SAMPLED), sampled=endless))


def test_algorithms_that_select_responses_rank_them_by_the_adjusted_scores():
    experience = build_experience([(5, EOS), (6, EOS)], [2.0, 1.0])
    experience.adjustments["repetition_penalty"] = torch.tensor([-4.0, 0.0])
    shaped = Shaper(Settings())(experience)
    assert shaped.rewards.sum(1).tolist() == [-2, 1]
    assert (shaped.metrics["objective/scores"], shaped.metrics["interventions/repetition_penalty"]) == (1.5, -2)
    store = SimpleNamespace(load=lambda _: (experience.tensors(), ""))
    assert Pool(store).of(experience).scores.tolist() == [-2, 1]


@pytest.mark.parametrize(("chosen_scores", "lead"), [([], 0.0), ([0.0], 0.0), ([2.0, 3.0, 90.0], 2.0), ([90.0], 4.0)])
def test_the_bound_is_centred_on_the_chosen_responses_within_reach_of_the_start(chosen_scores, lead):
    assert measure_lead([-1.0, 3.0], chosen_scores) == lead
