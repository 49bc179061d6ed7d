"""Checks what a first run on a GPU relies on: small updates in 16 bits, long rows, kernel packages and vLLM."""

from __future__ import annotations

import importlib.util
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu import little, little_runs
from benchmarks.gpu.checks import Found, Place, Skipped
from benchmarks.gpu.formulas import LORA
from benchmarks.gpu.little_runs import Rows, recipe, write_rows
from transformers import AutoConfig, AutoModelForCausalLM

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.vllm.local import VllmSampler, close_engine
from fairlead.run.memory.meta import META, build_meta_base
from fairlead.run.memory.other_models import SLEEPING_VLLM_BYTES
from fairlead.run.memory.trace import training_peaks
from fairlead.types import Pass, Prompt, Sampling
from fairlead.utils import devices

ADAPTER = AdapterSection(rank=8)
LOGPROBS = frozenset({"logprobs"})
LENGTHS = (8192, 16384, 32768)
LONG_LLAMA = little.LLAMA | {"hidden_size": 512, "intermediate_size": 1792, "num_hidden_layers": 6, "head_dim": 128}


def small_updates(place: Place) -> Iterator[Found | Skipped]:
    """Measure the share that a LoRA layer loses of an update of a twentieth of a rounding step."""
    for bits in (None, 8, 4):
        name = f"{place.half_name}, {f'{bits}-bit' if bits else 'plain'} base"
        if bits and importlib.util.find_spec("bitsandbytes") is None:
            yield Skipped(name, "bitsandbytes is not installed")
            continue

        models = _load_with_adapter(place, bits)
        for activity, shape in (("training", (2, 512)), ("decoding", (512, 1))):
            yield Found(f"{name}, {activity}: share lost", abs(1 - _measure_kept_share(models, shape)), 0.15)


def _load_with_adapter(place: Place, bits: int | None) -> Models:
    little_runs.job(place.work, place.device, LORA)
    settings = {"path": str(place.work / "base"), "adapter": ADAPTER, "dtype": place.half_name}
    quantize = {None: None, 8: {"bits": 8}, 4: {"bits": 4, "compute_dtype": place.half_name}}[bits]
    section = ModelSection.model_validate(settings | {"quantize": quantize})
    base = load_base(section, little.words(), None, seed=0, device=torch.device(place.device))
    return Models(base, ("policy",), adapter=ADAPTER, autocast=place.half)


@torch.no_grad()
def _measure_kept_share(models: Models, shape: tuple[int, int]) -> float:
    layer: Any = next(module for module in models.modules() if hasattr(module, "lora_A"))
    down = layer.lora_A["policy"].weight
    up = layer.lora_B["policy"].weight
    generator = torch.Generator().manual_seed(0)
    states = torch.randn(*shape, layer.in_features, generator=generator).to(models.device, models.causal.dtype)

    def compute(weight: torch.Tensor) -> torch.Tensor:
        up.copy_(weight)
        with models.use("policy"), models.autocast():
            return layer(states).float()

    before = compute(torch.zeros_like(up))
    direction = torch.randn(up.shape, generator=generator).to(up)
    update = states.float() @ down.T @ direction.T * layer.scaling["policy"]
    factor = 0.05 * torch.finfo(states.dtype).eps * before.std() / update.std()
    change = compute(factor * direction) - before
    return float((change * update).sum() / update.square().sum() / factor)


def long_rows(place: Place) -> Iterator[Found | Skipped]:
    """Compare the gradient with tiles and offloading with the plain one, and the peak memory with its plan."""
    if not place.on_gpu:
        yield Skipped("tiles and offloading", "needs CUDA")
        return

    config = AutoConfig.for_model("llama", **LONG_LLAMA | {"max_position_embeddings": LENGTHS[-1]})
    config.save_pretrained(place.work / "long")
    model = AutoModelForCausalLM.from_config(config, dtype=place.half)
    base = prepare(model, little.words(), None, torch.device(place.device))
    models = Models(base, ("policy",), adapter=ADAPTER, autocast=place.half, gradient_checkpointing=True)
    with META:
        meta_base = build_meta_base(ModelSection(path=str(place.work / "long"), adapter=ADAPTER), META)
        planned = Models(meta_base, ("policy",), adapter=ADAPTER, gradient_checkpointing=True).to(torch.bfloat16)

    expected, _ = _run_long_row(models, LENGTHS[0])
    for each in (models, planned):
        each.enable_tiling()
        each.enable_offloading()
    actual, _ = _run_long_row(models, LENGTHS[0])
    yield Found("gradients", little.largest(actual, expected), 0.05)

    for length in LENGTHS:
        peaks = training_peaks(planned, Pass("policy", (), LOGPROBS), _build_row(length), on_gpu=True)
        forecast = peaks.kept + peaks.head + peaks.temporaries
        _, peak = _run_long_row(models, length)
        note = f"measured {peak / 1e6:.0f} MB, planned {forecast / 1e6:.0f} MB"
        yield Found(f"{length} tokens: peak, of the plan's", peak / forecast, 1.15, note)


def _build_row(length: int) -> Any:
    ids = tuple(3 + index % 500 for index in range(length))
    return token_batch([Tree((), (ids,))], packed=True, pad_id=0)


def _run_long_row(models: Models, length: int) -> tuple[dict[str, torch.Tensor], int]:
    """Return the gradients of the adapters' second factors, and the working memory."""
    models.zero_grad()
    torch.cuda.synchronize()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    with models.use("policy"):
        models(_build_row(length).to(models.device), LOGPROBS).logprobs.sum().mul(1e-2).backward()

    gradients = {name: each.grad for name, each in models.trainable.items() if "lora_B" in name}
    peak = torch.cuda.max_memory_allocated() - before
    return {name: gradient for name, gradient in gradients.items() if gradient is not None}, peak


def kernel_packages(place: Place) -> Iterator[Found | Skipped]:
    """Plan and train a Qwen3.5, whose kernels must never get the plan's meta tensors, and compare it with the CPU."""
    if not place.on_gpu or importlib.util.find_spec("fla") is None:
        yield Skipped("Qwen3.5", "needs CUDA and flash-linear-attention")
        return

    folder = place.work / "hybrid"
    sizes = {"num_hidden_layers": 4, "linear_num_key_heads": 2, "linear_num_value_heads": 2}
    config = AutoConfig.for_model("qwen3_5_text", **little.LLAMA | sizes)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    little.words().save_pretrained(folder)
    rows = write_rows(place.work / "hybrid.jsonl", Rows().demonstrations())
    settings = recipe("sft", little_runs.job(place.work, place.device, LORA), rows, train={"steps": 2, "batch_size": 4})

    runs = [
        little_runs.trained(settings, f"hybrid {index}", model={"path": str(folder), "device": device})
        for index, device in enumerate((place.device, "cpu"))
    ]
    on_device, on_cpu = map(little_runs.logged, runs)
    yield Found("first loss, compared with the CPU", little.relative(on_device[0], on_cpu[0]), 0.02)
    paths = json.loads(Path(runs[0], "manifest.json").read_bytes())["fast_paths"]
    yield Found("the plan was not traced", float(not paths["memory_trace"]["used"]), 0.0)


def vllm(place: Place) -> Iterator[Found | Skipped]:
    """Sample from a 4-bit policy before and after an update, and measure what vLLM keeps while it sleeps."""
    if not place.on_gpu or not all(map(importlib.util.find_spec, ("vllm", "bitsandbytes"))):
        yield Skipped("sleep and reload", "needs CUDA, vllm and bitsandbytes")
        return

    models = _load_with_adapter(place, 4)
    sampler = VllmSampler(models, Renderer(little.words(), template="plain", max_length=256), rows=8)
    prompts = [Prompt(little.words().decode(range(3 + index, 20))) for index in range(8)]
    free_before, _ = devices.read_memory(models.device)
    try:
        for moment in ("first round", "after sleeping and an update"):
            rollouts = sampler.generate(prompts, sampling=Sampling(32), key=(0,))
            trees = [Tree(rollout.prompt_ids, (rollout.response_ids,)) for rollout in rollouts]
            expected = torch.cat(measure_tokens(models, trees, temperature=1.0, budget=4096)["behaviour_logprobs"])
            sampled = torch.tensor([value for rollout in rollouts for value in rollout.behaviour_logprobs])
            yield Found(f"{moment}: mean gap to the trainer", float((sampled - expected).abs().mean()), 0.05)
            with torch.no_grad():
                for weight in models.trainable.values():
                    weight.normal_(std=0.05)

        kept = free_before - devices.read_memory(models.device)[0]
        yield Found("bytes kept while asleep", kept, SLEEPING_VLLM_BYTES)
    finally:
        close_engine(models)
