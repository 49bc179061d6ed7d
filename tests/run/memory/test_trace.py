"""Compares working memory traced on the meta device with real saved activations and real process memory."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.tiny import build_tiny_base
from torch.autograd.graph import saved_tensors_hooks

from fairlead.algorithms.shared.likelihood import nll
from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.loading.load import Base, prepare
from fairlead.models.roles import Models
from fairlead.run.memory.plan import META, build_meta_base
from fairlead.run.memory.trace import training_peaks
from fairlead.training.gradient import backward
from fairlead.types import Pass, Term, TokenBatch

SFT = Pass("policy", (), frozenset({"logprobs"}))
BATCH = token_batch([Tree((), ((0,) * 64,))] * 4, packed=True, pad_id=0)


def build_on_meta_device(base_model: Base, folder: Path) -> Base:
    base_model.model.config.save_pretrained(folder)
    return build_meta_base(ModelSection(path=str(folder)), torch.device("cpu"))


def measure_saved_bytes(models: Models, batch: TokenBatch) -> int:
    """Return the bytes of the backbone's saved tensors and output, counting each storage once and no weights."""
    weights = {t.untyped_storage().data_ptr() for t in (*models.parameters(), *models.buffers())}
    storages: dict[int, Any] = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            storages[storage.data_ptr()] = storage  # Keep it alive so that its address is not reused.
        return tensor

    with models.use("policy"), saved_tensors_hooks(pack, lambda tensor: tensor):
        hidden = models.run_backbone(models.active_network(), batch)
    storages[hidden.untyped_storage().data_ptr()] = hidden.untyped_storage()
    return sum(storage.nbytes() for storage in storages.values())


@pytest.mark.sample("full-llama")
@pytest.mark.parametrize("architecture", ["llama", "opt", "gpt2", "gpt_neox", "qwen3", "phi"])
@pytest.mark.parametrize("adapter", [None, AdapterSection(rank=4)], ids=["full", "lora"])
def test_traced_activations_match_a_real_forward_pass(architecture: str, adapter: Any, tmp_path: Path) -> None:
    real = build_tiny_base(architecture)
    planned = Models(build_on_meta_device(real, tmp_path), ("policy",), adapter=adapter)
    kept = training_peaks(planned, SFT, BATCH).kept
    assert kept == pytest.approx(measure_saved_bytes(Models(real, ("policy",), adapter=adapter), BATCH), rel=0.02)


def test_checkpointing_saves_one_tensor_per_layer_and_recomputes_one_layer(tmp_path: Path) -> None:
    plain, recomputed = (
        training_peaks(
            Models(
                build_on_meta_device(build_tiny_base(num_layers=8, hidden_size=64), tmp_path),
                ("policy",),
                gradient_checkpointing=checkpointing,
            ),
            SFT,
            BATCH,
        )
        for checkpointing in (False, True)
    )
    tokens, hidden = BATCH.input_ids.numel(), 64 * 4
    assert 8 * tokens * hidden <= recomputed.kept <= 13 * tokens * hidden
    assert recomputed.temporaries >= 0.8 * plain.kept / 8
    assert recomputed.kept + recomputed.temporaries < 0.5 * plain.kept


def test_frozen_layers_below_the_first_trained_one_save_no_activations(tmp_path: Path) -> None:
    all_layers = training_peaks(
        Models(build_on_meta_device(build_tiny_base(num_layers=8), tmp_path), ("policy",)), SFT, BATCH
    ).kept
    base_model = build_on_meta_device(build_tiny_base(num_layers=8), tmp_path)
    base_model.model.requires_grad_(False)
    base_model.model.model.layers[7].requires_grad_(True)
    assert training_peaks(Models(base_model, ("policy",)), SFT, BATCH).kept < 0.2 * all_layers


def test_a_loss_with_uniform_token_weights_can_be_traced(tmp_path: Path) -> None:
    """Uniformity is normally checked on the gradient, which has no values on the meta device."""
    models = Models(build_on_meta_device(build_tiny_base(), tmp_path), ("policy",))
    peaks = training_peaks(models, Pass("policy", (), frozenset({"logprobs"}), same_weight_per_token=True), BATCH)
    assert peaks.kept == training_peaks(models, SFT, BATCH).kept


def test_tracing_allocates_no_weights_and_leaves_no_gradients(tmp_path: Path) -> None:
    models = Models(
        build_on_meta_device(build_tiny_base(), tmp_path), ("policy", "value"), adapter=AdapterSection(rank=4)
    )
    training_peaks(models, Pass("policy", (), frozenset({"logprobs", "entropy", "values"})), BATCH)
    assert {p.device for p in models.parameters()} == {META}
    assert all(p.grad is None for p in models.parameters())


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="the kernel says no peak of a process")
@pytest.mark.parametrize("mode", ["full", "lora", "checkpointing"])
def test_peak_process_memory_matches_the_plan(mode: str) -> None:
    """Compare the planned memory of a step, including gradients, with the peak of a real process.

    The model has 25 million parameters, micro-batches have 2,048 tokens, and the allocator returns freed memory
    immediately.
    """
    result = subprocess.run(
        [sys.executable, "-m", "tests.run.memory.measure", mode],
        env=os.environ | {"MALLOC_MMAP_THRESHOLD_": "1000000"},
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=True,
    )
    planned, measured = map(int, result.stdout.split())
    assert planned == pytest.approx(measured, rel=0.05), (planned, measured)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="torch sees no CUDA device")
@pytest.mark.parametrize("adapter", [None, AdapterSection(rank=8)], ids=["full", "lora"])
def test_peak_gpu_memory_matches_the_plan(adapter: Any, tmp_path: Path) -> None:
    base_model, device = (
        build_tiny_base(hidden_size=512, num_layers=8, num_heads=8, context_length=512),
        torch.device("cuda"),
    )
    planned = Models(build_on_meta_device(base_model, tmp_path), ("policy",), adapter=adapter)
    models = Models(prepare(base_model.model, base_model.tokenizer, None, device), ("policy",), adapter=adapter)
    batch = token_batch([Tree((), ((5,) * 512,))] * 4, packed=True, pad_id=0)
    sft = (Pass("policy", (Term("nll", "token", nll),), frozenset({"logprobs"})),)
    backward(models, sft, [batch])  # Allocate the gradients before measuring.
    torch.cuda.reset_peak_memory_stats(device)
    before = torch.cuda.memory_allocated(device)
    backward(models, sft, [batch])
    peaks = training_peaks(planned, sft[0], batch)
    measured = torch.cuda.max_memory_allocated(device) - before
    assert peaks.kept + peaks.head + peaks.temporaries == pytest.approx(measured, rel=0.2)
