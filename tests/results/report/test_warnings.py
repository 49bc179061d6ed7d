"""A verdict includes warnings about degradation that its own metric cannot show."""

import pytest
from tests.benchmarks.stored_rows import write_rows

from fairlead.results.diagnostics.drift import list_warnings
from fairlead.results.diagnostics.runs import read_run

VARIED = [f"A different sentence, number {number}." for number in range(4)]
LIST = "[1]\n[2]\n[3]\n[4]\n[5]\n[6"


def collect_warnings(folder, before=VARIED, after=VARIED, prompts="abcd", metrics=({"step": 0},)):
    (folder / "recipe.yaml").write_text("algorithm: ppo\n")
    write_rows(folder / "metrics.jsonl", metrics)
    samples = [
        {"step": step, "prompt": prompt, "response": response}
        for step, responses in ((0, before), (40, after))
        for prompt, response in zip(prompts, responses, strict=True)
    ]
    write_rows(folder / "samples.jsonl", samples)
    return list_warnings(read_run(folder), 40)


@pytest.mark.parametrize("count", [3, 4])
def test_a_greedy_response_that_most_prompts_share_gets_a_warning(tmp_path, count):
    (warning,) = collect_warnings(tmp_path, after=[LIST] * count + VARIED[count:])
    assert f"the same response to {count} different prompts" in warning


@pytest.mark.parametrize(
    "case",
    [
        {"after": [LIST, LIST, *VARIED[2:]]},
        {"after": ["positive"] * 4},
        {"before": [LIST] * 4, "after": [LIST] * 4},
        {"after": [LIST] * 4, "prompts": "aaab"},
        {"before": VARIED * 2, "after": [LIST] * 4 + VARIED, "prompts": "abcdefgh"},
    ],
    ids=["two prompts", "a label", "already at the start", "a repeated prompt", "half of the prompts"],
)
def test_other_shared_responses_get_no_warning(tmp_path, case):
    assert collect_warnings(tmp_path, **case) == []


def test_a_collapse_of_sampled_and_greedy_responses_is_reported_once(tmp_path):
    metrics = [{"step": 0, "eval/distinct_2": 0.9}, {"step": 40, "eval/distinct_2": 0.2}]
    (warning,) = collect_warnings(tmp_path, after=[LIST] * 4, metrics=metrics)
    assert "became repetitive" in warning
