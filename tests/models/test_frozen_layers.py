"""Passes that start from cached frozen layers give the outputs and gradients of complete passes."""

import pytest
import torch

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast import frozen_layers
from fairlead.models.fast.frozen_layers import open_frozen_layer_cache
from fairlead.models.roles import Models
from tests.families import build_prepared_base
from tests.tiny import TREES, build_tiny_base, collect_gradients, randomize_weights, relative_error

ROLES = ("policy", "reference", "value")
LAST_LAYER = {"adapter": AdapterSection(rank=2, last_n_layers=1)}


def pack(trees):
    return token_batch(trees, packed=True, pad_id=0)


def run_roles(models, batch):
    models.zero_grad()
    outputs = []
    for role, field in zip(ROLES, ("logprobs", "logprobs", "values"), strict=True):
        with models.use(role), torch.set_grad_enabled(role != "reference"):
            outputs.append(getattr(models(batch, frozenset({field})), field))
            if role != "reference":
                outputs[-1].sin().sum().backward()
    return outputs, collect_gradients(models)


def count_calls(models):
    calls = []
    layer = frozen_layers._get_layers(models.causal)[0]
    next(layer.children()).register_forward_pre_hook(lambda *_: calls.append(1))
    return calls


@pytest.mark.sample("unfrozen-llama")
@pytest.mark.parametrize("family", ["llama", "gpt2", "opt", "gemma2", "gpt_neox"])
@pytest.mark.parametrize(
    "options",
    [LAST_LAYER, LAST_LAYER | {"gradient_checkpointing": True}, {"num_layers_unfrozen": 1}],
    ids=["lora", "checkpointing", "unfrozen"],
)
def test_outputs_and_gradients_match_complete_passes(family, options):
    models = Models(build_prepared_base(family, torch.float64), ROLES, **options)
    randomize_weights(models, 0.3)
    minibatch = pack([TREES[2], Tree(TREES[1].prompt, TREES[1].responses[1:]), TREES[0]])
    expected, expected_gradients = run_roles(models, minibatch)
    models.frozen_layers = cache = open_frozen_layer_cache(models, pack(TREES[1:2]))
    assert cache.depth == 1
    cache.fill(models, [pack(TREES[:1]), pack(TREES[1:])], sum(tree.num_tokens for tree in TREES))
    calls = count_calls(models)
    actual, actual_gradients = run_roles(models, minibatch)
    assert not calls
    torch.testing.assert_close(actual, expected, atol=1e-6, rtol=0)
    assert relative_error(actual_gradients, expected_gradients) < 1e-6


def test_other_texts_and_rounds_above_the_memory_limit_get_complete_passes(monkeypatch):
    models = Models(build_tiny_base(), ROLES, **LAST_LAYER)
    models.frozen_layers = cache = open_frozen_layer_cache(models, pack(TREES[1:2]))
    cache.fill(models, [pack([Tree((5, 6), ((7, 8),))])], 4)
    calls = count_calls(models)
    run_roles(models, pack([Tree((6, 5), ((7, 8),))]))
    assert len(calls) == 3
    monkeypatch.setattr(frozen_layers, "MAX_BYTES", 100)
    cache.fill(models, [pack(TREES)], 100)
    run_roles(models, pack(TREES))
    assert len(calls) == 6


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"adapter": AdapterSection(rank=2)},
        {"adapter": AdapterSection(rank=2, layers=(0, 1))},
        {"adapter": AdapterSection(rank=2, last_n_layers=1, modules_to_save=("embed_tokens",))},
    ],
    ids=["full weights", "all layers", "first layer", "embeddings"],
)
def test_there_is_no_cache_if_the_lowest_layer_or_its_input_is_trained(options):
    assert open_frozen_layer_cache(Models(build_tiny_base(), ROLES, **options), pack(TREES[1:2])) is None
