"""Tests that training, sampling and evaluation create their tensors on the model's device and not on the CPU."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from fairlead.algorithms import find
from fairlead.config import OptimSection
from fairlead.data.batching.pack import token_batch
from fairlead.models.fast.attention import Forest
from fairlead.models.fast.gpu_attention import build_block_mask
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.settings.resolve import resolve
from fairlead.training.distributed import start
from fairlead.training.loop import Clock, run
from fairlead.training.optim import Optimizer
from fairlead.types import Progress
from fairlead.utils.devices import pick_device
from tests.end_to_end.rows import ALGORITHM_SETTINGS, ONLINE, ROWS, SCRATCH, SETTINGS, brevity
from tests.fake_device import FAKE_DEVICE, FakeDevice, FakeDeviceTensor, move_to_fake_device
from tests.tiny import TREES, build_tiny_base

RANKED = [
    {"prompt": row["prompt"], "responses": [row["chosen"], row["rejected"], "no idea"], "scores": [3.0, 1.0, 2.0]}
    for row in ROWS["dpo"][::2]
]
ADAPTER = {"model.adapter.rank": 2}
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    **{name: (name, {}) for name in ROWS},
    "sft, noise": ("sft", {"sft.neftune_alpha": 5.0, "sft.loss": "dft", "model.gradient_checkpointing": True}),
    "sft, soft caps": ("sft", {"model.scratch": {**SCRATCH, "architecture": "gemma2"}}),
    "sft, mask written out": ("sft", {"model.attention": "eager", "data.packing": "none"}),
    "reward, members": ("reward", {"reward.ensemble_size": 3, "reward.rankings": True, "data.path": RANKED}),
    "reward, rankings": ("reward", {"reward.loss": "plackett_luce", "data.path": RANKED}),
    "reward, ratings": ("reward", {"reward.loss": "regression", "data.path": RANKED}),
    "reward, labels": ("reward", {"reward.loss": "binary", "data.path": ROWS["kto"]}),
    "dpo, coupled": ("dpo", {"dpo.loss": {"aot": 1, "aot_unpaired": 1, "sft": 1}, "dpo.label_smoothing": 0.1}),
    "dpo, lengths": ("dpo", {"dpo.ld_alpha": 0.3, "dpo.length": "mean", "dpo.length_penalty": 0.1, **ADAPTER}),
    "dpo, measured": (
        "dpo",
        {"dpo.weighting": "wpo", "dpo.measure": ["entropy", "logits"], "dpo.ref_model_sync_steps": 1},
    ),
    "ppo, cut": (
        "ppo",
        {"ppo.top_k": 20, "ppo.top_p": 0.9, "ppo.min_new_tokens": 2, "ppo.entropy_coef": 0.01, "ppo.stop": ["z"],
         "model.scratch": {**SCRATCH, "architecture": "mistral"}},
    ),
    "ppo, sequences": (
        "ppo",
        {"ppo.importance_sampling_level": "sequence", "ppo.loss_agg_mode": "seq-mean-token-mean",
         "ppo.kl_estimator": "full", "ppo.dual_clip": 3.0,
         "ppo.value.backbone": "layers", "ppo.value.num_layers": 1},
    ),
    "ppo, adapters": (
        "ppo",
        {"ppo.value.backbone": "adapter", "ppo.use_kl_loss": True, "ppo.kl_estimator": "k3", **ADAPTER},
    ),
    "raft, priced": ("raft", {"raft.kl_coef": 0.1, "raft.engine": "generate"}),
    "grpo, padded": (
        "grpo",
        {"grpo.drop_responses": ["truncated"], "model.scratch": {**SCRATCH, "architecture": "stablelm"}},
    ),
}  # fmt: skip


@pytest.mark.sample("simpo", "ppo")
@pytest.mark.parametrize("case", CASES)
def test_a_step_never_mixes_cpu_and_device_tensors(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "autocast", lambda *_, **__: nullcontext())  # Autocast needs a real device.
    name, overrides = CASES[case]
    rows = overrides.get("data.path", ROWS[name])
    inputs = {"data": rows, "objects": {"reward": brevity}}
    settings = {
        **SETTINGS,
        **ALGORITHM_SETTINGS.get(name, {}),
        "optim.name": "sgd",
        "train.steps": 1,
        "model.scratch": SCRATCH,
    }
    if name in ONLINE:
        settings |= {f"{name}.rollout_size": 4, f"{name}.max_new_tokens": 5}
    if name == "distill":  # The base model is the only teacher that moves to the fake device with the student.
        overrides = ADAPTER | {"distill.teacher": "base", "distill.max_new_tokens": 5}
        monkeypatch.setattr("fairlead.algorithms.shared.teacher._check_base", lambda _: None)
    if "model.adapter.rank" in overrides:
        settings["model.scratch"] = None
        inputs |= {"model": build_tiny_base(num_layers=1).model, "tokenizer": build_tiny_base().tokenizer}
    settings |= {**overrides, "data.path": None}
    recipe, algorithm = resolve({"algorithm": name}, settings).recipe, find(name)
    stage, _ = assemble(recipe, algorithm, PythonInputs(**inputs), tmp_path)
    recorder = _MetricsRecorder()
    with FakeDevice():
        move_to_fake_device(stage.models)
        stage.models.exchanged()
        assert stage.models.device == FAKE_DEVICE
        source, measure = algorithm.source(stage), algorithm.evaluation(stage)
        optimizer = Optimizer(recipe.optim, stage.models.trainable, source.num_steps)
        run(
            stage.models,
            algorithm.passes(recipe.settings),
            source,
            optimizer,
            [recorder],
            Clock(),
            seed=0,
            measure=lambda step: measure() if step else {},
        )
    (metrics,) = recorder.metrics
    assert metrics["grad_norm"] > 0
    assert any(key.startswith("eval/") for key in metrics)


class _MetricsRecorder:
    def __init__(self) -> None:
        self.metrics: list[dict[str, float]] = []

    def after_step(self, progress: Progress) -> None:
        self.metrics.append(dict(progress.metrics))

    def close(self) -> None: ...


def test_attention_masks_are_on_the_same_device_as_the_batch() -> None:
    with FakeDevice():
        batch = token_batch(TREES, packed=True, pad_id=0).to(FAKE_DEVICE)
        for window in (None, 5):
            block_mask = build_block_mask(batch.subtree_end, batch.position_ids, window)
            assert isinstance(block_mask.kv_indices, FakeDeviceTensor) and isinstance(
                block_mask.full_kv_indices, FakeDeviceTensor
            )
            forest = Forest.of(batch)
            index = torch.arange(batch.input_ids.shape[1], device=FAKE_DEVICE)
            zero = torch.zeros((), dtype=torch.long, device=FAKE_DEVICE)
            visible = block_mask.mask_mod(zero, zero, index[:, None], index[None])
            assert bool((visible == forest.dense(window)[0, 0]).all())
        assert all(isinstance(tensor, FakeDeviceTensor) for tensor in forest.varlen.tensors)


def test_cuda_resolves_to_the_gpu_of_the_local_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    assert [str(pick_device(name)) for name in ("auto", "cuda", "cuda:1", "cpu")] == ["cuda", "cuda", "cuda:1", "cpu"]
    monkeypatch.setenv("LOCAL_RANK", "3")
    assert [str(pick_device(name)) for name in ("auto", "cuda", "cuda:1")] == ["cuda:3", "cuda:3", "cuda:1"]


@pytest.mark.parametrize(("name", "current"), [("cuda:1", ["cuda:1"]), ("cuda", []), ("cpu", [])])
def test_an_explicitly_named_gpu_becomes_the_current_device(
    name: str, current: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Memory is measured on the current device, and some kernels are launched on it."""
    devices: list[str] = []
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: devices.append(str(device)))
    monkeypatch.setenv("WORLD_SIZE", "1")
    with start(torch.device(name), 1.0):
        assert devices == current


@pytest.mark.parametrize("name", ["adafactor", "lion", "muon"])
def test_optimizer_states_are_loaded_onto_the_right_device(name: str) -> None:
    """The step counter stays on the CPU, which reads it at every step."""
    settings = OptimSection.model_validate({"name": name})
    with FakeDevice():
        parameter = nn.Parameter(torch.ones(4, 3).to(FAKE_DEVICE))
        first, second = (Optimizer(settings, {"weight": parameter}, 3) for _ in range(2))
        parameter.grad = torch.full_like(parameter, 0.5)
        first.step(1)
        second.load_tensors({key: value.cpu() for key, value in first.tensors().items()})
        for key, value in second.tensors().items():
            assert isinstance(value, FakeDeviceTensor) == (not key.endswith("|step"))


def test_the_fake_device_detects_operations_that_mix_devices() -> None:
    with FakeDevice():
        on_device = torch.tensor([1.0, 2.0], device=FAKE_DEVICE)
        assert isinstance(on_device, FakeDeviceTensor) and (on_device * torch.tensor(2.0)).tolist() == [2.0, 4.0]
        assert torch.zeros(2).copy_(on_device).tolist() == on_device.cpu().tolist() == [1.0, 2.0]
        on_cpu = torch.ones(2)
        mixed_operations = (
            lambda: on_device + on_cpu,
            lambda: on_cpu * on_device.sum(),
            lambda: torch.where(on_cpu > 0, on_device, 0.0),
            lambda: torch.stack([on_device.sum(), torch.tensor(1.0)]),
            lambda: on_cpu.index_add(0, torch.tensor([0, 1], device=FAKE_DEVICE), on_cpu),
            lambda: on_cpu[on_device > 1],
        )
        for each in mixed_operations:
            with pytest.raises(RuntimeError, match="two devices"):
                each()
