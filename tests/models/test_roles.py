"""Tests for roles that share one base model: switching between them, training them separately and counting heads."""

from __future__ import annotations

import copy

import pytest
import torch

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import token_batch
from fairlead.errors import ModelError
from fairlead.models.lora.adapters import find_target_modules
from fairlead.models.roles import Models
from tests.tiny import TREES, build_tiny_base, build_tiny_models, collect_gradients, randomize_weights, relative_error

LOGPROBS, VALUES = frozenset({"logprobs"}), frozenset({"values"})


def _create_batch():
    return token_batch(TREES, packed=True, pad_id=0)


def test_switching_roles_keeps_every_trainable_parameter_trainable() -> None:
    role_models = build_tiny_models(("policy", "reference", "value"), lora=True, value_trunk="adapter")
    for role in ("policy", "reference", "value", "policy"):
        with role_models.use(role):
            pass
    assert all(parameter.requires_grad for parameter in role_models.trainable.values())


def test_the_gradients_of_each_role_match_those_of_a_separate_model() -> None:
    both = build_tiny_models(("policy", "value"), lora=True, value_trunk="adapter")
    with both.use("policy"):
        both(_create_batch(), LOGPROBS).logprobs.sum().backward()
    with both.use("value"):
        (both(_create_batch(), VALUES).values ** 2).sum().backward()
    alone = copy.deepcopy(build_tiny_models(("policy", "value"), lora=True, value_trunk="adapter"))
    with alone.use("policy"):
        alone(_create_batch(), LOGPROBS).logprobs.sum().backward()
    policy = collect_gradients(alone)
    for parameter in alone.trainable.values():
        parameter.grad = None
    with alone.use("value"):
        (alone(_create_batch(), VALUES).values ** 2).sum().backward()
    value = collect_gradients(alone)
    assert not policy.keys() & value.keys()
    assert relative_error(collect_gradients(both), policy | value) < 1e-6


def test_a_copy_of_the_models_has_its_own_batch_limits_and_fallback() -> None:
    original = build_tiny_models(("policy",))
    original.batch_limits.sizes["sampling"] = 3
    duplicate = copy.deepcopy(original)
    assert duplicate.batch_limits._fall_back().__self__ is duplicate
    duplicate.batch_limits.sizes["sampling"] -= 1
    assert (original.batch_limits.sizes, duplicate.batch_limits.sizes) == ({"sampling": 3}, {"sampling": 2})


@pytest.mark.parametrize("trunk", ["adapter", "detached"])
def test_training_the_value_does_not_change_the_policy(trunk: str) -> None:
    role_models = build_tiny_models(("policy", "value"), lora=True, value_trunk=trunk)
    optimizer = torch.optim.SGD(list(role_models.trainable.values()), lr=0.1)
    before = {name: parameter.clone() for name, parameter in role_models.trainable.items()}
    role = "value" if trunk == "adapter" else "policy"
    with role_models.use(role):
        ((role_models(_create_batch(), VALUES).values - 1) ** 2).sum().backward()
    optimizer.step()
    changed = {name for name, parameter in role_models.trainable.items() if not torch.equal(parameter, before[name])}
    assert changed
    assert all("heads.value" in name or ".value." in name for name in changed)


def test_the_value_loss_reaches_the_policy_adapter_on_a_shared_backbone() -> None:
    role_models = build_tiny_models(("policy", "value"), lora=True, value_trunk="shared")
    randomize_weights(role_models)
    with role_models.use("policy"):
        (role_models(_create_batch(), VALUES).values ** 2).sum().backward()
    assert any(
        ".policy." in name and float(gradient.abs().sum()) > 0
        for name, gradient in collect_gradients(role_models).items()
    )


@pytest.mark.parametrize("lora", [True, False])
def test_the_reference_equals_the_initial_policy_and_does_not_change(lora: bool) -> None:
    adapter = AdapterSection(rank=4) if lora else None
    models = Models(build_tiny_base(), ("policy", "reference"), adapter=adapter)
    batch = _create_batch()

    def logprobs(role: str) -> torch.Tensor:
        with torch.no_grad(), models.use(role):
            return models(batch, LOGPROBS).logprobs

    start = logprobs("reference")
    torch.testing.assert_close(logprobs("policy"), start, atol=0, rtol=0)
    randomize_weights(models, 0.1)
    assert float((logprobs("policy") - start).abs().max()) > 1e-3
    torch.testing.assert_close(logprobs("reference"), start, atol=0, rtol=0)


def test_heads_are_counted_among_the_trainable_parameters() -> None:
    role_models = build_tiny_models(("policy", "value"), lora=True)
    adapters = sum(p.numel() for n, p in role_models.trainable.items() if ".lora_" in n)
    counts = role_models.parameter_counts()
    assert counts["heads"] == {"value": 33}
    assert counts["trainable"] == adapters + 33


def test_reading_an_output_that_was_not_computed_raises() -> None:
    role_models = build_tiny_models(("policy",))
    with role_models.use("policy"):
        outputs = role_models(_create_batch(), LOGPROBS)
    with pytest.raises(AttributeError, match="did not compute 'values'"):
        _ = outputs.values


def test_a_target_that_matches_nothing_raises_and_lists_the_available_layers() -> None:
    with pytest.raises(ModelError, match="no layer is named wq") as error:
        find_target_modules(build_tiny_base().model, AdapterSection(target_modules=("wq", "q_proj")))
    assert "q_proj" in str(error.value)
    assert "lm_head" not in str(error.value)


def test_an_unknown_role_and_a_value_adapter_without_lora_are_refused() -> None:
    role_models = build_tiny_models(("policy",))
    with pytest.raises(ModelError, match="no role 'judge'"), role_models.use("judge"):
        pass
    with pytest.raises(ModelError, match=r"needs model\.adapter"):
        Models(build_tiny_base(), ("policy", "value"), value_trunk="adapter")


def test_dropout_is_off_where_roles_are_compared() -> None:
    models = Models(build_tiny_base(), ("policy", "reference"), adapter=AdapterSection(rank=4, dropout=0.5))
    randomize_weights(models)
    with torch.no_grad(), models.use("policy"):
        first, second = (models(_create_batch(), LOGPROBS).logprobs for _ in range(2))
    assert torch.equal(first, second)
