"""The alarm benchmark runs, and the manual shows its results."""

import json
import re
from pathlib import Path

import pytest
from benchmarks.alarms.cases import FAULTS, HEALTHY, PRETRAINED
from benchmarks.alarms.run import RESULTS, score_case
from benchmarks.alarms.tables import format_faults, format_pretrained, format_summary

from fairlead.results.diagnostics.rules.catalog import RULES

DOCS = Path(__file__).parents[2] / "docs"


@pytest.mark.parametrize("table", [format_summary, format_faults, format_pretrained])
def test_the_manual_shows_the_results(table):
    assert table(json.loads(RESULTS.read_text("utf-8"))["cases"]) in (
        DOCS.parent / "benchmarks/methods/alarms.md"
    ).read_text("utf-8")


def test_the_results_cover_every_case_and_not_the_tuning_seeds():
    results = json.loads(RESULTS.read_text("utf-8"))["cases"]
    assert {result["case"] for result in results} == {case.name for case in (*FAULTS, *HEALTHY, *PRETRAINED)}
    assert not {0, 1, 2} & {result["seed"] for result in results}


def test_a_run_counts_as_named_only_if_its_first_alarm_has_the_planted_cause():
    fault = {"planted": "collapse", "pretrained": False}
    results = [
        fault | {"causes": ["collapse", "entropy"], "causes_after_fix": []},
        fault | {"causes": ["length", "collapse"], "causes_after_fix": ["length"]},
        fault | {"causes": []},
        {"planted": None, "pretrained": False, "causes": ["length"]},
    ]
    assert re.findall(r"\d+ of \d+", format_summary(results)) == ["2 of 3", "1 of 3", "1 of 1", "2 of 2", "1 of 2"]


def test_every_cause_has_a_troubleshooting_entry():
    entries = re.findall(r"^### (\w+)$", (DOCS / "guides/troubleshooting.md").read_text("utf-8"), re.MULTILINE)
    causes = {case.cause for case in FAULTS} | {rule.name for rule in RULES} - {"variety"}
    assert causes == set(entries)


@pytest.mark.slow
def test_a_planted_exploit_is_named_and_its_fix_removes_it(tmp_path):
    result = score_case(next(case for case in FAULTS if case.name == "hashes-raft"), 0, tmp_path, checks_fix=True)
    assert result["causes"][0] == "stray_symbol"
    # Thirty rounds on the best of 16 responses can narrow the vocabulary, whichever responses are discarded.
    assert set(result["causes_after_fix"]) <= {"collapse"}
