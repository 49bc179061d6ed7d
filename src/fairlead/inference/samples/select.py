"""`fairlead select`: picks the best scored samples, as a training round does, and writes demonstrations or pairs."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import torch
from pydantic import Field, model_validator
from torch import Tensor

from fairlead.algorithms.online_dpo import PairStrategy, select_pair
from fairlead.config import Recipe
from fairlead.data.rendering.render import Tree
from fairlead.data.sources import write_jsonl
from fairlead.errors import ConfigError, DataError
from fairlead.inference.samples.settings import Settings, parse_command_settings, require_jsonl
from fairlead.models.loading.folders import resolve_folder
from fairlead.models.loading.location import read_meta
from fairlead.ops.sampling import stream_key
from fairlead.rollout.engines.teacher import open_policy
from fairlead.rollout.filters import open_discard_rules
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.rewards.validate import MIN_CONSTANT_SAMPLES
from fairlead.rollout.rows import Row, compute_discard_rates, count_samples_per_prompt, read_samples, rows_to_rollouts
from fairlead.rollout.select import SelectSettings, select
from fairlead.utils.devices import pick_device

OTHERS = ("seed", "model.device")
NO_LENGTH_LIMIT = 2**20
"""The renderer's length limit. Nothing is truncated here."""


class SelectFileSettings(SelectSettings):
    pairs: PairStrategy | None = None
    """Write one pair per prompt instead of demonstrations: the best and the worst sample (max_min), the best two
    (max_max), the best and a random other (max_random), or two at random (random). A tie gives no pair.
    """
    round: int = Field(default=0, ge=0)
    """The round of an online algorithm to reproduce. It seeds the random choice of pairs."""
    missing_eos_penalty: float = Field(default=0.0, ge=0)
    """Subtracted from the score of a response that was truncated at the length limit."""
    kl_coef: float = Field(default=0.0, ge=0)
    """Rank samples by score - kl_coef * (log policy - log reference). A value above 0 needs policy and reference."""
    policy: str | None = None
    """With kl_coef, the model that generated the samples: a run, a folder or a Hub ID."""
    reference: str | None = None
    """With kl_coef, the reference model: a run, a folder or a Hub ID."""
    temperature: float = Field(default=1.0, gt=0)
    """With kl_coef, the temperature at which the samples were generated."""

    @model_validator(mode="after")
    def _check_options(self) -> SelectFileSettings:
        is_set = [self.policy is not None, self.reference is not None]
        if is_set != [self.kl_coef > 0] * 2:
            raise ValueError(
                f"kl_coef above 0, policy and reference must be set together, got kl_coef={self.kl_coef:g}, "
                f"policy={self.policy} and reference={self.reference}"
            )
        if self.pairs is not None and (self.collect == "top" or self.keep is not None):
            raise ValueError(f"pairs={self.pairs} selects two samples per prompt; remove keep and collect=top")
        return self


def select_file(scored: str | Path, settings: Settings = (), *, out: str | Path) -> dict[str, Any]:
    """Rank the samples of a file written by `fairlead score`, and write the selected ones to ``out`` atomically.

    ``settings`` are the fields of `SelectFileSettings`, except `clean`, which must be applied before scoring.
    Samples discarded earlier or by `discard` are not ranked, and are written to ``OUT.discarded.jsonl``.

    Returns:
        The numbers of prompts, samples and selected samples, and the fraction of prompts with no sample left.
        ``scores`` has the means of the selected samples, of all samples, and of each prompt's first sample,
        which shows what the model achieves without selection.

    Raises:
        TrainingError: if too many prompts have no sample left.
        DataError: if a row has no score, or all scores are equal.
    """
    require_jsonl(out)
    recipe = parse_command_settings("select", settings, SelectFileSettings, OTHERS)
    options: SelectFileSettings = recipe.settings
    if options.clean:
        raise ConfigError("clean cannot change responses that are already scored", hint="pass it to `fairlead score`")
    rows = read_samples(scored)
    if missing := [i for i, row in enumerate(rows, start=1) if "score" not in row]:
        raise DataError(f"{scored}: row {missing[0]} has no score", hint="run `fairlead score` on the samples first")
    find_reason = open_discard_rules(options.discard)
    counts = count_samples_per_prompt(rows)
    reasons = [row.get("discarded") or find_reason(i, row["response"]) for i, row in enumerate(rows)]
    scores = torch.tensor(
        [torch.nan if reason else row["score"] for row, reason in zip(rows, reasons, strict=True)], dtype=torch.float64
    )
    keys = scores - options.missing_eos_penalty * torch.tensor([not row["finished"] for row in rows])
    if options.policy is not None and options.reference is not None:
        policy, reference = (_compute_logprobs(name, rows, recipe) for name in ("policy", "reference"))
        keys = keys - options.kl_coef * (policy - reference)
    keep, empty_fraction = select(keys, counts, options, compute_discard_rates(reasons))
    is_ranked = ~keys.isnan()
    firsts = scores[torch.tensor([0, *accumulate(counts[:-1])])]
    if options.pairs is None:
        _require_difference(keys[is_ranked], int(keep.sum()), str(scored))
        kept = [row for row, is_kept in zip(rows, keep.tolist(), strict=True) if is_kept]
    else:
        kept, keep = _build_pairs(rows, keys, counts, options.pairs, (recipe.seed, "pairs", options.round))
    write_jsonl(out, kept)
    _write_discarded(
        Path(out), [{**row, "discarded": reason} for row, reason in zip(rows, reasons, strict=True) if reason]
    )
    return {
        "scored": str(scored),
        "out": str(out),
        "prompts": len(counts),
        "samples": len(rows),
        "selected": int(keep.sum()),
        **({} if options.pairs is None else {"pairs": len(kept)}),
        "prompts_without": empty_fraction,
        "discarded": dict(Counter(reason for reason in reasons if reason)),
        "scores": {
            "selected": float(scores[keep].mean()),
            "first": float(firsts[~firsts.isnan()].mean()) if bool((~firsts.isnan()).any()) else None,
            "all": float(scores[is_ranked].mean()),
        },
    }


def describe(result: dict[str, Any]) -> str:
    """Return a one-line summary of the result of `select_file`."""
    discarded = "; ".join(f"{count:,} {reason}" for reason, count in result["discarded"].items())
    scores = result["scores"]
    pairs = f", as {result['pairs']:,} pairs" if "pairs" in result else ""
    return (
        f"selected {result['selected']:,} of {result['samples']:,} samples of {result['prompts']:,} prompts{pairs}; "
        f"prompts with no sample left: {result['prompts_without']:.0%}; discarded: {discarded or 'none'}; mean score: "
        f"{scores['selected']:.3g} selected, {scores['all']:.3g} overall"
    )


def _build_pairs(
    rows: Sequence[Row], keys: Tensor, counts: Sequence[int], strategy: PairStrategy, key: tuple[int | str, ...]
) -> tuple[list[Row], Tensor]:
    """Return one row per prompt that yields a pair, and a mask [S] of the samples used.

    Raises DataError if there are none.
    """
    pairs = list[Row]()
    keep = torch.zeros(len(rows), dtype=torch.bool)
    for prompt, (start, prompt_keys) in enumerate(zip(accumulate(counts, initial=0), keys.split(counts), strict=False)):
        if indices := select_pair(prompt_keys, strategy, stream_key(*key, prompt)):
            sides = [rows[start + side] for side in indices]
            keep[[start + side for side in indices]] = True
            shared = {name: sides[0][name] for name in ("prompt", "tools", "columns") if name in sides[0]}
            texts = {name: side["response"] for name, side in zip(("chosen", "rejected"), sides, strict=True)}
            scores = {f"score_{name}": side["score"] for name, side in zip(texts, sides, strict=True)}
            pairs.append({**shared, **texts, **scores, "finished": [side["finished"] for side in sides]})
    if not pairs:
        raise DataError(
            "no prompt has two samples with different scores", hint="use a reward that distinguishes the responses"
        )
    return pairs, keep


def _compute_logprobs(name: str, rows: Sequence[Row], recipe: Recipe) -> Tensor:
    """Return the responses' log-probabilities [S] under the model in the setting ``name``, then unload the model."""
    options = recipe.settings
    path = getattr(recipe.settings, name)
    template = read_meta(resolve_folder(options.policy)).get("template", "plain")  # For a reference without a template.
    models, renderer = open_policy(
        path, name, template, max_length=NO_LENGTH_LIMIT, device=pick_device(recipe.model.device)
    )
    rollouts = rows_to_rollouts(rows, renderer)
    prompts = renderer.prompt_ids([rollout.prompt for rollout in rollouts])
    trees = [Tree(ids, (rollout.response_ids,)) for ids, rollout in zip(prompts, rollouts, strict=True)]
    budget = recipe.train.tokens_or_default
    logprobs = measure_tokens(models, trees, others=(), temperature=options.temperature, budget=budget)[
        "behaviour_logprobs"
    ]
    del models
    gc.collect()  # Modules form reference cycles, so the policy would otherwise stay loaded with the reference.
    return torch.stack([row.double().sum() for row in logprobs])


def _require_difference(scores: torch.Tensor, kept: int, path: str) -> None:
    if kept < len(scores) and len(scores) >= MIN_CONSTANT_SAMPLES and bool((scores == scores[0]).all()):
        raise DataError(
            f"{path}: all {len(scores)} scores are {float(scores[0]):g}, so the selection would be arbitrary",
            hint="use a reward that distinguishes the responses",
        )


def _write_discarded(out: Path, rows: list[dict[str, Any]]) -> None:
    path = out.with_suffix(".discarded.jsonl")
    if rows:
        write_jsonl(path, rows)
    else:
        path.unlink(missing_ok=True)
