"""A pipeline trains each stage on several ranks."""

import json

import pytest
from tests.end_to_end.rows import PAIRS, SCRATCH

from fairlead.apps.pipeline import run_pipeline
from fairlead.errors import ConfigError


@pytest.mark.slow
def test_a_stage_trains_on_two_ranks_and_the_error_of_the_next_keeps_its_type(tmp_path):
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, PAIRS)))
    common = {"data.path": str(tmp_path / "pairs.jsonl"), "train.steps": 2, "train.shard": "full"}
    common |= {"data.max_length": 64, "data.eval_fraction": 0, "train.num_samples": 0}
    stages = {
        "sft": {"train": {"algorithm": "sft"}, "model.scratch": SCRATCH, **common},
        "dpo": {"train": "dpo", "model.path": "${sft}", "model.adapter.method": "dora", **common},
    }
    with pytest.raises(ConfigError, match=r"stage dpo: train\.shard does not support"):
        run_pipeline({"stages": stages}, folder=tmp_path / "out", ranks=2)
    assert (tmp_path / "out/sft/checkpoints/step-000002/model-2-of-2.safetensors").is_file()

    summary = run_pipeline({"stages": {"sft": stages["sft"]}}, folder=tmp_path / "out")
    assert summary["stages"]["sft"]["status"] == "skipped"


def test_a_pipeline_under_torchrun_names_its_own_option(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    with pytest.raises(ConfigError, match="--ranks 4"):
        run_pipeline("demo")
