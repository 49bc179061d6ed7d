"""Tests of `fairlead.train` and its output files for each algorithm, with paths and with loaded objects."""

from __future__ import annotations

import copy
import gc
import json
import subprocess
import sys
from pathlib import Path

import datasets
import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from tests.end_to_end.rows import ONLINE, PAIRS, ROWS, SCRATCH, brevity, build_run_settings, write_jsonl_rows
from tests.tiny import build_tiny_base, build_tiny_tokenizer

import fairlead
from fairlead.algorithms import REGISTRY
from fairlead.errors import ConfigError, DataError, ModelError, RunError
from fairlead.models.loading.load import load_causal

pytestmark = pytest.mark.whole_runs


@pytest.mark.sample("False-kto", "True-ppo")
@pytest.mark.parametrize("algorithm", sorted(REGISTRY))
@pytest.mark.parametrize("lora", [False, True])
def test_each_algorithm_trains_from_loaded_objects(algorithm: str, lora: bool, tmp_path: Path) -> None:
    rows = ROWS[algorithm]
    model = build_tiny_base("llama", hidden_size=16, num_layers=1, num_heads=2, context_length=64).model
    before = copy.deepcopy(model.state_dict())
    more = {"model.adapter": {"rank": 2}} if lora else {}
    if algorithm == "distill":
        for part in (build_tiny_base(seed=1).model, build_tiny_tokenizer()):
            part.save_pretrained(tmp_path / "teacher")
        more |= {"distill.teacher": str(tmp_path / "teacher"), "distill.max_new_tokens": 4}
    result = fairlead.train(
        {"algorithm": algorithm},
        build_run_settings(algorithm, tmp_path, **more),
        model=model,
        tokenizer=build_tiny_tokenizer(),
        data=datasets.Dataset.from_list(rows) if lora else rows,
        reward=brevity if algorithm in ONLINE else None,
    )
    assert result.summary["status"] == "finished"
    assert result.summary["steps"] == 4
    assert {"checkpoints", "manifest.json", "metrics.jsonl", "model", "recipe.yaml", "summary.json"} <= {
        path.name for path in tmp_path.joinpath(algorithm).iterdir()
    }
    after = model.state_dict()
    base_weights = [name for name in before if name in after]
    changed = [name for name in base_weights if not torch.equal(before[name], after[name])]
    assert bool(changed) is not lora
    metrics = [json.loads(line) for line in (tmp_path / algorithm / "metrics.jsonl").read_text().splitlines()]
    assert [row["step"] for row in metrics] == [0, 1, 2, 3, 4]
    held_out = "eval/score" if algorithm in ONLINE else "eval/loss"
    assert all(held_out in metrics[step] for step in (0, 4))
    assert all("grad_norm" in row for row in metrics[1:])


@pytest.mark.slow
def test_stages_chain_through_paths_and_each_reads_the_previous_output(tmp_path: Path) -> None:
    paths = {name: str(write_jsonl_rows(tmp_path / f"{name}.jsonl", rows)) for name, rows in ROWS.items()}

    def run(algorithm: str, **more):
        return fairlead.train(
            {"algorithm": algorithm}, build_run_settings(algorithm, tmp_path, **more), data=paths[algorithm]
        )

    pretrain = run("pretrain", **{"model.scratch": SCRATCH})
    sft = run("sft", **{"model.path": str(pretrain.path)})
    reward = run("reward", **{"model.path": str(sft.path), "data.template": "auto"})
    ppo = run("ppo", **{"model.path": str(sft.path), "data.template": "auto", "ppo.reward": str(reward.path)})
    dpo = run("dpo", **{"model.path": str(sft.path), "data.template": "auto", "data.packing": "none"})
    for result in (reward, ppo, dpo):
        assert json.loads((result.path / "model" / "fairlead.json").read_text())["template"] == "question-answer"
        manifest = json.loads((result.path / "manifest.json").read_text())
        assert manifest["inputs"]["model.path"]["path"] == str(sft.path)
    assert "reward" in json.loads((ppo.path / "manifest.json").read_text())["inputs"]
    assert (ppo.path / "rounds" / "000" / "round.safetensors").is_file()
    assert not list((ppo.path / "rounds").glob("*/chunk-*"))
    assert load_causal(str(dpo.path / "model"), torch.float32).num_parameters() == sft.model.num_parameters()


def test_a_run_restores_the_garbage_collector_state(tmp_path: Path) -> None:
    before = gc.isenabled(), gc.get_freeze_count()
    fairlead.train(
        {"algorithm": "sft"}, build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH}), data=ROWS["sft"]
    )
    assert (gc.isenabled(), gc.get_freeze_count()) == before


def test_the_manifest_counts_read_kept_truncated_and_dropped_rows(tmp_path: Path) -> None:
    rows = [
        *PAIRS[:12],
        {**PAIRS[0], "rejected": PAIRS[0]["chosen"]},
        {**PAIRS[1], "chosen": " "},
        {**PAIRS[2], "prompt": "why " * 60},
        {**PAIRS[3], "chosen": "because " * 60},
    ]
    result = fairlead.train(
        {"algorithm": "reward"},
        build_run_settings("reward", tmp_path, **{"model.scratch": SCRATCH, "data.eval_fraction": 0}),
        data=rows,
    )
    counts = json.loads((result.path / "manifest.json").read_text())["data"]["train"]
    assert counts == {
        "read": 16,
        "kept": 13,
        "cut": 1,
        "dropped": {"chosen equal to rejected": 1, "empty response": 1, "prompt longer than 47 tokens": 1},
    }


@pytest.mark.parametrize(("limit", "is_reached"), [(12, True), (1000, False)])
def test_a_run_says_when_the_limit_ends_its_reading(limit, is_reached, tmp_path):
    settings = {"model.scratch": SCRATCH, "data.limit": limit, "train.steps": 1}
    result = fairlead.train({"algorithm": "reward"}, build_run_settings("reward", tmp_path, **settings), data=PAIRS)
    assert (f"reading ends after {limit:,} usable records" in (result.path / "train.log").read_text()) == is_reached


def test_lora_checkpoints_contain_only_the_policy_adapter(tmp_path: Path) -> None:
    from safetensors.torch import load_file

    result = fairlead.train(
        {"algorithm": "dpo"},
        build_run_settings("dpo", tmp_path, **{"model.adapter": {"rank": 2}}),
        model=build_tiny_base("llama", hidden_size=16, num_layers=1, num_heads=2, context_length=64).model,
        tokenizer=build_tiny_tokenizer(),
        data=PAIRS,
    )
    saved = load_file(result.path / "checkpoints" / "step-000004" / "model.safetensors")
    assert saved and all(".lora_" in name and ".policy." in name for name in saved)
    assert (result.path / "model" / "adapter_model.safetensors").is_file()


def test_a_finished_run_is_not_overwritten_and_another_recipe_is_refused(tmp_path: Path) -> None:
    overrides = build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH})
    fairlead.train({"algorithm": "sft"}, overrides, data=ROWS["sft"])
    with pytest.raises(RunError, match="finished run of this recipe"):
        fairlead.train({"algorithm": "sft"}, overrides, data=ROWS["sft"])
    with pytest.raises(RunError, match="other settings"):
        fairlead.train({"algorithm": "sft"}, {**overrides, "seed": 1}, data=ROWS["sft"])


def test_invalid_data_is_reported_before_a_model_is_built(tmp_path: Path) -> None:
    overrides = build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH})
    with pytest.raises(DataError, match=r"row 1: the row has .* read as text .*cannot be converted to demonstrations"):
        fairlead.train({"algorithm": "sft"}, overrides, data=[ROWS["sft"][0], {"text": "x"}])
    with pytest.raises(ConfigError, match=r"data\.path is required"):
        fairlead.train({"algorithm": "sft"}, {**overrides, "run.name": "b"})
    with pytest.raises(ConfigError, match="held-out prompts are also in the training data"):
        fairlead.train(
            {"algorithm": "sft"}, {**overrides, "run.name": "c"}, data=ROWS["sft"], eval_data=ROWS["sft"][:2]
        )


def test_a_max_length_that_leaves_no_room_for_a_response_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no record is left to train on at max_length=4"):
        fairlead.train(
            {"algorithm": "sft"},
            build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH, "data.max_length": 4}),
            data=ROWS["sft"],
        )


def test_a_custom_algorithm_is_loaded_from_its_import_path(tmp_path: Path) -> None:
    result = fairlead.train(
        {"algorithm": "fairlead.algorithms.sft:ALGORITHM"},
        build_run_settings("mine", tmp_path, **{"model.scratch": SCRATCH}),
        data=ROWS["sft"],
    )
    assert result.summary["algorithm"] == "sft"


def test_a_prepared_folder_provides_the_training_and_evaluation_splits(tmp_path: Path) -> None:
    folder = tmp_path / "prepared"
    folder.mkdir()
    write_jsonl_rows(folder / "sft.jsonl", ROWS["sft"][:-4])
    write_jsonl_rows(folder / "heldout_sft.jsonl", ROWS["sft"][-4:])
    result = fairlead.train(
        {"algorithm": "sft"},
        build_run_settings("sft", tmp_path, **{"model.scratch": SCRATCH, "data.eval_fraction": 0}),
        data=folder,
    )
    data = json.loads((result.path / "manifest.json").read_text())["data"]
    assert (data["train"]["kept"], data["eval"]["kept"]) == (len(ROWS["sft"]) - 4, 4)


@pytest.mark.sample("dpo")
@pytest.mark.parametrize("algorithm", ["dpo", "grpo"])
def test_the_untrained_adapter_of_a_peft_model_is_trained(algorithm: str, tmp_path: Path) -> None:
    base_model = build_tiny_base("llama", hidden_size=16, num_layers=1, num_heads=2, context_length=64).model
    model = get_peft_model(base_model, LoraConfig(r=3, lora_alpha=6, target_modules=["q_proj", "v_proj"]))
    result = fairlead.train(
        {"algorithm": algorithm},
        build_run_settings(algorithm, tmp_path),
        model=model,
        tokenizer=build_tiny_tokenizer(),
        data=ROWS[algorithm],
        reward=brevity if algorithm in ONLINE else None,
    )
    saved = json.loads((result.path / "model" / "adapter_config.json").read_text())
    assert (saved["r"], saved["lora_alpha"]) == (3, 6)
    assert {name.rpartition(".")[2] for name in saved["target_modules"]} == {"q_proj", "v_proj"}
    weights = load_file(result.path / "model" / "adapter_model.safetensors")
    assert {name.partition(".lora_")[0].rpartition(".")[2] for name in weights} == {"q_proj", "v_proj"}
    assert any(weight.any() for name, weight in weights.items() if ".lora_B." in name)


@pytest.mark.slow
def test_a_reward_that_needs_a_missing_column_is_rejected_before_sampling(tmp_path: Path) -> None:
    overrides = build_run_settings(
        "grpo", tmp_path, **{"model.scratch": SCRATCH, "grpo.reward": "rule:numeric_answer", "data.eval_fraction": 0}
    )
    with pytest.raises(ConfigError, match=r"needs the column 'answer', but the prompts' extra columns are: none"):
        fairlead.train({"algorithm": "grpo"}, overrides, data=[{"prompt": "How much is 2 and 3?"}] * 8)
    assert not (tmp_path / "grpo" / "rounds").exists()


def test_an_adapter_that_transformers_added_is_refused(tmp_path: Path) -> None:
    model = build_tiny_base("llama", hidden_size=16, num_layers=1, num_heads=2, context_length=64).model
    model.add_adapter(LoraConfig())
    with pytest.raises(
        ModelError, match=r"adapter from transformers' add_adapter, which is not supported\n.*peft\.get_peft_model"
    ):
        fairlead.train(
            {"algorithm": "dpo"},
            build_run_settings("dpo", tmp_path),
            model=model,
            tokenizer=build_tiny_tokenizer(),
            data=PAIRS,
        )


@pytest.mark.slow
@pytest.mark.parametrize("function", ["import_trainer", "import_transformers"])
def test_a_process_that_has_frozen_its_imports_exits_in_silence(function):
    program = (
        f"import gc; from fairlead.run import start; start.{function}(); assert gc.get_freeze_count(); import peft"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stderr == b""
