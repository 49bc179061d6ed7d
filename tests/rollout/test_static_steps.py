"""Compiled layers, CUDA graphs and unsynchronised steps give the responses of the plain decoding loop."""

import contextlib

import pytest
import torch
from tests.families import build_prepared_base
from tests.rollout.test_continuous import assert_same, sample
from tests.tiny import randomize_weights
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from fairlead.config import AdapterSection
from fairlead.models.roles import Models
from fairlead.rollout.engines import compilation, continuous, cuda_graphs, fused_layers, kv_cache, layer_step
from fairlead.rollout.engines.slot_decoder import SlotDecoder
from fairlead.types import Sampling

LONG = Sampling(24, shortest_limit=3)


def build(family="llama"):
    models = Models(build_prepared_base(family), ("policy",), adapter=AdapterSection(rank=3))
    randomize_weights(models, 0.1)
    return models


def sample_with_notices(models, **options):
    notices = []
    models.fast_paths.notify = notices.append
    return sample(models, **options), notices


# --- reading tokens every few steps ---


@pytest.mark.sample("limits")
@pytest.mark.parametrize(
    "sampling",
    [Sampling(21, shortest_limit=1), Sampling(21, stop=("e", "la"), min_new_tokens=2, top_k=12)],
    ids=["limits", "stop strings"],
)
def test_an_accelerator_reads_tokens_every_few_steps_and_gets_the_same_responses(sampling, monkeypatch):
    models, blocks, decode = build(), [], continuous.ContinuousBatch._decode
    expected = sample(models, sampling)

    def decode_in_blocks(batch, requests, _, advance):
        for tokens in decode(batch, requests, continuous.READ_EVERY, advance):
            blocks.append(len(tokens))
            yield tokens

    monkeypatch.setattr(continuous.ContinuousBatch, "_decode", decode_in_blocks)
    assert_same(sample(models, sampling), expected, 1e-4)
    assert blocks[0] == max(blocks) == continuous.READ_EVERY


# --- CUDA graphs, simulated on the CPU ---


class RecordedGraph(TorchDispatchMode):
    """Like a CUDA graph, this repeats operations on the tensors of the capture, and runs none of the Python code."""

    replays = 0

    def __init__(self):
        super().__init__()
        self.operations = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator in (torch.ops.aten._local_scalar_dense.default, torch.ops.aten.nonzero.default):
            raise RuntimeError("operation not permitted when stream is capturing")
        result = operator(*args, **(kwargs or {}))
        self.operations.append((operator, args, kwargs or {}, result))
        return result

    def replay(self):
        RecordedGraph.replays += 1
        latest = {}
        for operator, args, kwargs, recorded in self.operations:
            args, kwargs = tree_map_only(torch.Tensor, lambda tensor: latest.get(id(tensor), tensor), (args, kwargs))
            result = operator(*args, **kwargs)
            latest.update(zip(map(id, tree_leaves(recorded)), tree_leaves(result), strict=True))
        recorded.copy_(result)

    def pool(self):
        return None


@pytest.fixture
def gpu_layout(monkeypatch):
    monkeypatch.setitem(kv_cache.STEPS, "cpu", 64)
    monkeypatch.setattr(cuda_graphs, "has_streams", lambda _: True)
    monkeypatch.setattr(cuda_graphs, "_forbid_synchronisation", contextlib.nullcontext)
    monkeypatch.setattr(torch.cuda, "CUDAGraph", RecordedGraph)
    monkeypatch.setattr(torch.cuda, "graph", lambda graph, **_: graph)
    monkeypatch.setattr(RecordedGraph, "replays", 0)


@pytest.mark.sample("llama")
@pytest.mark.parametrize("family", ["llama", "gemma2", "gpt2"])
def test_replayed_steps_give_the_same_responses(family, request):
    expected = sample(build(family), LONG)
    request.getfixturevalue("gpu_layout")
    actual, notices = sample_with_notices(models := build(family), sampling=LONG)
    assert_same(actual, expected, 1e-4)
    assert not notices and models.fast_paths.as_dict()["cuda_graphs"]["used"] and RecordedGraph.replays > 20


def freeze_positions(decode):
    return lambda decoder, tokens, positions, **kwargs: decode(
        decoder, tokens, torch.tensor(positions.tolist()), **kwargs
    )


def synchronise(decode):
    return lambda decoder, tokens, positions, **kwargs: decode(
        decoder, tokens + 0 * int(tokens[0]), positions, **kwargs
    )


@pytest.mark.sample("synchronise-not permitted")
@pytest.mark.parametrize(("fault", "reason"), [(freeze_positions, "results differ"), (synchronise, "not permitted")])
def test_a_step_that_cannot_be_replayed_runs_eagerly_with_one_notice(fault, reason, gpu_layout, monkeypatch):
    models = build()
    models.fast_paths.disable("cuda_graphs", "for comparison", quiet=True)
    expected = sample(models, LONG)
    monkeypatch.setattr(SlotDecoder, "_decode", fault(SlotDecoder._decode))
    actual, notices = sample_with_notices(build(), sampling=LONG)
    assert_same(actual, expected, 1e-4)
    assert len(notices) == 1 and "(cuda_graphs: " in notices[0] and reason in notices[0]


# --- torch.compile ---


def use_compiler(monkeypatch, compiled):
    for module in (compilation, fused_layers):
        monkeypatch.setattr(module, "get_compiled_layer", lambda: compiled)


def build_for_long_run(family="llama"):
    models = build(family)
    models.planned_responses = 10**9
    return models


@pytest.mark.sample("mistral")
@pytest.mark.parametrize("family", ["qwen3", "mistral"])
def test_one_graph_serves_every_layer_and_shape(family, monkeypatch):
    graphs, calls = [], []

    def backend(graph, _):
        graphs.append(graph)
        return lambda *inputs: calls.append(None) or graph(*inputs)

    torch.compiler.reset()
    use_compiler(
        monkeypatch, torch.compile(layer_step.compute_cached_layer, fullgraph=True, dynamic=False, backend=backend)
    )
    expected = sample(build(family), LONG)
    assert not graphs  # A short run is not compiled.
    actual, notices = sample_with_notices(build_for_long_run(family), sampling=LONG)
    assert_same(actual, expected, 1e-4)
    assert not notices and len(graphs) == 1 and len(calls) > 4


@pytest.mark.parametrize("good_calls", [0, 4], ids=["no compiler", "a later step"])
def test_a_compiler_failure_gives_the_same_responses_with_one_notice(good_calls, monkeypatch):
    calls = []

    def compiled(*inputs):
        calls.append(None)
        if len(calls) > good_calls:
            raise RuntimeError("no working C++ compiler")
        return layer_step.compute_cached_layer(*inputs)

    use_compiler(monkeypatch, compiled)
    actual, notices = sample_with_notices(build_for_long_run(), sampling=LONG)
    assert_same(actual, sample(build(), LONG), 1e-4)
    assert len(notices) == 1 and "(compiled_decoding: " in notices[0] and len(calls) == good_calls + 1


def test_compiled_code_that_loses_the_new_keys_is_not_used(monkeypatch):
    def compiled(parts, states, cos, sin, cache, *rest):
        return layer_step.compute_cached_layer(parts, states, cos, sin, cache.clone(), *rest)

    use_compiler(monkeypatch, compiled)
    _, notices = sample_with_notices(build_for_long_run())
    assert len(notices) == 1 and "(compiled_decoding: its results differ" in notices[0]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # Inductor's own imports raise it.
@pytest.mark.parametrize("family", ["llama", "qwen3"])
def test_generated_code_gives_the_same_responses_and_repeats_its_bits(family):
    results = []
    for first_rows in (2, 9):  # A resumed run begins with other shapes.
        torch.compiler.reset()
        models = build_for_long_run(family)
        sample(models, rows=first_rows)
        results.append(sample(models, LONG))
        assert models.fast_paths.as_dict()["compiled_decoding"]["used"]
    assert_same(*results, 0)
    assert_same(results[0], sample(build(family), LONG), 1e-4)
