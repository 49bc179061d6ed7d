"""Finds the most likely cause of a verdict in a run's logs, and the command to try next."""

from __future__ import annotations

from statistics import fmean

from fairlead.results.diagnostics.heldout import PairedChange
from fairlead.results.diagnostics.outcome import Result, UserMetric
from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.remedies import RunSettings, suggest_retry
from fairlead.results.diagnostics.runs import Run, as_mapping, flatten
from fairlead.results.diagnostics.statistics import MIN_PROMPTS, find_direction
from fairlead.utils import system

SPARSE_SHARE = 0.05
"""A reward is sparse if less than this share of the responses differs from the most frequent score."""
FEW_STEPS = 10
"""A run with fewer optimizer steps is too short to learn much."""

Advice = tuple[str | None, str]
"""The cause as complete sentences, and a command. Capitals in the command are for the user to replace."""


def diagnose(run: Run, result: str, comparison: PairedChange | None) -> Advice:
    if result == Result.IMPROVED:
        command = "evaluate" if comparison is not None and comparison.is_reward_model else "chat"
        return None, f"fairlead {command} {system.quote(str(run.path))}"
    if advice := _diagnose_reward(run):
        finished = fmean([share for _, share in run.points("rollout/finished")] or [1.0])
        truncation = RunSettings.of(run).explain_truncation(finished)
        return (f"{truncation[0]}. {advice[0]}", suggest_retry(run, truncation[1])) if truncation else advice
    if comparison is None:
        return "No data were held out, so the model was not compared with its starting point.", suggest_evaluation(run)
    if result == Result.TOO_LITTLE:
        count = comparison.change.n
        rows = dict(flatten(run.manifest)).get("data.train.kept")
        cause = f"Only {count} prompt{' was' if count == 1 else 's were'} held out, and {rows} rows were trained on. "
        if (count or 0) < MIN_PROMPTS:
            cause += f"A verdict needs at least {MIN_PROMPTS} held-out prompts, and a small change needs about 100."
        else:
            cause += "That shows only a large change; a small one needs about 100 held-out prompts."
        if comparison.is_at_chance and (count or 0) >= MIN_PROMPTS:
            cause += " The result is also consistent with random labels."
        return cause, suggest_retry(run, {"data.eval_path": "MORE_ROWS.jsonl"})
    if result == Result.WORSE:
        cause = "The updates were probably too large, or the training data disagree with the held-out data."
        return cause, suggest_retry(run, RunSettings.of(run).slow_down())
    return _diagnose_unchanged(run, comparison)


def _diagnose_unchanged(run: Run, comparison: PairedChange) -> Advice:
    steps = int(run.metrics[-1]["step"]) if run.metrics else 0
    if steps < FEW_STEPS:
        cause = f"Training ended after step {steps}, which is too early."
        if comparison.is_negligible and find_direction(comparison.change):
            cause = f"The {comparison.metric} changed, but by margins too small to affect any response. {cause}"
        return cause, suggest_retry(run, {"train.steps": 60})
    if comparison.is_negligible or any(alarm.get("alarm") == "not_moving" for alarm in run.alarms):
        cause = "The model hardly moved from its starting point, because the learning rate was too low."
        return cause, suggest_retry(run, RunSettings.of(run).speed_up())
    if comparison.is_at_chance:
        cause = (
            "The model ranks held-out responses no better than chance. The labels may be random or inconsistent, or "
            "the preference needs more rows to be learned."
        )
        return cause, f"fairlead inspect {system.quote(str(run.path / 'recipe.yaml'))} --data-only --rows 10"
    if comparison.metric == "reward" and run.manifest.get("doubts"):
        cause = "The change of the held-out reward is within its noise. Improve the reward model before a longer run."
        return cause, suggest_retry(run, {f"{run.algorithm}.reward": "ANOTHER_REWARD"})
    if comparison.metric == "reward":
        cause = (
            "The change of the held-out reward is within its noise. The reward may be too noisy for a run this short."
        )
        return cause, suggest_retry(run, {"train.steps": 4 * steps})
    cause = "What the model learned does not measurably carry over to the held-out rows."
    return cause, suggest_retry(run, {"data.path": "MORE_ROWS.jsonl"})


def _diagnose_reward(run: Run) -> Advice | None:
    """Detect a reward that gave the algorithm little or nothing to learn from."""
    rounds = run.points("objective/scores", "objective/scores_std", "objective/scores_differing")
    if not rounds:
        return None
    _, means, deviations, differing = zip(*rounds, strict=True)
    command = suggest_retry(run, {f"{run.algorithm}.reward": "ANOTHER_REWARD"})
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


def explain_seen_prompts(run: Run) -> Advice | None:
    """Return advice if the run had too few prompts that were never trained on, and so evaluated on others."""
    if not (count := run.manifest.get("seen_heldout")):
        return None
    cause = f"This run or an earlier one was trained on {count} of the evaluated prompts, so their gain is no evidence."
    return cause, suggest_retry(run, {"data.eval_path": "NEW_ROWS.jsonl"})


def explain_metric(run: Run, metric: UserMetric, *, has_learned: bool) -> Advice:
    """Advise on a `train.metric` that has not risen. ``has_learned`` says whether the run's own objective has."""
    name = metric.metric
    if metric.result is Result.WORSE:
        cause = f"{name} fell. Check that it agrees with what the run was trained on."
        return cause, suggest_retry(run, RunSettings.of(run).slow_down())
    if metric.result is Result.TOO_LITTLE and (advice := explain_seen_prompts(run)):
        return advice
    if metric.is_share and metric.before == metric.after == 1:
        cause = f"The starting model already passes {name} on every held-out prompt, so it cannot show a gain."
        return cause, f"fairlead check {system.quote(str(run.path))} train.metric=A_HARDER_METRIC"
    if metric.result is Result.TOO_LITTLE and metric.after > metric.before:
        cause = f"{metric.change.n} held-out prompts are too few to show a change of this size in {name}."
        return cause, suggest_retry(run, {"data.eval_path": "MORE_ROWS.jsonl"})

    learned = "The training objective improved, but " if has_learned else ""
    cause = f"{learned}{name} did not measurably rise. Check that the training data pass it."
    return cause, suggest_retry(run, {"train.steps": 3 * int(run.end["steps"])})


def explain_overoptimisation(
    run: Run, assessment: Assessment, folder: str | None, result: str | None, *, was_tried: bool = True
) -> Advice:
    """Give the evidence, and say where the earlier model is. ``folder`` contains it, and ``result`` is its verdict."""
    step = assessment.best_step
    sentences = [assessment.evidence]
    path = str(run.path / "best" if folder == "best" else run.path)
    if step == 0:
        sentences.append(
            "No evaluated checkpoint is better than the starting model. Smaller updates, or a smaller "
            "train.eval_every, may find one."
        )
        return " ".join(sentences), suggest_retry(run, RunSettings.of(run).slow_down())
    if folder is None:
        lost = f"The model of step {step} could not be kept, so the saved model is over-optimised."
        sentences.append(lost if was_tried else f"The saved model is the last one, and not that of step {step}.")
        return " ".join(sentences), suggest_retry(run, {f"{run.algorithm}.stop_when_overoptimised": True})
    if folder == "best":
        sentences.append(f"The model of step {step} is in {path}; use that path instead.")
    else:
        sentences.append(f"The saved model is that of step {step}.")
    sentences.append(f"Compared with the starting model, its verdict is: {result}.")
    return " ".join(sentences), f"fairlead chat {system.quote(path)}"


def suggest_evaluation(run: Run) -> str:
    return f"fairlead evaluate {system.quote(str(run.path))} --prompts MORE_ROWS.jsonl{format_agent_option(run)}"


def format_agent_option(run: Run) -> str:
    """`fairlead evaluate` must be told of an agent that was passed from Python. It finds any other in the recipe."""
    return " --agent MODULE:FUNCTION" if "agent" in as_mapping(run.manifest.get("inputs")) else ""
