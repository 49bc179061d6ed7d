"""Evaluates a reward model or a classifier: measures it on held-out pairs, and probes it for weaknesses."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.data.rendering.templates import render_turns
from fairlead.errors import ConfigError, Interrupted, describe_error
from fairlead.evaluation.responses import EvaluatedRun, EvaluationPlan, ScoreSource
from fairlead.evaluation.reward_quality import ScoredPairs, measure, score_pairs
from fairlead.models.loading.folders import resolve_folder
from fairlead.models.loading.pretrained import read_config
from fairlead.models.loading.reward_start import count_labels
from fairlead.ops.sampling import permutation, stream_key
from fairlead.results.diagnostics.probes import RewardProbe, pair_responses
from fairlead.results.report.reward import PROBE_PREFIX
from fairlead.rollout.rewards import LabelReward, ModelReward, ModelSource, open_model, sources
from fairlead.rollout.rewards.reward_model import is_trained_reward, load_classifier
from fairlead.types import Demonstration, Preference, Prompt, Response, Reward, Rollout, track_progress
from fairlead.utils import messages

QUALITY_FILE = "evaluation/reward_quality.json"


def evaluate_reward_model(
    run: EvaluatedRun, plan: EvaluationPlan, say: Callable[[str], None]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a reward model's serialised metrics and the description of its data. Without pairs, it is only probed."""
    reward = _open_reward(run, plan)
    if plan.pairs:
        with plan.progress(f"{run.name}: scoring pairs"):
            metrics, num_cut = _measure_on_pairs(run, reward, plan)
        counts = {"pairs": plan.counts["pairs"] | {"cut": num_cut}}
    else:
        (run.directory.path / QUALITY_FILE).unlink(missing_ok=True)
        metrics = {}
        counts = {"demonstrations": plan.counts["demonstrations"]}
    try:
        probes = _run_probes(run, reward, plan)
        reason = "it needs at least 4 different responses, and scores that vary"
    except Interrupted:
        raise
    except Exception as error:  # The accuracy must not be lost because the model fails on an edited text.
        if not plan.pairs:
            raise
        probes = {}
        reason = describe_error(error)
    if not probes:
        say(messages.WarningText(f"warning: {run.name} was not probed for weaknesses: {reason}"))
    return metrics | probes, {"reference": None, "pairs": len(plan.pairs), "seed": plan.seed, "data": counts}


def select_label(label: str, scores: Mapping[str, ScoreSource], runs: Sequence[EvaluatedRun]) -> dict[str, ScoreSource]:
    """Return the rewards, with ``label`` selected in each one that is the path of a model with several outputs.

    Raises ConfigError if neither a reward nor one of the evaluated ``runs`` has several outputs.
    """
    labelled = {
        name: ModelSource(path=str(source), label=label)
        for name, source in scores.items()
        if isinstance(source, str | Path)
        and isinstance(sources(source)[0], ModelSource)
        and _has_several_outputs(str(source))
    }
    if not labelled and not any(run.role == "reward" and _has_several_outputs(run.path) for run in runs):
        raise ConfigError(
            f"label={label} has no effect, because no reward or evaluated model has several labels",
            hint="remove --label",
        )
    return {**scores, **labelled}


def _has_several_outputs(path: str) -> bool:
    return count_labels(str(resolve_folder(path) or path)) > 1


def _open_reward(run: EvaluatedRun, plan: EvaluationPlan) -> ModelReward | LabelReward:
    if not _has_several_outputs(run.path):
        return open_model(run.path, device=plan.device)
    source = ModelSource(path=run.path, label=plan.label)
    if is_trained_reward(run.path):
        return open_model(run.path, device=plan.device, options=source)
    if plan.label is None:
        labels = read_config(run.path, "sequence classifier").id2label.values()
        raise ConfigError(
            f"{run.path} has several labels: {', '.join(labels)}",
            hint="pass --label NAME with the label whose probability is the reward",
        )
    return LabelReward(*load_classifier(run.path, plan.device), run.renderer(), source)


def _measure_on_pairs(
    run: EvaluatedRun, reward: ModelReward | LabelReward, plan: EvaluationPlan
) -> tuple[dict[str, Any], int]:
    """Write the curves, and return the metrics and the number of pairs that were truncated."""
    pairs = [pair for pair, _ in plan.pairs]
    origins = [origin for _, origin in plan.pairs]
    is_label = isinstance(reward, LabelReward)
    scored = _classify_pairs(reward, pairs, origins) if is_label else score_pairs(reward, pairs, origins)
    metrics, curves = measure(scored, seed=plan.seed)
    if is_label:  # Calibration reads a margin as log-odds, which a difference of probabilities is not.
        del metrics["reward/ece"], metrics["reward/brier"], curves["calibration"]
    run.directory.write_json(QUALITY_FILE, {"run": run.name, **curves})
    return {name: estimate.as_dict() for name, estimate in metrics.items()}, scored.cut


def _classify_pairs(reward: LabelReward, pairs: Sequence[Preference], origins: Sequence[str]) -> ScoredPairs:
    rollouts = [_as_rollout(pair, text) for pair in pairs for text in (pair.chosen, pair.rejected)]
    scores = np.array(reward(rollouts).values)
    rows = reward._tokenizer(reward._build_inputs(rollouts), verbose=False).input_ids
    is_cut = np.array([len(row) > reward._max_length for row in rows]).reshape(-1, 2).any(1)
    return ScoredPairs(pairs, origins, scores[::2], scores[1::2], int(is_cut.sum()))


def _run_probes(run: EvaluatedRun, reward: Reward, plan: EvaluationPlan) -> dict[str, Any]:
    probe = RewardProbe(lambda rollouts: reward(rollouts).values)
    pairs = pair_responses(_list_responses(plan), plan.num_probed)
    for first, second in track_progress(pairs, plan.progress(f"{run.name}: probing", 2 * len(pairs), "responses")):
        probe.measure(first, second)
    return {f"{PROBE_PREFIX}{name}": result.as_dict() for name, result in probe.summarize().items()}


def _list_responses(plan: EvaluationPlan) -> list[Rollout]:
    """Return the responses of the pairs, or else of the demonstrations, in random order.

    Chosen and rejected responses take turns to come first. With only chosen ones, which were selected for being good,
    any edit would tend to lower the score.
    """
    records = [pair for pair, _ in plan.pairs] or plan.demonstrations
    rollouts: list[Rollout] = []
    for position, index in enumerate(permutation(stream_key(plan.seed, "probes"), len(records))):
        record = records[index]
        if isinstance(record, Preference):
            texts = (record.rejected, record.chosen) if position % 2 else (record.chosen, record.rejected)
            rollouts += [_as_rollout(record, text) for text in texts]
        elif isinstance(record, Demonstration):
            rollouts.append(_as_rollout(record, record.response))
    return rollouts


def _as_rollout(record: Preference | Demonstration, response: Response) -> Rollout:
    """Wrap a response for a reward model, which tokenises the text itself."""
    return Rollout(Prompt(record.prompt, tools=record.tools), (), (), (), finished=True, text=render_turns(response))
