"""Hybrid models are packed and batched continuously, and no recurrent state passes from one text to another."""

import sys

import pytest
import torch

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.backend import Backend
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.rollout.sampling.static_memory import StaticMemory
from fairlead.run.memory.trace import count_state_bytes
from fairlead.types import Sampling
from fairlead.utils import devices
from fairlead.utils.devices import CPU
from tests.census.check import compare_gradients, compute_plain_logprobs
from tests.census.models import build_model, build_tokenizer
from tests.devices import cuda_stand_ins
from tests.devices.cuda_stand_ins import RecordedGraph
from tests.rollout.sampling.responses import assert_same, sample

FAMILIES = ["qwen3_5_text", "qwen3_next", "lfm2"]


def build(family):
    models = Models(prepare(build_model(family), build_tokenizer(), None, CPU), ("policy",))
    models.fast_paths.notify = pytest.fail
    return models.eval()


def compute_last_text(models, first_tree):
    batch = token_batch([first_tree, Tree((20, 21, 22), [(23, 24), (25,)])], packed=True, pad_id=0)
    with models.use("policy"):
        return models(batch, frozenset({"logprobs"})).logprobs[0, -3:]


def require_no_leak(models):
    """A text before it changes no bit of a text, and neither does its neighbour under the same prompt."""
    first, second = (compute_last_text(models, Tree((token, 6), [(7, token)])) for token in (5, 9))
    assert torch.equal(first, second)

    with models.use("policy"):
        batches = (token_batch([Tree((5, 6), [(token,) * 3, (7, 8)])], packed=True, pad_id=0) for token in (30, 31))
        assert torch.equal(*(models(batch, frozenset({"logprobs"})).logprobs[0, -2:] for batch in batches))


@pytest.mark.sample("qwen3_5_text", "lfm2")
@pytest.mark.parametrize("family", FAMILIES)
def test_packed_rows_have_the_gradients_of_separate_texts(family):
    assert compare_gradients(build_model(family)).forest


@pytest.mark.parametrize("family", ["qwen3_5_text", "lfm2"])
def test_no_state_leaks_in_a_packed_row(family):
    require_no_leak(build(family))


def imitate_packages(monkeypatch, family, *, reads_boundaries):
    """Give a family kernels that take the boundaries as flash-linear-attention and causal-conv1d do."""
    module, lengths = sys.modules[type(build_model(family)).__module__], []
    convolve, apply_rule = module.causal_conv1d_fn, getattr(module, "torch_chunk_gated_delta_rule", None)

    def convolve_each(states, *args, seq_idx=None, **kwargs):
        if seq_idx is None or not reads_boundaries:
            return convolve(states, *args, **kwargs)
        assert len(states) == 1 and seq_idx.dtype == torch.int32
        lengths.append(seq_idx[0].bincount().tolist())
        return torch.cat([convolve(part, *args, **kwargs) for part in states.split(lengths[-1], 2)], 2)

    def apply_rule_to_each(query, key, value, g, beta, cu_seqlens=None, seq_idx=None, **kwargs):
        sizes = [query.shape[1]] if cu_seqlens is None else cu_seqlens.diff().tolist()
        parts = zip(*(each.split(sizes, 1) for each in (query, key, value, g, beta)), strict=True)
        return torch.cat([apply_rule(*part, **kwargs)[0] for part in parts], 1), None

    monkeypatch.setattr(module, "causal_conv1d_fn", convolve_each)
    monkeypatch.setattr(module, "torch_chunk_gated_delta_rule", apply_rule_to_each, raising=False)
    cuda_stand_ins.imitate_kernels(monkeypatch)
    return lengths


@pytest.mark.parametrize("family", ["qwen3_5_text", "lfm2"])
def test_the_kernels_of_a_gpu_get_one_row_with_its_boundaries(family, monkeypatch):
    lengths = imitate_packages(monkeypatch, family, reads_boundaries=True)
    models = compare_gradients(build_model(family))
    assert models.fast_paths.uses("sequence_boundaries") and lengths[-1] == [42, 22, 4, 12]
    require_no_leak(models)


def test_kernels_that_ignore_the_boundaries_get_padded_rows(monkeypatch, caplog):
    imitate_packages(monkeypatch, "lfm2", reads_boundaries=False)
    models = compare_gradients(build_model("lfm2"))
    assert models.forest and not models.fast_paths.allows("sequence_boundaries")
    require_no_leak(models)


@pytest.mark.sample("qwen3_5_text", "lfm2")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_response_that_takes_over_a_slot_starts_from_its_own_state(family):
    models = build(family)
    rollouts = sample(models, rows=3)  # One of the prompts is a single token.
    assert models.fast_paths.uses("continuous_batching") and models.fast_paths.uses("joined_decoding")

    plain = build_model(family).eval()
    plain.load_state_dict(models.causal.state_dict())
    for rollout in rollouts:
        assert rollout.behaviour_logprobs == pytest.approx(compute_plain_logprobs(plain, rollout).tolist(), abs=1e-4)


@pytest.mark.parametrize("family", ["qwen3_5_text", "lfm2"])
def test_replayed_steps_advance_each_state_once(family, monkeypatch):
    sampling = Sampling(16, shortest_limit=6)
    expected = sample(build(family), sampling, num_samples=1)
    monkeypatch.setattr(Backend, "key_multiple", 64)
    monkeypatch.setattr(StaticMemory, "_has_room", lambda *_: True)
    monkeypatch.setattr(devices, "loops_over_groups", lambda _: True)
    cuda_stand_ins.imitate_graphs(monkeypatch)

    models = build(family)
    for _ in range(2):  # The second round confirms the graphs of the first.
        assert_same(sample(models, sampling, num_samples=1), expected, 1e-4)
    assert models.fast_paths.uses("cuda_graphs") and RecordedGraph.replays > 20


def test_the_memory_plan_counts_the_states():
    with torch.device("meta"):
        model = build_model("lfm2")
    config = model.config
    models = Models(prepare(model, build_tokenizer(), None, torch.device("meta")), ("policy",))
    assert count_state_bytes(models) == 4 * config.layer_types.count("conv") * config.hidden_size * config.conv_L_cache
