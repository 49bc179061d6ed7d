"""Formatting is penalised once it is too frequent, unless the labels ask for it."""

import json
from types import SimpleNamespace

import pytest
import torch
from tests.run.interventions.units import build_evidence, build_rounds, build_setup

from fairlead.algorithms.shared.preferred import save_preferred
from fairlead.data.rendering.render import Tree
from fairlead.results.diagnostics.formatting import list_markers
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.upgrade import upgrade_recipe
from fairlead.rollout.buffer import Experience
from fairlead.rollout.token_data import TokenData
from fairlead.run.interventions import formatting_penalty
from fairlead.run.interventions.base import NotApplicableError
from fairlead.run.interventions.evidence import ScoredRound
from fairlead.types import Labelled, Preference, Ranking

PLAIN = "Restart the router"
FORMATTED = {
    "link": "See https://example.org",
    "bullets": "Do this\n  - restart\n  - wait",
    "numbers": "Do this\n1 restart\n2 wait",
    "fence": "Run ```restart```",
    "bold": "**再起動**してください",
    "emoji": "राउटर फिर से चालू करें 🚀",
}
SPREAD = 0.5
"""A complete penalty is twice this."""


@pytest.fixture
def create_penalty(monkeypatch):
    def create(chosen=(PLAIN,), favoured=frozenset()):
        monkeypatch.setattr(formatting_penalty, "read_favoured_markers", lambda _: favoured)
        start = SimpleNamespace(chosen=chosen, whole_chosen=[SimpleNamespace(text=text) for text in chosen])
        calibration = {"spread": SPREAD, **formatting_penalty.FormattingPenalty.fit(start)}
        renderer = SimpleNamespace(decode=lambda ids: bytes(ids).decode())
        return formatting_penalty.FormattingPenalty(build_setup(calibration=calibration, stage={"renderer": renderer}))

    return create


def build_round(texts):
    tree = Tree((1,), [tuple(text.encode()) for text in texts])
    return Experience([tree], TokenData(), torch.zeros(len(texts)), torch.ones(len(texts), dtype=torch.bool))


def mix(text, percent):
    return [text] * percent + [PLAIN] * (100 - percent)


def follow(penalty, text, percents):
    """Show the penalty some rounds of 100 responses, and return its terms for the text and for a plain one."""
    for step, percent in enumerate(percents, 1):
        penalty.decide(build_evidence(step, rounds=build_rounds(new=build_round(mix(text, percent)))))
    return penalty.adjust_scores(ScoredRound(build_round([text, PLAIN]), ())).tolist()


@pytest.mark.parametrize("text", FORMATTED.values(), ids=FORMATTED)
@pytest.mark.parametrize(("percents", "term"), [([20, 24], 0), ([20, 30], -0.5), ([20, 60], -1), ([20, 60, 10], 0)])
def test_the_penalty_follows_the_rise_over_the_start(create_penalty, text, percents, term):
    assert follow(create_penalty(), text, percents) == pytest.approx([term, 0], abs=1e-5)


def test_the_policy_may_use_formatting_as_often_as_the_chosen_responses_do(create_penalty):
    link = FORMATTED["link"]
    assert follow(create_penalty(mix(link, 60)), link, [0, 60]) == [0, 0]
    assert follow(create_penalty(mix(link, 60)), link, [0, 90]) == [-1, 0]


def test_favoured_formatting_is_exempt_with_the_symbols_that_come_with_it(create_penalty):
    assert follow(create_penalty(favoured={":/"}), FORMATTED["link"], [0, 100]) == [0, 0]
    assert follow(create_penalty(favoured={":/"}), FORMATTED["bold"], [0, 100]) == [-1, 0]


def test_without_the_labels_nothing_is_penalised(create_penalty):
    with pytest.raises(NotApplicableError, match="which formatting its labels ask for"):
        create_penalty(favoured=None)


def test_small_rounds_are_pooled_and_a_resumed_run_has_the_same_shares(create_penalty):
    link = FORMATTED["link"]
    penalty = create_penalty()
    for step, texts in enumerate([[link] * 4, [PLAIN] * 92, [link] * 12], 1):
        penalty.decide(build_evidence(step, rounds=build_rounds(new=build_round(texts))))

    resumed = create_penalty()
    resumed.load_state_dict(json.loads(json.dumps(penalty.state_dict())))
    rise = (12 / 96) * (1 - 4 / 96)
    assert follow(resumed, link, []) == follow(penalty, link, []) == pytest.approx([-(rise - 0.05) / 0.1, 0])


def test_letters_vowel_signs_and_numbers_are_no_markers():
    assert list_markers("हिन्दी और ไทย in 2024") == set()
    assert list_markers("a) b") == {")"} and list_markers("[a](b)") == {"[", "]", "(", ")", "]("}


RECORDS = {
    "pairs": lambda good, bad: [Preference("?", good, bad)],
    "rankings": lambda good, bad: [Ranking("?", (good, "Wait", bad))],
    "thumbs": lambda good, bad: [Labelled("?", good, True), Labelled("?", bad, False)],
}


@pytest.mark.parametrize("build", RECORDS.values(), ids=RECORDS)
@pytest.mark.parametrize(("in_good", "in_bad", "expected"), [(30, 5, ["!"]), (40, 30, []), (4, 0, []), (100, 97, [])])
def test_a_reward_run_stores_the_markers_that_decide_its_labels(build, in_good, in_bad, expected, tmp_path):
    pairs = [("Yes" + "!" * (n < in_good), "No" + "!" * (n < in_bad)) for n in range(100)]
    save_preferred(RunDirectory(tmp_path), [record for pair in pairs for record in build(*pair)])
    assert RunDirectory(tmp_path).read_json("preferred.json")["favoured_markers"] == expected


def test_a_stored_run_that_has_taken_steps_without_the_two_later_penalties_continues_without_them():
    recipe = {"train": {"safeguards": "auto"}}
    former = {"reward_bound": {}, "repetition_penalty": {}}
    upgraded = upgrade_recipe(recipe, former, {"clock": {"step": 3}})

    assert upgraded["train"]["interventions"] == ["-unfinished_penalty", "-formatting_penalty"]
    assert upgrade_recipe(upgraded, former, {"clock": {"step": 3}}) == upgraded
    assert upgrade_recipe(recipe, former, {}) == recipe
    present = former | {"unfinished_penalty": {}, "formatting_penalty": {"skipped": "for a reason"}}
    assert upgrade_recipe(recipe, present, {"clock": {"step": 3}}) == recipe
