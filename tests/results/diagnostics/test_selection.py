"""The selector leaves the last weights only for clear evidence, and confirms another choice on other prompts."""

import pytest
from tests.results.diagnostics.measurements import DEFECTS, build_record, build_responses, build_row

from fairlead.results.diagnostics.damage import Intent
from fairlead.results.diagnostics.selection import Candidate, check_candidate, list_alternatives, select

LAST = Candidate(4)
WAY_BACK = list_alternatives(LAST, (1, 2, 3))


class Evidence:
    """A candidate loops on the prompts of a purpose once step * scale exceeds that purpose's limit."""

    def __init__(self, selection=9, verdict=9, gains=(0, 1, 2, 3, 4), share=0.5):
        self.limits = {"selection": selection, "verdict": verdict}
        self.gains = gains
        self.share = share
        self.judged = set()

    def evaluate(self, candidate):
        return build_row(candidate.step, self.gains[candidate.step] * candidate.scale)

    def compare(self, candidate, purpose, num_looks):
        if purpose == "verdict":
            self.judged.add(candidate.step)
        if num_looks.get("greedy") == 0:
            return None
        count = min(128, 32 * num_looks.get("greedy", 1))
        loops = candidate.step * candidate.scale > self.limits[purpose]
        return build_record(build_responses(count, loops * self.share * count, **DEFECTS["repetitive"]))

    def find_intent(self, candidate):
        return Intent()


@pytest.mark.parametrize(
    ("limits", "step", "reason", "judged"),
    [
        ((9, 9), 4, "", {4}),
        ((2, 2), 2, "damaged", {4, 2}),
        ((1, 3), 1, "damaged", {4, 1}),
        ((3, 2), 2, "damaged", {4, 3, 2}),
        ((0, 0), 4, "damaged", {4}),
    ],
)
def test_the_latest_candidate_that_passes_on_both_sets_of_prompts_is_selected(limits, step, reason, judged):
    evidence = Evidence(*limits)
    selection = select(evidence, LAST, WAY_BACK)
    assert (selection.candidate, selection.reason, evidence.judged) == (Candidate(step), reason, judged)


def test_an_update_is_scaled_back_only_if_no_trained_candidate_passes():
    assert select(Evidence(2, 2), LAST, list_alternatives(LAST, [3])).candidate == Candidate(4, 0.5)


@pytest.mark.parametrize("gain", [-1, 0])
def test_a_candidate_that_is_no_better_than_the_start_is_passed_over(gain):
    assert select(Evidence(3, 3, gains=(0, 1, 2, gain, 4)), LAST, WAY_BACK).candidate == Candidate(2)


@pytest.mark.parametrize(
    ("gains", "step"), [((0, 1, 3, 2, 1), 2), ((0, 1, 2, 3, 3), 4), ((0, 1, 3, 2, 0), 3), ((0, 1, 0, -1, -2), 1)]
)
def test_undamaged_last_weights_are_left_only_for_a_better_objective(gains, step):
    assert select(Evidence(gains=gains), LAST, WAY_BACK).candidate.step == step


def test_no_candidate_after_the_peak_of_a_second_reward_is_selected():
    selection = select(Evidence(), LAST, WAY_BACK, overoptimised_after=2)
    assert (selection.candidate.step, selection.reason) == (2, "over-optimised")


@pytest.mark.parametrize(("share", "count"), [(0, 32), (0.125, 128), (0.5, 32)])
def test_prompts_are_added_only_while_the_result_is_in_doubt(share, count):
    check = check_candidate(Evidence(0, 0, share=share), LAST, "verdict")
    assert len(check.record["model"]["greedy"]) == count and bool(check.assessment.damage) == bool(share)
