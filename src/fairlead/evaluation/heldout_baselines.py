"""Compares a trained reward model with the length and TF-IDF baselines on its held-out pairs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fairlead.algorithms import find
from fairlead.data.splitting.splits import assign_split
from fairlead.errors import ConfigError
from fairlead.evaluation.baselines import length_only, tf_idf
from fairlead.evaluation.crossval import VALIDATION_FRACTION, group_key
from fairlead.evaluation.opening import open_runs
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.evaluation.reward_quality import pair_margins
from fairlead.results.diagnostics.baselines import compare
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards import open_model
from fairlead.run.inputs.data import follow_manifest, load_data
from fairlead.run.loading.build import PythonInputs
from fairlead.types import Preference
from fairlead.utils.devices import pick_device


def compare_with_baselines(run: str | Path, *, out: str | Path, seed: int = 0) -> dict[str, Any]:
    """Return the held-out accuracy of a reward run and of both baselines, and write it to ``out/baselines.json``.

    The baselines are fitted on the run's training pairs. Pairs that training dropped are left out, but responses are
    not truncated to `data.max_length`. The result has the ``accuracy``, ``baselines``, ``differences`` and ``verdict``
    of `cross_validate`, without the cost of training one model per fold.

    Raises:
        ConfigError: if the run did not train a reward model on pairs, or held out none.
    """
    (opened,) = open_runs([run])
    recipe = opened.recipe
    if not opened.is_run or opened.role != "reward" or find(recipe.algorithm).record(recipe.settings) is not Preference:
        raise ConfigError(f"{run} is not a reward run that was trained on pairs", hint="pass a `train: reward` stage")
    inputs = follow_manifest(PythonInputs(), opened.directory.read_manifest())
    train, heldout, _ = load_data(recipe, Preference, inputs)
    if not heldout:
        raise ConfigError(f"{run} has no held-out pairs", hint="set data.eval_fraction or data.eval_path in that stage")
    train = _keep_rendered_pairs(train, opened)
    heldout = _keep_rendered_pairs(heldout, opened)

    shares = {"fit": 1 - VALIDATION_FRACTION, "choose": VALIDATION_FRACTION}
    is_validation = [assign_split(group_key(pair), shares, seed) == "choose" for pair in train]
    direction, length_margins = length_only(train, heldout)
    features, tf_idf_margins = tf_idf(train, heldout, is_validation)
    reward_margins = pair_margins(open_model(opened.path, device=pick_device(recipe.model.device)), heldout)
    margins = {"reward": reward_margins, "length_only": length_margins, "tf_idf": tf_idf_margins}
    result = {
        "train_pairs": len(train),
        "rules": {"length_only": direction, "tf_idf": features},
        **compare(margins, [group_key(pair) for pair in heldout], seed=seed),
    }
    RunDirectory(Path(out)).write_json("baselines.json", result)
    return result


def _keep_rendered_pairs(pairs: Sequence[Preference], run: EvaluatedRun) -> list[Preference]:
    renderer = run.renderer()
    renderer.truncates_prompts = run.recipe.data.truncate_prompts
    _, kept, _ = renderer.trees(pairs)
    return [pairs[index] for index in dict.fromkeys(kept)]
