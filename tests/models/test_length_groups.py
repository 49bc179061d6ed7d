"""Models that cannot be packed compute little padding, and get the results of one padded batch."""

import random

import pytest
import torch
import transformers
from hypothesis import given
from hypothesis import strategies as st

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.fast import length_groups
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.types import Prompt, Rollout
from tests.census.check import CPU
from tests.census.models import build_model, build_tokenizer

LENGTHS = random.Random(0).choices(range(1, 60), k=12)
PAIRS = [
    Tree((5, 6), [range(9, 9 + one), range(20, 20 + other)])
    for one, other in zip(LENGTHS[::2], LENGTHS[1::2], strict=True)
]


@given(st.lists(st.integers(1, 5000), max_size=40))
def test_every_row_is_in_one_group_and_padding_is_limited(lengths):
    groups = length_groups.group_by_length(lengths)
    assert sorted(row for group in groups for row in group) == list(range(len(lengths)))
    assert sum(len(group) * max(lengths[row] for row in group) for group in groups) <= 1.15 * sum(lengths) + 1e-9


def test_rows_of_similar_length_stay_together():
    assert length_groups.group_by_length([100, 10, 95, 12, 90]) == [[0, 2, 4], [1, 3]]


def build_encoder():
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 1}
    return transformers.BertForSequenceClassification(
        transformers.BertConfig(vocab_size=320, num_labels=1, initializer_range=0.3, **sizes)
    )


def count_tokens(model):
    counts = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: counts.append(inputs[0].numel()))
    return counts


@pytest.mark.parametrize("kind", ["unpacked", "own logits", "encoder"])
def test_groups_give_the_outputs_and_gradients_of_one_batch(kind, monkeypatch):
    model, role, field = (
        (build_encoder(), "reward", "scores") if kind == "encoder" else (build_model("bloom"), "policy", "logprobs")
    )
    paths = FastPaths({"chunked_head": {"used": kind != "own logits", "reason": "test"}})
    models = Models(prepare(model, build_tokenizer(), None, CPU, fast_paths=paths), (role,))
    batch, counts = token_batch(PAIRS, packed=False, pad_id=0), count_tokens(model)

    def compute():
        with models.use(role):
            output = getattr(models(batch, frozenset({field})), field)
            return output, torch.autograd.grad(output.square().mean(), list(model.parameters()))

    actual = compute()
    assert sum(counts) <= 1.15 * batch.num_tokens < batch.input_ids.numel()
    monkeypatch.setattr(length_groups, "MAX_PADDING", float("inf"))
    torch.testing.assert_close(actual, compute(), atol=1e-4, rtol=1e-4)


def test_a_loaded_reward_model_scores_in_groups_and_keeps_the_order():
    model = build_encoder()
    reward, counts = LoadedReward(model, build_tokenizer()), count_tokens(model)
    rollouts = [Rollout(Prompt("Hi"), (), (), (), True, "a" * length) for length in LENGTHS]
    expected = [reward([rollout]).values[0] for rollout in rollouts]
    assert reward(rollouts).values == pytest.approx(expected, abs=1e-5)
    assert sum(counts[len(rollouts) :]) <= 1.15 * sum(counts[: len(rollouts)])
