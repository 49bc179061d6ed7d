"""Released functions and classes that Fairlead itself no longer uses."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from fairlead._compat.recipes import resolve_as_releases
from fairlead.algorithms.settings.tuning import STEERED, Rates
from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.stats.measure import Rate
from fairlead.results.diagnostics.diversity import iter_ngrams


@dataclass(frozen=True, slots=True)
class Numerics:
    """The optimisations that version 0.1 could switch off to reproduce older results. They are now always on."""

    logit_rows: int = 1
    shared_prefixes: bool = False
    onednn: bool = False
    fast_rollouts: bool = False
    fused_lora: bool = False

    @classmethod
    def recorded(cls, hardware: Mapping[str, Any]) -> Numerics:
        return cls(**{field.name: hardware[field.name] for field in fields(cls) if field.name in hardware})


def current() -> Numerics:
    from fairlead.ops import logprobs, onednn

    return Numerics(logprobs.MIN_CHUNK_ROWS, True, onednn.is_faster(), True, True)


def using(numerics: Numerics) -> AbstractContextManager[None]:
    return nullcontext()


def resolve_for_all_releases(resolved: ResolvedRecipe) -> list[dict[str, Any]]:
    readings = resolve_as_releases(resolved)
    return [readings[release] for release in ("current", "64bf5cb", "22ddf60")]


def as_released(resolved: ResolvedRecipe) -> dict[str, Any]:
    return resolve_as_releases(resolved)["22ddf60"]


MAX_PHRASE_WORDS = 3
_WORD_OR_PUNCTUATION = re.compile(r"\w+|[^\w\s]")


@dataclass(frozen=True, slots=True)
class PhraseGrowth:
    """A phrase that has become more frequent, with its share of all n-grams of the same length before and now."""

    phrase: str
    before: float
    now: float


def find_growing_phrase(
    before: Sequence[str], now: Sequence[str], *, factor: float, share: float
) -> PhraseGrowth | None:
    """Return the most frequent phrase of one to three words or punctuation marks that has grown, or None.

    A phrase has grown if it makes up at least ``share`` of the n-grams in ``now``, and at least ``factor`` times its
    share in ``before``, which is add-one smoothed. The shortest phrase wins a tie.
    """
    earlier, later = ([_WORD_OR_PUNCTUATION.findall(text.lower()) for text in texts] for texts in (before, now))
    growth: PhraseGrowth | None = None
    for n in range(1, MAX_PHRASE_WORDS + 1):
        old, new = (Counter(gram for words in texts for gram in iter_ngrams(words, n)) for texts in (earlier, later))
        for gram, count in new.most_common():
            now_share = count / new.total()
            if now_share < max(share, 0.0 if growth is None else growth.now):
                break
            old_share = (old[gram] + 1) / (old.total() + 1)
            if now_share >= factor * old_share and (growth is None or now_share > growth.now):
                growth = PhraseGrowth(" ".join(gram), old_share, now_share)
                break
    return growth


Z = Z_95 = 1.959964


def rate(hits: int, number: int, effective: float | None = None) -> Rate:
    """Return a proportion with its Wilson score interval (Wilson 1927).

    ``effective`` is the effective sample size, if the ``number`` observations are not independent.
    """
    n = number if effective is None else effective
    share = hits / number
    spread = Z * math.sqrt(share * (1 - share) / n + Z**2 / (4 * n**2))
    centre = share + Z**2 / (2 * n)
    scale = 1 + Z**2 / n
    return Rate(hits, number, share, (centre - spread) / scale, (centre + spread) / scale)


KL_BUDGETS = {"raft": 6.0, "rft": 6.0}
OFFLINE_RATES = {
    "reward": Rates(4e-4, 4e-5),
    **dict.fromkeys(("orpo", "cpo"), Rates(4e-4, 4e-5, 0.25)),
    **dict.fromkeys(("dpo", "kto", "bco", "simpo"), STEERED),
}
PROBE_SIZE = 32
MAX_REPEATED_TRIGRAMS = 0.3


def save_final(directory: Any, stage: Any, checkpointer: Any, step: int | None = None) -> None:
    from fairlead.run.save import write_model
    from fairlead.training.checkpoint import load_weights

    if step is None and stage.recipe.train.save_best:
        step = checkpointer.best_step
    if step is not None:
        load_weights(checkpointer.path(step), stage.models.trainable, stage.ranks)
    write_model(directory, stage)


def save_best_run(directory: Any, stage: Any, checkpointer: Any, step: int) -> None:
    from fairlead.results.diagnostics.outcome import Verdict
    from fairlead.results.diagnostics.selection import Candidate
    from fairlead.results.diagnostics.verdict import build_verdict
    from fairlead.run.save import JudgedModel, save_as_run

    model = JudgedModel(Candidate(step), Verdict.from_summary({"verdict": build_verdict(directory.path, step)}))
    with checkpointer.use_weights(step, current_step=stage.step()):
        save_as_run(directory, directory.best, stage, model)


FAMILIES = frozenset(
    {
        "cohere",
        "gemma",
        "gemma2",
        "gemma3_text",
        "gpt2",
        "gpt_neox",
        "granite",
        "llama",
        "mistral",
        "olmo2",
        "opt",
        "phi",
        "phi3",
        "qwen2",
        "qwen3",
        "smollm3",
    }
)
MOE_FAMILIES = frozenset({"mixtral", "qwen3_moe"})
"""The model types that releases packed. A check now decides that for each model."""
CHECKED_LAYERS = 6
MAX_NEEDED_SHARE = WORTH = 0.8


def find_needed_positions(batch: Any, *, tokens: bool, ends: bool) -> Any:
    """Return the flat indices of the positions before the target ``tokens``, and of the ``ends`` of the sequences."""
    is_read = batch.loss_mask.new_zeros(batch.input_ids.numel())
    if tokens:
        rows, columns = batch.loss_mask.nonzero(as_tuple=True)
        is_read[rows * batch.input_ids.shape[1] + batch.previous[rows, columns]] = True
    if ends:
        is_read[batch.sequence_ends] = True
    return is_read.nonzero()[:, 0]


def restrict_last_mlp(network: Any, places: Any, number: int) -> AbstractContextManager[None]:
    """The last layer is now computed for all tokens, which gives the same results at ``places``."""
    return nullcontext()


read_places = find_needed_positions
last_mlp_at = restrict_last_mlp
HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_state_dict_pre_hooks")


def link_weights(model: Path, copy: Path) -> None:
    """Let a copy of a model share its disk space, if the file system has hard links."""
    for weights in copy.glob("*.safetensors"):
        with suppress(OSError):
            link = weights.with_suffix(".link")
            link.hardlink_to(model / weights.name)
            link.replace(weights)
