"""Test that three rounds of labelling in the browser improve a real chat model, by a score that training never sees."""

import json
import random

import pytest
from tests.apps.studio.browsing import Studio, needs_browser, open_page, prefer_the_shorter, vote
from tests.apps.studio.browsing import browser as browser

from fairlead.data.sources import write_jsonl
from fairlead.demo.chat import QUESTIONS, right
from fairlead.inference.samples.generate import generate
from fairlead.results.diagnostics.statistics import estimate_change

pytestmark = [pytest.mark.slow, needs_browser, pytest.mark.timeout(14400)]
NO_TIMEOUT = 0
ROUNDS, PROMPTS_PER_ROUND = 3, 32
FORMS = ("What is {}?", "What is {} used for?", "What is {} made of?", "Where can I find {}?")
THINGS = """anchor balloon barrel basket battery blanket bridge broom candle canoe chimney compass crayon drum envelope
fence flute hammer helmet kettle kite ladder lantern magnet mirror needle pillow saddle shovel tent umbrella wallet"""
HELD_OUT = QUESTIONS / "heldout_prompts.jsonl"


def read_rows(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def write_prompts(path):
    things = [f"{'an' if thing[0] in 'aeiou' else 'a'} {thing}" for thing in THINGS.split()]
    rows = [{"prompt": form.format(thing)} for thing in things for form in FORMS]
    write_jsonl(path, random.Random(0).sample(rows, len(rows)))


def prefer_finishing_sooner(page):
    """Choose the response that ends first. If both are truncated, their lengths are unknown, which is a tie."""
    headings = page.locator(".answer > .who").all_text_contents()
    is_finished = ["truncated" not in heading.lower() for heading in headings]
    if all(is_finished):
        prefer_the_shorter(page, 1)
    elif any(is_finished):
        vote(page, "1" if is_finished[0] else "2")
    else:
        vote(page, "t")


def label_new_comparisons(page):
    """Wait until the task is idle, and vote until no comparison is left."""
    page.wait_for_selector(".answer, .alert", timeout=NO_TIMEOUT)
    while (task := page.evaluate("async () => (await (await fetch('/api/tasks')).json())[0]"))["is_busy"]:
        page.wait_for_timeout(1000)
    assert task["problem"] is None
    page.reload()
    page.wait_for_selector(".answer")
    while page.locator(".answer").count():
        prefer_finishing_sooner(page)
    page.click("text=See the results")
    page.wait_for_selector("text=Start the next round")


def score_held_out(model, out):
    """Return, for each greedy response, its length, whether it is correct, and whether it is correct and finished."""
    generate(model, HELD_OUT, {"max_new_tokens": 128, "top_k": 1}, out=out)
    rows = read_rows(out)
    correct = right([row["response"] for row in rows], [row["answer"] for row in read_rows(HELD_OUT)])
    good = [is_correct * row["finished"] for is_correct, row in zip(correct, rows, strict=True)]
    return {"tokens": [row["length"] for row in rows], "correct": correct, "good": good}


def test_three_rounds_give_more_correct_and_finished_responses(chat_model, browser, tmp_path):
    (tmp_path / "runs").mkdir()
    write_prompts(tmp_path / "prompts.jsonl")
    studio = Studio(tmp_path / "runs")
    try:
        page = open_page(browser, studio, "script")
        page.goto(f"{studio.address.partition('?')[0]}#/label")
        page.fill("[name=name]", "short")
        page.get_by_label("Or enter a path").fill("prompts.jsonl")
        page.fill("[name=model]", str(chat_model))
        page.fill("[name=settings]", f"data.limit={PROMPTS_PER_ROUND} seed=0")
        page.click("text=Create task")
        label_new_comparisons(page)
        for number in range(1, ROUNDS + 1):
            page.click("text=Start the next round")
            page.click("text=Vote on its comparisons", timeout=NO_TIMEOUT)
            label_new_comparisons(page)
            card = page.locator(".verdict", has_text=f"short-round-{number} against").inner_text()
            print(" ".join(card.split()))
            assert "Prompts so far" in card and "earlier comparisons" not in card
        page.wait_for_selector("text=Runs on these labels")
        page.screenshot(path=tmp_path / "results.png", full_page=True)
    finally:
        studio.kill_with_jobs()
    prompts, start = [row["prompt"] for row in read_rows(HELD_OUT)], score_held_out(chat_model, tmp_path / "0.jsonl")
    for number in range(1, ROUNDS + 1):
        scores = score_held_out(tmp_path / f"runs/short-round-{number}", tmp_path / f"{number}.jsonl")
        changes = {name: estimate_change(start[name], scores[name], prompts) for name in scores}
        for name, change in changes.items():
            before = sum(start[name]) / len(prompts)
            print(f"round {number}, {name}: {before:.2f} {change.mean:+.2f} [{change.low:+.2f}, {change.high:+.2f}]")
    assert changes["tokens"].is_below(0) and changes["good"].is_above(0)
