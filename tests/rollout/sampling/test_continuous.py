"""Continuous batching gives the responses of fixed batches, and keeps its slots busy."""

import random

import pytest
import torch
from tests.families import CONFIGS, build_prepared_base
from tests.rollout.sampling.responses import PROMPTS, UNEVEN, assert_same, sample
from tests.tiny import build_tiny_base, build_tiny_tokenizer, check_sampler, randomize_weights

from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer
from fairlead.models.backend import Backend
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.sampling import bands, cpu, slot_attention, slot_decoder, slots
from fairlead.rollout.sampling.decoding import decoding
from fairlead.rollout.sampling.requests import Job
from fairlead.types import Sampling
from fairlead.utils import devices


def compare_with_fixed_batches(models, tolerance=1e-9, **options):
    actual = sample(models, **options)
    assert models.fast_paths.as_dict()["continuous_batching"]["used"]
    models.fast_paths.disable("continuous_batching", "the test compares with fixed batches", quiet=True)
    assert_same(actual, sample(models, **options), tolerance)
    return actual


@pytest.fixture(autouse=True)
def small_bands(monkeypatch):
    monkeypatch.setattr(bands, "BAND", 2)
    monkeypatch.setattr(bands, "MIN_SAVED_BYTES", 1)


@pytest.mark.sample("cohere", "gemma")
@pytest.mark.parametrize("family", sorted(CONFIGS.keys() - {"gpt_neo"}))
def test_every_family_samples_the_responses_of_fixed_batches(family, monkeypatch):
    # Some families compute their norms and rotary embeddings in float32.
    compare_with_fixed_batches(Models(build_prepared_base(family, torch.float64), ("policy",)), 1e-5)


@pytest.mark.sample("stop strings-1", "minimum length-1")
@pytest.mark.parametrize("rows", [1, 3, 9])
@pytest.mark.parametrize(
    "sampling",
    [
        Sampling(70, shortest_limit=2, min_new_tokens=4, temperature=0.8, top_k=12, top_p=0.9),
        Sampling(14, stop=("e", "la")),
        Sampling(14, shortest_limit=2, min_new_tokens=3),
    ],
    ids=["truncated", "stop strings", "minimum length"],
)
def test_sampling_options_apply_to_each_row_at_its_own_position(sampling, rows, monkeypatch):
    models = Models(build_prepared_base("gpt2", torch.float64), ("policy",))
    rollouts = compare_with_fixed_batches(models, sampling=sampling, rows=rows, num_samples=1)
    assert len({len(rollout.response_ids) for rollout in rollouts}) > 2


@pytest.mark.sample("mistral")
@pytest.mark.parametrize("family", ["gemma2", "mistral"])
def test_the_layout_for_gpus_gives_the_same_responses(family, monkeypatch):
    monkeypatch.setattr(Backend, "key_multiple", 16)
    compare_with_fixed_batches(Models(build_prepared_base(family, torch.float64), ("policy",)), 1e-5)


def test_the_strategy_for_a_mac_uses_few_shapes_and_no_index_copy(monkeypatch):
    models, sampling, widths = Models(build_prepared_base("llama"), ("policy",)), Sampling(40, min_new_tokens=40), set()
    expected, attend = sample(models, sampling), slot_attention.decode

    def record_width(query, keys, *arguments):
        widths.add(keys.shape[2])
        return attend(query, keys, *arguments)

    monkeypatch.setattr(devices, "prefers_few_shapes", lambda _: True)
    monkeypatch.setattr(slot_attention, "decode", record_width)
    monkeypatch.setattr(torch.Tensor, "index_copy_", lambda *_: pytest.fail("index_copy_ was called"))
    assert_same(sample(models, sampling), expected, 1e-4)
    assert widths == {128}


def test_uninitialised_memory_does_not_reach_the_result(monkeypatch):
    models = Models(build_prepared_base("llama"), ("policy",))
    expected = sample(models, Sampling(50, shortest_limit=1))
    monkeypatch.setattr(
        torch.Tensor,
        "new_empty",
        lambda tensor, *shape, **options: tensor.new_zeros(*shape, **options).fill_(torch.nan),
    )
    assert_same(sample(models, Sampling(50, shortest_limit=1)), expected, 0)


def test_the_batch_stays_full_while_responses_are_waiting(monkeypatch):
    models, sizes = Models(build_prepared_base("llama"), ("policy",)), []
    replace = slot_decoder.SlotDecoder.replace_rows
    check_sampler(models)

    def record(decoder, tokens, finished, waiting):
        tokens = replace(decoder, tokens, finished, waiting)
        sizes.append((len(tokens), len(waiting)))
        return tokens

    monkeypatch.setattr(slot_decoder.SlotDecoder, "replace_rows", record)
    rollouts = sample(models, num_samples=4)
    assert {size for size, num_waiting in sizes if num_waiting} == {5}
    assert 5 + sum(size for size, _ in sizes) == sum(len(rollout.response_ids) for rollout in rollouts)


def test_a_wrong_decoder_is_replaced_by_fixed_batches_with_one_notice(monkeypatch):
    expected, notices = sample(Models(build_prepared_base("llama"), ("policy",))), []
    monkeypatch.setattr(slots.SlotCache, "copy_rows", lambda *_: None)
    models = Models(build_prepared_base("llama"), ("policy",))
    models.fast_paths.notify = notices.append
    assert_same(sample(models), expected, 1e-4)
    assert len(notices) == 1 and "fixed batches (continuous_batching: its results differ" in notices[0]


@pytest.mark.parametrize("seed", range(5))
def test_rows_get_distinct_slots_in_their_band_and_move_only_if_they_must(seed):
    current = random.Random(seed).sample([*range(20), *[None] * 4], 19)
    targets = bands.assign_slots(current, 4)
    assert sorted(targets) == list(range(19))
    for rank, (slot, target) in enumerate(zip(current, targets, strict=True)):
        assert target // 4 == rank // 4
        assert target == slot or slot is None or slot // 4 != rank // 4 or slot >= 19


def build_lora_models(architecture, *, rounded):
    loaded = build_tiny_base(architecture)
    with torch.no_grad():
        for parameter in loaded.model.parameters():
            parameter.normal_(0, 0.2, generator=torch.Generator().manual_seed(parameter.numel()))
            parameter.copy_(parameter.bfloat16() if rounded else parameter)
    models = Models(loaded, ("policy",), adapter=AdapterSection(rank=3))
    randomize_weights(models, 0.1)
    return models


@pytest.mark.sample("True-gpt2", "False-gpt2")
@pytest.mark.skipif(not cpu.has_half_kernel(), reason="this build of torch has no FBGEMM")
@pytest.mark.parametrize("architecture", ["llama", "gpt2"])
@pytest.mark.parametrize("rounded", [True, False])
def test_float16_copies_are_made_once_and_only_of_weights_that_fit(architecture, rounded, monkeypatch):
    monkeypatch.setattr(cpu, "MIN_HALF_ELEMENTS", 1)
    models, copies, pack = build_lora_models(architecture, rounded=rounded), [], cpu._pack_as_half
    monkeypatch.setattr(cpu, "_pack_as_half", lambda layers: copies.append(pack(layers)) or copies[-1])
    sample(models)
    assert [copy is not None for copy in copies] == [rounded] * 9
    randomize_weights(models, 0.1, seed=2)
    with torch.no_grad():
        models.causal.get_output_embeddings().weight.mul_(2)
    compare_with_fixed_batches(models, 1e-4)
    assert len(copies) == 10  # Only the head has changed.


@pytest.mark.skipif(not cpu.has_half_kernel(), reason="this build of torch has no FBGEMM")
@pytest.mark.parametrize(("is_lasting", "num_copies"), [(True, 9), (False, 0)])
def test_a_model_without_an_adapter_gets_float16_copies_for_a_chat(is_lasting, num_copies, monkeypatch):
    monkeypatch.setattr(cpu, "MIN_HALF_ELEMENTS", 1)
    base, copies, pack = build_tiny_base("llama"), [], cpu._pack_as_half
    base.model.bfloat16().float()
    monkeypatch.setattr(cpu, "_pack_as_half", lambda layers: copies.append(pack(layers)) or copies[-1])
    models = Models(base, ("policy",), frozen=True)
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=200))
    with decoding(models, "policy", is_lasting=is_lasting) as prepared:
        tokens = tuple(sampler.stream(prepared, PROMPTS[1], sampling=Sampling(8), key=(0,)))
    assert tokens == sampler.generate(PROMPTS[1:2], sampling=Sampling(8), key=(0,))[0].response_ids
    assert len(list(filter(None, copies))) == num_copies


def test_a_network_that_is_too_large_to_copy_is_read_in_place(monkeypatch):
    monkeypatch.setattr(cpu, "MAX_BYTES", 1)
    models = build_lora_models("llama", rounded=True)
    with decoding(models, "policy") as prepared:
        assert all("forward" in vars(layer) for layer in prepared.network.model.layers)
    compare_with_fixed_batches(models, 1e-4)


@pytest.mark.sample("gpt2")
@pytest.mark.parametrize("family", ["gemma2", "gpt2", "opt"])
def test_the_check_leaves_all_layers_in_place(family):
    models = Models(build_prepared_base(family, torch.float64), ("policy",))
    names = list(models.state_dict())
    compare_with_fixed_batches(models, 1e-5)
    assert list(models.state_dict()) == names


@pytest.mark.parametrize("family", ["llama", "gpt_neo"])
def test_jobs_that_share_batches_get_their_own_responses_in_fewer_steps(family):
    models = Models(build_prepared_base(family, torch.float64), ("policy",))
    check_sampler(models)
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=200), rows=8)
    jobs = [
        Job(PROMPTS[:3], Sampling(5, top_k=1), (0,)),
        Job([], UNEVEN, (0,)),
        Job(PROMPTS[2:], Sampling(14, temperature=0.7, stop=("e",), min_new_tokens=2), (1,), first_item=32),
        Job(PROMPTS[:2], UNEVEN, (0,), num_samples=2),
    ]
    passes = []
    models.causal.get_input_embeddings().register_forward_pre_hook(lambda *_: passes.append(None))
    together = sampler.generate_together(jobs)
    num_passes = len(passes)
    for job, actual in zip(jobs, together, strict=True):
        assert_same(actual, sampler.generate_together([job])[0], 1e-5)
    assert num_passes < len(passes) - num_passes
