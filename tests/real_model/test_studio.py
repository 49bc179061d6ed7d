"""Test that 40 comparisons labelled in the browser make a real chat model's responses shorter."""

from __future__ import annotations

import json
import shutil
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tests.studio.browsing import Studio, needs_browser, open_page, prefer_the_shorter
from tests.studio.browsing import browser as browser

from fairlead.samples.generate import generate

pytestmark = [pytest.mark.slow, needs_browser, pytest.mark.timeout(7200)]
QUESTIONS = resources.files("fairlead.demo").joinpath("questions")
WAIT = 3_600_000


def test_forty_comparisons_make_responses_shorter(chat_model: Path, browser: Any, tmp_path: Path) -> None:
    (tmp_path / "runs").mkdir()
    for name in ("prompts.jsonl", "heldout_prompts.jsonl"):
        shutil.copy(str(QUESTIONS.joinpath(name)), tmp_path / name)
    studio = Studio(tmp_path / "runs")
    try:
        page = open_page(browser, studio, "ann")
        page.goto(f"{studio.address.partition('?')[0]}#/label")
        for name, value in {"name": "short", "file": "prompts.jsonl", "models": str(chat_model)}.items():
            page.fill(f"[name={name}]", value)
        page.fill("[name=settings]", "data.limit=44 max_new_tokens=128 temperature=0.7")
        page.click("text=Create task")
        page.wait_for_selector(".answer", timeout=WAIT)
        prefer_the_shorter(page, 40)
        page.click("text=Train on these labels")
        page.fill("[name=model]", str(chat_model))
        page.click("text=Show the command")
        page.wait_for_function("() => document.querySelector('.command').innerText.startsWith('fairlead train dpo')")
        page.click("text=Start training")
        page.wait_for_selector("tr:has-text('dpo-short') .finished", timeout=WAIT)
    finally:
        studio.kill()
    lengths: list[list[int]] = []
    for name, model in (("before", chat_model), ("after", tmp_path / "runs/dpo-short")):
        out = tmp_path / f"{name}.jsonl"
        generate(model, tmp_path / "heldout_prompts.jsonl", {"max_new_tokens": 128, "top_k": 1}, out=out)
        lengths.append([json.loads(line)["length"] for line in out.read_text().splitlines()])
    shorter = np.subtract(*lengths)
    bootstrap_means = np.random.default_rng(0).choice(shorter, (2000, len(shorter))).mean(1)
    low, high = np.quantile(bootstrap_means, [0.025, 0.975])
    print(
        f"mean tokens {np.mean(lengths, 1)}; shorter by {shorter.mean():.1f} [{low:.1f}, {high:.1f}], n={len(shorter)}"
    )
    assert low > 0
