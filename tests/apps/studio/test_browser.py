"""Browser tests of the studio in Chromium: keyboard labelling, concurrent labellers, a server restart, a phone layout
and training on the labels.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.apps.align.files import COLD, KIND, LEARNS, prefer_kind, save_model, write_rows
from tests.apps.studio.browsing import Studio, needs_browser, open_page, prefer_the_shorter
from tests.apps.studio.browsing import browser as browser
from tests.evaluation.conftest import DEMONSTRATIONS, Runs
from tests.evaluation.conftest import runs as runs

from fairlead.apps.studio.labels import Labels
from fairlead.data.sources.labels import FILE

pytestmark = [needs_browser, pytest.mark.timeout(600)]
FETCH_TASK = "async () => (await (await fetch('/api/tasks')).json())[0]"
ROWS = [
    {
        "prompt": row["prompt"],
        "chosen": "Yes, very much, every day of the week.",
        "rejected": "Yes <b>&amp;</b>\u202e no.",
    }
    for row in DEMONSTRATIONS
] + [{"prompt": f"Is {n} a number?", "chosen": f"It is, I would say, {n}.", "rejected": f"{n}."} for n in range(60)]


@pytest.fixture
def studio(runs: Runs, tmp_path: Path) -> Iterator[Studio]:
    (tmp_path / "runs").mkdir()
    shutil.copytree(runs.reference, tmp_path / "runs/reference")
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    server = Studio(tmp_path / "runs")
    yield server
    server.kill_with_jobs()


@pytest.mark.slow
def test_labels_from_the_browser_train_a_model_with_the_same_preference(browser: Any, studio: Studio) -> None:
    page = open_page(browser, studio, "ann")
    page.goto(f"{studio.address.partition('?')[0]}#/label")
    page.fill("[name=name]", "short")
    page.get_by_label("Or enter a path").fill("pairs.jsonl")
    page.click("text=Create task")
    page.wait_for_selector(".answer")
    prefer_the_shorter(page, 25)
    num_labels = page.evaluate(FETCH_TASK)["labels"]  # A repeat is no label.
    assert 18 <= num_labels <= 25
    studio.kill()
    studio.start()
    page = open_page(browser, studio, "ann")
    page.goto(f"{studio.address.partition('?')[0]}#/label/short")
    page.wait_for_selector(".answer")
    assert (
        page.inner_text("[aria-live]") == f"{num_labels} of {len(ROWS)} comparisons done, {num_labels} labels in total"
    )
    other = open_page(browser, studio, "bob")
    other.goto(f"{studio.address.partition('?')[0]}#/label/short")
    other.wait_for_selector(".answer")
    for _ in range(5):  # The two labellers take turns.
        prefer_the_shorter(page, 5)
        prefer_the_shorter(other, 1)
    page.click("text=Train on these labels")
    page.get_by_label("Model to start from").fill("reference")
    page.fill("[name=learning_rate]", "0.01")
    page.fill("form:has([name=stage]) [name=settings]", "train.steps=12 train.batch_size=8 data.max_length=60")
    page.click("text=Show the command")
    page.wait_for_function("() => document.querySelector('.command')?.innerText.startsWith('fairlead train dpo')")
    page.click("text=Start training")
    page.wait_for_selector(".facts .finished", timeout=300_000)
    page.goto(f"{studio.address.partition('?')[0]}#/label/short")
    page.click("text=Export and backup")
    page.click("text=Export as JSONL")
    page.wait_for_selector(".exported:has-text('short.jsonl')")
    labels = [json.loads(line) for line in (studio.folder / "labels/short.jsonl").read_text().splitlines()]
    assert 45 <= len(labels) == page.evaluate(FETCH_TASK)["labels"] <= 55
    assert all(len(row["chosen"]) < len(row["rejected"]) for row in labels)
    log = (studio.folder / "dpo-short/metrics.jsonl").read_text().splitlines()
    assert json.loads(log[-1])["rewards/accuracies"] > 0.9
    # The next round compares the new model with the old one.
    page.click("text=Add comparisons")
    page.get_by_label("Or enter a path").fill("pairs.jsonl")
    page.get_by_label("Model that generates").fill("dpo-short")
    page.get_by_label("Second model").fill("reference")
    page.fill("[name=limit]", "8")
    page.fill("[name=max_new_tokens]", "8")
    page.click("text=/^Add$/")
    for _ in range(2400):
        if (task := page.evaluate(FETCH_TASK))["items"] > len(ROWS):
            break
        time.sleep(0.1)
    assert task["problem"] is None and task["items"] > len(ROWS)


@pytest.mark.slow
def test_a_key_selects_the_better_response_in_a_chat(browser: Any, studio: Studio, runs: Runs) -> None:
    shutil.copytree(runs.policy, studio.folder / "policy")
    page = open_page(browser, studio, "ann")
    page.goto(f"{studio.address.partition('?')[0]}#/chat")
    for field, value in {"model": "reference", "other": "policy", "reward": "rule:length", "temperature": "1"}.items():
        page.fill(f"[name={field}]", value)
    page.fill("[aria-label=Message]", "Do you like tea?")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=This one is better", timeout=60_000)
    assert "reward" not in page.locator(".answers").inner_text()  # It would bias the labeller.
    page.keyboard.press("Escape")
    page.keyboard.press("2")
    page.wait_for_selector(".answer:nth-child(2).chosen")
    assert "reference · " in page.locator(".answers").inner_text()
    assert "reward" in page.locator(".answers").inner_text()
    page.wait_for_selector("[aria-label=Message]:focus")
    page.keyboard.type("And milk?")
    assert page.locator("[aria-label=Message]").input_value() == "And milk?"
    tasks = page.evaluate("async () => (await fetch('/api/tasks')).json()")
    assert [(task["name"], task["labels"]) for task in tasks] == [("chat", 1)]


@pytest.mark.slow
def test_html_is_escaped_and_pages_fit_a_phone_screen(browser: Any, studio: Studio) -> None:
    page = open_page(browser, studio, "ann", viewport={"width": 390, "height": 800})
    (studio.folder.parent / "one.jsonl").write_text(
        json.dumps(
            {"prompt": "<script>alert(1)</script>", "chosen": "<img src=x onerror=alert(1)>", "rejected": "w" * 200}
        )
    )
    home = studio.address.partition("?")[0]
    page.goto(f"{home}#/label")
    page.fill("[name=name]", "odd")
    page.get_by_label("Or enter a path").fill("one.jsonl")
    page.click("text=Create task")
    page.wait_for_selector(".answer")
    assert page.locator(".question .prose").inner_text() == "<script>alert(1)</script>"
    assert "<img src=x onerror=alert(1)>" in page.locator(".answer .prose").all_inner_texts()
    for route in ("runs", "runs/reference", "chat", "label", "label/odd"):
        page.goto(f"{home}#/{route}")
        page.wait_for_selector("h1")
        assert page.evaluate("() => document.documentElement.scrollWidth") <= 390, route


@pytest.mark.slow
def test_a_new_run_is_stopped_and_resumed_as_a_whole(browser, tmp_path, request):
    (tmp_path / "runs").mkdir()
    studio = Studio(tmp_path / "runs")
    request.addfinalizer(studio.kill_with_jobs)
    page = open_page(browser, studio, "ann")
    page.set_default_timeout(300_000)
    page.get_by_role("link", name="New run").first.click()
    page.fill("[name=model]", save_model(tmp_path / "chat"))
    page.select_option("[name=method]", "ppo")
    settings = LEARNS | {"reward.train.steps": 300}
    page.fill("[name=settings]", " ".join(f"{key}={json.dumps(value)}" for key, value in settings.items()))
    page.set_input_files("[name=upload]", write_rows(tmp_path / "pairs.jsonl", prefer_kind))
    page.wait_for_selector(".preview")
    page.click("text=Show the plan")
    assert "A reward model learns" in page.inner_text(".plan li")
    page.wait_for_selector(".estimate:has-text('Estimated time')")
    assert not (tmp_path / "runs/align").exists()

    page.get_by_role("button", name="Start").click()
    page.wait_for_selector(".stages .running")
    page.get_by_role("button", name="Stop").click()
    page.get_by_role("button", name="Resume").click()
    page.wait_for_selector(".facts .finished")
    assert "The held-out reward went from" in page.inner_text(".verdict")
    assert page.inner_text("h1") == "align" and (tmp_path / "runs/align/model").is_dir()


@pytest.mark.slow
def test_a_round_is_stopped_and_resumed_and_then_voted_on(browser, tmp_path, request):
    labels = Labels(tmp_path / "runs" / FILE)
    labels.create("tea")
    labels.add("tea", [(f"Question {number}?", [{"text": KIND}, {"text": COLD}]) for number in range(80)])
    labels.add_prompts("tea", [f"New question {number}?" for number in range(24)])
    for item in range(1, 61):
        labels.vote("tea", item, "ann", 0, [0, 1])
    studio = Studio(tmp_path / "runs")
    request.addfinalizer(studio.kill_with_jobs)
    page = open_page(browser, studio, "ann")
    page.set_default_timeout(300_000)
    page.goto(f"{studio.address.partition('?')[0]}#/label/tea/results")
    page.fill("[name=model]", save_model(tmp_path / "chat"))
    page.fill("[name=settings]", " ".join(f"{key}={json.dumps(value)}" for key, value in LEARNS.items()))
    page.click("text=Start the next round")
    page.get_by_role("button", name="Stop").click()
    page.wait_for_selector(".facts .stopped")

    studio.kill()
    studio.start()
    page = open_page(browser, studio, "ann")
    page.set_default_timeout(300_000)
    page.goto(f"{studio.address.partition('?')[0]}#/label/tea/results")
    page.wait_for_selector(".activity .stopped")
    page.get_by_role("button", name="Resume").click()
    assert "Too few votes" in page.inner_text(".verdict") and "%" not in page.inner_text(".verdict")
    page.get_by_role("link", name="Vote on this round").click()
    assert "New question" in page.inner_text(".question") and page.inner_text("[aria-live]").startswith("0 of ")


@pytest.mark.slow
def test_a_labeller_works_in_a_studio_that_listens_on_all_interfaces(browser, tmp_path, request):
    """A studio that listens only on 127.0.0.1 would refuse the connection to this other address of the loopback."""
    (tmp_path / "runs").mkdir()
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    studio = Studio(tmp_path / "runs", "--host", "0.0.0.0")
    request.addfinalizer(studio.kill)
    owner = open_page(browser, studio, "ann")
    home = studio.address.partition("?")[0]
    owner.request.post(f"{home}api/tasks", data={"name": "tea", "file": "pairs.jsonl"})
    owner.request.post(f"{home}api/people", data={"name": "bob", "password": "a long one"})

    other_home = f"http://{'127.0.0.2' if sys.platform == 'linux' else '127.0.0.1'}:{studio.port}/"
    labeller = browser.new_context().new_page()
    labeller.goto(other_home)
    labeller.get_by_label("Name").fill("bob")
    labeller.get_by_label("Password").fill("a long one")
    labeller.get_by_role("button", name="Sign in").click()
    labeller.get_by_role("link", name="tea").click()
    labeller.wait_for_selector(".answer")
    prefer_the_shorter(labeller, 2)
    assert labeller.request.get(f"{other_home}api/runs").status == 403
    assert str(tmp_path) not in labeller.request.get(f"{other_home}api/tasks").text()

    labeller.get_by_role("link", name="Your tasks").click()
    labeller.wait_for_selector(f"tbody:has-text('2 of {len(ROWS)}')")
    labeller.get_by_role("button", name="Sign out").click()
    labeller.wait_for_selector("text=Sign in to start labelling.")
    assert labeller.request.get(f"{other_home}api/tasks").status == 401
    rows = owner.request.get(f"{home}api/download?task=tea").text().splitlines()
    assert [json.loads(row)["annotator"] for row in rows] == ["bob", "bob"]
