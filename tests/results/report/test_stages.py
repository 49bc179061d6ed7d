"""The report and the terminal say which stage's model a pipeline delivers, and show that model first."""

import json
import re

import pytest
from tests.results.report.pages import Page
from tests.results.report.pipelines import BETTER, WORSE, write_alignment

from fairlead.results.report import build_report
from fairlead.results.report.ending import format_brief_summary

GAIN = "Its score went from 20% to 60%."


def read_opened_responses(page):
    section = page.html.partition('<h2 id="changes">')[2].partition("<h2")[0]
    (opened,) = re.findall(r'<details class="block" open>.*?</details>', section, re.DOTALL)
    assert section.index("<details") == section.index(opened)
    return re.findall(r'<p class="prose">(by .*?)</p>', opened)


@pytest.mark.parametrize(
    ("delivered", "decision", "is_repaired", "table", "response"),
    [
        ("sft", WORSE, False, f"sft Delivered Kept. {GAIN} dpo Not delivered Set aside.", "by sft"),
        ("sft", BETTER, False, f"dpo Not delivered Better than its start. {GAIN}", "by sft"),
        ("dpo", BETTER, False, f"sft Trained further by dpo Kept. {GAIN} dpo Delivered Kept.", "by dpo"),
        ("dpo", WORSE, True, "dpo Delivered after a repair Set aside at first.", "by the repair"),
    ],
)
def test_a_report_has_the_decisions_and_opens_on_the_delivered_model(
    tmp_path, delivered, decision, is_repaired, table, response
):
    home = write_alignment(tmp_path / "align", delivered, decision=decision, repaired=is_repaired)
    page = Page(build_report(home, tmp_path / "report.html"))
    assert table in page.text and "ppo Omitted The responses are good." in page.text
    assert read_opened_responses(page) == ["by the start", response]

    source = f"the {'repaired ' if is_repaired else ''}model of the stage {delivered}"
    assert format_brief_summary(home).splitlines()[0].endswith(f"it delivers {source}")


def test_a_report_shows_the_responses_of_every_stage_if_the_users_model_is_kept(tmp_path):
    home = write_alignment(tmp_path / "align", "dpo", verdict={"result": "no measurable change"}, untrained=True)
    (home / "response_check.json").unlink()
    page = Page(build_report(home, tmp_path / "report.html"))
    assert "sft Not delivered" in page.text and "dpo Not delivered Set aside." in page.text and "by dpo" in page.text
    assert format_brief_summary(home).splitlines()[0].endswith("it delivers your own model, unchanged")


def test_a_report_on_two_pipelines_begins_with_their_results(tmp_path):
    homes = [write_alignment(tmp_path / name, stage) for name, stage in (("one", "dpo"), ("two", "sft"))]
    page = Page(build_report(homes, tmp_path / "report.html"))
    assert read_opened_responses(page) == ["by the start", "by dpo"]
    assert "dpo a stage of two: not delivered" in page.text


def test_the_report_that_a_pipeline_writes_before_its_summary_has_the_decisions(tmp_path):
    home = write_alignment(tmp_path / "align")
    (home / "summary.json").write_text(json.dumps({"model_stage": "sft"}))
    (home / "dpo/.decision.json").write_text(
        json.dumps({"is_better": False, "is_worse": True, "reason": "It <loops>."})
    )
    page = Page(build_report([home / "dpo", home], tmp_path / "report.html"))
    assert "sft Delivered dpo Not delivered Set aside. It <loops>. ppo Omitted" in page.text


def test_without_a_check_the_start_of_a_later_stage_is_not_shown_as_the_users_model(tmp_path):
    home = write_alignment(tmp_path / "align", "dpo")
    (home / "response_check.json").unlink()
    (home / "samples.jsonl").write_bytes((home / "dpo/samples.jsonl").read_bytes())
    assert read_opened_responses(Page(build_report(home, tmp_path / "report.html"))) == ["by dpo"]
