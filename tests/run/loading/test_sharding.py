"""Sharded runs of the generic recipes, with their memory plan and their response check."""

from dataclasses import replace

import pytest
import yaml
from safetensors.torch import load_file
from tests.census.models import save_checkpoint
from tests.end_to_end.rows import PAIRS
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, REFUSAL, respond, salvage, train_to_decline
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step
from tests.scripted import save_scripted_model
from tests.tiny import relative_error

import fairlead
from fairlead.run.loading import preparation

pytestmark = [pytest.mark.whole_runs, pytest.mark.slow]


@pytest.mark.parametrize("gathers_layers", [False, True])
def test_a_run_that_does_not_fit_is_sharded_and_resumes_and_is_salvaged_on_its_shards(
    tmp_path, monkeypatch, gathers_layers
):
    forecast = preparation.forecast

    def fit_only_shards(*args, **kwargs):
        lines, plan = forecast(*args, **kwargs | {"available": None})
        return lines, replace(plan, gathers_layers=gathers_layers) if plan.gathered else replace(plan, free=1)

    monkeypatch.setattr(preparation, "forecast", fit_only_shards)
    save_scripted_model(tmp_path / "base", MOSTLY_HELPS)
    with stop_after_step(5):
        launch_ranks(2, tmp_path / "stopped", lambda: train_to_decline(tmp_path).path)
    run = tmp_path / "runs/dpo"
    assert launch_ranks(2, tmp_path / "resumed", lambda: train_to_decline(tmp_path).path) == [run, run]

    log = (run / "train.log").read_text()
    assert "so it is sharded over 2" in log and "after step 5 of 8" in log
    assert ("sampled on the shards" in log) != gathers_layers
    assert yaml.safe_load((run / "recipe.yaml").read_text())["train"]["shard"] == "full"
    best, _ = launch_ranks(2, tmp_path / "salvaged", lambda: salvage(run))
    assert (respond(best), respond(run)) == (HELP, REFUSAL)
    assert not list(run.glob(".writing*"))


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("qwen3_moe", {"model.adapter.target_parameters": "experts"}),
        ("qwen3_5_text", {}),
        ("gpt2", {"model.quantize": {"bits": 4, "compute_dtype": "float32"}}),
    ],
    ids=["experts", "hybrid", "transposed"],
)
def test_other_families_give_the_adapter_and_the_previews_of_one_process(tmp_path, family, settings):
    model = save_checkpoint(family, tmp_path / "base")
    settings = settings | {"run.directory": str(tmp_path), "train.shard": "full", "train.check_prompts": 0}
    settings |= {"train.steps": 2, "optim.name": "sgd", "optim.learning_rate": 0.1, "train.num_samples": 1}

    def train(name):
        return fairlead.train("dpo", settings | {"run.name": name}, model=model, data=PAIRS).path

    runs = [train("one"), tmp_path / "two"]
    assert launch_ranks(2, tmp_path / "forks", lambda: train("two")) == [runs[1]] * 2
    adapters = [load_file(run / "model/adapter_model.safetensors") for run in runs]
    updates = [{name: weight for name, weight in each.items() if "lora_B" in name} for each in adapters]
    assert relative_error(*updates) < 1e-3
    assert (runs[0] / "samples.jsonl").read_text() == (runs[1] / "samples.jsonl").read_text()
