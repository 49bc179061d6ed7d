"""Tests of the script that turns finished runs into a walk-through's curves and tables."""

from xml.etree import ElementTree

from benchmarks.common.pipelines import RESULTS, read_json
from benchmarks.walkthroughs.walkthrough import (
    PAGES,
    draw_curves,
    format_evaluation,
    format_heldout,
    format_responses,
    format_text,
    summarise_run,
)
from tests.benchmarks.stored_rows import write_rows


def write_run(run):
    write_rows(run / "summary.json", [{"steps": 2}])
    write_rows(
        run / "metrics.jsonl", [{"step": 0, "eval/score": 2}, {"step": 1, "loss": 0.5}, {"step": 2, "loss": None}]
    )
    scores = {0: [1, 2, 3], 1: [0, 0, 0], 2: [2, 4, 6]}
    rows = [{"step": step, "kind": "score", "prompts": [0, 1, 2], "values": values} for step, values in scores.items()]
    write_rows(run / "heldout.jsonl", rows)
    write_rows(run / "samples.jsonl", [{"step": step, "prompt": "Hi", "response": f"at {step}"} for step in scores])
    return run


def test_heldout_table_compares_the_first_and_last_evaluation(tmp_path):
    # The t quantile for two degrees of freedom is 4.303, so a standard deviation of 1 gives a margin of 2.48.
    table = format_heldout(summarise_run(write_run(tmp_path), []))
    assert table.split("\n")[2:] == ["| reward | 2.00 [-0.48, 4.48] | 4.00 [-0.97, 8.97] | +2.00 [-0.48, +4.48] |"]


def test_responses_come_from_the_evaluation_if_there_is_one(tmp_path):
    run = write_run(tmp_path)
    assert format_responses(summarise_run(run, [])).split("\n")[2:] == ["| Hi | at 0 | at 2 |"]
    for name, scores in (("reference", (0.9, 0.7)), ("responses", (0.2, 0.8))):
        rows = [{"prompt": "Q", "response": f"{name} {score}", "scores": {"score": score}} for score in scores]
        write_rows(run / "evaluation" / f"{name}.jsonl", rows)
    table = format_responses(summarise_run(run, []))
    assert table.split("\n")[2:] == ["| Q | reference 0.9 | responses 0.2 | 0.80 → 0.50 (-0.30) |"]


def test_generated_text_cannot_break_a_table():
    assert format_text(" a | b\n\n`c` <d> and more", 15) == r"a \| b ↵ \`c\` \<d\>…"


def test_curves_leave_out_what_the_run_did_not_log(tmp_path):
    case = summarise_run(write_run(tmp_path), [["loss", "eval/score"], ["objective/kl"]])
    assert case["panels"] == [{"loss": [[1, 0.5]], "eval/score": [[0, 2.0]]}]
    draw_curves([case], tmp_path / "curves.svg")
    labels = {element.text for element in ElementTree.parse(tmp_path / "curves.svg").findall(".//{*}text")}
    assert {"loss", "eval/score"} <= labels


def test_sentiment_page_shows_the_committed_results():
    result = read_json(RESULTS / "walkthrough-trlx-sentiment.json")
    page, (case,) = (PAGES / "trlx-sentiment.md").read_text("utf-8"), result["cases"]
    for text in (format_heldout(case), format_evaluation(case), format_responses(case), result["command"]):
        assert text in page
