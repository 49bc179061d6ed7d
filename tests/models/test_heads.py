"""Tests for reward heads: initialisation, combining several scores into one, and reading saved metadata."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from fairlead.errors import ModelError
from fairlead.models.heads import RewardHeads, ScalarHead, build_label_config
from fairlead.ops.scores import disagreement

SCORES = torch.tensor([[1.0, 3.0, 5.0], [2.0, 2.0, 2.0]], dtype=torch.float64)
HEAD_NAMES = ("a", "b", "c")


def test_disagreement_is_the_standard_deviation_over_all_members() -> None:
    # The scores 1, 3 and 5 have mean 3, so the squared deviations are 4, 0 and 4.
    assert disagreement(SCORES).tolist() == pytest.approx([(8 / 3) ** 0.5, 0.0])


@pytest.mark.parametrize(
    ("combine", "weights", "expected"),
    [
        ("mean", None, [3.0, 2.0]),
        ("minimum", None, [1.0, 2.0]),
        ("mean-minus-disagreement", None, [3.0 - (8 / 3) ** 0.5, 2.0]),
        ("mean", (2.0, 1.0, -0.5), [2.0 + 3.0 - 2.5, 4.0 + 2.0 - 1.0]),
    ],
)
def test_scores_of_several_heads_are_combined_into_one(combine: Any, weights: Any, expected: list[float]) -> None:
    heads = RewardHeads("ensemble", HEAD_NAMES, combine, weights)
    assert heads.combined(SCORES).tolist() == pytest.approx(expected)


def test_head_metadata_survives_a_round_trip() -> None:
    for heads in (
        RewardHeads("ensemble", HEAD_NAMES, "minimum"),
        RewardHeads("attributes", HEAD_NAMES, weights=(0.5, 1.0, -1.0)),
    ):
        assert RewardHeads.read({"heads": heads.as_dict()}, 3, "here") == heads
    assert RewardHeads.read({"role": "reward"}, 1, "here") is None


@pytest.mark.parametrize(
    ("meta", "labels", "message"),
    [
        ({}, 2, "here has 2 labels, but a reward model needs one"),
        (
            {"heads": RewardHeads("ensemble", HEAD_NAMES).as_dict()},
            2,
            "here has 2 labels, but a reward model needs 3: a, b, c",
        ),
    ],
)
def test_a_classifier_with_the_wrong_number_of_labels_is_refused(
    meta: dict[str, Any], labels: int, message: str
) -> None:
    with pytest.raises(ModelError, match=message):
        RewardHeads.read(meta, labels, "here")


def test_head_names_become_labels_and_a_single_head_is_labelled_reward() -> None:
    single = {"num_labels": 1, "id2label": {0: "reward"}, "label2id": {"reward": 0}, "problem_type": "regression"}
    assert build_label_config(None) == single
    assert build_label_config(RewardHeads("attributes", ("kind", "right"))) == {
        "num_labels": 2,
        "id2label": {0: "kind", 1: "right"},
        "label2id": {"kind": 0, "right": 1},
        "problem_type": "regression",
    }


def test_heads_are_initialised_independently_and_the_first_matches_a_single_head() -> None:
    single, three = (ScalarHead(4096, role="reward", seed=3, outputs=k).linear.weight.detach() for k in (1, 3))
    assert torch.equal(three[:1], single)
    assert float(torch.corrcoef(three).tril(-1).abs().max()) < 5 / 4096**0.5
    for row in three:
        assert float(row.std()) == pytest.approx(4097**-0.5, rel=5 / (2 * 4096) ** 0.5)


def test_each_head_outputs_one_value_per_token() -> None:
    hidden = torch.randn(2, 5, 16, generator=torch.Generator().manual_seed(0))
    assert ScalarHead(16, role="value", seed=0)(hidden).shape == (2, 5)
    head = ScalarHead(16, role="reward", seed=0, outputs=3)
    torch.testing.assert_close(head(hidden)[..., 1], hidden @ head.linear.weight[1])
