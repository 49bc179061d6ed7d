"""Compares ids, log-probabilities, gradients and greedy tokens with transformers, which reads each row's pixels."""

import pytest
import torch
from transformers import AutoModelForImageTextToText

from fairlead.data.batching.pack import token_batch
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Tree
from fairlead.models import image_inputs
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.policy import load_policy
from fairlead.types import Prompt, Sampling
from tests.images.plain import ROWS, compute_plain_logprobs, process
from tests.images.tiny import FAMILIES

RESPONSES = [(40, 41, 42, 1), (50, 1)]
SLOWEST = ("image_embeddings", "image_features", "batched_cache", "cache")
CASES = [*((family, ()) for family in FAMILIES), ("idefics3", SLOWEST), ("qwen3_vl", SLOWEST), ("llava", SLOWEST[:1])]


def load(path, disabled=()):
    policy = load_policy(path, device=torch.device("cpu"), shares_weights=False)
    for name in disabled:
        policy.models.fast_paths.disable(name, "a test disabled it", quiet=True)
    prompts, _ = load_records(ROWS, Prompt)
    ids = policy.renderer.prompt_ids(prompts)
    policy.models.prepare_images(ids)
    return policy, prompts, ids


def compute_logprobs(models, ids, responses=RESPONSES):
    batch = token_batch([Tree(prompt, responses) for prompt in ids], packed=models.forest, pad_id=0)
    return models(batch, frozenset({"logprobs"})).logprobs[batch.loss_mask]


@pytest.mark.parametrize(("family", "disabled"), CASES)
def test_results_equal_those_of_transformers(get_model, family, disabled):
    policy, prompts, ids = load(get_model(family), disabled)
    models = policy.models
    plain = AutoModelForImageTextToText.from_pretrained(get_model(family))
    inputs = [process(models.tokenizer, row) for row in ROWS]
    restored = [[plain.config.image_token_id if token < 0 else token for token in row] for row in ids]
    assert restored == [each["input_ids"][0].tolist() for each in inputs]
    if not disabled:
        assert models.fast_paths.allows("image_features")
        assert models.forest == (family not in ("gemma3", "gemma4"))

    expected = torch.cat([compute_plain_logprobs(plain, each, response) for each in inputs for response in RESPONSES])
    actual = compute_logprobs(models, ids)
    torch.testing.assert_close(actual, expected, atol=2e-5, rtol=0)
    assert (expected[:6] - expected[6:12]).abs().max() > 1e-3

    (actual.mean() + expected.mean()).backward()
    for name, parameter in models.causal.get_decoder().named_parameters():
        torch.testing.assert_close(parameter.grad, plain.get_decoder().get_parameter(name).grad, atol=5e-5, rtol=1e-3)

    sampler = NativeSampler(models, policy.renderer, rows=4)
    rollouts = sampler.generate(prompts, sampling=Sampling(4, top_k=1, shortest_limit=2), key=(0,))
    assert models.fast_paths.allows("continuous_batching")
    for rollout, each in zip(rollouts, inputs, strict=True):
        ids = rollout.response_ids
        placeholder = plain.config.image_token_id  # A random model may sample it, and it is then read as padding.
        length = ids.index(placeholder) + 1 if placeholder in ids else len(ids)
        generated = plain.generate(**each, max_new_tokens=length, do_sample=False)
        assert list(ids[:length]) == generated[0, -length:].tolist()
    for rollout in sampler.generate(prompts, sampling=Sampling(5, shortest_limit=2), key=(0,)):
        trained = compute_logprobs(models, [rollout.prompt_ids], [rollout.response_ids])
        assert rollout.behaviour_logprobs == pytest.approx(trained.tolist(), abs=5e-5)


@pytest.mark.parametrize("family", ["llava", "qwen3_vl", "gemma4"])
def test_a_response_may_contain_placeholder_tokens(get_model, family):
    policy, _, ids = load(get_model(family))
    tokenizer = policy.models.tokenizer
    logprobs = compute_logprobs(policy.models, ids[:1], [(40, tokenizer.image_token_id, tokenizer.video_token_id, 1)])
    assert logprobs.isfinite().all()
    torch.testing.assert_close(logprobs[0], compute_logprobs(policy.models, ids[:1])[0])


def test_features_are_computed_once_and_a_full_cache_changes_no_result(get_model, monkeypatch):
    results = []
    for limit, num_calls in ((10**9, 3), (0, 12)):
        monkeypatch.setattr(image_inputs, "CACHE_BYTES", limit)
        policy, _, ids = load(get_model("llava"))
        calls = []
        policy.models.causal.model.vision_tower.register_forward_hook(lambda *_, calls=calls: calls.append(1))
        results += [compute_logprobs(policy.models, ids) for _ in range(2)]
        assert len(calls) == num_calls
    assert all(torch.equal(result, results[0]) for result in results)


def test_the_check_rejects_plain_embeddings_for_a_model_with_its_own_attention(get_model, monkeypatch):
    monkeypatch.setattr(image_inputs, "EMBEDDING_FAMILIES", {"gemma3"})
    policy, _, _ = load(get_model("gemma3"))
    assert "differ from plain transformers" in policy.models.fast_paths.as_dict()["image_embeddings"]["reason"]


def test_bidirectional_attention_within_an_image_is_found_in_the_mask(get_model):
    policy, _, _ = load(get_model("gemma4"))
    assert policy.models.fast_paths.as_dict()["packing"]["reason"] == "the model has its own attention for images"


def test_the_layout_for_gpus_continues_at_the_position_after_an_image(get_model, monkeypatch):
    policy, prompts, _ = load(get_model("qwen3_vl"))
    monkeypatch.setattr("fairlead.models.backend.Backend.key_multiple", 16)
    sampler = NativeSampler(policy.models, policy.renderer, rows=3)
    for rollout in sampler.generate(prompts, sampling=Sampling(5, shortest_limit=2), key=(0,)):
        trained = compute_logprobs(policy.models, [rollout.prompt_ids], [rollout.response_ids])
        assert rollout.behaviour_logprobs == pytest.approx(trained.tolist(), abs=5e-5)
