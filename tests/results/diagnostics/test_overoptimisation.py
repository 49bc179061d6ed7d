"""Tests of the rule that detects over-optimisation, on evaluations with an unambiguous outcome."""

from __future__ import annotations

import json

import pytest
from tests.results.report.run_directories import write_run

from fairlead.results.diagnostics.evidence import derive_verdict
from fairlead.results.diagnostics.overoptimisation import assess, assess_run
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.verdict import examine_model, mark_overoptimised

RISING = {"score": [0, 1, 2, 3], "score_margin": [0.2] * 4, "length": [40] * 4}
FAR = RISING | {"kl": [0, 2, 9, 30]}


def judge_logs(folder, heldout):
    (folder / "heldout.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in heldout))
    run = read_run(folder)
    findings = examine_model(run, *heldout, None)
    if (logs := assess_run(run)) is not None and logs.is_overoptimised:
        mark_overoptimised(run, findings, logs, None, None)
    return derive_verdict(run, findings).as_dict()


def list_rows(columns, prefix=""):
    rows = zip(*columns.values(), strict=True)
    names = [f"{prefix}{name}" for name in columns]
    return [{"step": 10 * index, **dict(zip(names, row, strict=True))} for index, row in enumerate(rows)]


@pytest.mark.parametrize(
    ("columns", "step", "metric"),
    [
        (FAR | {"reference_perplexity": [4, 4, 9, 30]}, 10, "reference_perplexity"),
        (FAR | {"reference_perplexity": [4, 4, 4, 30]}, 20, "reference_perplexity"),
        (FAR | {"reference_perplexity": [4, 3, 2, 1.5], "distinct_2": [0.9, 0.8, 0.7, 0.6]}, 20, "distinct_2"),
        (RISING | {"distinct_2": [0.9, 0.8, 0.2, 0.1]}, 10, "distinct_2"),
        (RISING | {"second": [0, 2, 1, 0.5]}, 10, "second"),
        (RISING | {"second": [0, -1, -2, -3]}, 0, "second"),
        (FAR | {"second": [0, 1, 2, 3], "reference_perplexity": [4, 4, 9, 30]}, 10, "reference_perplexity"),
        (FAR | {"score": [0, 1, 1, 1], "distinct_2": [0.9, 0.9, 0.1, 0.1]}, 10, "distinct_2"),
    ],
    ids=["gibberish", "late", "repetition", "collapse", "second", "no gain", "fooled second", "saturated reward"],
)
def test_an_overoptimised_run_is_traced_to_its_last_good_step(columns, step, metric):
    assessment = assess(list_rows(columns), "second")
    assert (assessment.best_step, assessment.metric) == (step, metric)
    assert assessment.evidence.startswith(f"From step {step} to step 30, the reward went from")


@pytest.mark.parametrize(
    "columns",
    [
        FAR | {"reference_perplexity": [40, 45, 50, 55], "distinct_2": [0.9, 0.9, 0.8, 0.8]},
        RISING | {"kl": [0, 1, 3, 5], "distinct_2": [0.9, 0.8, 0.6, 0.5]},
        FAR | {"length": [500] * 4, "distinct_2": [0.9, 0.8, 0.6, 0.5]},
        FAR | {"second": [0, 1, 2, 3], "distinct_2": [0.9, 0.5, 0.2, 0.1]},
        FAR | {"distinct_2": [0.9, 0.9, 0, 0]},
        RISING | {"second": [0, 1, 1.2, 1], "second_margin": [0.3] * 4},
        RISING | {"second": [0, 2, 0, 3]},
        FAR | {"score": [0, -1, -2, -3], "reference_perplexity": [4, 4, 9, 30]},
        FAR | {"score": [0, 0, 0.1, 0.1], "reference_perplexity": [4, 4, 9, 30]},
        {"score": [0]},
    ],
    ids=[
        *("far but fluent", "converging", "long responses", "confirmed by a second reward", "one-word responses"),
        *("noise", "recovered", "diverged", "nothing learned", "one evaluation"),
    ],
)
def test_other_runs_are_not_called_overoptimised(columns):
    assert not assess(list_rows(columns), "second").is_overoptimised


def test_the_probes_kl_is_used_without_a_reference_model(tmp_path):
    rows = list_rows(RISING | {"distinct_2": [0.9, 0.8, 0.6, 0.5]}, "eval/")
    rows += [{"step": 9, "steering/kl": 1.0}, {"step": 19, "steering/kl": 12.0}]
    assessment = assess_run(read_run(write_run(tmp_path / "grpo", metrics=rows)))
    assert (assessment.best_step, assessment.metric) == (10, "distinct_2")


@pytest.mark.parametrize(("num_prompts", "result"), [(8, "over-optimised after step 0"), (4, "too little held-out")])
def test_a_run_without_a_good_checkpoint_suggests_smaller_updates(tmp_path, num_prompts, result):
    rows = list_rows(RISING | {"judge": [0, -1, -2, -3], "judge_margin": [0.1] * 4}, "eval/")
    recipe = {"algorithm": "ppo", "optim": {"learning_rate": 3e-4}}
    folder, prompts = write_run(tmp_path / "ppo", metrics=rows, recipe=recipe), list(range(num_prompts))
    heldout = [
        {"step": step, "kind": "score", "setup": 1, "prompts": prompts, "values": [step + step * n for n in prompts]}
        for step in (0, 30)
    ]
    verdict = judge_logs(folder, heldout)
    assert verdict["result"].startswith(result)
    assert ("optim.learning_rate=0.0001" in verdict["next"]) == (num_prompts == 8)


@pytest.mark.parametrize(("is_verifier", "result"), [(None, "improved"), (False, "over-optimised after step 10")])
def test_a_rising_verifier_outranks_falling_diversity(tmp_path, is_verifier, result):
    folder = write_run(tmp_path / "grpo", metrics=list_rows(RISING | {"distinct_2": [0.9, 0.8, 0.2, 0.1]}, "eval/"))
    common = {"kind": "score", "is_verifier": is_verifier, "prompts": list(range(40))}
    heldout = [common | {"step": step, "values": [float(n <= step) for n in range(40)]} for step in (0, 30)]
    verdict = judge_logs(folder, heldout)
    assert verdict["result"] == result and not verdict["warnings"]
