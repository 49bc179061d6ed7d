"""Tests that activation offloading preserves gradients, copies each activation once and never copies weights."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.data.batching.pack import token_batch
from fairlead.models.offload import offload_saved_tensors
from tests.tiny import TREES, build_tiny_models, collect_gradients, randomize_weights

LOGPROBS = frozenset({"logprobs"})


@pytest.mark.sample("False-False")
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("checkpointing", [False, True])
def test_offloading_does_not_change_gradients(lora: bool, checkpointing: bool) -> None:
    results: list[dict[str, torch.Tensor]] = []
    batch = token_batch(TREES, packed=True, pad_id=0)
    for min_size in (None, 0):
        role_models = build_tiny_models(("policy",), lora=lora, gradient_checkpointing=checkpointing)
        randomize_weights(role_models)
        with role_models.use("policy"):
            if min_size is None:
                logprobs = role_models(batch, LOGPROBS).logprobs
            else:
                with offload_saved_tensors(role_models.parameters(), min_size):
                    logprobs = role_models(batch, LOGPROBS).logprobs
            logprobs.sum().backward()
        results.append(collect_gradients(role_models))
    assert all(torch.equal(gradient, results[1][name]) for name, gradient in results[0].items())


def test_activations_are_copied_and_weights_are_not() -> None:
    weight = torch.nn.Parameter(torch.randn(6, 4))
    states = torch.randn(3, 4, requires_grad=True) * 1
    output = torch.nn.functional.linear(states, weight)
    with offload_saved_tensors([weight], 0):
        grad_fn = torch.nn.functional.linear(states, weight).grad_fn
    assert output.grad_fn is not None
    assert grad_fn is not None
    saved = [getattr(grad_fn, name) for name in dir(grad_fn) if name.startswith("_saved_") and "raw" not in name]
    pointers = {t.untyped_storage().data_ptr() for t in saved if isinstance(t, torch.Tensor)}
    assert weight.untyped_storage().data_ptr() in pointers
    assert states.untyped_storage().data_ptr() not in pointers


class CopyRecorder(TorchDispatchMode):
    """Records the shape and dtype of each tensor that is copied into another."""

    def __init__(self) -> None:
        super().__init__()
        self.copies: list[tuple[tuple[int, ...], torch.dtype]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.copy_.default:
            self.copies.append((tuple(args[1].shape), args[1].dtype))
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize("trained", [True, False])
def test_autocast_copies_of_weights_are_not_offloaded(trained: bool) -> None:
    """Three matmuls share one input. Autocast casts it once per matmul, and each cast is offloaded."""
    layers = [torch.nn.Linear(6, 4, bias=False).requires_grad_(trained) for _ in range(3)]
    states = torch.randn(5, 6, requires_grad=True) * 1
    parameters = [layer.weight for layer in layers]
    with CopyRecorder() as recorder, offload_saved_tensors(parameters, 0), torch.autocast("cpu", torch.bfloat16):
        torch.stack([layer(states) for layer in layers]).sum()
    assert recorder.copies == [((5, 6), torch.bfloat16)] * (3 if trained else 0)


def test_no_model_weight_is_offloaded_under_autocast() -> None:
    role_models = build_tiny_models(("policy",), autocast=torch.bfloat16)
    weights = {tuple(sorted(p.shape)) for p in role_models.parameters() if p.ndim == 2}
    batch = token_batch(TREES, packed=True, pad_id=0)
    with role_models.use("policy"), CopyRecorder() as recorder, offload_saved_tensors(role_models.parameters(), 0):
        role_models(batch, LOGPROBS)
    shapes = [tuple(sorted(shape)) for shape, _ in recorder.copies]
    assert len(shapes) > 20
    assert not weights & set(shapes)


def test_a_tensor_saved_by_several_operations_is_copied_once_and_restored_for_all() -> None:
    weights = [torch.nn.Parameter(torch.randn(4, 4)) for _ in range(3)]
    inputs = torch.randn(2, 4, requires_grad=True)
    with CopyRecorder() as recorder, offload_saved_tensors(weights, 0):
        states = inputs * 1
        loss = torch.stack([states @ weight for weight in weights]).sum()
    assert recorder.copies == [((2, 4), torch.float32)]
    loss.backward()
    assert all(torch.equal(weight.grad, inputs.detach().T @ torch.ones(2, 4)) for weight in weights)


def test_a_tensor_that_is_not_offloaded_is_freed_with_its_operation() -> None:
    inputs = torch.randn(3, requires_grad=True)
    with offload_saved_tensors([]):
        storage_ref = StorageWeakRef(inputs.exp().untyped_storage())
    assert storage_ref.expired()


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_offloading_reduces_gpu_memory_between_the_forward_and_backward_passes() -> None:
    allocated: list[int] = []
    for min_size in (1 << 40, 0):
        torch.manual_seed(0)
        layers = torch.nn.Sequential(*[torch.nn.Linear(1024, 1024, device="cuda") for _ in range(8)])
        states = torch.randn(4096, 1024, device="cuda")
        before = torch.cuda.memory_allocated()
        with offload_saved_tensors(layers.parameters(), min_size):
            result = layers(states).sum()
        allocated.append(torch.cuda.memory_allocated() - before)
        result.backward()
    assert allocated[1] < allocated[0] / 4
