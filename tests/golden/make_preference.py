"""Writes preference.json, which contains random inputs for the SFT, preference and reward losses and TRL's results.

    benchmarks/peers/.venv/bin/python tests/golden/make_preference.py

TRL's methods run on trainers whose constructors are skipped, with stub models that return fixed log-probabilities.
The inputs are leaf tensors, so autograd computes the gradients through TRL's own code. Where TRL needs logits, a
vocabulary of two tokens reproduces the required log-probability exactly.
"""

# trl is installed only in benchmarks/peers/.venv.
# pyright: reportMissingImports=false

import json
import platform
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from trl import DPOTrainer, KTOTrainer, RewardTrainer, SFTTrainer
from trl.experimental.cpo import CPOTrainer
from trl.experimental.orpo import ORPOTrainer

SEED = 20261121
TARGET = Path(__file__).with_name("preference.json")
Rows = list[Tensor]
"""One tensor of per-token values for each sequence."""

PAIR_CONVENTION = "c and r are log policy - log reference, summed over the response; mean over pairs"
PER_PAIR_CONVENTION = PAIR_CONVENTION + "; per_pair is each pair's loss alone"
DPO_CASES: list[tuple[str, dict[str, Any], str]] = [
    ("sigmoid", {"loss_type": ["sigmoid"], "beta": 0.3}, PER_PAIR_CONVENTION),
    (
        "sigmoid_conservative",
        {"loss_type": ["aot"], "beta": 0.3, "label_smoothing": 0.1},
        PER_PAIR_CONVENTION
        + "; TRL's sigmoid reads no label_smoothing, so this is its aot of one pair at a time, where the sort "
        "moves nothing",
    ),
    ("hinge", {"loss_type": ["hinge"], "beta": 1.0}, PER_PAIR_CONVENTION),
    (
        "ipo",
        {"loss_type": ["ipo"], "beta": 0.3},
        "length-normalised: c and r are each divided by the number of response tokens before they are subtracted; "
        "mean over pairs; per_pair is each pair's loss alone",
    ),
    ("exo_pair", {"loss_type": ["exo_pair"], "beta": 0.3, "label_smoothing": 0.1}, PER_PAIR_CONVENTION),
    ("nca_pair", {"loss_type": ["nca_pair"], "beta": 0.3}, PER_PAIR_CONVENTION),
    ("robust", {"loss_type": ["robust"], "beta": 0.3, "label_smoothing": 0.1}, PER_PAIR_CONVENTION),
    ("bco_pair", {"loss_type": ["bco_pair"], "beta": 0.3}, PER_PAIR_CONVENTION + "; no running mean of rewards"),
    ("sppo_hard", {"loss_type": ["sppo_hard"], "beta": 0.3}, PER_PAIR_CONVENTION),
    (
        "aot",
        {"loss_type": ["aot"], "beta": 0.3, "label_smoothing": 0.1},
        "policy margins (chosen - rejected, summed log-probs) and reference margins are each sorted over the batch "
        "and subtracted by rank; mean over ranks",
    ),
    (
        "aot_unpaired",
        {"loss_type": ["aot_unpaired"], "beta": 0.3, "label_smoothing": 0.1},
        "all c and all r are each sorted over the batch and subtracted by rank; mean over ranks",
    ),
    ("apo_zero", {"loss_type": ["apo_zero"], "beta": 0.3}, PER_PAIR_CONVENTION),
    ("apo_down", {"loss_type": ["apo_down"], "beta": 0.3}, PER_PAIR_CONVENTION),
    ("discopop", {"loss_type": ["discopop"], "beta": 0.3, "discopop_tau": 0.05}, PER_PAIR_CONVENTION),
    (
        "sft",
        {"loss_type": ["sft"]},
        "mean over all chosen response tokens of the batch, long responses weigh more; per_pair is each pair's own "
        "token mean, whose mean is not the loss",
    ),
    (
        "sigmoid_norm",
        {"loss_type": ["sigmoid_norm"], "beta": 0.3},
        "length-normalised: c and r are each divided by the number of response tokens before they are subtracted; "
        "mean over pairs; per_pair is each pair's loss alone",
    ),
    ("forward_kl", {"loss_type": ["sigmoid"], "beta": 0.3, "f_divergence_type": "forward_kl"}, PER_PAIR_CONVENTION),
    (
        "js_divergence",
        {"loss_type": ["sigmoid"], "beta": 0.3, "f_divergence_type": "js_divergence"},
        PER_PAIR_CONVENTION,
    ),
    (
        "alpha_divergence",
        {
            "loss_type": ["sigmoid"],
            "beta": 0.3,
            "f_divergence_type": "alpha_divergence",
            "f_alpha_divergence_coef": 0.5,
        },
        PER_PAIR_CONVENTION + "; TRL's fp32 exponential widened to fp64 here",
    ),
    (
        "ld_alpha",
        {"loss_type": ["sigmoid"], "beta": 0.3, "ld_alpha": 0.5},
        PER_PAIR_CONVENTION
        + ", but tokens past the shorter response of the pair are multiplied by ld_alpha, in policy and reference",
    ),
    (
        "wpo",
        {"loss_type": ["sigmoid"], "beta": 0.3, "use_weighting": True},
        PER_PAIR_CONVENTION
        + "; times the pair's weight, without gradient: product over both responses of exp(mean over response "
        "tokens of log-prob - log_sum_squares); weights are not normalised over the batch",
    ),
    (
        "rpo",
        {"loss_type": ["sigmoid", "sft"], "loss_weights": [1.0, 0.5], "beta": 0.3},
        PAIR_CONVENTION + "; plus the weighted sft term, a mean over all chosen response tokens of the batch",
    ),
    (
        "mpo",
        {"loss_type": ["sigmoid", "bco_pair", "sft"], "loss_weights": [0.8, 0.2, 1.0], "beta": 0.3},
        PAIR_CONVENTION + "; plus the weighted sft term, a mean over all chosen response tokens of the batch",
    ),
]
NOT_SEPARABLE = {"aot", "aot_unpaired", "rpo", "mpo"}
SUM_CONVENTION = (
    "no reference; log-probs summed over the response; mean over pairs; per_pair is the preference term of each pair"
)
MEAN_CONVENTION = (
    "no reference; log-probs averaged over the response tokens; mean over pairs; per_pair is the preference term of "
    "each pair"
)
NLL_CONVENTION = "; plus cpo_alpha * nll, a mean over all chosen response tokens of the batch"
CPO_CASES: list[tuple[str, dict[str, Any], str]] = [
    ("cpo", {"loss_type": "sigmoid", "beta": 0.3, "cpo_alpha": 1.0}, SUM_CONVENTION + NLL_CONVENTION),
    ("cpo_smoothed", {"loss_type": "sigmoid", "beta": 0.3, "label_smoothing": 0.1, "cpo_alpha": 0.0}, SUM_CONVENTION),
    ("cpo_hinge", {"loss_type": "hinge", "beta": 0.3, "cpo_alpha": 1.0}, SUM_CONVENTION + NLL_CONVENTION),
    ("cpo_ipo", {"loss_type": "ipo", "beta": 0.3, "cpo_alpha": 0.0}, MEAN_CONVENTION),
    ("simpo", {"loss_type": "simpo", "beta": 2.0, "simpo_gamma": 0.5, "cpo_alpha": 0.0}, MEAN_CONVENTION),
    (
        "cpo_simpo",
        {"loss_type": "simpo", "beta": 2.0, "simpo_gamma": 0.5, "cpo_alpha": 0.5},
        MEAN_CONVENTION + NLL_CONVENTION,
    ),
    (
        "alphapo",
        {"loss_type": "simpo", "beta": 2.0, "simpo_gamma": 0.5, "cpo_alpha": 0.0, "alpha": 0.25},
        MEAN_CONVENTION,
    ),
]
KTO_CONVENTION = "c and r as in pairs, of desirable and undesirable examples; mean over all examples, weights included"
KTO_CASES: list[tuple[str, str, dict[str, Any], str]] = [
    (
        "kto",
        "examples",
        {"loss_type": "kto", "beta": 0.3, "desirable_weight": 1.0, "undesirable_weight": 1.0},
        KTO_CONVENTION,
    ),
    (
        "kto_weighted",
        "examples",
        {"loss_type": "kto", "beta": 0.3, "desirable_weight": 1.0, "undesirable_weight": 1.33},
        KTO_CONVENTION,
    ),
    (
        "kto_negative_kl",
        "examples_negative_kl",
        {"loss_type": "kto", "beta": 0.3, "desirable_weight": 1.0, "undesirable_weight": 1.33},
        KTO_CONVENTION,
    ),
    (
        "apo_zero_unpaired",
        "examples",
        {"loss_type": "apo_zero_unpaired", "beta": 0.3, "desirable_weight": 1.0, "undesirable_weight": 1.33},
        KTO_CONVENTION + "; the KL is not used",
    ),
]


def make_leaf(values: list[float]) -> Tensor:
    return torch.tensor(values, requires_grad=True)


def pad_rows(rows: Rows, width: int, *, before: list[int] | None = None, fill: float = 0.0) -> Tensor:
    """Pad the rows into a tensor of shape [S, width]. Row ``i`` starts at column ``before[i]``."""
    starts = before or [0] * len(rows)
    return torch.stack(
        [
            torch.cat([row.new_full((start,), fill), row, row.new_full((width - start - len(row),), fill)])
            for row, start in zip(rows, starts, strict=True)
        ]
    )


class StubModel(torch.nn.Module):
    """A model that returns fixed outputs for any input."""

    is_gradient_checkpointing = False

    def __init__(self, outputs: SimpleNamespace) -> None:
        super().__init__()
        self.outputs = outputs

    def forward(self, *_args: Any, **_kwargs: Any) -> SimpleNamespace:
        return self.outputs


def build_per_token_outputs(logprobs: Tensor, mask: Tensor, log_sum_squares: Tensor | None = None) -> SimpleNamespace:
    zeros = torch.zeros_like(logprobs)
    return SimpleNamespace(
        log_probs=logprobs,
        log_sum_sq_probs=log_sum_squares,
        label_mask=mask,
        entropy=zeros,
        mean_logits=zeros,
        is_top1=zeros.bool(),
    )


def build_two_token_logits(logprobs: Tensor) -> Tensor:
    """Convert log-probs [S, T] to normalised logits [S, T + 1, 2] in which token 0 has exactly these log-probs.

    The last position does not predict a token.
    """
    logits = torch.stack([logprobs, torch.log(-torch.expm1(logprobs))], dim=-1)
    return torch.cat([logits, torch.zeros_like(logits[:, :1])], dim=1)


def build_bare_trainer(trainer_class: type, **attributes: Any) -> Any:
    """Create a single-process trainer with these attributes and no auxiliary loss, skipping its constructor."""

    def identity(value: Any) -> Any:
        return value

    trainer = object.__new__(trainer_class)
    trainer.accelerator = SimpleNamespace(
        device=torch.device("cpu"),
        gather=identity,
        gather_for_metrics=identity,
        unwrap_model=identity,
        parallelism_config=None,
        num_processes=1,
    )
    trainer.aux_loss_enabled = False
    trainer._metrics = {"train": defaultdict(list), "eval": defaultdict(list)}
    trainer._total_train_tokens = 0
    trainer._tp_size = 1
    trainer.__dict__.update(attributes)
    return trainer


@contextmanager
def force_fp64() -> Iterator[None]:
    """Make TRL cast to fp64 wherever it would cast to fp32."""
    with mock.patch.object(torch, "float32", torch.float64), mock.patch.object(torch.Tensor, "float", Tensor.double):
        yield


def select_rows(batch: dict[str, Any], indices: list[int]) -> dict[str, Any]:
    """Return a batch that contains only the pairs or examples at ``indices``."""
    return {
        name: select_rows(value, indices) if isinstance(value, dict) else [value[i] for i in indices]
        for name, value in batch.items()
    }


def build_pair_inputs(batch: dict[str, Any]) -> tuple[dict[str, Rows], dict[str, Any]]:
    """Return the policy's log-probs as leaf tensors, and the input ids and masks (prompt followed by response)."""
    leaves = {side: [make_leaf(row) for row in batch[side]["logprobs"]] for side in ("chosen", "rejected")}
    prompts = batch["prompt_lengths"] * 2
    lengths = [len(row) for row in leaves["chosen"] + leaves["rejected"]]
    width = max(p + n for p, n in zip(prompts, lengths, strict=True))
    position = torch.arange(width)
    starts, ends = torch.tensor(prompts)[:, None], torch.tensor(prompts)[:, None] + torch.tensor(lengths)[:, None]
    attention_mask = (position < ends).long()
    return leaves, {
        "input_ids": torch.zeros_like(attention_mask),
        "attention_mask": attention_mask,
        "completion_mask": ((position >= starts) & (position < ends)).long(),
        "before": [length - 1 for length in prompts],
        "width": width - 1,
    }


def compute_dpo_loss(batch: dict[str, Any], settings: dict[str, Any]) -> tuple[Tensor, dict[str, Rows], dict[str, Any]]:
    leaves, inputs = build_pair_inputs(batch)
    before, width = inputs.pop("before"), inputs.pop("width")

    def pad_both_sides(name: str) -> Tensor:
        rows = [torch.tensor(row) for side in ("chosen", "rejected") for row in batch[side][name]]
        return pad_rows(rows, width, before=before)

    mask = inputs["completion_mask"][:, 1:].bool()
    logprobs = pad_rows(leaves["chosen"] + leaves["rejected"], width, before=before)
    model = StubModel(build_per_token_outputs(logprobs, mask, pad_both_sides("log_sum_squares")))
    loss_types = settings["loss_type"]
    trainer = build_bare_trainer(
        DPOTrainer,
        model=model,
        ref_model=StubModel(build_per_token_outputs(pad_both_sides("reference_logprobs"), mask)),
        precompute_ref_logps=False,
        loss_types=loss_types,
        loss_weights=settings.get("loss_weights", [1.0] * len(loss_types)),
        beta=settings.get("beta", 0.1),
        label_smoothing=settings.get("label_smoothing", 0.0),
        f_divergence_type=settings.get("f_divergence_type", "reverse_kl"),
        f_alpha_divergence_coef=settings.get("f_alpha_divergence_coef", 0.5),
        ld_alpha=settings.get("ld_alpha"),
        use_weighting=settings.get("use_weighting", False),
        args=SimpleNamespace(discopop_tau=settings.get("discopop_tau", 0.05), gradient_checkpointing_kwargs=None),
    )
    with force_fp64():
        return trainer._compute_loss(model, inputs, False), leaves, {}


def compute_reference_free_loss(
    batch: dict[str, Any], settings: dict[str, Any]
) -> tuple[Tensor, dict[str, Rows], dict[str, Any]]:
    """Compute the CPO loss, or the ORPO loss if no loss_type is set.

    Both trainers need logits, and ORPO also needs the logits of the prompt.
    """
    leaves, inputs = build_pair_inputs(batch)
    width, num_pairs = inputs["width"], len(batch["prompt_lengths"])
    is_cpo = "loss_type" in settings
    prompts = [make_leaf(row) for row in batch["prompt_logprobs"]]
    rows = [
        torch.cat([prompt, response])
        for side in ("chosen", "rejected")
        for prompt, response in zip(prompts, leaves[side], strict=True)
    ]
    model = StubModel(SimpleNamespace(logits=build_two_token_logits(pad_rows(rows, width, fill=-1.0))))
    labels = inputs["input_ids"].masked_fill(inputs["completion_mask"] == 0, -100)
    parts = {
        f"{side}_{name}": part
        for name, tensor in (("input_ids", inputs["input_ids"]), ("attention_mask", inputs["attention_mask"]))
        for side, part in zip(("chosen", "rejected"), tensor.split(num_pairs), strict=True)
    }
    parts |= dict(zip(("chosen_labels", "rejected_labels"), labels.split(num_pairs), strict=True))
    defaults = {"label_smoothing": 0.0, "alpha": 0.0, "simpo_gamma": 0.5, "pad_token_id": 0, "padding_value": 0}
    trainer = build_bare_trainer(
        CPOTrainer if is_cpo else ORPOTrainer, is_encoder_decoder=False, **(defaults | settings)
    )
    with force_fp64():
        loss, metrics = trainer.get_batch_loss_metrics(model, parts)
        logps = trainer.concatenated_forward(model, parts)[:2]
        per_pair = trainer.cpo_loss(*logps)[0] if is_cpo else -trainer.odds_ratio_loss(*logps)[0]
    extras: dict[str, Any] = {"per_pair": per_pair.tolist(), "nll": metrics["nll_loss"]}
    return loss, leaves if is_cpo else {**leaves, "prompt": prompts}, extras


def compute_kto_loss(batch: dict[str, Any], settings: dict[str, Any]) -> tuple[Tensor, dict[str, Rows], dict[str, Any]]:
    rows = [make_leaf(row) for row in batch["logprobs"]]
    width = max(map(len, rows))
    mask = pad_rows([torch.ones_like(row) for row in rows], width + 1, before=[1] * len(rows)).long()
    model = StubModel(build_per_token_outputs(pad_rows(rows, width), mask[:, 1:].bool()))
    trainer = build_bare_trainer(
        KTOTrainer,
        model=model,
        calculate_KL=settings["loss_type"] == "kto",
        precompute_ref_logps=True,
        _compute_kl_logps=lambda _model, _batch: torch.tensor(batch["kl_logprobs"]),
        **settings,
    )
    inputs = {
        "input_ids": torch.zeros_like(mask),
        "attention_mask": torch.ones_like(mask),
        "completion_mask": mask,
        "label": torch.tensor(batch["desirable"]),
        "ref_logps": torch.tensor([sum(row) for row in batch["reference_logprobs"]]),
        "ref_KL_logps": torch.tensor(batch["kl_reference_logprobs"]),
    }
    loss = trainer._compute_loss(model, inputs, False)
    extras = {"kl": trainer._metrics["train"]["kl"][0]} if trainer.calculate_KL else {}
    return loss, {"response": rows}, extras


def compute_reward_loss(
    batch: dict[str, Any], settings: dict[str, Any]
) -> tuple[Tensor, dict[str, Rows], dict[str, Any]]:
    chosen, rejected = make_leaf(batch["chosen"]), make_leaf(batch["rejected"])
    model = StubModel(SimpleNamespace(logits=torch.cat([chosen, rejected])[:, None]))
    coefficient = settings.get("center_rewards_coefficient")
    trainer = build_bare_trainer(
        RewardTrainer, model=model, args=SimpleNamespace(center_rewards_coefficient=coefficient)
    )
    inputs = {"attention_mask": torch.ones(2 * len(chosen), 1).long()}
    if settings["margin"]:
        inputs["margin"] = torch.tensor(batch["margin"])
    return trainer.compute_loss(model, inputs), {"chosen": [chosen], "rejected": [rejected]}, {}


def compute_sft_loss(batch: dict[str, Any], settings: dict[str, Any]) -> tuple[Tensor, dict[str, Rows], dict[str, Any]]:
    rows = [make_leaf(row) for row in batch["logprobs"]]
    width = max(map(len, rows))
    mask = pad_rows([torch.ones_like(row) for row in rows], width).bool()
    model = StubModel(build_per_token_outputs(pad_rows(rows, width), mask))
    trainer = build_bare_trainer(
        SFTTrainer,
        model=model,
        args=SimpleNamespace(loss_type=settings["loss_type"], average_tokens_across_devices=True),
        compute_loss_func=None,
        label_smoother=None,
        get_tp_size=lambda: 1,
    )
    inputs = {"labels": torch.zeros_like(mask).long(), "attention_mask": mask.long()}
    count = settings["num_items_in_batch"]
    items = None if count is None else torch.tensor(count)
    return trainer.compute_loss(model, inputs, num_items_in_batch=items), {"response": rows}, {}


LossFn = Callable[[dict[str, Any], dict[str, Any]], tuple[Tensor, dict[str, Rows], dict[str, Any]]]


def build_case(
    name: str, source: str, loss_fn: LossFn, batch_name: str, settings: dict[str, Any], convention: str
) -> dict[str, Any]:
    """Compute the loss of one batch and its gradient with respect to every log-prob or score of the policy."""
    parts = (
        [[i] for i in range(get_batch_size(batch_name))]
        if name == "sigmoid_conservative"
        else [list(range(get_batch_size(batch_name)))]
    )
    losses, gradients, extras = [], defaultdict(list), {}
    for part in parts:
        loss, leaves, extras = loss_fn(select_rows(BATCHES[batch_name], part), settings)
        loss.backward()
        losses.append(loss.item())
        for role, rows in leaves.items():
            for row in rows:
                # A leaf that does not contribute to the loss has no gradient.
                gradient = torch.zeros_like(row) if row.grad is None else row.grad
                gradients[role].append((gradient / len(parts)).tolist())
    case = {"name": name, "source": source, "batch": batch_name, "settings": settings, "convention": convention}
    if loss_fn is compute_reward_loss:
        gradients = {role: rows[0] for role, rows in gradients.items()}
    return case | {"loss": sum(losses) / len(losses), **extras, "gradients": dict(gradients)}


def compute_individual_losses(loss_fn: LossFn, batch_name: str, settings: dict[str, Any]) -> list[float]:
    """Return the loss of each pair or example, computed in a batch of its own."""
    return [
        loss_fn(select_rows(BATCHES[batch_name], [i]), settings)[0].item() for i in range(get_batch_size(batch_name))
    ]


def get_batch_size(batch_name: str) -> int:
    batch = BATCHES[batch_name]
    return len(batch["prompt_lengths" if "prompt_lengths" in batch else next(iter(batch))])


def round_to_grid(values: Tensor) -> list[float]:
    """Round to multiples of 1/256, so that every dtype represents the values and their sums have no rounding error."""
    return ((values * 256).round() / 256).tolist()


def sample_rows(lengths: list[int], *, spread: float, generator: torch.Generator, scale: float = 1.0) -> dict[str, Any]:
    """Sample policy and reference log-probs that differ by about ``spread`` per token."""
    rows: dict[str, list[list[float]]] = {"logprobs": [], "reference_logprobs": [], "log_sum_squares": []}
    for length in lengths:
        size = torch.Size([length])
        logprobs = -(torch.empty(size).exponential_(generator=generator) * scale).clamp(min=1 / 64)
        logprobs = torch.tensor(round_to_grid(logprobs))
        drift = torch.randn(size, generator=generator) + torch.randn((), generator=generator)
        reference = (logprobs + spread * drift).clamp(max=-1 / 64)
        # These are the bounds of log sum_v p_v^2. The lower bound counts only this token, and the upper bound puts
        # all the remaining probability on one other token.
        low, high = 2 * logprobs, torch.log(logprobs.exp() ** 2 + torch.expm1(logprobs) ** 2)
        log_sum_squares = low + torch.rand(size, generator=generator) * (high - low)
        rows["logprobs"].append(logprobs.tolist())
        rows["reference_logprobs"].append(round_to_grid(reference))
        rows["log_sum_squares"].append(log_sum_squares.tolist())
    return rows


def sample_pairs(
    prompts: list[int], chosen: list[int], rejected: list[int], *, spread: float, scale: float, seed: int
) -> dict[str, Any]:
    generator = torch.Generator().manual_seed(seed)
    rows = {
        side: sample_rows(lengths, spread=spread, generator=generator, scale=scale)
        for side, lengths in (("chosen", chosen), ("rejected", rejected))
    }
    prompt_logprobs = sample_rows([length - 1 for length in prompts], spread=0.0, generator=generator)["logprobs"]
    return {"prompt_lengths": prompts, "prompt_logprobs": prompt_logprobs, **rows}


def sample_examples(*, kl: float, seed: int) -> dict[str, Any]:
    generator = torch.Generator().manual_seed(seed)
    rows = sample_rows([4, 9, 3, 6, 5], spread=0.5, generator=generator)
    del rows["log_sum_squares"]
    policy = -20 * torch.rand(5, generator=generator)
    reference = policy - kl + torch.randn(5, generator=generator)
    examples: dict[str, Any] = {"desirable": [True, False, True, True, False], **rows}
    return examples | {"kl_logprobs": round_to_grid(policy), "kl_reference_logprobs": round_to_grid(reference)}


def sample_scores(seed: int) -> dict[str, Any]:
    generator = torch.Generator().manual_seed(seed)
    chosen, rejected = 2 * torch.randn(2, 5, generator=generator)
    margin = torch.rand(5, generator=generator)
    return {"chosen": round_to_grid(chosen), "rejected": round_to_grid(rejected), "margin": round_to_grid(margin)}


def sample_batches() -> dict[str, dict[str, Any]]:
    sequences = sample_rows([5, 3, 9, 7], spread=0.0, generator=torch.Generator().manual_seed(SEED + 5))
    return {
        "pairs": sample_pairs([3, 1, 5, 2, 4], [5, 9, 3, 7, 4], [8, 4, 3, 6, 9], spread=0.5, scale=0.8, seed=SEED),
        "wide_pairs": sample_pairs([2, 6, 1], [6, 3, 8], [4, 7, 5], spread=2.0, scale=6.0, seed=SEED + 1),
        "examples": sample_examples(kl=1.0, seed=SEED + 2),
        "examples_negative_kl": sample_examples(kl=-1.0, seed=SEED + 3),
        "scores": sample_scores(SEED + 4),
        "sequences": {"logprobs": sequences["logprobs"]},
    }


def make_cases() -> Iterator[dict[str, Any]]:
    for batch_name in ("pairs", "wide_pairs"):
        for name, settings, convention in DPO_CASES:
            case = build_case(name, "DPOTrainer._compute_loss", compute_dpo_loss, batch_name, settings, convention)
            if name not in NOT_SEPARABLE:
                case["per_pair"] = compute_individual_losses(compute_dpo_loss, batch_name, settings)
            yield case
        for name, settings, convention in CPO_CASES:
            source = "CPOTrainer.get_batch_loss_metrics"
            yield build_case(name, source, compute_reference_free_loss, batch_name, settings, convention)
        yield build_case(
            "orpo",
            "ORPOTrainer.get_batch_loss_metrics",
            compute_reference_free_loss,
            batch_name,
            {"beta": 0.1},
            "no reference; log-odds from log-probs averaged over the response tokens; per_pair is -beta * log sigmoid "
            "of them, its mean over pairs is added to nll, a mean over all chosen tokens of the batch, prompts "
            "included but for their first token; TRL's fp32 widened to fp64 here",
        )
    for name, batch_name, settings, convention in KTO_CASES:
        case = build_case(name, "KTOTrainer._compute_loss", compute_kto_loss, batch_name, settings, convention)
        if settings["loss_type"] == "kto":
            case["convention"] += "; kl is max(0, mean over the batch of kl_logprobs - kl_reference_logprobs), detached"
        yield case
    for name, settings in (
        ("reward", {"margin": False}),
        ("reward_margin", {"margin": True}),
        ("reward_centered", {"margin": False, "center_rewards_coefficient": 0.01}),
        ("reward_margin_centered", {"margin": True, "center_rewards_coefficient": 0.01}),
    ):
        convention = "mean over pairs, the centering term too; per_pair is each pair's loss alone"
        case = build_case(name, "RewardTrainer.compute_loss", compute_reward_loss, "scores", settings, convention)
        yield case | {"per_pair": compute_individual_losses(compute_reward_loss, "scores", settings)}
    for loss_type in ("nll", "dft"):
        for count in (None, 40):
            settings = {"loss_type": loss_type, "num_items_in_batch": count}
            convention = "sum over tokens, divided by num_items_in_batch, or by the batch's own tokens where it is null"
            if loss_type == "dft":
                convention += "; the factor exp(log-prob) has no gradient"
            name = loss_type if count is None else f"{loss_type}_of_{count}"
            yield build_case(name, "SFTTrainer.compute_loss", compute_sft_loss, "sequences", settings, convention)


def format_json(value: Any, indent: str = "") -> str:
    """Format a value as JSON, with each list of scalars on one line and floats rounded to 15 significant digits."""
    if isinstance(value, dict):
        inner = indent + "  "
        lines = ",\n".join(f"{inner}{json.dumps(key)}: {format_json(entry, inner)}" for key, entry in value.items())
        return f"{{\n{lines}\n{indent}}}"
    if isinstance(value, list) and any(isinstance(entry, list | dict) for entry in value):
        inner = indent + "  "
        return "[\n" + ",\n".join(inner + format_json(entry, inner) for entry in value) + f"\n{indent}]"
    if isinstance(value, list):
        return "[" + ", ".join(format_json(entry) for entry in value) + "]"
    return json.dumps(float(f"{value:.15g}") if isinstance(value, float) else value)


torch.set_default_dtype(torch.float64)
BATCHES = sample_batches()

if __name__ == "__main__":
    about = {
        "script": "tests/golden/make_preference.py",
        "seed": SEED,
        "dtype": "float64",
        "python": platform.python_version(),
        "versions": {name: version(name).split("+")[0] for name in ("trl", "transformers", "torch")},
        "layout": "logprobs: natural log of the probability of each response token, one row for each sequence; "
        "prompt_logprobs: those of the prompt tokens after the first; log_sum_squares: log sum_v p_v^2 of the same "
        "positions; kl_*: log-probs of whole mismatched responses; gradients: of loss, by logprobs or by scores.",
    }
    TARGET.write_text(
        format_json({"about": about, "batches": BATCHES, "cases": list(make_cases())}) + "\n", encoding="utf-8"
    )
    print(f"{TARGET}: {TARGET.stat().st_size} bytes", file=sys.stderr)
