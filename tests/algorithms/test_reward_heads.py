"""Tests of reward models with several heads: losses, gradients, micro-batch invariance, settings and data."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from pydantic import ValidationError
from tests.end_to_end.rows import FAULTS, PAIRS, SCRATCH, TOPICS, build_run_settings
from tests.tiny import build_tiny_models, collect_gradients, randomize_weights, relative_error
from torch import Tensor

import fairlead
from fairlead.algorithms import reward
from fairlead.algorithms.shared.offline import reward_data
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.data.batching.pack import preference_batch, ranking_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import DataError
from fairlead.training.gradient import backward, total_counts
from fairlead.types import Outputs, PreferenceBatch, RankingBatch

NAN = math.nan
TREES = [
    Tree((5, 6, 7), ((8, 9, 1), (8, 4, 5, 6, 1), (4, 1))),
    Tree(tuple(range(3, 14)), ((20, 21, 22, 1), tuple(range(30, 41)))),
    Tree((9, 9), ((4, 1), (7, 7, 7, 1), (5, 1))),
    Tree((10, 11, 12, 13), ((14, 15, 1), (16, 1))),
]
BOOTSTRAP_COUNTS = torch.tensor([[2.0, 0.0, 1.0], [1.0, 1.0, 0.0], [0.0, 3.0, 1.0], [1.0, 0.0, 0.0]])
"""How often each tree appears in the bootstrap sample of each of three ensemble members."""
LEVELS = [[0, 1, 1], [0, 1], [0, 1, 2], [0, 1]]
RATINGS = [[4.0, 2.0, 2.0], [1.5, 1.0], [3.0, 2.0, 1.0], [5.0, 0.0]]
ATTRIBUTE_RATINGS = [
    torch.tensor([[1.0, NAN], [3.0, 2.0], [3.0, 0.5]]),
    torch.tensor([[0.0, 1.0], [2.0, 1.0]]),
    torch.tensor([[NAN, 4.0], [NAN, 1.0], [NAN, NAN]]),
    torch.tensor([[2.0, 0.0], [1.0, 3.0]]),
]
"""The ratings of each tree on two attributes, including ties and missing ratings."""


def bradley_terry(difference: float) -> float:
    return math.log(1 + math.exp(-difference))


def make_batch(group: Sequence[int], kind: str, *, packed: bool = True) -> PreferenceBatch:
    trees = [TREES[i] for i in group]
    if kind == "pairs":
        pairs = [Tree(tree.prompt, tree.responses[:2]) for tree in trees]
        batch = preference_batch(pairs, packed=packed, pad_id=0, margins=[float(i) for i in group])
        return replace(batch, times=BOOTSTRAP_COUNTS[list(group)])
    batch = ranking_batch(
        trees,
        [LEVELS[i] for i in group],
        packed=packed,
        pad_id=0,
        ratings=[RATINGS[i] for i in group],
        attributes=[ATTRIBUTE_RATINGS[i] for i in group] if kind == "attributes" else None,
    )
    return batch if kind == "attributes" else replace(batch, times=BOOTSTRAP_COUNTS[list(group)])


CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "pairs": ("pairs", {"ensemble_size": 3, "margin_coef": 0.5, "label_smoothing": 0.1}),
    "all pairs": ("rankings", {"ensemble_size": 3, "rankings": True}),
    "orders": ("rankings", {"ensemble_size": 3, "loss": "plackett_luce"}),
    "ratings": ("rankings", {"ensemble_size": 3, "loss": "regression"}),
    "pairs by attribute": ("attributes", {"attributes": ("kind", "right"), "margin_coef": 0.5}),
    "ratings by attribute": ("attributes", {"attributes": ("kind", "right"), "loss": "regression"}),
    "ratings by one attribute": ("one", {"attributes": ("kind",), "loss": "regression"}),
}


def run_step(case: str, groups: Sequence[Sequence[int]], *, packed: bool = True) -> tuple[dict[str, Tensor], Any]:
    kind, kwargs = CASES[case]
    config = reward.Settings(**kwargs)
    model = build_tiny_models(("reward",), dtype=torch.float64, architecture="opt", reward_heads=config.reward_heads)
    randomize_weights(model, 0.05)
    batches = [make_batch(group, "attributes" if kind == "one" else kind, packed=packed) for group in groups]
    if kind == "one":  # Keep only the first attribute.
        batches = [_keep_first_attribute(batch) for batch in batches]
    metrics = backward(model, reward.passes(config), batches)
    return collect_gradients(model), metrics


def _keep_first_attribute(batch: PreferenceBatch) -> PreferenceBatch:
    assert isinstance(batch, RankingBatch) and batch.attributes is not None
    first = batch.attributes[:, :1]
    return replace(batch, attributes=first, counts={**batch.counts, "attribute_rating": float((~first.isnan()).sum())})


@pytest.mark.sample("ratings-[[0, 2, 3], [1]]-False", "pairs by attribute-[[0, 1], [2, 3]]-True")
@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("groups", [[[0, 1], [2, 3]], [[2], [0], [3], [1]], [[0, 2, 3], [1]]], ids=str)
@pytest.mark.parametrize("case", CASES)
def test_the_gradient_of_every_head_is_the_same_for_any_micro_batch_split(
    case: str, groups: list[list[int]], packed: bool
) -> None:
    expected, whole = run_step(case, [[0, 1, 2, 3]])
    actual, split = run_step(case, groups, packed=packed)
    # The last bias cancels in a difference of scores, so its gradient is only rounding noise.
    nonzero = [name for name in expected if float(expected[name].norm()) > 1e-12]
    assert relative_error({n: actual[n] for n in nonzero}, {n: expected[n] for n in nonzero}) < 1e-12
    assert split == pytest.approx(whole, abs=1e-12)


def test_a_member_has_the_gradient_of_a_single_head_on_its_bootstrap_sample() -> None:
    trees = [Tree(tree.prompt, tree.responses[:2]) for tree in TREES]
    plain, ensemble = (
        reward.Settings(center_rewards_coefficient=0.0),
        reward.Settings(ensemble_size=3, center_rewards_coefficient=0.0),
    )
    model = build_tiny_models(("reward",), dtype=torch.float64, architecture="opt", reward_heads=ensemble.reward_heads)
    randomize_weights(model, 0.05)
    backward(model, reward.passes(ensemble), [make_batch(range(4), "pairs")])
    head = model.heads["reward"].get_parameter("linear.weight")
    assert head.grad is not None
    for k in range(3):
        single = build_tiny_models(("reward",), dtype=torch.float64, architecture="opt")
        randomize_weights(single, 0.05)
        with torch.no_grad():
            for name, parameter in single.trainable.items():
                own = model.trainable[name]
                parameter.copy_(own[k : k + 1] if name.startswith("heads.") else own)
        sampled = [
            tree for tree, times in zip(trees, BOOTSTRAP_COUNTS[:, k].tolist(), strict=True) for _ in range(int(times))
        ]
        backward(single, reward.passes(plain), [preference_batch(sampled, packed=True, pad_id=0)])
        grad = single.heads["reward"].get_parameter("linear.weight").grad
        assert grad is not None
        # The ensemble averages over 4 pairs and 3 heads; the single head averages over the sampled pairs.
        torch.testing.assert_close(head.grad[k], grad[0] * len(sampled) / 4 / 3, rtol=1e-12, atol=1e-15)


# --- values computed by hand -----------------------------------------------------------------------------------------


class StubModel:
    """A model whose heads return preset scores."""

    device = torch.device("cpu")
    trainable: ClassVar[dict[str, Any]] = {}

    def __init__(self, scores: list[list[float]]) -> None:
        self.scores = torch.tensor(scores, dtype=torch.float64, requires_grad=True)

    def use(self, _: str) -> Any:
        return nullcontext()

    def gathered_weights(self) -> Any:
        return nullcontext()

    def __call__(self, *_: Any, **__: Any) -> Outputs:
        return Outputs(head_scores=self.scores, scores=self.scores.mean(1))


def test_the_ensemble_loss_and_metrics_match_a_hand_computation() -> None:
    pairs = [Tree((5,), ((6, 1), (7, 1))), Tree((8,), ((9, 1), (6, 1)))]
    batch = replace(preference_batch(pairs, packed=True, pad_id=0), times=torch.tensor([[2.0, 0.0], [1.0, 1.0]]))
    model: Any = StubModel([[1.0, -1.0], [0.0, 2.0], [3.0, 0.5], [1.0, 0.0]])
    metrics = backward(model, reward.passes(reward.Settings(ensemble_size=2, center_rewards_coefficient=0.1)), [batch])
    # The first member sees the margin 1 twice and the margin 2 once. The second member skips the first pair and sees
    # the margin 0.5 once. The loss is the mean over 2 pairs and 2 heads.
    expected = (2 * bradley_terry(1) + bradley_terry(2) + bradley_terry(0.5)) / 4
    assert metrics["loss/bradley_terry"] == pytest.approx(expected, rel=1e-12)
    assert metrics["loss/centring"] == pytest.approx((2 * 1**2 + 4**2 + 0.5**2) / 4, rel=1e-12)
    assert metrics["loss"] == pytest.approx(metrics["loss/bradley_terry"] + 0.1 * metrics["loss/centring"], rel=1e-12)
    assert (metrics["rewards/accuracies/member_1"], metrics["rewards/accuracies/member_2"]) == (1.0, 0.5)
    # The mean scores are 0, 1, 1.75 and 0.5. The members deviate from them by 1, 1, 1.25 and 0.5.
    assert metrics["rewards/accuracies"] == 0.5
    assert metrics["rewards/margins"] == pytest.approx((-1 + 1.25) / 2)
    assert metrics["reward/disagreement"] == pytest.approx((1 + 1 + 1.25 + 0.5) / 4)


def make_rated_batch(ratings: list[list[list[float]]], levels: list[list[int]]) -> RankingBatch:
    trees = [Tree((5,), tuple((6 + i, 1) for i in range(len(rows)))) for rows in ratings]
    return ranking_batch(trees, levels, packed=True, pad_id=0, attributes=[torch.tensor(rows) for rows in ratings])


SCORES = [[1.0, 0.0], [0.5, 1.0], [0.0, 3.0], [2.0, -1.0], [0.0, 0.0]]
JUDGEMENTS = [[[4.0, 0.0], [3.0, NAN], [3.0, 2.0]], [[NAN, 1.0], [2.0, 5.0]]]


def test_each_attribute_is_trained_on_its_own_pairs() -> None:
    model: Any = StubModel(SCORES)
    config = reward.Settings(attributes=("kind", "right"), margin_coef=0.5, center_rewards_coefficient=0.0)
    batch = make_rated_batch(JUDGEMENTS, [[0, 1, 2], [0, 1]])
    metrics = backward(model, reward.passes(config), [batch])
    # For "kind", the first ranking prefers response 1 to both others, by 1 each. For "right", it prefers response 3 to
    # response 1, by 2. The second ranking only has a pair for "right": response 2 beats response 1, by 4.
    kind = (bradley_terry(0.5 - 0.5) + bradley_terry(1.0 - 0.5)) / 2
    right = bradley_terry(3.0 - 1.0) + bradley_terry(1.0 - 2.0)
    assert total_counts([batch])["attribute_ranking"] == 3
    assert metrics["loss"] == pytest.approx((kind + right) / 3, rel=1e-7)
    assert (metrics["rewards/accuracies/kind"], metrics["rewards/accuracies/right"]) == (1.0, 1.0)
    # The mean scores are 0.5, 0.75, 1.5 and 0.5, 0, so one of the four pairs is in the order of the data.
    assert metrics["rewards/accuracies"] == 0.25
    assert "reward/disagreement" not in metrics
    model.scores = torch.tensor([*SCORES[:3], [2.0, 1.0], SCORES[4]], requires_grad=True)
    metrics = backward(model, reward.passes(config), [batch])
    assert (metrics["rewards/accuracies/kind"], metrics["rewards/accuracies/right"]) == (1.0, 0.5)


def test_missing_ratings_contribute_no_loss_or_gradient() -> None:
    model: Any = StubModel(SCORES)
    batch = make_rated_batch(JUDGEMENTS, [[0, 1, 2], [0, 1]])
    passes = reward.passes(reward.Settings(attributes=("kind", "right"), loss="regression"))
    metrics = backward(model, passes, [batch])
    kind, right = [3.0**2, 2.5**2, 3.0**2, 2.0**2], [0.0, 1.0, 2.0**2, 5.0**2]
    assert metrics["loss"] == pytest.approx(sum(kind + right) / 8, rel=1e-7)
    assert metrics["rewards/error/kind"] == pytest.approx(sum(kind) / 4)
    assert metrics["rewards/error/right"] == pytest.approx(sum(right) / 4)
    assert model.scores.grad[1, 1] == 0 and model.scores.grad[3, 0] == 0
    assert int((model.scores.grad != 0).sum()) == 7  # The second score of the first response has no error.


def test_single_responses_have_a_regression_loss_and_no_pair_metrics() -> None:
    model: Any = StubModel([[1.0, 0.0], [0.5, 1.0]])
    batch = make_rated_batch([[[4.0, 0.0]], [[2.0, 3.0]]], [[0], [0]])
    metrics = backward(model, reward.passes(reward.Settings(attributes=("a", "b"), loss="regression")), [batch])
    assert metrics["loss"] == pytest.approx((9 + 0 + 2.25 + 4) / 4)
    assert not any("accuracies" in name or "margins" in name for name in metrics)


# --- the bootstrap -------------------------------------------------------------------------------------------------


def test_bootstrap_counts_follow_a_poisson_distribution() -> None:
    counts = reward_data.bootstrap(7, 3, range(40_000))
    for k in range(4):
        probability = math.exp(-1) / math.factorial(k)
        # The tolerance is five standard errors of a proportion over 120,000 samples.
        assert float((counts == k).float().mean()) == pytest.approx(
            probability, abs=5 * math.sqrt(probability / 120_000)
        )
    assert counts.max() >= 6
    assert float(torch.corrcoef(counts.T)[0, 1]) == pytest.approx(0, abs=5 / math.sqrt(40_000))


def test_bootstrap_counts_depend_only_on_the_seed_member_and_pair() -> None:
    counts = reward_data.bootstrap(7, 4, range(100))
    assert torch.equal(reward_data.bootstrap(7, 2, [3, 90, 41]), counts[[3, 90, 41], :2])
    assert not torch.equal(reward_data.bootstrap(8, 4, range(100)), counts)


# --- settings ------------------------------------------------------------------------------------------------------

TWO_ATTRIBUTES = ("kind", "right")
INVALID_SETTINGS: list[tuple[dict[str, Any], str]] = [
    ({"ensemble_size": 1}, "greater than or equal to 2"),
    ({"ensemble_size": 2, "attributes": TWO_ATTRIBUTES}, "ensemble_size and attributes are mutually exclusive"),
    ({"attributes": ("kind", "kind")}, "attributes lists kind more than once"),
    ({"attributes": TWO_ATTRIBUTES, "loss": "plackett_luce"}, "bradley_terry or regression"),
    ({"combine": "minimum"}, "combine=minimum needs several heads"),
    ({"combine": "minimum", "attributes": ("kind",)}, "combine=minimum needs several heads"),
    (
        {"combine": "mean-minus-disagreement", "attributes": TWO_ATTRIBUTES},
        "combine=mean-minus-disagreement needs an ensemble",
    ),
    ({"attribute_weights": {"kind": 1.0}}, "attribute_weights names kind, but attributes are none"),
    ({"attributes": TWO_ATTRIBUTES, "attribute_weights": {"kind": 1.0}}, "attributes are kind, right"),
    (
        {"attributes": TWO_ATTRIBUTES, "attribute_weights": {"kind": 1.0, "right": 2.0}, "combine": "minimum"},
        "needs combine=mean",
    ),
    ({"attributes": ("kind",), "attribute_weights": {"kind": 1.0}}, "at least two attributes"),
    (
        {"attributes": TWO_ATTRIBUTES, "loss": "regression", "label_smoothing": 0.1},
        "label_smoothing cannot be used with loss=regression; use loss=bradley_terry",
    ),
    (
        {"loss": "regression", "center_rewards_coefficient": 0.1},
        "needs a loss that compares responses, got loss=regression",
    ),
]


@pytest.mark.parametrize(("kwargs", "message"), INVALID_SETTINGS, ids=[message for _, message in INVALID_SETTINGS])
def test_incompatible_settings_are_rejected(kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        reward.Settings(**kwargs)


@pytest.mark.parametrize(
    ("kwargs", "weight"),
    [
        ({}, 0.0),
        ({"ensemble_size": 2}, 0.01),
        ({"ensemble_size": 2, "loss": "regression"}, 0.0),
        ({"ensemble_size": 2, "center_rewards_coefficient": 0.0}, 0.0),
        ({"attributes": ("kind",)}, 0.0),
        ({"attributes": TWO_ATTRIBUTES}, 0.01),
        ({"center_rewards_coefficient": 0.3}, 0.3),
    ],
)
def test_several_heads_with_a_pairwise_loss_are_centred_by_default(kwargs: dict[str, Any], weight: float) -> None:
    weights = {term.name: term.weight for term in reward.passes(reward.Settings(**kwargs))[0].terms}
    assert weights.get("centring", 0.0) == weight


# --- data ----------------------------------------------------------------------------------------------------------

RATED_ROWS = [
    {
        "prompt": f"why does the {topic} stop?",
        "responses": [f"the {fault} is loose", f"buy a {topic}"],
        "attributes": {"kind": [4, 2], "right": [number % 3, 1]},
    }
    for topic in TOPICS
    for number, fault in enumerate(FAULTS)
]


def train(folder: Path, rows: list[dict[str, Any]], **more: Any) -> Any:
    overrides = build_run_settings("reward", folder, **{"model.scratch": SCRATCH, **more})
    return fairlead.train({"algorithm": "reward"}, overrides, data=rows)


def test_a_missing_attribute_is_reported_with_the_available_ones(tmp_path: Path) -> None:
    with pytest.raises(
        DataError, match=r"(?s)reward\.attributes lists wise, but no row has such a score.*: kind, right;"
    ):
        train(tmp_path, RATED_ROWS, **{"reward.attributes": ["kind", "wise"]})
    with pytest.raises(DataError, match=r"(?s)lists kind, but no row has such a score.*the rows have: none"):
        train(tmp_path, PAIRS, **{"reward.attributes": ["kind"]})


def test_equal_scores_in_a_ranking_share_a_rank(tmp_path: Path) -> None:
    row = {"prompt": "a b", "responses": ["a", "b", "a b", "b b"], "scores": [3, 2, 2, 1]}
    overrides = {"reward.rankings": True, "train.steps": 1, "train.batch_size": 1, "data.eval_fraction": 0}
    run = assemble_run(Task("ab", 3, ("a b",)), "reward", overrides, [row, row], tmp_path)
    (batch,) = next(run.steps())
    assert batch.level.tolist() == [0, 1, 1, 2] and batch.counts["pair"] == 5


def test_unusable_rankings_are_counted_and_raise_if_no_others_remain(tmp_path: Path) -> None:
    blank = {"prompt": "why?", "responses": ["a", "b"], "scores": [1, 2], "attributes": {"kind": [None, None]}}
    tie = {"prompt": "how?", "responses": ["a", "b"], "attributes": {"kind": [3, 3], "right": [None, 1]}}
    more: dict[str, Any] = {"reward.attributes": ["kind", "right"], "data.eval_fraction": 0}
    run = train(tmp_path, [*RATED_ROWS, blank, tie], **more)
    counts = json.loads((run.path / "manifest.json").read_text())["data"]["train"]
    # The second of the four faults of each topic is a tie on "right", but not on "kind".
    assert (counts["kept"], counts["dropped"]) == (32, {"no score of an attribute": 1, "tie": 1})
    with pytest.raises(
        DataError, match=r"(?s)none of the 2 train rankings can be trained on: \{'tie': 2\}.*loss=regression"
    ):
        train(
            tmp_path, [tie, tie | {"prompt": "when?"}], **(more | {"run.name": "ties", "reward.attributes": ["kind"]})
        )


@pytest.mark.slow
def test_a_run_with_several_heads_trains_and_evaluates_each_head(tmp_path: Path) -> None:
    more = {"reward.attributes": ["kind", "right"], "train.steps": 30, "optim.learning_rate": 1e-2}
    run = train(tmp_path, RATED_ROWS, **more)
    last = [json.loads(line) for line in (run.path / "metrics.jsonl").read_text().splitlines()][-1]
    # The first response always wins on "kind". The winner on "right" depends on the fault.
    assert last["eval/rewards/accuracies/kind"] > 0.9
    assert last["eval/rewards/accuracies/right"] > 0.6
    members = train(tmp_path, PAIRS, **{"reward.ensemble_size": 3, "run.name": "ensemble"})
    first = json.loads((members.path / "metrics.jsonl").read_text().splitlines()[0])
    assert {f"eval/rewards/accuracies/member_{k}" for k in (1, 2, 3)} <= first.keys()
    assert first["eval/reward/disagreement"] > 0
    manifest = json.loads((members.path / "manifest.json").read_text())
    assert manifest["parameters"]["heads"] == {"reward": 3 * SCRATCH["hidden_size"]}
