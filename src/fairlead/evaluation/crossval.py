"""Cross-validates a reward recipe, and compares it with baselines on the same folds.

Each pair is scored once, by a model that was not trained on its prompt. Each fold is an ordinary training run.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.algorithms import find
from fairlead.config import DataSection, Recipe
from fairlead.config.resolve import ResolvedRecipe
from fairlead.data.filtering.filters import apply_filters
from fairlead.data.reading.records import load_records
from fairlead.data.sources import Counts
from fairlead.data.splitting.splits import assign_fold, assign_split, keyed_hash
from fairlead.errors import ConfigError, RunError
from fairlead.evaluation.baselines import length_only, tf_idf
from fairlead.evaluation.reward_quality import pair_margins
from fairlead.images.locations import use_image_settings
from fairlead.results.diagnostics.baselines import compare
from fairlead.results.diagnostics.statistics import (
    correctness,
    estimate_proportion,
)
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.upgrade import upgrade_plan
from fairlead.rollout.rewards import open_model
from fairlead.run.inputs.data import PythonInputs, prepare_data
from fairlead.run.settings.identity import find_changes
from fairlead.run.settings.resolve import resolve
from fairlead.run.train import run_stage
from fairlead.types import Preference
from fairlead.utils.devices import pick_device

VALIDATION_FRACTION = 0.25
"""The fraction of the training prompts that a baseline uses to choose its features."""


def cross_validate(
    recipe: ResolvedRecipe | str | Path | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    *,
    folds: int = 5,
    out: Path | str,
    learning_curve: Sequence[float] | None = (),
    data: Iterable[Mapping[str, Any]] | None = None,
) -> dict[str, Any]:
    """Return the k-fold accuracy of a reward recipe on the pairs in ``data.path``, or on the rows in ``data``.

    Pairs whose prompts start with the same user message are in the same fold. One run per fold is trained in
    ``out/fold-0`` and so on. Finished folds are reused, and an unfinished fold is resumed.

    Returns:
        The contents of ``out/crossval.json``: the out-of-fold ``accuracy``, the ``baselines`` (``length_only``
        and ``tf_idf``), the ``differences`` from them with sign-flip p-values, ``by_fold``, the
        ``learning_curve`` (fold 0 trained on the given fractions of its prompts) and a one-sentence
        ``verdict``. Intervals are 95 % intervals over prompts.

    Raises:
        ConfigError: if the recipe does not train a reward model, or there are too few prompts.
        RunError: if ``out`` contains a different cross-validation.
    """
    if not isinstance(recipe, ResolvedRecipe):
        resolved = resolve(recipe, overrides)
    else:
        resolved = resolve(recipe.as_dict(), overrides) if overrides else recipe
    settings = resolved.recipe
    learning_curve = learning_curve or ()
    _check_settings(settings, folds, learning_curve)
    pairs, counts = _load_pairs(settings, data)
    keys = [group_key(pair) for pair in pairs]
    pair_folds = [assign_fold(key, folds, settings.seed) for key in keys]
    if len(set(pair_folds)) < folds:
        raise ConfigError(
            f"with only {len(set(keys))} prompts, one of the {folds} folds is empty",
            hint="use more pairs or fewer folds",
        )
    out = Path(out)
    resolved = _save_or_check_plan(out, resolved, {"folds": folds, "data": _hash_pairs(pairs)})

    fold_recipe = _without_reading_options(resolved)
    margins, by_fold = _score_folds(fold_recipe, pairs, keys, pair_folds, out)
    result = {
        "folds": folds,
        "seed": settings.seed,
        "pairs": len(pairs),
        "prompts": len(set(keys)),
        "data": counts.as_dict(),
        **compare(margins, keys, seed=settings.seed),
        "by_fold": by_fold,
        "learning_curve": [
            _measure_curve_point(fold_recipe, share, pairs, keys, pair_folds, margins["reward"], out)
            for share in learning_curve
        ],
    }
    RunDirectory(out).write_json("crossval.json", result)
    return result


def _load_pairs(recipe: Recipe, rows: Iterable[Mapping[str, Any]] | None) -> tuple[list[Preference], Counts]:
    section = prepare_data(recipe, PythonInputs()).data if rows is None else recipe.data
    source = section.path if rows is None else list(rows)
    if source is None:
        raise ConfigError("data.path is not set", hint="for example, data.path=pairs.jsonl")
    with use_image_settings(section.image_folder, section.skip_broken_images):
        pairs, counts = load_records(
            source, Preference, limit=section.limit, weights=section.weights, **section.reading_options
        )
    return list(apply_filters(pairs, section.filter, counts)), counts


def _score_folds(
    resolved: ResolvedRecipe, pairs: Sequence[Preference], keys: Sequence[str], pair_folds: Sequence[int], out: Path
) -> tuple[dict[str, NDArray[np.float64]], list[dict[str, Any]]]:
    """Return the out-of-fold margins [P] of the reward model and of each baseline, and a summary of each fold."""
    margins = {name: np.zeros(len(pairs)) for name in ("reward", "length_only", "tf_idf")}
    shares = {"fit": 1 - VALIDATION_FRACTION, "choose": VALIDATION_FRACTION}
    by_fold: list[dict[str, Any]] = []
    for fold in sorted(set(pair_folds)):
        heldout_indices, train_indices = _split_fold(pair_folds, fold)
        heldout = [pairs[i] for i in heldout_indices]
        train = [pairs[i] for i in train_indices]
        is_validation = [assign_split(keys[i], shares, resolved.recipe.seed) == "choose" for i in train_indices]
        margins["reward"][heldout_indices] = _train_and_score(resolved, train, heldout, out / f"fold-{fold}")
        direction, margins["length_only"][heldout_indices] = length_only(train, heldout)
        features, margins["tf_idf"][heldout_indices] = tf_idf(train, heldout, is_validation)
        accuracies = {name: float(correctness(values[heldout_indices]).mean()) for name, values in margins.items()}
        rules = {"length_only": direction, "tf_idf": features}
        by_fold.append({"fold": fold, "pairs": len(heldout_indices), "accuracy": accuracies, "rules": rules})
    return margins, by_fold


def _without_reading_options(resolved: ResolvedRecipe) -> ResolvedRecipe:
    """Return the recipe without its reading and filtering options, for pairs that have already been loaded."""
    plain = DataSection()
    settings = resolved.as_dict()
    settings["data"] |= {name: getattr(plain, name) for name in ("format", "columns", "weights", "limit")}
    settings["data"]["filter"] = plain.filter.model_dump()
    return resolve(settings)


def group_key(pair: Preference) -> str:
    """Return the key that keeps related pairs in one fold: the prompt's first user message, or the prompt itself."""
    if isinstance(pair.prompt, str):
        return pair.prompt
    return next((turn["content"] for turn in pair.prompt if turn["role"] == "user"), pair.prompt[0]["content"])


# --- one fold ------------------------------------------------------------------------------------------------------


def _train_and_score(
    resolved: ResolvedRecipe, train: Sequence[Preference], heldout: Sequence[Preference], folder: Path
) -> list[float]:
    """Train the recipe in ``folder`` unless it has already finished, and return its margins on the held-out pairs."""
    recipe = resolved.recipe
    if not RunDirectory(folder).model.is_dir():
        # Choosing the best checkpoint on the held-out fold would inflate its accuracy, so use the recipe's own split.
        eval_rows = None if recipe.train.save_best else [_to_row(pair) for pair in heldout]
        run_stage(resolved, PythonInputs(data=[_to_row(pair) for pair in train], eval_data=eval_rows), folder=folder)
    return pair_margins(open_model(str(folder), device=pick_device(recipe.model.device)), heldout)


def _measure_curve_point(
    resolved: ResolvedRecipe,
    share: float,
    pairs: Sequence[Preference],
    keys: Sequence[str],
    pair_folds: Sequence[int],
    fold_margins: NDArray[np.float64],
    out: Path,
) -> dict[str, Any]:
    """Return the accuracy on fold 0 after training on a fraction of the other folds' prompts.

    The subsets are nested.
    """
    seed = resolved.recipe.seed
    heldout_indices, train_indices = _split_fold(pair_folds, 0)
    shuffled = sorted({keys[i] for i in train_indices}, key=lambda key: keyed_hash(seed, "share", key))
    subset = set(shuffled[: math.ceil(share * len(shuffled))])
    train = [pairs[i] for i in train_indices if keys[i] in subset]
    margins = fold_margins[heldout_indices].tolist()
    if share < 1:
        margins = _train_and_score(resolved, train, [pairs[i] for i in heldout_indices], out / f"share-{share:g}")
    accuracy = estimate_proportion(correctness(margins), [keys[i] for i in heldout_indices])
    return {"share": share, "pairs": len(train), "prompts": len(subset), "accuracy": accuracy.as_dict()}


def _split_fold(pair_folds: Sequence[int], fold: int) -> tuple[list[int], list[int]]:
    """Return the indices of the pairs that are held out in ``fold``, and the indices of the others."""
    heldout = [i for i, pair_fold in enumerate(pair_folds) if pair_fold == fold]
    return heldout, [i for i, pair_fold in enumerate(pair_folds) if pair_fold != fold]


# --- validation and resuming -----------------------------------------------------------------------------------------


def _check_settings(recipe: Recipe, folds: int, learning_curve: Sequence[float]) -> None:
    algorithm = find(recipe.algorithm)
    if algorithm.record(recipe.settings) is not Preference or "reward" not in algorithm.roles(recipe.settings):
        raise ConfigError(
            f"algorithm={recipe.algorithm} does not train a reward model on pairs", hint="use a reward recipe"
        )
    if folds < 2:
        raise ConfigError(f"folds must be at least 2, got {folds}")
    for share in learning_curve:
        if not 0 < share <= 1:
            raise ConfigError(f"each fraction of the learning curve must be above 0 and at most 1, got {share}")
    holds_out = recipe.data.eval_fraction or "data.eval_fraction" in recipe.auto
    if recipe.train.save_best and not holds_out and recipe.data.eval_path is None:
        raise ConfigError(
            "train.save_best would choose the checkpoint on the held-out fold, which would inflate its accuracy",
            hint="set data.eval_fraction=0.1, or train.save_best=false",
        )


def _save_or_check_plan(out: Path, resolved: ResolvedRecipe, data: Mapping[str, Any]) -> ResolvedRecipe:
    """Record the setup in ``out``, or raise RunError if it has a different recipe, data or number of folds.

    Returns the recipe of the first fold, which keeps its values if a default has changed since.
    """
    path = out / "plan.json"
    if path.is_file():
        saved = upgrade_plan(json.loads(path.read_text("utf-8")))
        changed = [change.key for change in find_changes(saved["recipe"], resolved, saved)]
        changed += [name for name in data if saved.get(name) != data[name]]
        if changed:
            raise RunError(
                f"{out} contains a cross-validation with different settings: {', '.join(changed)}",
                hint=f"choose a different folder, or remove {out}",
            )
        return resolve(saved["recipe"])
    RunDirectory(out).write_json(path.name, {"recipe": resolved.as_dict(), "chosen": resolved.choices, **data})
    return resolved


def _hash_pairs(pairs: Sequence[Preference]) -> str:
    rows = json.dumps([_to_row(pair) for pair in pairs])
    return hashlib.sha256(rows.encode()).hexdigest()


def _to_row(pair: Preference) -> dict[str, Any]:
    """Convert a pair to a row that is read back as the same pair."""
    prompt = pair.prompt if isinstance(pair.prompt, str) else list(pair.prompt)
    tools = {"tools": list(pair.tools)} if pair.tools else {}
    return {"prompt": prompt, "chosen": pair.chosen, "rejected": pair.rejected, "margin": pair.margin, **tools}
