"""The plan makes room for long rows with tiles and offloading, and its figures match a real process."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from transformers import LlamaConfig

from fairlead.algorithms import find
from fairlead.run.loading.roles import build_models
from fairlead.run.memory import plan as planning
from fairlead.run.memory.show import summary
from fairlead.run.settings.resolve import resolve

GB = 10**9
LLAMA_8B = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32}
LLAMA_8B |= {"num_key_value_heads": 8, "vocab_size": 128256, "max_position_embeddings": 131072}


def plan_qlora(folder, algorithm, length, **options):
    LlamaConfig(**LLAMA_8B).save_pretrained(folder)
    settings = {"model.path": str(folder), "model.adapter": "lora", "model.quantize": "4bit", "data.max_length": length}
    if algorithm == "grpo":
        settings["grpo.max_new_tokens"] = length - 1024
    recipe = resolve(algorithm, settings).recipe
    return planning.plan_run(recipe, find(algorithm), build_models, **options or {"gpu": 24 * GB})


@pytest.mark.sample("sft")
@pytest.mark.parametrize("algorithm", ["sft", "grpo"])
def test_qlora_of_an_8b_model_is_planned_to_fit_65536_tokens_into_24_gb(algorithm, tmp_path):
    plan = plan_qlora(tmp_path, algorithm, 65536)
    print(*summary(plan), plan.step, plan.decoding, sep="\n")
    assert plan.step.length == 65536 and plan.peak_bytes <= plan.free
    assert plan.checkpointing and plan.tiles and plan.offloading

    layer_inputs = 32 * 65536 * 4096 * 2
    assert layer_inputs <= plan.offloaded_bytes <= 1.2 * layer_inputs
    assert any("of host memory" in line for line in summary(plan))


@pytest.mark.slow
def test_a_shorter_row_gets_only_the_remedies_that_it_needs(tmp_path):
    plan = plan_qlora(tmp_path, "sft", 16384)
    assert plan.checkpointing and not plan.tiles and not plan.offloading and plan.peak_bytes <= plan.free


@pytest.mark.slow
def test_activations_are_not_offloaded_to_a_host_without_room(tmp_path, monkeypatch):
    monkeypatch.setattr(planning, "pick_device", lambda _: planning.META)
    monkeypatch.setattr("fairlead.utils.devices.has_own_memory", lambda _: True)
    monkeypatch.setattr("fairlead.run.memory.sizes.read_host_share", lambda: 12 * GB)
    plan = plan_qlora(tmp_path, "sft", 65536, available=(23 * GB, 24 * GB))
    assert not plan.offloading and plan.peak_bytes > plan.free


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("remedy", ["tiles", "offloading"])
@pytest.mark.parametrize("length", [8192, 16384, 32768])
def test_the_plan_of_a_long_row_matches_a_real_process(length, remedy):
    command = [sys.executable, "-m", "tests.run.memory.measure_long", str(length), remedy]
    environment = os.environ | {"MALLOC_MMAP_THRESHOLD_": "16384"}  # Freed tensors then leave the process at once.
    process = subprocess.run(command, cwd=Path(__file__).parents[3], env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr[-2000:]
    result = json.loads(process.stdout)
    print(result)
    assert result["planned"] == pytest.approx(result["measured"], rel=0.15)
