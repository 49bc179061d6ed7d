"""The report and the studio show an alarm's cause, evidence, fix and troubleshooting entry."""

from html import unescape

from tests.results.report.run_directories import write_run

from fairlead.apps.studio.runs import read_details
from fairlead.results.report import build_report

ALARM = {
    "step": 4,
    "alarm": "phrase",
    "cause": "stray_symbol",
    "message": "a stray '#' is in 50% of the training responses",
    "evidence": ["'<b>fine</b> #' (score 1; round 003)"],
    "fix": ["raft.discard=[empty, hashes]"],
    "help": "docs/guides/troubleshooting.md#stray_symbol",
}


def test_the_report_shows_the_details_and_escapes_them(tmp_path):
    run = write_run(tmp_path / "raft", alarms=[ALARM, ALARM | {"cause": "repetition"}])
    page = build_report(run, tmp_path / "page.html").read_text("utf-8")
    assert "<b>fine</b>" not in page
    titles = ("phrase (stray_symbol)", "phrase (repetition)")
    for text in (*titles, *ALARM["evidence"], "'raft.discard=[empty, hashes]'", ALARM["help"]):
        assert text in unescape(page)


def test_the_studio_gets_the_details_and_still_reads_an_older_alarm(tmp_path):
    old = {"step": 1, "alarm": "length", "message": "responses grew"}
    events = read_details(write_run(tmp_path / "raft", alarms=[old, ALARM]))["alarm_events"]
    assert events[0] == old | {"title": "length", "evidence": [], "fix": "", "help": ""}
    assert (events[1]["title"], events[1]["fix"]) == ("phrase (stray_symbol)", "'raft.discard=[empty, hashes]'")
    assert (events[1]["evidence"], events[1]["help"]) == (ALARM["evidence"], ALARM["help"])
