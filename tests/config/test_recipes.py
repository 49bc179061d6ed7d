"""The full-size recipes train the same parameters as the published jobs that they reproduce.

The models are built without weights.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch

import fairlead
from fairlead.algorithms import find
from fairlead.apps.inspection import inspect
from fairlead.config import Recipe
from fairlead.config.files import list_builtin_files
from fairlead.errors import ConfigError
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import META, build_meta_base, plan_run
from fairlead.run.settings.resolve import resolve

WIDTH, LAYERS = 4096, 32
"""The dimensions of LLaMA-7B and of Llama-2-7B, whose shape ships with Fairlead."""
GPT_NEO = 2_651_307_520
"""The number of parameters of GPT-Neo-2.7B."""


def count_lora_parameters(rank: int, matrices: int, width: int, layers: int) -> int:
    return layers * matrices * 2 * rank * width


FULL_SIZE: list[tuple[str, str, int, int]] = [
    ("imdb-sentiment-opt-1.3b", "opt-1.3b", 262_144, 2048 + 1),
    ("stack-llama/sft", "llama-2-7b", count_lora_parameters(16, 2, WIDTH, LAYERS), 0),
    ("stack-llama/reward", "llama-2-7b", count_lora_parameters(8, 2, WIDTH, LAYERS), WIDTH),
    ("stack-llama/ppo", "llama-2-7b", count_lora_parameters(16, 2, WIDTH, LAYERS), WIDTH + 1),
    ("stack-llama/dpo", "llama-2-7b", count_lora_parameters(8, 3, WIDTH, LAYERS), 0),
    ("dpo-qlora-llama2", "llama-2-7b", count_lora_parameters(8, 2, WIDTH, LAYERS), 0),
    ("raft/sft", "gpt-neo-2.7b", GPT_NEO, 0),
    ("raft/align", "gpt-neo-2.7b", GPT_NEO, 0),
    ("raft/reward", "gpt-neo-2.7b", 32 * 8 * (4 * 2 * 2560 + 2 * (2560 + 4 * 2560)), 2560),
    ("raft/reward", "llama-2-7b", 32 * 8 * (4 * 2 * WIDTH + 3 * (WIDTH + 11008)), WIDTH),
]
"""Each row has the recipe, the model shape, the trainable parameters without the head, and the head's parameters."""


def resolve_with_shape(name: str, shape: str) -> Recipe:
    """Return the recipe with a built-in model shape, so that it needs no files on disk."""
    overrides: dict[str, Any] = {"model.path": shape, "model.device": "cpu"}
    algorithm = resolve(name).recipe.algorithm
    return resolve(name, overrides | ({f"{algorithm}.reward": None} if algorithm in ("ppo", "raft") else {})).recipe


@pytest.mark.sample("imdb-sentiment-opt-1.3b opt-1.3b")
@pytest.mark.parametrize(
    ("name", "shape", "trained", "head"), FULL_SIZE, ids=[f"{row[0]} {row[1]}" for row in FULL_SIZE]
)
def test_a_full_size_recipe_trains_the_same_parameters_as_its_source(
    name: str, shape: str, trained: int, head: int
) -> None:
    recipe = resolve_with_shape(name, shape)
    cpu = torch.device("cpu")
    base = build_meta_base(recipe.model, cpu)
    with META:
        models = build_models(recipe, find(recipe.algorithm), base, cpu)
    heads = sum(p.numel() for key, p in models.trainable.items() if key.startswith("heads."))
    assert (sum(p.numel() for p in models.trainable.values()) - heads, heads) == (trained, head)


def test_the_stages_of_stack_llama_share_one_template() -> None:
    stages = {name: resolve(f"stack-llama/{name}").recipe for name in ("sft", "reward", "ppo", "dpo")}
    assert {recipe.data.template for recipe in stages.values()} == {"question-answer"}
    assert {recipe.run.directory for recipe in stages.values()} == {"runs/stack-llama"}
    merged = {stages[name].model.path for name in ("reward", "ppo", "dpo")}
    assert merged == {"runs/stack-llama/sft-merged"}  # The reward model shares the policy's base.
    assert stages["ppo"].settings.reward == "runs/stack-llama/reward"


def test_the_stages_of_raft_have_the_settings_of_their_source() -> None:
    sft, reward, align = (resolve(f"raft/{name}").recipe for name in ("sft", "reward", "align"))
    assert {recipe.data.template for recipe in (sft, reward, align)} == {"hash"}
    assert reward.model.path == align.model.path == "runs/raft/sft"
    assert align.settings.reward == "runs/raft/reward"
    rates = [recipe.optim.learning_rate for recipe in (sft, reward, align)]
    assert (rates, align.optim.schedule) == ([2e-5, 3e-5, 2e-5], "constant")
    options = align.settings
    assert (options.rollout_size, options.keep / options.num_samples, options.collect) == (1024, 0.125, "local")
    assert align.train.steps == 20 * options.epochs * options.rollout_size // align.train.batch_size
    assert (options.epochs, options.temperature, align.data.max_prompt_length) == (4, 0.85, 256)
    assert options.early_stopping_rounds is None  # All 20 rounds are run.


@pytest.mark.sample("dpo-qlora-llama2")
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] if name.startswith("raft/") else [])
        for name in dict.fromkeys(row[0] for row in FULL_SIZE)
    ],
)
def test_a_full_size_recipe_fits_a_gpu_of_24_gb_with_the_settings_it_names(name: str) -> None:
    text = list_builtin_files()[name].read_text("utf-8")
    ((settings, planned),) = re.findall(rf"^# One GPU of 24 GB: `fairlead train {name}(.*)`, (\S+) GB", text, re.M)
    plan = inspect(name, settings.split(), memory="24GB").plan
    assert plan is not None and plan.untraced is None
    assert plan.peak_bytes <= plan.free < 24e9
    assert float(planned) == pytest.approx(plan.peak_bytes / 1e9, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "shape"), [row[:2] for row in FULL_SIZE], ids=[row[0] for row in FULL_SIZE])
def test_a_full_size_recipe_can_be_planned(name: str, shape: str) -> None:
    recipe = resolve_with_shape(name, shape)
    plan = plan_run(recipe, find(recipe.algorithm), build_models)
    assert plan.untraced is None and plan.step is not None
    assert plan.step.tokens <= recipe.train.tokens_or_default


GENERIC = "bco cpo distill dpo grpo kto online-dpo orpo ppo pretrain raft reinforce reward rft rloo sft simpo"


@pytest.mark.parametrize("name", [*GENERIC.split(), "rejection-sampling"])
def test_a_generic_recipe_needs_a_model_and_data(name: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"model\.path and data\.path are required"):
        fairlead.train(name, {"run.directory": str(tmp_path)})
    with pytest.raises(ConfigError, match=r"^model\.path is required"):
        fairlead.train(name, {"run.directory": str(tmp_path)}, data="owner/name")
    assert not any(tmp_path.iterdir())
