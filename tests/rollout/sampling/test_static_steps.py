"""CUDA graphs and unsynchronised steps give the responses of the plain decoding loop."""

from unittest.mock import Mock

import pytest
import torch
from tests.census.models import build_tokenizer
from tests.devices.cuda_stand_ins import RecordedGraph, imitate_graphs
from tests.families import build_prepared_base
from tests.models.packed_families import build_family
from tests.rollout.sampling.responses import assert_same, sample
from tests.tiny import randomize_weights

from fairlead.config import AdapterSection
from fairlead.models.backend import Backend
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.rollout.sampling import loop
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.types import Sampling
from fairlead.utils import devices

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
    models, blocks, decode = build(), [], loop.ContinuousBatch._decode
    expected = sample(models, sampling)

    def decode_in_blocks(batch, requests, _, advance):
        for tokens in decode(batch, requests, loop.READ_EVERY, advance):
            blocks.append(len(tokens))
            yield tokens

    monkeypatch.setattr(loop.ContinuousBatch, "_decode", decode_in_blocks)
    assert_same(sample(models, sampling), expected, 1e-4)
    assert blocks[0] == max(blocks) == loop.READ_EVERY


# --- CUDA graphs, simulated on the CPU ---


@pytest.fixture
def gpu_layout(monkeypatch):
    monkeypatch.setattr(Backend, "key_multiple", 64)
    imitate_graphs(monkeypatch)


@pytest.mark.sample("llama")
@pytest.mark.parametrize("family", ["llama", "gemma2", "gpt2"])
def test_replayed_steps_give_the_same_responses(family, request):
    expected = sample(build(family), LONG)
    request.getfixturevalue("gpu_layout")
    actual, notices = sample_with_notices(models := build(family), sampling=LONG)
    assert_same(actual, expected, 1e-4)
    assert not notices and models.fast_paths.as_dict()["cuda_graphs"]["used"] and RecordedGraph.replays > 20


def freeze_positions(compute):
    return lambda decoder, tokens, positions, *rest: compute(decoder, tokens, torch.tensor(positions.tolist()), *rest)


def synchronise(compute):
    return lambda decoder, tokens, *rest: compute(decoder, tokens + 0 * int(tokens[0]), *rest)


@pytest.mark.sample("synchronise-not permitted")
@pytest.mark.parametrize(("fault", "reason"), [(freeze_positions, "results differ"), (synchronise, "not permitted")])
def test_a_step_that_cannot_be_replayed_runs_eagerly_with_one_notice(fault, reason, gpu_layout, monkeypatch):
    models = build()
    models.fast_paths.disable("cuda_graphs", "for comparison", quiet=True)
    expected = sample(models, LONG)
    monkeypatch.setattr(SlotDecoder, "_compute_step", fault(SlotDecoder._compute_step))
    actual, notices = sample_with_notices(build(), sampling=LONG)
    assert_same(actual, expected, 1e-4)
    assert len(notices) == 1 and "(cuda_graphs: " in notices[0] and reason in notices[0]


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma4", "gpt_oss", "glm4", "qwen3_vl", "deepseek_v3"])
def test_shared_keys_sinks_and_latent_attention_can_be_replayed(family, request, monkeypatch):
    def build_models():
        return Models(prepare(build_family(family), build_tokenizer(), None, devices.CPU), ("policy",))

    expected = sample(build_models(), LONG)
    request.getfixturevalue("gpu_layout")
    monkeypatch.setattr(devices, "loops_over_groups", lambda _: True)
    actual, notices = sample_with_notices(build_models(), sampling=LONG)
    assert_same(actual, expected, 1e-4)
    assert not notices and RecordedGraph.replays > 20


# --- graphs that last from round to round ---


@pytest.fixture
def spare_memory(gpu_layout, monkeypatch):
    monkeypatch.setattr(devices, "read_memory", lambda _: (2**30, 2**30))


def sample_round(models):
    """Return a round of seven responses of equal length, and the number of graphs that it captured."""
    before = RecordedGraph.captures
    return sample(models, Sampling(8, min_new_tokens=8), rows=7, num_samples=1), RecordedGraph.captures - before


def build_after_one_round(family="llama", *, has_adapter=True):
    adapter = AdapterSection(rank=3) if has_adapter else None
    models = Models(build_prepared_base(family), ("policy",), adapter=adapter, autocast=torch.bfloat16)
    sample_round(models)
    randomize_weights(models, 0.1)
    return models


def count_captures_of_correct_round(models):
    actual, num_captures = sample_round(models)
    assert models.fast_paths.allows("cuda_graphs")
    models.fast_paths.disable("cuda_graphs", "for comparison", quiet=True)
    assert_same(actual, sample_round(models)[0], 0)
    return num_captures


@pytest.mark.sample("True-llama", "False-gemma2")
@pytest.mark.parametrize("family", ["llama", "gemma2", "gpt2"])
@pytest.mark.parametrize("has_adapter", [True, False])
def test_later_rounds_replay_the_first_graphs_with_the_updated_weights(family, has_adapter, spare_memory):
    assert count_captures_of_correct_round(build_after_one_round(family, has_adapter=has_adapter)) == 0


@pytest.mark.parametrize(("targets", "num_captures"), [(["q_proj"], 0), (["q_proj", "lm_head"], 1)])
def test_another_role_needs_its_own_graph_only_if_the_head_has_an_adapter(targets, num_captures, spare_memory):
    adapter = AdapterSection(rank=3, target_modules=targets)
    models = Models(build_prepared_base("llama"), ("policy",), adapter=adapter, autocast=torch.bfloat16)
    randomize_weights(models, 0.1)
    sample_round(models)
    with models.use_base():
        assert count_captures_of_correct_round(models) == num_captures


@pytest.mark.slow
def test_a_graph_is_never_replayed_after_a_weight_has_moved(spare_memory, monkeypatch):
    models = build_after_one_round()
    weight = models.causal.get_input_embeddings().weight
    weight.data = weight.data.clone()
    assert count_captures_of_correct_round(models) == 1


@pytest.mark.slow
def test_nothing_is_kept_on_a_full_device(gpu_layout, monkeypatch):
    monkeypatch.setattr(devices, "read_memory", lambda _: (2**20, 2**30))
    assert count_captures_of_correct_round(build_after_one_round()) == 1


def test_running_out_of_memory_releases_the_cache_before_any_batch_is_halved(spare_memory):
    models = build_after_one_round()
    compute = Mock(side_effect=[torch.OutOfMemoryError(), "done"])
    assert list(models.batch_limits.map("scoring", compute, [1, 2])) == ["done"]
    assert not models.batch_limits.sizes
    sample_round(models)
    assert not devices.release_optional_memory()
