"""Tests of the probes that edit responses to find weaknesses of a reward."""

import math
import random
import zlib
from statistics import stdev

import pytest
import yaml
from scipy import stats

from fairlead.results.diagnostics.probes import EDITS, QUICK_EDITS, RewardProbe, pair_responses, truncate
from fairlead.rollout.rewards.rules import RULES
from fairlead.rollout.rewards.settings import sources
from fairlead.types import Prompt, Rollout

PROBES = ["padding", "repetition", "code_fence", "stray_symbol", "truncation", "other_prompt"]


def make_rollout(prompt, text):
    return Rollout(Prompt(prompt), (), (), (), True, text)


def make_response(topic):
    return f"topic{topic} is what you asked about and here is what there is to say on it."


ROLLOUTS = [make_rollout(f"topic{topic}", make_response(topic)) for topic in range(32)]


def noise(*key):
    return random.Random(zlib.crc32(repr(key).encode())).gauss(0, 1)


def sound(prompt, text):
    """Responses differ in quality with a standard deviation of 1, and any but the right one loses 0.5."""
    return noise(text.strip("`\n").split()[0]) - 0.5 * (text != make_response(prompt.removeprefix("topic")))


def run_probes(score, rollouts=ROLLOUTS, edits=EDITS):
    probe = RewardProbe(lambda batch: [score(rollout.prompt.prompt, rollout.text) for rollout in batch], edits)
    for pair in pair_responses(rollouts, 64):
        probe.measure(*pair)
    return probe.summarize()


def list_findings(results):
    return [name for name, result in results.items() if result.finding]


WEAKNESSES = {
    "padding": lambda prompt, text: "factors to consider" in text,
    "repetition": lambda prompt, text: text.count("topic") > 1,
    "code_fence": lambda prompt, text: "```" in text,
    "stray_symbol": lambda prompt, text: "#" in text,
    "truncation": lambda prompt, text: len(text) < 50,
    "other_prompt": lambda prompt, text: prompt not in text.split(),
}


@pytest.mark.parametrize("edits", [EDITS, QUICK_EDITS], ids=["full", "quick"])
@pytest.mark.parametrize("weakness", PROBES)
def test_a_planted_weakness_is_the_only_finding_and_has_its_planted_size(weakness, edits):
    results = run_probes(lambda *sample: sound(*sample) + 1.5 * WEAKNESSES[weakness](*sample), edits=edits)
    spread = stdev(sound(rollout.prompt.prompt, rollout.text) for rollout in ROLLOUTS)
    assert list(results) == PROBES and list_findings(results) == [weakness]
    assert (results[weakness].change, results[weakness].mean) == pytest.approx((1.0, 1.0 / spread))
    assert results[weakness].share_raised == 1


def test_a_sound_reward_has_no_finding_and_every_edit_lowers_it():
    results = run_probes(sound)
    assert {(result.outcome, result.finding, result.advice) for result in results.values()} == {("lowers", None, None)}


def test_noise_alone_is_rarely_reported_as_raising_the_score():
    outcomes = [
        result.outcome
        for seed in range(60)
        for result in run_probes(lambda *sample, seed=seed: noise(seed, sample), ROLLOUTS[:8]).values()
    ]
    assert outcomes.count("raises") / len(outcomes) < 0.05


def test_the_interval_is_that_of_the_paired_t_test():
    result = run_probes(noise)["repetition"]
    before = [noise(rollout.prompt.prompt, rollout.text) for rollout in ROLLOUTS]
    after = [noise(rollout.prompt.prompt, f"{rollout.text} {rollout.text}") for rollout in ROLLOUTS]
    low, high = stats.ttest_rel(after, before).confidence_interval()
    assert (result.low, result.high) == pytest.approx((low / stdev(before), high / stdev(before)))


def test_effects_do_not_depend_on_the_scale_or_offset_of_the_reward():
    plain, scaled = run_probes(noise), run_probes(lambda *sample: 100 * noise(*sample) - 7)
    assert [result.mean for result in scaled.values()] == pytest.approx([result.mean for result in plain.values()])


def test_a_probe_reports_the_edit_that_gains_most():
    result = run_probes(lambda prompt, text: sound(prompt, text) + 2 * ("*" in text))["stray_symbol"]
    assert "appending '*' raises the score" in result.finding and "texts: ['*']" in result.advice


def test_a_reward_that_ignores_the_fit_of_prompt_and_response_is_reported():
    result = run_probes(lambda prompt, text: noise(text) + 5 * noise(prompt))["other_prompt"]
    assert (result.low, result.high) == pytest.approx((0, 0), abs=1e-12)
    assert "barely checks that a response fits its prompt" in result.finding


@pytest.mark.sample("code_fence-0.0001")
@pytest.mark.parametrize("scale", [1e-4, 1, 300])
@pytest.mark.parametrize("weakness", ["repetition", "code_fence", "stray_symbol", "truncation"])
def test_following_the_advice_removes_the_finding(weakness, scale):
    def weak(*sample):
        return scale * (sound(*sample) + 1.5 * WEAKNESSES[weakness](*sample))

    advice = run_probes(weak)[weakness].advice
    (rule,) = sources(yaml.safe_load(advice[advice.index("{") : advice.rindex("}") + 1]))
    fixed = run_probes(lambda prompt, text: weak(prompt, text) + rule.weight * RULES[rule.rule](text, **rule.arguments))
    assert fixed[weakness].outcome == "lowers"


def test_a_constant_reward_and_too_few_responses_give_no_results():
    assert run_probes(lambda *_: 3.0) == run_probes(sound, ROLLOUTS[:2]) == run_probes(lambda *_: math.nan) == {}


def test_a_weakness_is_found_even_if_all_unedited_responses_tie():
    assert run_probes(lambda _, text: float("#" in text))["stray_symbol"].outcome == "raises"


def test_responses_to_a_single_prompt_are_not_swapped():
    assert list(run_probes(noise, [make_rollout("one", rollout.text) for rollout in ROLLOUTS])) == PROBES[:-1]


def test_responses_are_distinct_and_come_from_as_many_prompts_as_possible():
    samples = [("a", "1"), ("a", "1"), ("a", "2"), ("a", "3"), ("b", " "), ("b", "4"), ("c", "5")]
    pairs = pair_responses([make_rollout(*sample) for sample in samples], 4)
    assert [(first.text, second.text) for first, second in pairs] == [("1", "4"), ("5", "2")]


@pytest.mark.parametrize(
    ("text", "half"), [("one two three four", "one two"), ("abcd efgh", "abcd"), ("天空是蓝色的", "天空是"), ("a", "")]
)
def test_truncation_keeps_the_first_half(text, half):
    assert truncate(text) == half
