"""The studio's pages in Chromium, with hand-written run directories and no models."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import expect
from tests.apps.studio.browsing import browser as browser
from tests.apps.studio.browsing import needs_browser, vote
from tests.apps.studio.browsing import page as page
from tests.apps.studio.browsing import url as url
from tests.apps.voting.ballots import build_pairs, write_votable_run
from tests.results.report.run_directories import write_run

from fairlead.apps.studio.labels import Labels
from fairlead.data.sources.labels import FILE

pytestmark = needs_browser
expect.set_options(timeout=30_000)
HOSTILE = "<img src=x onerror=alert(1)>"


def write_online_run(folder, day, slope, **files):
    names = ("objective/kl", "rollout/length", "policy/entropy", "grad_norm")
    return write_run(
        folder,
        recipe={"algorithm": "grpo", "model": {"path": f"org/{folder.name}-base"}, "optim": {"learning_rate": slope}},
        manifest={"algorithm": "grpo", "created": f"2026-01-0{day}T12:00:00+00:00", "steps": 10},
        metrics=[{"step": n, "objective/scores": slope * n, **dict.fromkeys(names, n)} for n in range(1, 11)],
        **files,
    )


@pytest.fixture(autouse=True)
def _write_runs(tmp_path):
    change = {"mean": 0.5, "low": 0.3, "high": 0.7, "n": 40}
    verdict = {"result": "improved", "metric": "reward", "before": 0.25, "after": 0.75, "change": change}
    write_online_run(
        tmp_path / "alpha",
        1,
        0.125,
        summary={"status": "finished", "steps": 10, "verdict": verdict},
        alarms=[{"step": 4, "alarm": "length", "message": HOSTILE, "evidence": [HOSTILE], "fix": ["a.b=[c, d]"]}],
        samples=[{"step": n, "prompt": HOSTILE, "response": f"written at {n}"} for n in (0, 5, 10)],
    )
    (tmp_path / "alpha/train.log").write_text(f"loading the model {HOSTILE}\n")
    write_online_run(tmp_path / "beta", 2, 0.01)


def assert_fits_a_phone(page):
    page.set_viewport_size({"width": 390, "height": 800})
    page.evaluate("() => document.querySelectorAll('details').forEach((details) => (details.open = true))")
    page.wait_for_function("() => document.documentElement.scrollWidth <= 390")


def test_runs_are_sorted_filtered_and_overlaid(page):
    names = page.locator(".runs tbody th a")
    expect(names).to_have_text(["beta", "alpha"])
    expect(page.locator(".runs tbody tr").last).to_contain_text("alpha-baseJan ")
    page.get_by_role("button", name="Result").click()
    expect(names).to_have_text(["alpha", "beta"])
    page.get_by_label("Filter").fill("improved")
    expect(names).to_have_text(["alpha"])
    page.get_by_label("Select alpha").check()
    page.get_by_label("Filter").fill("")
    page.get_by_label("Select beta").check()
    page.get_by_text("Compare selected").click()
    expect(page.locator(".chart").first.locator(".legend")).to_have_text("alpha 1.25beta 0.1")
    expect(page.locator(".chart").first.locator(".trace")).to_have_count(2)
    expect(page.locator(".differences tbody th")).to_have_text(["model.path", "optim.learning_rate"])
    assert_fits_a_phone(page)


def test_a_run_page_has_the_verdict_four_charts_samples_settings_and_the_log(page, url):
    page.goto(f"{url}/#/runs/alpha")
    expect(page.locator(".verdict")).to_contain_text("ImprovedThe held-out reward went from 0.250 to 0.750.")
    expect(page.locator(".chart .annotation")).to_have_count(4)  # Each main chart marks the alarm.
    page.locator(".chart .nsewdrag").first.hover(position={"x": 265, "y": 60})
    expect(page.locator(".hoverlayer").first).to_contain_text("train: 0.625")
    expect(page.locator(".example .prose")).to_have_text([HOSTILE, "written at 0", "written at 10"])
    for title in ("Samples", "All other metrics", "Settings", "Log"):
        page.locator("summary", has_text=title).click()
    expect(page.locator(".section .chart h3")).to_have_text(["grad_norm"])
    expect(page.locator(".sample .prose")).to_have_text([HOSTILE, "written at 0", "written at 10"])
    page.locator("summary", has_text="Alarm length").click()
    expect(page.locator(".alert li")).to_have_text([HOSTILE])
    expect(page.locator(".alert .command")).to_have_text("'a.b=[c, d]'")
    page.get_by_label("Step", exact=True).press("ArrowLeft")
    expect(page.locator(".sample .prose").last).to_have_text("written at 5")
    page.get_by_label("Filter settings").fill("learning")
    expect(page.locator(".pairs tr")).to_have_text(["optim.learning_rate0.125"])
    expect(page.locator(".log")).to_have_text(f"loading the model {HOSTILE}")
    assert_fits_a_phone(page)
    page.goto(f"{url}/#/runs/beta")
    expect(page.locator(".verdict")).to_contain_text("The latest reward is 0.1.")
    page.locator("summary", has_text="Log").click()
    expect(page.locator(".log")).to_contain_text("This run has no train.log.")
    page.get_by_text("Full report").click()
    page.get_by_text("Back to the studio").click()
    expect(page.locator("h1")).to_have_text("Runs")


def test_an_uploaded_file_is_labelled_and_a_skipped_comparison_is_reviewed(page, url):
    responses = [(f"```python\nprint(1)\n```\n{HOSTILE} ![x](x.png)", True), ("**Bold**, because of the", False)]
    rows = [json.dumps({"prompt": "Why?", "response": text, "finished": ended}) for text, ended in responses]
    page.goto(f"{url}/#/label")
    page.locator("[name=name]").first.fill("why")
    file = {"name": "samples.jsonl", "mimeType": "text/plain", "buffer": "\n".join(rows).encode()}
    page.get_by_label("Upload a file").set_input_files(file)
    page.get_by_text("Create task").click()
    expect(page.locator(".question")).to_contain_text("Why?")
    assert sorted(page.locator(".answer .prose").all_inner_texts()) == sorted(text for text, _ in responses)
    page.get_by_label("Render Markdown").check()
    expect(page.locator(".markdown pre .nb")).to_have_text("print")
    expect(page.locator(".answer", has_text="Truncated").locator("strong")).to_have_text("Bold")
    vote(page, "s")
    expect(page.locator(".notice")).to_contain_text("You have labelled every comparison.")
    assert_fits_a_phone(page)
    page.get_by_role("link", name="Review").click()
    page.get_by_label("Show", exact=True).select_option("skipped")
    page.locator(".entry > summary", has_text="Skipped").click()
    page.locator(".answer", has_text="Bold").get_by_role("button").click()
    expect(page.get_by_text("There is nothing to review.")).to_be_visible()
    page.get_by_label("Show", exact=True).select_option("all")
    expect(page.locator(".entry > summary")).to_contain_text("Chosen **Bold**")
    assert_fits_a_phone(page)


def test_the_counter_follows_comparisons_that_arrive(page, url, tmp_path):
    page.request.post(f"{url}/api/tasks", data={"name": "tea"})
    page.goto(f"{url}/#/label/tea")
    expect(page.locator("[aria-live]")).to_contain_text("0 of 0 comparisons")
    (tmp_path / "tea.csv").write_text("prompt,response_a,response_b\nWhich tea?,Assam.,Bancha.\n")
    page.request.post(f"{url}/api/task/add", data={"task": "tea", "file": str(tmp_path / "tea.csv")})
    expect(page.locator("[aria-live]")).to_contain_text("0 of 1 comparison done")
    expect(page.locator(".answer")).to_have_count(2)
    assert "null" not in page.inner_text("body")


def test_the_list_keeps_the_keyboard_focus_while_a_run_changes(page, tmp_path):
    page.get_by_label("Select beta").focus()
    with (tmp_path / "beta/metrics.jsonl").open("a") as metrics:
        metrics.write('{"step": 11, "objective/scores": 0.5}\n')
    expect(page.get_by_text("reward 0.5")).to_be_visible()
    expect(page.get_by_label("Select beta")).to_be_focused()


def test_the_results_name_the_winner_and_a_task_can_be_renamed_deleted_and_restored(page, url, tmp_path):
    labels = Labels(tmp_path / FILE)
    labels.create("tea")
    labels.add("tea", [(f"q{n}", [{"text": "a", "model": "alpha"}, {"text": "b", "model": "beta"}]) for n in range(10)])
    for item in range(1, 11):
        labels.vote("tea", item, "me", 1 if item > 1 else "tie", [0, 1])
    page.goto(f"{url}/#/label/tea")
    page.click("text=See the results")
    expect(page.locator(".verdict")).to_contain_text("Betterbeta wins 95 % of the comparisons")
    assert_fits_a_phone(page)
    page.click(".tabs >> text=Label")
    page.click("text=Rename or delete")
    page.get_by_label("New name").fill("chai")
    page.get_by_role("button", name="Rename").click()
    expect(page.locator("h1")).to_have_text("chai")
    page.on("dialog", lambda dialog: dialog.accept())
    page.click("text=Rename or delete")
    page.click("text=Delete this task")
    page.click("text=Deleted tasks")
    page.click("text=Restore")
    expect(page.locator("tbody")).to_contain_text("chai10 of 10")


def test_samples_are_grouped_by_prompt_and_can_be_sorted_and_searched(page, url, tmp_path):
    texts = [("Tea?", "Yes."), ("Coffee?", "Never in the evening."), ("Tea?", "With milk.")]
    samples = [{"step": 0, "prompt": prompt, "response": response} for prompt, response in texts]
    write_online_run(tmp_path / "gamma", 3, 0.1, samples=samples)
    page.goto(f"{url}/#/runs/gamma")
    page.locator("summary", has_text="Samples").click()
    shown = page.locator(".sample .prose")
    expect(shown).to_have_text(["Tea?", "Yes.", "With milk.", "Coffee?", "Never in the evening."])
    page.get_by_label("Sort samples").select_option("longest")
    expect(shown).to_have_text(["Coffee?", "Never in the evening.", "Tea?", "With milk.", "Yes."])
    page.get_by_label("Search samples").fill("MILK")
    expect(shown).to_have_text(["Tea?", "With milk."])


def test_the_button_of_a_run_leads_to_blind_votes_and_their_result_to_the_verdict(page, url, tmp_path):
    write_votable_run(tmp_path / "voted", build_pairs(20, after=HOSTILE))
    page.goto(f"{url}/#/runs/voted")
    page.get_by_role("link", name="Vote blindly").click()
    for key, number in ((None, 1), ("t", 2), ("u", 1)):
        if key:
            vote(page, key)
        expect(page.get_by_text(f"Pair {number} of at most 20")).to_be_visible()

    for number in range(1, 8):
        expect(page.get_by_text(f"Pair {number} of")).to_be_visible()
        page.locator(".answer", has_text="onerror").get_by_role("button").click()
    expect(page.locator(".verdict.good")).to_contain_text("7 for the trained model")

    page.get_by_role("link", name="Back to the run").click()
    expect(page.locator(".verdict h2")).to_have_text("Improved")
    expect(page.locator(".verdict")).to_contain_text("7 for the trained model")
    expect(page.get_by_role("link", name="Vote blindly")).to_have_count(0)
