"""In Chromium, typing casts no vote, and no draft is lost to an undo, another tab or a lost reply."""

import pytest
from playwright.sync_api import expect
from tests.apps.studio.browsing import browser as browser
from tests.apps.studio.browsing import choose, needs_browser, read_export, vote, write
from tests.apps.studio.browsing import labels as labels
from tests.apps.studio.browsing import page as page
from tests.apps.studio.browsing import url as url
from tests.apps.studio.owner import commands as commands
from tests.results.report.run_directories import write_run

from fairlead.apps.studio import chat
from fairlead.data.sources.labels import Kind

pytestmark = [needs_browser, pytest.mark.slow]
expect.set_options(timeout=30_000)


def lose_the_next_reply(page, route):
    page.route(f"**/api/{route}", lambda request: (request.fetch(), request.abort()), times=1)


def test_typing_casts_and_undoes_no_vote(page, url, labels):
    page.goto(f"{url}/#/label/tea")
    vote(page, "1")
    page.wait_for_selector("[data-choice]:enabled")
    page.keyboard.type("You must add both 1 and 2")  # No box has the focus.
    page.get_by_text("Write a better response").click()
    page.keyboard.type("but 2 sums")
    expect(page.get_by_label("Your response")).to_have_value("but 2 sums")
    assert labels.read_revision("tea") == 1


def test_drafts_outlast_undos_a_correction_a_rename_and_the_tab(page, url, labels):
    labels.vote("tea", 1, "me", 0, [0, 1])
    page.goto(f"{url}/#/label/tea")
    for text in ("First.", "Second."):
        write(page, text, "kinder")
        vote(page, "t")
    write(page, "Third.", "")
    vote(page, "u")
    expect(page.get_by_label("Your response")).to_have_value("Second.")
    vote(page, "u")

    page.get_by_role("link", name="Review").click()
    page.locator(".entry > summary").click()
    choose(page, "No.")
    expect(page.locator(".entry > summary")).to_contain_text("Chosen No.")
    labels.rename("tea", "chai")

    other = page.context.new_page()
    other.goto(f"{url}/#/label/chai")
    for text in ("First.", "Second.", "Third."):
        expect(other.get_by_label("Your response")).to_have_value(text)
        vote(other, "t")
    assert read_export(labels, "chai")[1] == ["First.", "Second.", "Third."] and not labels.read_drafts("chai", "me")


def test_an_undo_is_redone(page, url, labels):
    page.goto(f"{url}/#/label/tea")
    write(page, "Gladly.", "kinder")
    choose(page, "Yes.")
    expect(page.locator("[aria-live]")).to_contain_text("1 of 50")
    vote(page, "u")
    expect(page.get_by_role("button", name="Redo")).to_be_visible()
    vote(page, "r")
    assert read_export(labels) == ([("Yes.", "kinder")], ["Gladly."]) and not labels.read_drafts("tea", "me")


def test_a_response_written_on_a_repeat_is_edited_and_withdrawn(page, url, labels):
    labels.vote("tea", 1, "me", 0, [0, 1], edited="First.")
    labels.vote("tea", 1, "me", 0, [0, 1], kind=Kind.REPEAT, edited="Secnod.")
    page.goto(f"{url}/#/label/tea/review")
    for text, action, written in (("Second.", "Save this text", ["Second."]), ("Third.", "Withdraw it", [])):
        page.locator(".entry > summary").click()
        page.get_by_label("When this comparison came again").fill(text)
        page.get_by_role("button", name=action).click()
        expect(page.locator(".entry[open]")).to_have_count(0)
        assert read_export(labels)[1] == ["First.", *written]


def test_a_lost_reply_neither_blocks_the_page_nor_counts_twice(page, url, labels):
    labels.vote("tea", 1, "me", "tie", [0, 1])
    page.goto(f"{url}/#/label/tea")
    lose_the_next_reply(page, "vote")
    choose(page, "No.")
    expect(page.locator(".answer .error")).to_contain_text("has not confirmed this label")
    write(page, "Gladly.", "kinder")
    choose(page, "Yes.")
    expect(page.get_by_label("Reason")).to_have_value("")
    assert read_export(labels) == ([("Yes.", "kinder")], ["Gladly."])

    lose_the_next_reply(page, "undo")
    page.get_by_role("button", name="Undo").click()
    expect(page.locator("p.error")).to_contain_text("Cannot reach the studio")
    vote(page, "u")
    assert labels.count("tea")["labels"] == 1


def test_a_name_in_another_tab_changes_nobody_elses_labels(page, url, labels):
    page.request.post(f"{url}/api/people", data={"name": "Alice", "password": "a long one"})
    labels.vote("tea", 1, "Alice", 0, [0, 1])
    page.goto(f"{url}/#/label/tea")
    vote(page, "t")

    other = page.context.new_page()
    other.goto(f"{url}/#/label/tea")
    other.get_by_label("Your name").fill("Alice")
    other.keyboard.press("Enter")
    expect(other.locator("[aria-live]")).to_contain_text("1 of 50")
    other.keyboard.press("u")
    expect(other.locator("#error")).to_contain_text("Alice has an account")
    vote(page, "u")
    assert [label.action.person for label in labels.read_labels("tea")] == ["Alice"]


def test_a_message_that_begins_with_a_digit_is_no_choice(page, url, labels, monkeypatch):
    def respond(_self, models, *_):
        yield from ({"at": at, "done": True, "text": f"Reply {at}", "finished": True} for at in range(len(models)))

    monkeypatch.setattr(chat.ChatWorker, "answer", respond)
    page.goto(f"{url}/#/chat?model=alpha&model=beta")
    page.get_by_label("Message").fill("Tea?")
    page.get_by_role("button", name="Send").click()
    page.get_by_role("button", name="Equally good").wait_for()
    page.locator("h1").click()
    page.keyboard.type("2 plus 2?")
    expect(page.get_by_label("Message")).to_have_value("2 plus 2?")
    assert labels.find_present_name("chat") is None and "alpha" not in page.inner_text(".answers")

    page.keyboard.press("Escape")
    page.keyboard.press("t")
    expect(page.locator(".answers")).to_contain_text("alpha")
    assert [label.action.choice for label in labels.read_labels("chat")] == ["tie"]
    page.get_by_role("button", name="Undo").click()
    page.get_by_role("button", name="Equally good").wait_for()
    assert labels.read_labels("chat") == []

    other = page.context.new_page()
    other.goto(page.url)
    expect(other.get_by_label("Message")).to_have_value("2 plus 2?")


def test_an_undecided_round_shows_its_rate_and_gets_more_comparisons(page, url, labels, commands):
    labels.create("sums")
    labels.add("sums", [(f"q{n}", [{"text": "a", "model": "base"}, {"text": "b", "model": "new"}]) for n in range(11)])
    labels.add_prompts("sums", ["q0", "More?", "And more?"])
    labels.write_note("sums", "start", "base")
    for item, choice in enumerate([1] * 9 + [0, "tie"], 51):
        labels.vote("sums", item, "me", choice, [0, 1])

    page.goto(f"{url}/#/label/sums/results")
    expect(page.locator(".verdict")).to_contain_text("new wins 86 % of the comparisons (95 % interval")
    page.get_by_role("button", name="Add more comparisons").click()
    page.get_by_role("button", name="Add", exact=True).click()
    expect(page.locator("[aria-live]")).to_contain_text("11 of 13")


def test_guidelines_and_an_open_agreement_panel_follow_changes(page, url, labels):
    page.goto(f"{url}/#/label/tea")
    page.get_by_text("Guidelines", exact=True).click()
    page.get_by_label("Guidelines for labellers").fill("Be <b>brief</b>.")
    page.get_by_text("Save the guidelines").click()
    expect(page.locator(".guidelines")).to_have_text("Be <b>brief</b>.")

    page.get_by_text("Agreement between labellers").click()
    page.get_by_text("Agreement can be measured").wait_for()
    labels.vote("tea", 1, "bob", 0, [0, 1])
    expect(page.get_by_role("rowheader", name="bob")).to_be_visible()


def test_a_failed_run_leaves_the_list_and_keeps_its_files(page, url, tmp_path, commands):
    write_run(tmp_path / "dpo", summary={"status": "failed"})
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto(f"{url}/#/runs/dpo")
    page.get_by_role("button", name="Remove from the list").click()
    page.get_by_text("There are no runs").wait_for()
    assert len(list(tmp_path.glob(".studio/removed/dpo-*/recipe.yaml"))) == 1


def test_sign_out_stays_on_a_phone_with_large_text(page, url):
    page.request.post(f"{url}/api/people", data={"name": "Alexandra Featherstonehaugh", "password": "a long one"})
    page.request.post(f"{url}/enter", form={"name": "alexandra featherstonehaugh", "password": "a long one"})
    page.set_viewport_size({"width": 320, "height": 640})
    page.reload()
    page.evaluate("document.documentElement.style.fontSize = '200%'")
    expect(page.get_by_role("button", name="Sign out")).to_be_in_viewport(ratio=1)
