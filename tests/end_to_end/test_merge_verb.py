"""`fairlead merge` turns a trained adapter into a model that loads in plain transformers and gives the same logits."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.end_to_end.rows import ROWS, SCRATCH, build_run_settings, write_jsonl_rows

from fairlead.apps.cli import main
from fairlead.run.train import train

TEXT = "why does the pump stop after 4 hours?"


def run_cli(monkeypatch: pytest.MonkeyPatch, *arguments: object) -> int:
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", ["fairlead", *map(str, arguments)])
    with pytest.raises(SystemExit) as end:
        main()
    return int(end.value.code or 0)


def train_run(folder: Path, algorithm: str, name: str, **more: Any) -> Path:
    data = write_jsonl_rows(folder / f"{algorithm}.jsonl", ROWS[algorithm])
    overrides = build_run_settings(algorithm, folder / "runs", **{"data.path": str(data), "run.name": name, **more})
    return train({"algorithm": algorithm}, overrides).path


@pytest.mark.sample("sft")
@pytest.mark.parametrize("algorithm", ["sft", "reward"])
def test_a_trained_adapter_is_merged_verified_and_described_in_a_model_card(
    algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

    start = train_run(tmp_path, "pretrain", "base", **{"model.scratch": SCRATCH})
    lora = {"rank": 4, "alpha": 64.0}
    run = train_run(tmp_path, algorithm, "run", **{"model.path": str(start), "model.adapter": lora})
    capsys.readouterr()
    assert run_cli(monkeypatch, "merge", run, "--out", tmp_path / "out", "--json") == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed == json.loads((tmp_path / "out" / "merge.json").read_text())
    assert printed["verification"]["largest"] <= printed["verification"]["bound"] < 1e-3
    assert run_cli(monkeypatch, "merge", run, "--out", tmp_path / "out") == 0  # The model is already merged.
    assert "rounding explains up to" in capsys.readouterr().out
    assert run_cli(monkeypatch, "merge", run, "--out", tmp_path / "out", "--dtype", "bfloat16") == 7

    model_class: Any = AutoModelForCausalLM if algorithm == "sft" else AutoModelForSequenceClassification
    options: dict[str, Any] = {} if algorithm == "sft" else {"num_labels": 1, "pad_token_id": 0}
    merged = model_class.from_pretrained(tmp_path / "out")
    adapted = PeftModel.from_pretrained(model_class.from_pretrained(start / "model", **options), run / "model")
    ids = AutoTokenizer.from_pretrained(tmp_path / "out")(TEXT, return_tensors="pt")["input_ids"]
    with torch.no_grad():
        expected = adapted.eval()(input_ids=ids).logits
        torch.testing.assert_close(merged(ids).logits, expected, atol=1e-5, rtol=1e-5)
    text = (tmp_path / "out" / "README.md").read_text("utf-8")
    assert f"This model was trained from base with {algorithm}." in text
    assert "adapters (method lora, rank 4" in text
    assert f"This model was trained from base with {algorithm}." in (run / "model" / "README.md").read_text("utf-8")
    assert str(tmp_path) not in text
