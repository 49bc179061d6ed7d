"""One table decides a result, and the user's own evidence comes before the objective."""

import pytest

from fairlead.results.diagnostics.decision import Grounds, decide_result
from fairlead.results.diagnostics.outcome import Result, Verdict, Votes
from fairlead.results.diagnostics.user_metric import summarise_metric

UP, FLAT, DOWN = Result.IMPROVED, Result.UNCHANGED, Result.WORSE


def build_metric(result):
    before, after = {UP: (0, 1), FLAT: (0, 0), DOWN: (1, 0)}[result]
    scores = {"decoding": "greedy", "score_before": before, "score_after": after}
    return summarise_metric(
        {"name": "ok", "num_tried": 1, "pairs": [scores | {"prompt_hash": str(number)} for number in range(30)]}
    )


@pytest.mark.parametrize(
    ("grounds", "metric", "votes", "expected"),
    [
        (Grounds(UP), FLAT, None, FLAT),
        (Grounds(UP), FLAT, UP, FLAT),
        (Grounds(DOWN), UP, None, UP),
        (Grounds(UP, is_doubted=True), None, None, Result.UNCONFIRMED),
        (Grounds(UP, is_doubted=True), UP, None, UP),
        (Grounds(UP, is_doubted=True), None, UP, UP),
        (Grounds(UP, is_doubted=True), None, FLAT, Result.UNCONFIRMED),
        (Grounds(FLAT, has_loss=True), UP, None, Result.SPECIALISED),
        (Grounds(UP, is_damaged=True), UP, UP, Result.DAMAGED),
        (Grounds(UP), UP, DOWN, DOWN),
    ],
)
def test_the_first_row_that_applies_decides(grounds, metric, votes, expected):
    verdict = Verdict(None, user_metric=metric and build_metric(metric), votes=votes and Votes(votes, 0, 0, 0, ""))
    assert decide_result(grounds, verdict) is expected


@pytest.mark.parametrize("result", [each for each in Result if each is not Result.OVEROPTIMISED])
def test_a_stored_result_stays_without_new_evidence(result):
    assert decide_result(Grounds.recover(Verdict(result))) is result
