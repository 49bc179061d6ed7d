"""Finds the most likely cause of a verdict in a run's logs, and the command to try next."""

from __future__ import annotations

import itertools
import json
from collections import Counter
from statistics import fmean
from typing import Any

from fairlead import system
from fairlead.report.overoptimisation import MIN_DIVERSITY_RATIO, Assessment
from fairlead.report.paired import PairedChange
from fairlead.report.read import Run, as_mapping

IMPROVED, UNCHANGED, WORSE = "improved", "no measurable change", "worse"
TOO_LITTLE = "too little held-out data to tell"
OVEROPTIMISED = "over-optimised"
SPARSE_SHARE = 0.05
"""A reward is sparse if less than this share of the responses differs from the most frequent score."""
FEW_STEPS = 10
MAX_CHOSEN_LOSS = 5.0
"""Nats that a preferred response may lose before the verdict warns: the probability went to text outside the pairs."""
MIN_SHARING_PROMPTS, MIN_SHARED_CHARACTERS = 3, 20
"""How many prompts must share a response, and its length, for a warning. Labels and short answers are often shared."""

Advice = tuple[str | None, str]
"""The cause as complete sentences, and a command. Capitals in the command are for the user to replace."""


def diagnose(run: Run, result: str, comparison: PairedChange | None) -> Advice:
    if result == IMPROVED:
        return None, f"fairlead {'evaluate' if run.algorithm == 'reward' else 'chat'} {system.quote(str(run.path))}"
    if advice := _diagnose_reward(run):
        return advice
    if comparison is None:
        return "No data were held out, so the model was not compared with its starting point.", suggest_evaluation(run)
    if result == TOO_LITTLE:
        count, rows = comparison.change.n, _read_setting(run.manifest, "data.train.kept")
        cause = (
            f"Only {count} prompt{' was' if count == 1 else 's were'} held out, and {rows} rows were trained on. A "
            "verdict needs at least 8 held-out prompts, and a small change needs about 100."
        )
        if comparison.is_at_chance and (count or 0) >= 8:
            cause += " The result is also consistent with random labels."
        return cause, _suggest_retry(run, {"data.eval_path": "MORE_ROWS.jsonl"})
    if result == WORSE:
        cause = "The updates were probably too large, or the training data disagree with the held-out data."
        return cause, _suggest_retry(run, _scale_updates(run, 0.25))
    return _diagnose_unchanged(run, comparison)


def _diagnose_unchanged(run: Run, comparison: PairedChange) -> Advice:
    steps = int(run.metrics[-1]["step"]) if run.metrics else 0
    if steps < FEW_STEPS:
        return f"Training ended after step {steps}, which is too early.", _suggest_retry(run, {"train.steps": 60})
    if comparison.is_negligible or any(alarm.get("alarm") == "not_moving" for alarm in run.alarms):
        cause = "The model hardly moved from its starting point, because the learning rate was too low."
        return cause, _suggest_retry(run, _scale_updates(run, 4))
    if comparison.is_at_chance:
        cause = (
            "The model ranks held-out responses no better than chance. The labels may be random or inconsistent, or "
            "the preference needs more rows to be learned."
        )
        return cause, f"fairlead inspect {system.quote(str(run.path / 'recipe.yaml'))} --data-only --rows 10"
    if comparison.metric == "reward":
        cause = (
            "The change of the held-out reward is within its noise. The reward may be too noisy for a run this short."
        )
        return cause, _suggest_retry(run, {"train.steps": 4 * steps})
    cause = "What the model learned does not measurably carry over to the held-out rows."
    return cause, _suggest_retry(run, {"data.path": "MORE_ROWS.jsonl"})


def _diagnose_reward(run: Run) -> Advice | None:
    """Detect a reward that gave the algorithm little or nothing to learn from."""
    rounds = run.points("objective/scores", "objective/scores_std", "objective/scores_differing")
    if not rounds:
        return None
    _, means, deviations, differing = zip(*rounds, strict=True)
    command = _suggest_retry(run, {f"{run.algorithm}.reward": "ANOTHER_REWARD"})
    if not any(differing) and max(means) - min(means) <= 1e-6 * abs(means[0]):
        return f"The reward is constant: every response scored {means[0]:.4g}, so there was nothing to learn.", command
    if any(deviations) and fmean(differing) < SPARSE_SHARE:
        return (
            f"The reward is sparse: {1 - fmean(differing):.1%} of the responses had the same score. If they fail, give "
            "partial credit or start with SFT on good responses. If they pass, use harder prompts.",
            command,
        )
    if (alike := run.points("rollout/alike")) and fmean(share for _, share in alike) > 1 - SPARSE_SHARE:
        return "The reward gives all responses to a prompt the same score, so none of them could be preferred.", command
    return None


def explain_overoptimisation(run: Run, assessment: Assessment, folder: str | None, result: str | None) -> Advice:
    """Give the evidence, and say where the earlier model is. ``folder`` contains it, and ``result`` is its verdict."""
    step, sentences = assessment.best_step, [assessment.evidence]
    path = str(run.path / "best" if folder == "best" else run.path)
    if step == 0:
        sentences.append(
            "No evaluated checkpoint is better than the starting model. Smaller updates, or a smaller "
            "train.eval_every, may find one."
        )
        return " ".join(sentences), _suggest_retry(run, _scale_updates(run, 0.25))
    if folder is None:
        sentences.append(f"The model of step {step} could not be kept, so the saved model is over-optimised.")
        return " ".join(sentences), _suggest_retry(run, {f"{run.algorithm}.stop_when_overoptimised": True})
    if folder == "best":
        sentences.append(f"The model of step {step} is in {path}; use that path instead of {run.path} in any command.")
    else:
        sentences.append(f"The saved model is that of step {step}.")
    sentences.append(f"Compared with the starting model, its verdict is: {result}.")
    return " ".join(sentences), f"fairlead chat {system.quote(path)}"


def list_warnings(run: Run, step: int) -> list[str]:
    """Return signs of damage at ``step`` that the verdict's own metric cannot show."""
    warnings: list[str] = []
    diversity = {point[0]: point[1] for point in run.points("eval/distinct_2")}
    if diversity.get(step, 1.0) < MIN_DIVERSITY_RATIO * diversity.get(0, 0.0):
        warnings.append(
            "the responses became repetitive, so the model may be exploiting the reward. Read them before you use it, "
            f"or train again with {_format_settings(_scale_updates(run, 0.5))}."
        )
    elif (count := _count_sharing_prompts(run, step)) and not _count_sharing_prompts(run, 0):
        warnings.append(
            f"greedy decoding now gives the same response to {count} different prompts, so the model may ignore its "
            f"prompt. Read {run.path / 'samples.jsonl'} before you use it, or train again with "
            f"{_format_settings(_scale_updates(run, 0.5))}."
        )
    if any(
        logged_step == step and change < -MAX_CHOSEN_LOSS
        for logged_step, change in run.points("eval/logps/chosen_change")
    ):
        warnings.append(
            "the preferred responses became much less likely too. Read the model's responses before you use it, or "
            f"train again with {_format_settings(_scale_updates(run, 0.25))}."
        )
    return warnings


def _count_sharing_prompts(run: Run, step: int) -> int:
    """Return how many example prompts have the same greedy response at ``step``, or 0 unless most of them do.

    The most likely response can collapse while sampled responses remain diverse.
    """
    responses = {str(row.get("prompt")): str(row.get("response")) for row in run.samples if row.get("step") == step}
    counts = Counter(text for text in responses.values() if len(text) >= MIN_SHARED_CHARACTERS)
    count = max(counts.values(), default=0)
    return count if count >= MIN_SHARING_PROMPTS and 2 * count > len(responses) else 0


def suggest_evaluation(run: Run) -> str:
    return f"fairlead evaluate {system.quote(str(run.path))} --prompts MORE_ROWS.jsonl"


def _scale_updates(run: Run, factor: float) -> dict[str, Any]:
    if "optim.learning_rate" not in as_mapping(run.recipe.get("auto")):
        return {"optim.learning_rate": "auto"}
    key = "optim.kl_budget" if _read_setting(run.recipe, "optim.kl_budget") else "optim.learning_rate"
    return {key: float(f"{factor * _read_setting(run.recipe, key):.2g}")}


def _suggest_retry(run: Run, changes: dict[str, Any]) -> str:
    """Return a command that trains the same recipe with some changes, under a name that is still free."""
    names = (f"{run.path.name}-{count}" for count in itertools.count(2))
    name = next(name for name in names if not (run.path.parent / name).exists())
    placeholders = {"data.path": "ROWS.jsonl", "model.path": "MODEL"}  # For objects that were passed in Python.
    if run.points("objective/scores"):
        placeholders[f"{run.algorithm}.reward"] = "REWARD"
    if _read_setting(run.recipe, "model.scratch"):
        del placeholders["model.path"]
    missing = {key: value for key, value in placeholders.items() if _read_setting(run.recipe, key) is None}
    settings = _format_settings({"run.name": name, **missing, **changes})
    return f"fairlead train {system.quote(str(run.path / 'recipe.yaml'))} {settings}"


def _format_settings(settings: dict[str, Any]) -> str:
    return system.join_command(
        f"{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in settings.items()
    )


def _read_setting(settings: Any, key: str) -> Any:
    for part in key.split("."):
        settings = as_mapping(settings).get(part)
    return settings
