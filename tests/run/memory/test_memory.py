"""Compares planned with actual memory for parameters, gradients, optimizer states, quantised weights and KV caches.

The plan sees only the configuration. The actual sizes come from running the loop on real weights.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.tiny import CPU, TREES, build_tiny_base, build_tiny_tokenizer

from fairlead.algorithms import find
from fairlead.config import OptimSection, QuantizeSection
from fairlead.data.batching.pack import token_batch
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import Plan, plan_run
from fairlead.run.memory.show import summary
from fairlead.run.memory.sizes import cache_bytes, parameter_sizes, quantised_bytes, state_bytes, total
from fairlead.run.settings.resolve import resolve
from fairlead.training.gradient import backward
from fairlead.training.optim import Optimizer
from fairlead.utils.messages import WarningText

pytestmark = pytest.mark.whole_runs

LORA = ("model.adapter.rank=4", "model.adapter.target_modules=[q_proj,v_proj]")


def plan_and_build(
    folder: Path, algorithm: str, *settings: str, architecture: str = "llama"
) -> tuple[Plan, Models, Any]:
    """Return the plan from a model's saved configuration, the roles built on the real model, and the recipe."""
    base_model = build_tiny_base(architecture)
    base_model.model.config.save_pretrained(folder)
    recipe = resolve({"algorithm": algorithm, "model": {"path": str(folder)}}, ["data.max_length=64", *settings]).recipe
    definition = find(algorithm)
    return plan_run(recipe, definition, build_models), build_models(recipe, definition, base_model, CPU), recipe


@pytest.mark.sample("full")
@pytest.mark.parametrize("settings", [(), LORA], ids=["full", "lora"])
def test_an_sft_step_allocates_exactly_the_planned_bytes(tmp_path: Path, settings: Any) -> None:
    planned, models, recipe = plan_and_build(tmp_path, "sft", *settings)
    backward(models, find("sft").passes(recipe.settings), [token_batch(TREES, packed=True, pad_id=0)])
    gradients = {name: p.grad.nbytes for name, p in models.named_parameters() if p.grad is not None}
    optimizer = Optimizer(recipe.optim, models.trainable, 1)
    optimizer.step(1)
    sums = total(planned.parts)
    assert sums["weights"] == sum(p.nbytes for p in models.parameters())
    assert sums["gradients"] == sum(gradients.values())
    assert sums["optimizer"] == sum(tensor.nbytes for tensor in optimizer.tensors().values())
    assert planned.buffers == sum(buffer.nbytes for buffer in models.buffers())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    "settings",
    [
        *({"name": name} for name in ("adamw", "adam", "sgd", "lion", "muon", "adafactor", "adamw-8bit", "lion-8bit")),
        {"name": "adamw", "state_dtype": "bfloat16"},
    ],
    ids=lambda settings: "-".join(settings.values()),
)
def test_planned_state_sizes_match_each_optimizer(settings: dict[str, Any], dtype: torch.dtype) -> None:
    """The shapes include an embedding, matrices, vectors and a 3D tensor, below and above the 8-bit threshold."""
    if settings["name"].endswith("8bit"):
        pytest.importorskip("bitsandbytes")
    section = OptimSection(**settings)
    shapes = [(100, 50), (64, 33), (7, 1), (10,), (5000,), (80, 5, 11)]
    parameters = {str(shape): torch.nn.Parameter(torch.ones(shape, dtype=dtype)) for shape in shapes}
    for parameter in parameters.values():
        parameter.grad = torch.ones_like(parameter)
    embedding = (100, 50)
    optimizer = Optimizer(section, parameters, 1, [parameters[str(embedding)]])
    optimizer.step(1)
    for shape in shapes:
        state = optimizer._torch.state[parameters[str(shape)]]
        real = {
            field: value.nbytes
            for field, value in state.items()
            if isinstance(value, torch.Tensor) and not field.startswith("qmap")
        }
        assert state_bytes(section, shape, dtype, is_embedding=shape == embedding) == real


@pytest.mark.sample("full-opt")
@pytest.mark.parametrize("architecture", ["llama", "opt", "gpt2", "gpt_neox", "qwen3"])
@pytest.mark.parametrize("settings", [(), ("model.adapter.rank=4",)], ids=["full", "lora"])
def test_every_role_of_ppo_is_counted(tmp_path: Path, architecture: str, settings: Any) -> None:
    planned, models, _ = plan_and_build(tmp_path, "ppo", *settings, "ppo.max_new_tokens=8", architecture=architecture)
    assert planned.untraced is None
    assert sum(part.parameters for part in planned.parts) == sum(p.numel() for p in models.parameters())
    by_role = {part.role: part for part in planned.parts}
    assert by_role["value head"].trainable == 32 + 1
    weights = sum(p.numel() for p in build_tiny_base(architecture).model.parameters())
    if settings:
        assert by_role["base"].parameters == weights and by_role["base"].trainable == 0
        lora = [p.numel() for name, p in models.named_parameters() if ".lora_" in name]
        assert by_role["policy adapter"].trainable == sum(lora) == planned.trainable - 33
    else:
        assert by_role["policy"].trainable == by_role["reference"].parameters == weights
        assert by_role["reference"].trainable == 0 and planned.parameters == weights + 33


@pytest.mark.parametrize("shape", [(64, 128), (100, 37), (333, 512), (11, 3)])
def test_planned_sizes_of_quantised_weights_match_bitsandbytes(shape: tuple[int, int]) -> None:
    bitsandbytes = pytest.importorskip("bitsandbytes")
    rows, columns = shape
    for double in (True, False):
        layer = bitsandbytes.nn.Linear4bit(columns, rows, bias=False, quant_type="nf4", compress_statistics=double)
        state = layer.to("cpu").weight.quant_state
        tensors = [layer.weight.data, state.absmax, state.code]
        tensors += [state.state2.absmax, state.state2.code, state.offset] if double else []
        expected = sum(tensor.nbytes for tensor in tensors)
        assert quantised_bytes(rows, columns, QuantizeSection(double_quant=double)) == expected
        assert parameter_sizes(layer)[id(layer.weight)] == (rows * columns, expected)
    layer = bitsandbytes.nn.Linear8bitLt(columns, rows, bias=False, has_fp16_weights=False).to("cpu")
    expected = layer.weight.data.nbytes + layer.weight.SCB.nbytes
    layer(torch.randn(2, columns))  # The first forward pass moves the scales.
    assert quantised_bytes(rows, columns, QuantizeSection(bits=8)) == expected
    assert parameter_sizes(layer)[id(layer.weight)] == (rows * columns, expected)


@pytest.mark.parametrize("architecture", ["llama", "opt", "gpt2", "gpt_neox"])
def test_the_decoding_cache_has_the_planned_size(architecture: str) -> None:
    models = Models(build_tiny_base(architecture), ("policy",))
    decoder = SlotDecoder(models, models.causal, 3, 24)
    with torch.no_grad():
        decoder.start(deque([Request(0, (5, 6))]))
    assert cache_bytes(models.causal.config, rows=3, length=24, dtype=torch.float32) == decoder.cache.key_bytes


def test_fewer_key_value_heads_give_a_smaller_cache() -> None:
    from transformers import LlamaConfig

    config = LlamaConfig(hidden_size=64, num_attention_heads=8, num_key_value_heads=2, num_hidden_layers=3)
    assert cache_bytes(config, rows=5, length=7, dtype=torch.bfloat16) == 2 * 3 * (2 * 8) * 5 * 7 * 2


def test_the_plan_for_llama_2_7b_matches_the_published_figures() -> None:
    """torch's AdamW stores states in the weight dtype, so they take 2 bytes here instead of the published 4."""
    recipe = resolve({"algorithm": "sft", "model": {"path": "llama-2-7b", "dtype": "bfloat16"}}).recipe
    planned = plan_run(recipe, find("sft"), build_models)
    layer = 4 * 4096**2 + 3 * 4096 * 11008 + 2 * 4096
    assert planned.parameters == 32 * layer + 2 * 32000 * 4096 + 4096 == 6_738_415_616
    sums = total(planned.parts)
    assert sums["weights"] == sums["gradients"] == 2 * planned.parameters
    assert planned.parts[0].states["exp_avg"] == 2 * planned.parameters


@pytest.mark.sample("gpt2-{bits: 4, double_quant: false, type: fp4}")
@pytest.mark.parametrize("bits", ["4bit", "8bit", "{bits: 4, double_quant: false, type: fp4}"])
@pytest.mark.parametrize("architecture", ["llama", "opt", "gpt2"])
def test_a_quantised_base_has_the_planned_size(tmp_path: Path, bits: str, architecture: str) -> None:
    pytest.importorskip("bitsandbytes")
    source = build_tiny_base(architecture)
    source.model.save_pretrained(tmp_path)
    settings = [f"model.quantize={bits}", "model.adapter.rank=4", "data.max_length=64"]
    recipe = resolve({"algorithm": "sft", "model": {"path": str(tmp_path)}}, settings).recipe
    planned = {
        part.role: part for part in plan_run(recipe, find("sft"), build_models, tokenizer=build_tiny_tokenizer()).parts
    }
    loaded = load_base(recipe.model, build_tiny_tokenizer(), None, seed=0, device=CPU)
    models = build_models(recipe, find("sft"), loaded, CPU)
    frozen = {
        id(p): p.nbytes for name, p in models.named_parameters() if ".lora_" not in name and name.startswith("network.")
    }
    scales = 0
    for module in models.modules():
        if not type(module).__module__.startswith("bitsandbytes"):  # peft's wrappers have the same names
            continue
        weight: Any = module.get_parameter("weight")
        if type(module).__name__ == "Linear8bitLt":
            scales += 4 * weight.shape[0]
            continue
        state = weight.quant_state
        inner = [] if state.state2 is None else [state.state2.absmax, state.state2.code, state.offset]
        scales += sum(tensor.nbytes for tensor in (state.absmax, state.code, *inner))
    assert scales > 0
    assert planned["base"].weights == sum(frozen.values()) + scales
    assert planned["base"].parameters == source.model.num_parameters()
    assert planned["policy adapter"].weights == sum(p.nbytes for p in models.trainable.values())


def test_added_tokens_increase_the_planned_embedding_size(tmp_path: Path) -> None:
    base_model = build_tiny_base()
    base_model.model.config.save_pretrained(tmp_path)
    grown = build_tiny_tokenizer().__class__.from_pretrained(_save_tokenizer(tmp_path / "tokenizer"))
    grown.add_tokens([f"<{i}>" for i in range(100)], special_tokens=True)
    settings = {"path": str(tmp_path), "add_tokens": [f"<{i}>" for i in range(100)]}
    recipe = resolve({"algorithm": "sft", "model": settings}, ["data.max_length=64"]).recipe
    rows = base_model.model.get_input_embeddings().weight.shape[0]
    planned = plan_run(recipe, find("sft"), build_models, tokenizer=grown)
    assert len(grown) > rows
    assert planned.parameters - base_model.model.num_parameters() == 32 * (
        len(grown) - rows
    )  # Tied weights count once.


def _save_tokenizer(folder: Path) -> Path:
    build_tiny_tokenizer().save_pretrained(folder)
    return folder


@pytest.mark.sample("hydra")
@pytest.mark.parametrize("settings", [LORA, (), ("model.num_layers_unfrozen=1",)], ids=["lora", "full", "hydra"])
def test_a_continued_adapter_and_its_frozen_copy_are_planned_as_they_are_built(tmp_path: Path, settings: Any) -> None:
    """PPO starts from an SFT adapter, which is either continued with a frozen copy as the reference or merged."""
    first = plan_and_load(tmp_path, "sft", f"model.path={_save_base(tmp_path)}", *LORA)[1]
    save_model(first, tmp_path / "sft", template="plain")
    extra = ("ppo.max_new_tokens=8", "ppo.value.backbone=model") if settings == () else ("ppo.max_new_tokens=8",)
    planned, models = plan_and_load(tmp_path, "ppo", f"model.path={tmp_path / 'sft'}", *settings, *extra)
    assert total(planned.parts)["weights"] == sum(p.nbytes for p in models.parameters())
    assert planned.trainable == sum(p.numel() for p in models.trainable.values())
    roles = {part.role for part in planned.parts}
    if settings == LORA:
        assert roles == {"base", "policy adapter", "reference adapter", "value head"}
    else:
        assert roles == {"policy", "reference", "value head", *(["value"] if not settings else [])}
    assert planned.untraced is None


def plan_and_load(folder: Path, algorithm: str, *settings: str) -> tuple[Plan, Models]:
    recipe = resolve({"algorithm": algorithm}, ["data.max_length=64", *settings]).recipe
    definition = find(algorithm)
    planned = plan_run(recipe, definition, build_models, tokenizer=build_tiny_tokenizer())
    return planned, build_models(
        recipe, definition, load_base(recipe.model, build_tiny_tokenizer(), None, seed=0, device=CPU), CPU
    )


def _save_base(folder: Path) -> Path:
    build_tiny_base().model.save_pretrained(folder / "base")
    return _save_tokenizer(folder / "base")


@pytest.mark.slow
@pytest.mark.parametrize("preloaded", [False, True])
def test_fragmentation_overhead_is_added_only_for_the_glibc_allocator(
    preloaded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.36"))
    monkeypatch.setenv("LD_PRELOAD", "libtcmalloc_minimal.so.4" if preloaded else "")
    monkeypatch.delenv("MALLOC_MMAP_THRESHOLD_", raising=False)
    recipe = resolve({"algorithm": "sft", "model": {"path": "opt-1.3b", "adapter": {}, "device": "cpu"}}).recipe
    planned = plan_run(recipe, find("sft"), build_models)
    assert planned.step is not None
    assert planned.fragmented_peak_bytes - planned.peak_bytes == (0 if preloaded else round(0.75 * planned.step.bytes))
    assert any("glibc" in line for line in summary(replace(planned, free=planned.peak_bytes))) != preloaded


def test_allocator_advice_appears_only_when_memory_is_tight() -> None:
    recipe = resolve({"algorithm": "sft", "model": {"path": "opt-1.3b", "adapter": {}, "device": "cpu"}}).recipe
    planned = replace(plan_run(recipe, find("sft"), build_models, available=(10**12, 10**12)), reuses_freed=False)
    assert planned.fragmented_peak_bytes - planned.peak_bytes > 10**9

    def extra_lines(free: float) -> list[str]:
        return summary(replace(planned, free=round(free)))[3:]

    assert extra_lines(planned.fragmented_peak_bytes * 1.3) == []
    for free in (planned.fragmented_peak_bytes * 1.2, planned.peak_bytes):
        (advice,) = extra_lines(free)
        assert advice.startswith("memory is tight") and "LD_PRELOAD" in advice
    (warning,) = extra_lines(planned.peak_bytes - 1)
    assert isinstance(warning, WarningText) and "will not fit" in warning
    assert max(map(len, summary(replace(planned, free=10**12)))) <= 80
