"""Decoding with joined, merged and compiled layers gives the log-probabilities of the model's own layers."""

import pytest
import torch
from tests.devices import cuda_stand_ins
from tests.devices.cuda_stand_ins import RecordedGraph
from tests.families import CONFIGS, build_prepared_base
from tests.rollout.sampling.responses import assert_same, sample
from tests.tiny import build_tiny_models, build_tiny_tokenizer, check_sampler, randomize_weights

from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.backend import Backend
from fairlead.models.roles import Models
from fairlead.ops import compilation
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.sampling import products
from fairlead.rollout.sampling.decoding import decoding
from fairlead.rollout.sampling.slot_attention import FlashStep
from fairlead.types import Prompt, Sampling
from fairlead.utils import devices


def build(family, dtype=torch.float32, method="lora", notices=None):
    adapter = method and AdapterSection(rank=3, method=method)
    models = Models(build_prepared_base(family, dtype), ("policy",), adapter=adapter)
    if adapter:
        randomize_weights(models, 0.1)
    models.fast_paths.notify = pytest.fail if notices is None else notices.append
    return models


def compile_layers(models):
    models.backend = Backend(models.device, models.backend.dtype, compiles=True)
    return models


def sample_with_own_layers(models, **options):
    models.fast_paths.disable("joined_decoding", "for comparison", quiet=True)
    return sample(models, **options)


def measure_mismatch(models, rollouts):
    """Return the mean difference between the sampler's and the trainer's log-probabilities."""
    trees = [Tree(rollout.prompt_ids, [rollout.response_ids]) for rollout in rollouts]
    trained = measure_tokens(models, trees, temperature=1.0, budget=1024, others=())["behaviour_logprobs"]
    sampled = torch.tensor([logprob for rollout in rollouts for logprob in rollout.behaviour_logprobs])
    return float((torch.cat(trained) - sampled).abs().mean())


@pytest.mark.parametrize("text", ["a", "why?"])
def test_a_prompt_gets_the_same_responses_alone_and_in_a_batch_even_if_it_is_one_token(text):
    policy = build_tiny_models(("policy",))
    randomize_weights(policy, 0.2)
    sampler = NativeSampler(policy, Renderer(build_tiny_tokenizer(), template="plain", max_length=200))
    alone, batched = (
        sampler.generate([Prompt(item) for item in prompts], sampling=Sampling(8), key=(0,), num_samples=2)[:2]
        for prompts in ([text], [text, "lamp"])
    )
    assert len(alone[0].prompt_ids) == 1 or text != "a"
    assert [item.response_ids for item in alone] == [item.response_ids for item in batched]


@pytest.mark.sample("qwen2-lora", "gpt2-None", "gpt_neo-lora")
@pytest.mark.parametrize("method", ["lora", "dora", None])
@pytest.mark.parametrize("family", sorted(CONFIGS))
def test_every_family_decodes_without_calling_its_own_linear_layers(family, method, monkeypatch):
    models, lengths = build(family, method=method), set()
    check_sampler(models)
    linear = next(each for name, each in models.causal.named_modules() if name.endswith(("c_fc", "proj", "dense")))
    call = type(linear).__call__
    monkeypatch.setattr(
        type(linear), "__call__", lambda self, x: (self is linear and lengths.add(x.shape[-2])) or call(self, x)
    )

    actual = sample(models, rows=14)
    assert lengths and 1 not in lengths  # Only the prompts went through the layer.
    assert_same(actual, sample_with_own_layers(models, rows=14), 1e-4)
    assert 1 in lengths


def test_the_layers_are_restored_after_an_error():
    models = build("llama")
    patched = [module for module in models.modules() if "forward" in vars(module)]
    with pytest.raises(ZeroDivisionError), decoding(models, "policy"):
        raise ZeroDivisionError
    assert [module for module in models.modules() if "forward" in vars(module)] == patched


@pytest.mark.sample("llama")
@pytest.mark.parametrize("family", sorted(CONFIGS.keys() - {"gpt_neo"}))
def test_compiled_layers_give_the_same_responses_and_are_compiled_once(family, traced_graphs):
    models = compile_layers(build(family))
    check_sampler(models)
    num_graphs = compilation.count_graphs()
    actual = sample(models, sampling=Sampling(6, min_new_tokens=6), rows=7)
    with models.use_base():
        sample(models, sampling=Sampling(6, min_new_tokens=6), rows=2)

    assert models.fast_paths.uses("compiled_decoding") and compilation.count_graphs() == num_graphs
    assert_same(actual, sample_with_own_layers(models, sampling=Sampling(6, min_new_tokens=6), rows=7), 1e-4)


def test_layers_that_cannot_be_compiled_are_still_joined(monkeypatch):
    monkeypatch.setattr("fairlead.rollout.sampling.layers.compile_function", lambda _: 1 / 0)
    models = compile_layers(build("llama", notices=(notices := [])))
    assert_same(sample(models), sample(build("llama")), 0)
    assert len(notices) == 1 and "(compiled_decoding: " in notices[0]


# --- the whole path of a GPU ---


@pytest.fixture
def gpu_path(monkeypatch):
    monkeypatch.setattr(Backend, "key_multiple", 16)
    monkeypatch.setattr(devices, "read_memory", lambda _: (2**30, 2**30))
    cuda_stand_ins.imitate_kernels(monkeypatch)
    cuda_stand_ins.imitate_graphs(monkeypatch)


@pytest.mark.sample("mistral-lora-0.2", "qwen2-lora-0")
@pytest.mark.parametrize("share", [0.2, 0])
@pytest.mark.parametrize("method", ["lora", "dora", None])
@pytest.mark.parametrize("family", ["mistral", "qwen2", "gpt2"])
def test_a_gpu_samples_what_the_trainer_computes_and_captures_nothing_for_new_weights(
    family, method, share, gpu_path, monkeypatch
):
    monkeypatch.setattr(products, "MAX_MERGED_SHARE", share)
    models, options = build(family, torch.bfloat16, method), {"sampling": Sampling(20, min_new_tokens=0), "rows": 4}
    sample(models, **options)
    randomize_weights(models, 0.1, seed=5)
    with monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "CUDAGraph", lambda: pytest.fail("a graph was captured"))
        patch.setattr("fairlead.rollout.sampling.cuda_graphs.CAPTURE_AFTER", 20)  # A rare shape may be new.
        replays = RecordedGraph.replays
        actual = sample(models, **options)

    assert all(map(models.fast_paths.uses, ("flash_decoding", "cuda_graphs", "joined_decoding")))
    assert models.fast_paths.uses("merged_weights") == bool(share and method)
    assert RecordedGraph.replays > replays + 40
    models.fast_paths.disable("cuda_graphs", "for comparison", quiet=True)
    assert_same(actual, sample(models, **options), 0)

    exact = build(family, torch.float32, method)
    exact.load_state_dict(models.state_dict())
    assert measure_mismatch(exact, actual) < 2 * measure_mismatch(exact, sample_with_own_layers(models, **options))


def test_one_graph_serves_every_length(gpu_path):
    models = build("llama", torch.bfloat16)
    sample(models, sampling=Sampling(2), rows=1)
    captures = RecordedGraph.captures
    sample(models, sampling=Sampling(50, min_new_tokens=50), rows=7, num_samples=1)
    assert RecordedGraph.captures == captures + 1


def test_a_soft_cap_uses_masks_without_a_notice(gpu_path):
    models = build("gemma2", torch.bfloat16)
    assert measure_mismatch(models, sample(models)) < 0.05
    assert not models.fast_paths.allows("flash_decoding") and models.fast_paths.uses("cuda_graphs")


def test_a_kernel_that_ignores_the_window_is_replaced_with_one_notice(gpu_path, monkeypatch):
    attend = FlashStep.attend
    monkeypatch.setattr(FlashStep, "attend", lambda *arguments: attend(*arguments[:5], None))
    models = build("mistral", torch.bfloat16, notices=(notices := []))
    assert measure_mismatch(models, sample(models)) < 0.05
    assert len(notices) == 1 and "(flash_decoding: its results differ" in notices[0]
