"""Tests that restricting the last MLP to the positions that are read does not change outputs or gradients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch import Tensor

from fairlead.data.pack import preference_batch, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast.attention import FAMILIES
from fairlead.models.fast.last_layer import find_needed_positions, restrict_last_mlp
from fairlead.models.roles import Models, forward
from tests.families import build_prepared_base
from tests.tiny import TREES, build_tiny_models, collect_gradients, relative_error


@contextmanager
def skip_restriction(*_: Any) -> Iterator[None]:
    yield


def compute_outputs_and_gradients(
    models: Models, role: str, needs: frozenset[str], *, packed: bool
) -> dict[str, Tensor]:
    """Return the requested outputs and the gradients in one dictionary."""
    batch = token_batch(TREES, packed=packed, pad_id=0)
    for parameter in models.trainable.values():
        parameter.grad = None
    with models.use(role):
        outputs = models(batch, needs)
        tensors = {name: getattr(outputs, name) for name in needs}
        torch.stack([(each**2).sum() for each in tensors.values()]).sum().backward()
    return {name: each.detach() for name, each in tensors.items()} | collect_gradients(models)


@pytest.mark.sample("gpt_neox")
@pytest.mark.parametrize("architecture", sorted(FAMILIES))
def test_every_family_matches_the_outputs_and_gradients_of_the_full_layer(
    architecture: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    models = Models(build_prepared_base(architecture, torch.float64), ("policy", "value"))
    needs = frozenset({"logprobs", "values"})
    actual = compute_outputs_and_gradients(models, "policy", needs, packed=True)
    monkeypatch.setattr(forward, "restrict_last_mlp", skip_restriction)
    assert relative_error(actual, compute_outputs_and_gradients(models, "policy", needs, packed=True)) < 1e-6


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("packed", [False, True])
def test_scores_need_only_the_last_positions(packed: bool, lora: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    role_models = build_tiny_models(("reward",), dtype=torch.float64, lora=lora)
    actual = compute_outputs_and_gradients(role_models, "reward", frozenset({"scores"}), packed=packed)
    monkeypatch.setattr(forward, "restrict_last_mlp", skip_restriction)
    assert (
        relative_error(
            actual, compute_outputs_and_gradients(role_models, "reward", frozenset({"scores"}), packed=packed)
        )
        < 1e-12
    )


def test_needed_positions_are_those_before_loss_tokens_and_the_sequence_ends() -> None:
    """The row has a prompt of three tokens and two responses: 0 1 2 | 3 4 | 5 6 7."""
    batch = preference_batch([Tree((5, 6, 7), ((8, 9), (4, 5, 1)))], packed=True, pad_id=0)
    assert find_needed_positions(batch, tokens=True, ends=False).tolist() == [2, 3, 5, 6]
    assert find_needed_positions(batch, tokens=False, ends=True).tolist() == [4, 7]
    assert find_needed_positions(batch, tokens=True, ends=True).tolist() == [2, 3, 4, 5, 6, 7]


def test_the_mlp_processes_only_the_needed_positions_and_is_restored_afterwards() -> None:
    role_models, rows = build_tiny_models(("policy",)), list[int]()
    mlp = role_models.causal.get_decoder().layers[-1].mlp
    mlp.down_proj.register_forward_hook(lambda _module, _inputs, out: rows.append(out.shape[0]))
    states, before = torch.randn(1, 10, 32), mlp.forward
    with restrict_last_mlp(role_models.causal, torch.tensor([2, 7]), 10):
        actual = mlp(states)
    assert rows == [2]
    torch.testing.assert_close(actual[0, [2, 7]], mlp(states)[0, [2, 7]])
    assert not actual[0, [0, 1, 3, 4, 5, 6, 8, 9]].any()
    assert mlp.forward == before


def test_the_mlp_is_not_restricted_when_most_positions_are_needed() -> None:
    role_models = build_tiny_models(("policy",))
    mlp, states = role_models.causal.get_decoder().layers[-1].mlp, torch.randn(1, 10, 32)
    with restrict_last_mlp(role_models.causal, torch.arange(9), 10):
        assert mlp(states)[0, 9].any()
