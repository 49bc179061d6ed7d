"""Computing MLPs and norms in tiles changes the memory of a pass, and not its gradient."""

import pytest
import torch

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast import tiles
from fairlead.run.memory.trace import _MemoryTracker
from tests.tiny import TREES, build_tiny_models, collect_gradients, relative_error

LOGPROBS = frozenset({"logprobs"})


@pytest.fixture(autouse=True)
def _use_small_tiles(monkeypatch):
    monkeypatch.setattr(tiles, "TILE_TOKENS", 16)


def compute_gradients(models, trees=TREES):
    models.zero_grad()
    with models.use("policy"):
        models(token_batch(trees, packed=models.forest, pad_id=0), LOGPROBS).logprobs.sum().backward()
    return collect_gradients(models)


@pytest.mark.sample("llama-True-True", "gpt2-False-False")
@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("family", ["llama", "qwen3", "gemma2", "gpt2", "opt", "gpt_neox"])
def test_the_gradient_is_that_of_the_whole_sequence(family, lora, checkpointing):
    models = build_tiny_models(("policy",), architecture=family, lora=lora, gradient_checkpointing=checkpointing)
    expected = compute_gradients(models)
    models.enable_tiling()
    assert relative_error(compute_gradients(models), expected) < 1e-4
    assert models.fast_paths.as_dict()["tiles"]["used"]


def test_tiles_lower_the_peak_of_a_checkpointed_pass():
    models = build_tiny_models(("policy",), lora=True, gradient_checkpointing=True)
    long_text = [Tree(tuple(range(3, 250)), ((5,),))]
    peaks = []
    for _ in range(2):
        with _MemoryTracker(models) as tracker:
            compute_gradients(models, long_text)
        peaks.append(tracker.peak)
        models.enable_tiling()
    assert peaks[1] < 0.75 * peaks[0]


def test_a_module_that_mixes_tokens_is_computed_whole():
    class MixingMLP(torch.nn.Module):
        def forward(self, states):
            return states.cumsum(1)

    models = build_tiny_models(("policy",), gradient_checkpointing=True)
    models.causal.model.layers[0].mlp = MixingMLP()
    expected = compute_gradients(models)
    notices = []
    models.fast_paths.notify = notices.append
    models.enable_tiling()

    assert relative_error(compute_gradients(models), expected) < 1e-4
    assert len(notices) == 1 and "MixingMLP" in notices[0]


def test_removing_the_tiles_restores_the_kernels():
    models = build_tiny_models(("policy",))
    mlp = models.causal.model.layers[0].mlp
    kernel = mlp.forward
    models.enable_tiling()
    models.disable_tiling()
    assert mlp.forward is kernel
