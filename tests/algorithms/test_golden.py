"""The SFT, reward model and preference losses are compared with values from TRL.

The tests use the real passes and training loop, with one micro-batch and with two. `tests/golden` describes how the
values were generated.
"""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from tests.end_to_end.rows import PAIRS, SCRATCH, SETTINGS
from torch import Tensor

from fairlead.algorithms import cpo, dpo, find, kto, orpo, reward, sft, simpo
from fairlead.data.batching.pack import (
    labelled_batch,
    preference_batch,
    scatter_to_mask,
    split_by_response,
    token_batch,
)
from fairlead.data.rendering.render import Tree
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.loop.training_plan import plan_training
from fairlead.run.settings.resolve import resolve
from fairlead.training.gradient import backward
from fairlead.types import Outputs, Pass, TokenBatch

GOLDEN = json.loads((Path(__file__).parents[1] / "golden" / "preference.json").read_text("utf-8"))
CASES = {(case["name"], case["batch"]): case for case in GOLDEN["cases"]}
PAIRED = ("pairs", "wide_pairs")


class StubModel:
    """A model that returns preset outputs for each batch, which it identifies by its first token."""

    device = torch.device("cpu")
    trainable: ClassVar[dict[str, Any]] = {}

    def __init__(self) -> None:
        self.outputs: dict[int, dict[str, Tensor]] = {}

    def use(self, _: str) -> Any:
        return nullcontext()

    def gathered_weights(self) -> Any:
        return nullcontext()

    def __call__(
        self, batch: TokenBatch, needs: frozenset[str], temperature: float = 1.0, *, uniform: bool = False
    ) -> Outputs:
        outputs = self.outputs[int(batch.input_ids.flatten()[0])]
        assert needs <= outputs.keys()
        return Outputs(**outputs)

    def add(self, key: int, batch: TokenBatch, **values: list[Tensor]) -> None:
        self.outputs[key] = {name: scatter_to_mask(each, batch.loss_mask) for name, each in values.items()}


def to_float64(rows: list[list[float]]) -> list[Tensor]:
    return [torch.tensor(row, dtype=torch.float64) for row in rows]


def to_leaf_tensors(rows: list[list[float]]) -> list[Tensor]:
    return [tensor.requires_grad_() for tensor in to_float64(rows)]


def interleave(chosen: list[Any], rejected: list[Any]) -> list[Any]:
    return [each for pair in zip(chosen, rejected, strict=True) for each in pair]


def split_indices(count: int, splits: int) -> list[list[int]]:
    cut = count // 2 if splits == 2 else count
    return [part for part in (list(range(cut)), list(range(cut, count))) if part]


def run_pairs(case: dict[str, Any], passes: tuple[Pass, ...], *, reference: bool, splits: int):
    """Return the metrics of one step on the case's pairs, and the gradients of the chosen and rejected log-probs."""
    inputs = GOLDEN["batches"][case["batch"]]
    sides = [inputs["chosen"], inputs["rejected"]]
    rows = [to_leaf_tensors(side["logprobs"]) for side in sides]
    logprobs = interleave(*rows)
    ref_logprobs = interleave(*(to_float64(side["reference_logprobs"]) for side in sides))
    squares = interleave(*(to_float64(side["log_sum_squares"]) for side in sides))
    stub, batches = StubModel(), list[TokenBatch]()
    for number, part in enumerate(split_indices(len(rows[0]), splits)):
        trees = [
            Tree((number,) * inputs["prompt_lengths"][i], ((8,) * len(rows[0][i]), (9,) * len(rows[1][i])))
            for i in part
        ]
        indices = [2 * i + side for i in part for side in (0, 1)]
        batch = preference_batch(
            trees, packed=True, pad_id=0, reference_logprobs=[ref_logprobs[i] for i in indices] if reference else None
        )
        values = {"logprobs": [logprobs[i] for i in indices], "collision": [squares[i] for i in indices]}
        stub.add(number, batch, **values)
        batches.append(batch)
    metrics = backward(stub, passes, batches)  # type: ignore[arg-type]
    return metrics, [[row.grad for row in side] for side in rows]


def assert_gradients_close(actual: list[Tensor | None], expected: list[list[float]]) -> None:
    for ours, theirs in zip(actual, to_float64(expected), strict=True):
        torch.testing.assert_close(torch.zeros_like(theirs) if ours is None else ours, theirs, rtol=1e-10, atol=1e-12)


DPO: dict[str, dict[str, Any]] = {
    "sigmoid": {},
    "sigmoid_conservative": {"label_smoothing": 0.1},
    "hinge": {"loss": "hinge", "beta": 1.0},
    "ipo": {"loss": "ipo", "length": "mean"},
    "exo_pair": {"loss": "exo", "label_smoothing": 0.1},
    "nca_pair": {"loss": "nca"},
    "robust": {"loss": "robust", "label_smoothing": 0.1},
    "bco_pair": {"loss": "bco"},
    "sppo_hard": {"loss": "sppo"},
    "aot": {"loss": "aot", "label_smoothing": 0.1},
    "aot_unpaired": {"loss": "aot_unpaired", "label_smoothing": 0.1},
    "apo_zero": {"loss": "apo_zero"},
    "apo_down": {"loss": "apo_down"},
    "discopop": {"loss": "discopop"},
    "sft": {"loss": "sft"},
    "sigmoid_norm": {"length": "mean"},
    "forward_kl": {"divergence": "forward_kl"},
    "js_divergence": {"divergence": "js"},
    "alpha_divergence": {"divergence": "alpha", "divergence_alpha": 0.5},
    "ld_alpha": {"ld_alpha": 0.5},
    "wpo": {"weighting": "wpo"},
    "rpo": {"loss": {"sigmoid": 1.0, "sft": 0.5}},
    "mpo": {"loss": {"sigmoid": 0.8, "bco": 0.2, "sft": 1.0}},
}
REFERENCE_FREE: dict[str, tuple[Any, Any]] = {
    "cpo": (cpo, cpo.Settings(beta=0.3)),
    "cpo_smoothed": (cpo, cpo.Settings(beta=0.3, label_smoothing=0.1, sft_weight=0.0)),
    "cpo_hinge": (cpo, cpo.Settings(beta=0.3, loss="hinge")),
    "cpo_ipo": (cpo, cpo.Settings(beta=0.3, loss="ipo", length="mean", sft_weight=0.0)),
    "simpo": (simpo, simpo.Settings(beta=2.0, gamma=0.5)),
    "cpo_simpo": (simpo, simpo.Settings(beta=2.0, gamma=0.5, sft_weight=0.5)),
    "alphapo": (simpo, simpo.Settings(beta=2.0, gamma=0.5, alpha=0.25)),
}


def test_every_case_of_the_golden_file_is_compared() -> None:
    covered = {*DPO, *REFERENCE_FREE, "orpo", *KTO, *REWARD, *SFT}
    assert covered == {name for name, _ in CASES}


@pytest.mark.parametrize("splits", [1, 2])
@pytest.mark.parametrize("batch", PAIRED)
@pytest.mark.parametrize("name", DPO)
def test_dpo_losses_and_gradients_match_trl(name: str, batch: str, splits: int) -> None:
    case = CASES[name, batch]
    passes = dpo.passes(dpo.Settings(**{"beta": 0.3, **DPO[name]}))
    metrics, gradients = run_pairs(case, passes, reference=True, splits=splits)
    assert metrics["loss"] == pytest.approx(case["loss"], rel=1e-10)
    for side, actual in zip(("chosen", "rejected"), gradients, strict=True):
        assert_gradients_close(actual, case["gradients"][side])


@pytest.mark.parametrize("splits", [1, 2])
@pytest.mark.parametrize("batch", PAIRED)
@pytest.mark.parametrize("name", REFERENCE_FREE)
def test_reference_free_losses_and_gradients_match_trl(name: str, batch: str, splits: int) -> None:
    case, (algorithm, settings) = CASES[name, batch], REFERENCE_FREE[name]
    metrics, gradients = run_pairs(case, algorithm.passes(settings), reference=False, splits=splits)
    assert metrics["loss"] == pytest.approx(case["loss"], rel=1e-10)
    for side, actual in zip(("chosen", "rejected"), gradients, strict=True):
        assert_gradients_close(actual, case["gradients"][side])


def plan_passes(recipe_name: str, settings: dict[str, Any], folder: Path) -> tuple[Pass, ...]:
    """Return the passes with which a generic recipe would train."""
    tiny = SETTINGS | {"model.path": None, "model.adapter": None, "model.scratch": SCRATCH}
    recipe = resolve(recipe_name, tiny | settings).recipe
    algorithm, inputs = find(recipe.algorithm), PythonInputs(data=PAIRS)
    stage, _ = assemble(recipe, algorithm, inputs, folder)
    return plan_training(stage, algorithm, inputs, (), lambda _: True).passes


@pytest.mark.parametrize(
    ("recipe", "name", "settings"),
    [("dpo", "sigmoid", {"dpo.beta": 0.3}), ("simpo", "simpo", {"simpo.beta": 2.0, "simpo.gamma": 0.5})],
)
def test_a_generic_recipe_has_the_golden_loss_only_without_interventions(recipe, name, settings, tmp_path) -> None:
    case = CASES[name, "pairs"]
    published = plan_passes(recipe, settings | {"train.interventions": []}, tmp_path)
    metrics, gradients = run_pairs(case, published, reference=recipe == "dpo", splits=2)
    assert metrics["loss"] == pytest.approx(case["loss"], rel=1e-10)
    for side, actual in zip(("chosen", "rejected"), gradients, strict=True):
        assert_gradients_close(actual, case["gradients"][side])

    metrics, _ = run_pairs(case, plan_passes(recipe, settings, tmp_path), reference=recipe == "dpo", splits=2)
    assert metrics["loss"] > case["loss"] + 0.01


@pytest.mark.parametrize("batch", PAIRED)
def test_the_odds_ratio_loss_and_gradients_match_trl(batch: str) -> None:
    """Unlike ours, TRL's likelihood term includes the prompt tokens. It only affects the chosen responses."""
    case = CASES["orpo", batch]
    metrics, gradients = run_pairs(case, orpo.passes(orpo.Settings(weight=0.1)), reference=False, splits=2)
    assert 0.1 * metrics["loss/odds_ratio"] == pytest.approx(sum(case["per_pair"]) / len(case["per_pair"]), rel=1e-10)
    assert_gradients_close(gradients[1], case["gradients"]["rejected"])


KTO = {
    "kto": kto.Settings(beta=0.3),
    "kto_weighted": kto.Settings(beta=0.3, undesirable_weight=1.33),
    "kto_negative_kl": kto.Settings(beta=0.3, undesirable_weight=1.33),
    "apo_zero_unpaired": kto.Settings(beta=0.3, loss="apo_zero", undesirable_weight=1.33),
}


@pytest.mark.parametrize("splits", [1, 2])
@pytest.mark.parametrize("name", KTO)
def test_kto_losses_and_gradients_match_trl(name: str, splits: int) -> None:
    assert_kto_matches(name, kto.passes(KTO[name]), splits)


def test_the_generic_kto_recipe_has_the_golden_loss_without_interventions(tmp_path) -> None:
    assert_kto_matches("kto", plan_passes("kto", {"kto.beta": 0.3, "train.interventions": []}, tmp_path), 2)


def assert_kto_matches(name: str, passes: tuple[Pass, ...], splits: int) -> None:
    case = next(case for (case_name, _), case in CASES.items() if case_name == name)
    inputs = GOLDEN["batches"][case["batch"]]
    rows, ref_logprobs = to_leaf_tensors(inputs["logprobs"]), to_float64(inputs["reference_logprobs"])
    kl_logprobs = to_float64([[value] for value in inputs["kl_logprobs"]])
    kl_ref_logprobs = to_float64([[value] for value in inputs["kl_reference_logprobs"]])
    stub, batches = StubModel(), list[TokenBatch]()
    for number, part in enumerate(split_indices(len(rows), splits)):
        mismatched = labelled_batch(
            [Tree((10 + number,), ((7,),)) for _ in part],
            [True] * len(part),
            packed=True,
            pad_id=0,
            reference_logprobs=[kl_ref_logprobs[i] for i in part],
        )
        batch = labelled_batch(
            [Tree((number,), ((8,) * len(rows[i]),)) for i in part],
            [inputs["desirable"][i] for i in part],
            packed=True,
            pad_id=0,
            reference_logprobs=[ref_logprobs[i] for i in part],
            mismatched=mismatched,
        )
        stub.add(number, batch, logprobs=[rows[i] for i in part])
        stub.add(10 + number, mismatched, logprobs=[kl_logprobs[i] for i in part])
        batches.append(batch)
    metrics = backward(stub, passes, batches)  # type: ignore[arg-type]
    assert metrics["loss"] == pytest.approx(case["loss"], rel=1e-10)
    assert metrics["kl"] == pytest.approx(case.get("kl", 0.0), rel=1e-10)
    assert_gradients_close([row.grad for row in rows], case["gradients"]["response"])


REWARD: dict[str, dict[str, Any]] = {
    "reward": {},
    "reward_margin": {"margin_coef": 1.0},
    "reward_centered": {"center_rewards_coefficient": 0.01},
    "reward_margin_centered": {"margin_coef": 1.0, "center_rewards_coefficient": 0.01},
}


@pytest.mark.parametrize("splits", [1, 2])
@pytest.mark.parametrize("name", REWARD)
def test_reward_losses_and_gradients_match_trl(name: str, splits: int) -> None:
    case, inputs = CASES[name, "scores"], GOLDEN["batches"]["scores"]
    scores = [torch.tensor(inputs[side], dtype=torch.float64, requires_grad=True) for side in ("chosen", "rejected")]
    stub, batches = StubModel(), list[TokenBatch]()
    for number, part in enumerate(split_indices(len(scores[0]), splits)):
        margins = [inputs["margin"][i] for i in part]
        trees = [Tree((number,), ((8,), (9,)))] * len(part)
        batches.append(preference_batch(trees, packed=True, pad_id=0, margins=margins))
        stub.outputs[number] = {"scores": torch.stack([side[part] for side in scores], 1).flatten()}
    metrics = backward(stub, reward.passes(reward.Settings(**REWARD[name])), batches)  # type: ignore[arg-type]
    assert metrics["loss"] == pytest.approx(case["loss"], rel=1e-7)  # margins are stored in fp32
    for side, actual in zip(("chosen", "rejected"), scores, strict=True):
        torch.testing.assert_close(
            actual.grad, torch.tensor(case["gradients"][side], dtype=torch.float64), rtol=1e-6, atol=0
        )


SFT = {"nll": 1.0, "nll_of_40": None, "dft": 1.0, "dft_of_40": None}


@pytest.mark.parametrize("splits", [1, 2])
@pytest.mark.parametrize("name", SFT)
def test_sft_losses_and_gradients_match_trl(name: str, splits: int) -> None:
    """TRL's `num_items_in_batch` corresponds to our token count."""
    case = CASES[name, "sequences"]
    rows = to_leaf_tensors(GOLDEN["batches"]["sequences"]["logprobs"])
    factor = 1.0
    if num_items := case["settings"]["num_items_in_batch"]:
        factor = sum(map(len, rows)) / num_items
    stub, batches = StubModel(), list[TokenBatch]()
    for index, part in enumerate(split_indices(len(rows), splits)):
        batch = token_batch([Tree((index,), ((8,) * len(rows[i]),)) for i in part], packed=True, pad_id=0)
        stub.add(index, batch, logprobs=[rows[i] for i in part], is_top=[torch.zeros_like(rows[i]) for i in part])
        batches.append(batch)
    passes = sft.passes(sft.Settings(loss="dft" if "dft" in name else "nll"))
    metrics = backward(stub, passes, batches)  # type: ignore[arg-type]
    assert factor * metrics["loss"] == pytest.approx(case["loss"], rel=1e-10)
    assert_gradients_close(
        [None if row.grad is None else factor * row.grad for row in rows], case["gradients"]["response"]
    )


def test_the_stub_returns_its_preset_outputs() -> None:
    batch = token_batch([Tree((3,), ((8, 8),)), Tree((3,), ((8,),))], packed=True, pad_id=0)
    stub = StubModel()
    stub.add(3, batch, logprobs=to_float64([[-1.0, -2.0], [-3.0]]))
    rows = split_by_response(stub(batch, frozenset({"logprobs"})).logprobs, batch)
    assert [row.tolist() for row in rows] == [[-1.0, -2.0], [-3.0]]
