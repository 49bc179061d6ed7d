"""The example's pairs teach when to call a tool."""

import json
from pathlib import Path

import pytest
from examples.tool_choice import GENERAL, NEEDS_TOOL, write_pairs

import fairlead

SCRATCH = {"hidden_size": 64, "num_layers": 2, "num_heads": 4, "vocab_size": 500, "context_length": 128}
SETTINGS = {
    "model.scratch": SCRATCH,
    "data.template": "hh",
    "data.max_length": 128,
    "data.eval_fraction": 0,
    "dpo.loss": {"sigmoid": 1, "sft": 1},
    "optim.learning_rate": 3e-3,
    "train.batch_size": 16,
    "train.steps": 150,
    "train.num_samples": 0,
    "tracking.console": False,
    # A model of this size would not find the question after a long description of the tool.
    "data.ignore_columns": ["tools"],
}


@pytest.mark.slow
def test_an_untrained_model_learns_from_pairs_when_to_call_a_tool(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_pairs(Path("pairs.jsonl"), 96)
    assert (
        sum("tool_calls" in json.loads(line)["chosen"] for line in Path("pairs.jsonl").read_text().splitlines()) == 48
    )

    run = fairlead.train({"algorithm": "dpo"}, SETTINGS, data="pairs.jsonl")

    prompts = [{"prompt": question.format(7301)} for question in (*NEEDS_TOOL, *GENERAL)]
    rows = fairlead.generate(run, prompts, num_samples=1, top_k=1, max_new_tokens=48)
    assert [row["response"].startswith("<tool_call>") for row in rows] == [True] * 3 + [False] * 3
