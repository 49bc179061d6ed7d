"""Test of the manual's notebook with the real model that it uses."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from tests.examples.notebooks import run_notebook

import fairlead
from fairlead.demo.chat import QUESTIONS, is_friendly, right


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_the_notebook_teaches_short_and_then_friendly_answers(chat_model: Path, tmp_path: Path) -> None:
    replies = re.findall(r"\?\n  (\S.*)", run_notebook(chat_model, tmp_path))
    assert len(replies) == 2 and all(len(reply) < 160 for reply in replies)
    assert "gills" in replies[1]
    runs = [tmp_path / "runs" / name for name in ("sft", "dpo")]
    for run in runs:
        assert json.loads((run / "summary.json").read_bytes())["verdict"]["result"] == "improved"
        assert not (run / "alarms.jsonl").exists()
    scores = {"friendly": is_friendly, "right": right}
    metrics = fairlead.evaluate(runs, prompts=QUESTIONS / "heldout_prompts.jsonl", scores=scores, temperature=0.5)
    assert metrics["dpo"]["friendly"]["low"] > metrics["sft"]["friendly"]["high"]
    assert metrics["dpo"]["right"]["mean"] >= metrics["sft"]["right"]["low"]
