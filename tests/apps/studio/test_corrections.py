"""In Chromium, a person corrects, repeats, undoes, renames and reloads, and loses none of their work."""

import json
import threading

import pytest
from playwright.sync_api import expect
from tests.apps.align.files import COLD, KIND, save_model
from tests.apps.studio.browsing import browser as browser
from tests.apps.studio.browsing import choose, needs_browser, read_export, vote, write
from tests.apps.studio.browsing import labels as labels
from tests.apps.studio.browsing import page as page
from tests.apps.studio.browsing import url as url
from tests.apps.studio.owner import commands as commands
from tests.results.report.run_directories import write_run

from fairlead.apps.studio import chat
from fairlead.apps.studio import labels as labels_module
from fairlead.config.files import parse_override
from fairlead.data.sources import read_rows

pytestmark = needs_browser
expect.set_options(timeout=30_000)


def test_a_corrected_file_is_the_one_that_is_trained_on(page, url, tmp_path, commands):
    def save(count, header="ask,good,bad"):
        rows = "".join(f'Question {number}?,"{KIND}",{COLD}\n' for number in range(count))
        (tmp_path / "my pairs.csv").write_text(f"{header}\n{rows}Blank?,,No.\n")
        page.get_by_label("Upload a file").set_input_files(tmp_path / "my pairs.csv")
        expect(page.locator(".preview tbody tr")).to_have_count(min(5, count + 1))

    page.goto(f"{url}/#/new")
    page.get_by_label("Model").fill(save_model(tmp_path / "chat"))
    save(3)
    page.get_by_text("Show the plan").click()
    expect(page.locator("form .error")).to_contain_text("hint: choose what each column contains")
    expect(page.locator("form .error")).not_to_contain_text("data.columns")
    for column, role in {"ask": "Prompt", "good": "Better response", "bad": "Worse response"}.items():
        page.get_by_label(f"Column {column}").select_option(label=role)
    page.get_by_text("Show the plan").click()
    expect(page.locator("form .error")).to_contain_text("my pairs.csv is too small")
    expect(page.locator("form .error")).not_to_contain_text("uploads")

    save(60)
    page.reload()
    page.get_by_text("The first rows of my pairs.csv").wait_for()
    page.get_by_text("Show the plan").click()
    expect(page.locator(".plan")).to_contain_text("60 pairs; dropped 1:")
    page.get_by_role("button", name="Start").click()
    page.wait_for_url("**/#/runs/align")
    settings = dict(map(parse_override, commands.started[-1][1:]))
    assert len(list(read_rows(settings["data.path"]))) == 61
    assert settings["data.columns"] == {"prompt": "ask", "chosen": "good", "rejected": "bad"}


def test_a_failed_resume_shows_its_error_and_can_be_repeated(page, url, tmp_path, commands):
    write_run(tmp_path / "dpo", metrics=[{"step": 1, "loss": 1.0}])
    commands.end = {"status": "failed", "error": "pairs.csv has changed"}
    page.goto(f"{url}/#/runs/dpo")
    page.get_by_role("button", name="Resume").click()
    expect(page.locator("p.alert")).to_have_text("pairs.csv has changed")
    expect(page.get_by_role("button", name="Resume")).to_be_enabled()
    page.get_by_role("button", name="Dismiss").click()
    expect(page.locator(".facts .state")).to_have_text("Stopped")


@pytest.mark.parametrize("key", ["s", "1", "2"])
@pytest.mark.sample("s")
def test_a_repeat_leaves_the_first_label_whole(page, url, labels, monkeypatch, key):
    monkeypatch.setattr(labels_module, "REPEAT_PROBABILITY", 1.0)
    monkeypatch.setattr(labels_module, "MIN_REPEAT_DISTANCE", 1)
    page.goto(f"{url}/#/label/tea")
    prompt = page.locator(".question .prose").inner_text()
    write(page, "Gladly.", "kinder")
    choose(page, "Yes.")
    expect(page.locator("[aria-live]")).to_contain_text("1 of 50")
    vote(page, "t")
    expect(page.locator(".question .prose")).to_have_text(prompt)
    vote(page, key)
    assert read_export(labels) == ([("Yes.", "kinder")], ["Gladly."]) and labels.count("tea")["labels"] == 2


def test_undo_shows_its_comparison_and_restores_a_corrected_label(page, url, labels, tmp_path):
    page.goto(f"{url}/#/label/tea")
    prompt = page.locator(".question .prose").inner_text()
    write(page, "Gladly.", "kinder")
    page.reload()
    expect(page.get_by_label("Your response")).to_have_value("Gladly.")
    choose(page, "Yes.")
    expect(page.locator("[aria-live]")).to_contain_text("1 of 50")

    page.get_by_role("link", name="Review").click()
    page.locator(".entry > summary").click()
    page.get_by_label("Your response").fill("")
    choose(page, "No.")
    expect(page.locator(".entry > summary")).to_contain_text("Chosen No.")
    page.locator(".tabs").get_by_role("link", name="Label").click()
    page.locator(".counter").wait_for()
    vote(page, "u")
    expect(page.locator(".question .prose")).to_have_text(prompt)
    expect(page.locator(".answer.chosen")).to_contain_text("Yes.")
    assert read_export(labels) == ([("Yes.", "kinder")], ["Gladly."])

    page.get_by_text("Export and backup").click()
    page.get_by_text("Export as JSONL").click()
    expect(page.locator(".exported p")).to_have_count(2)
    vote(page, "u")
    expect(page.locator(".question .prose")).to_have_text(prompt)
    expect(page.get_by_label("Your response")).to_have_value("Gladly.")
    page.get_by_text("Export as JSONL").click()
    expect(page.locator(".exported")).to_have_text("There are no labels to export.")
    assert list((tmp_path / "labels").glob("*.jsonl")) == []


def test_a_second_click_or_key_labels_no_comparison_that_was_not_seen(page, url, labels):
    page.goto(f"{url}/#/label/tea")
    page.wait_for_selector("[data-choice]:enabled")
    # The second vote comes as soon as the next comparison exists, however slow the machine is.
    page.evaluate("""() => new Promise((resolve) => {
      const first = document.querySelector("[data-choice]");
      new MutationObserver((_, observer) => {
        if (first.isConnected) return;
        observer.disconnect();
        setTimeout(() => {
          document.querySelector("[data-choice]").click();
          dispatchEvent(new KeyboardEvent("keydown", { key: "1" }));
          resolve();
        }, 150);
      }).observe(document.body, { childList: true, subtree: true });
      first.click();
    })""")
    page.wait_for_selector("[data-choice]:enabled")
    page.locator("[data-choice]").first.dispatch_event("click", {"detail": 2})
    vote(page, "t")
    assert [label.action.choice == "tie" for label in labels.read_labels("tea")] == [False, True]


def test_a_name_that_exists_is_refused_in_its_form(page, url, labels, tmp_path):
    (tmp_path / "more.csv").write_text("prompt,response_a,response_b\nMilk?,Oat.,Soy.\nCup?,Red.,\n")
    page.request.post(f"{url}/api/people", data={"name": "bob", "password": "a long one"})
    accounts = (tmp_path / ".studio/people.json").read_text()
    page.goto(f"{url}/#/label")
    page.get_by_label("Name", exact=True).fill("tea")
    page.get_by_label("Upload a file").set_input_files(tmp_path / "more.csv")
    expect(page.locator(".account")).to_contain_text("Left out 1: empty response.")
    page.get_by_text("Create task").click()
    expect(page.locator("form:has(.picker) .error")).to_contain_text("tea is another task")
    expect(page.get_by_label("Name", exact=True)).to_have_value("tea")
    assert (labels.count("tea")["items"], labels.read_guidelines()) == (50, {"tea": "Be kind."})

    page.get_by_text("Labellers on other machines").click()
    page.get_by_label("Name of the labeller").fill("bob")
    page.get_by_label("Password").fill("another one")
    page.get_by_text("Add labeller").click()
    expect(page.locator("details .error")).to_contain_text("already a labeller named bob")
    with page.expect_event("dialog") as dialog:
        page.get_by_role("button", name="Remove").evaluate("button => setTimeout(() => button.click())")
    dialog.value.dismiss()
    assert (tmp_path / ".studio/people.json").read_text() == accounts


def test_an_open_page_follows_a_rename_and_takes_no_vote_after_a_deletion(page, url, labels):
    page.goto(f"{url}/#/label/tea")
    vote(page, "1")
    labels.rename("tea", "chai")
    vote(page, "1")
    expect(page.locator("h1")).to_have_text("chai")
    expect(page.locator("[aria-live]")).to_contain_text("2 of 50")

    labels.write_note("chai", "is_deleted", True)
    choose(page, "Yes.")
    expect(page.locator(".answer .error")).to_contain_text("This label was not saved: the task chai has been deleted")
    assert labels.count("chai")["labels"] == 2


def test_the_next_long_comparison_is_shown_from_its_beginning(page, url, labels):
    labels.create("long")
    labels.add("long", [(f"q{n}", [{"text": "Yes.\n" * 200}, {"text": "No.\n" * 200}]) for n in range(2)])
    page.goto(f"{url}/#/label/long")
    choose(page, "Yes.")
    expect(page.locator("[aria-live]")).to_contain_text("1 of 2")
    expect(page.locator(".question")).to_be_in_viewport()


def test_the_figures_wait_for_evidence_and_the_review_lists_each_label_once(page, url, labels):
    page.goto(f"{url}/#/label/tea/results")
    expect(page.locator(".verdict")).to_contain_text("Too few votes")
    expect(page.locator(".verdict")).not_to_contain_text("%")

    for item in range(1, 51):
        labels.vote("tea", item, "me", 0, [0, 1])
    for item in range(1, 21):
        labels.vote("tea", item, "bob", int(item == 20), [0, 1])
    page.goto(f"{url}/#/label/tea")
    page.get_by_text("Agreement between labellers").click()
    expect(page.get_by_text("Krippendorff's alpha is 0.90")).to_contain_text("over 20 comparisons")

    page.get_by_role("link", name="Review").click()
    page.get_by_text("Show more").dblclick()
    expect(page.locator(".entry")).to_have_count(40)
    page.get_by_text("Show more").click()
    expect(page.locator(".entry > summary > :first-child")).to_have_text([f"q{n}" for n in reversed(range(50))])


def test_a_conversation_keeps_its_model_and_its_messages_across_reloads_and_tabs(page, url, monkeypatch):
    requests = []
    may_finish = threading.Event()

    def respond(_self, models, turns, settings, reward=""):
        requests.append((models, [turn["content"] for turn in turns], settings["temperature"]))
        yield {"at": 0, "text": "*Reply"}
        may_finish.wait(60)
        yield {"at": 0, "done": True, "text": f"*Reply {len(requests)}* <img src=x>", "finished": False}

    def send(tab, message):
        tab.get_by_label("Message").fill(message)
        tab.get_by_role("button", name="Send").click()

    monkeypatch.setattr(chat.ChatWorker, "answer", respond)
    page.goto(f"{url}/#/chat?model=alpha")
    page.get_by_label("Model", exact=True).fill("beta")
    page.get_by_label("System prompt").fill("Be brief.")
    other = page.context.new_page()
    other.goto(page.url)
    send(page, "Tea?")
    expect(page.locator(".answer")).to_contain_text("*Reply")
    page.reload()
    expect(page.locator(".question")).to_have_text("Tea?")
    may_finish.set()
    other.get_by_label("Temperature").fill("0.75")
    expect(page.get_by_label("Temperature")).to_have_value("0.75")
    expect(page.locator(".answer")).to_contain_text("Truncated")

    send(page, "Milk?")
    for tab in (page, other):
        expect(tab.locator(".answer em")).to_have_text(["Reply 1", "Reply 2"])
    assert requests[1] == (["beta"], ["Be brief.", "Tea?", "*Reply 1* <img src=x>", "Milk?"], 0.75)

    page.goto(f"{url}/#/chat?model=gamma")
    expect(page.get_by_label("Model", exact=True)).to_have_value("gamma")
    expect(page.locator(".answer")).to_have_count(0)
    page.get_by_label("Conversation").select_option(label="beta: Tea?")
    expect(page.locator(".answer")).to_have_count(2)


def test_the_conversation_that_the_previous_release_kept_in_the_browser_is_taken_over(page, url, tmp_path):
    exchange = {
        "messages": [{"role": "user", "content": "Tea?"}],
        "responses": [{"model": "a", "text": "Yes.", "done": True}],
    }
    stored = json.dumps({"exchanges": [exchange], "settings": {"model": "a"}})
    page.evaluate("([key, value]) => localStorage.setItem(key, value)", [f"chat:{tmp_path}", stored])
    page.goto(f"{url}/#/chat")
    expect(page.locator(".answer")).to_contain_text("Yes.")
