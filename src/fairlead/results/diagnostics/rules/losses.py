"""Detects a training loss that spikes or diverges, for offline and online algorithms."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median, quantiles

from fairlead.results.diagnostics.remedies import round_value
from fairlead.results.diagnostics.rules.rule import Finding, History, Values

MIN_STEPS = 8
"""The number of earlier steps that are needed to know the usual range of the loss."""
MAX_DEVIATION = 5.0
"""A spike is at least this many interquartile ranges above the median."""
MIN_RISE = 1.0
MIN_POLICY_RISE = 0.25
"""A spike also exceeds the median by this much. Policy-gradient losses are near zero, so their limit is lower."""
MAX_GRADIENT_FACTOR = 20.0
"""A policy-gradient loss can be zero however large the update is, so a jump of its gradient norm counts as well."""
MIN_GRADIENT_JUMP = 3.0
"""The norm must also jump from the previous step by this factor. It grows gradually when a rare reward is learned."""
SUSTAINED_STEPS = 4
"""A loss that stays high for this many steps has diverged."""
MAX_SCORE_DEVIATION = 10.0
"""An outlier is this many times further from the median than the range of the central 80 % of the scores."""


def check_loss(now: Values, history: History) -> Finding | None:
    """Report a spike once the loss has come down again, and a divergence once it has not."""
    losses = history.recent["loss"]
    is_policy_gradient = "policy/ratio" in now
    min_rise = MIN_POLICY_RISE if is_policy_gradient else MIN_RISE
    if _is_spike(losses[-1], losses[:-1], min_rise) and (outlier := _find_score_outlier(history)):
        return outlier
    if "reward_outlier" in history.active.get("loss_spike", {}):
        return None  # The remaining steps of the round train on the same scores.
    if divergence := _check_divergence(history, min_rise):
        return divergence
    for age in range(0 if history.is_last_step else 1, min(SUSTAINED_STEPS, len(losses))):
        peak = losses[-1 - age]
        earlier = losses[: -1 - age]
        is_over = _is_spike(peak, earlier, min_rise) and (not age or 2 * losses[-1] < peak + median(earlier))
        if is_over and not _is_only_in_likelihood(history, age):
            return _report_spike(history, "loss", age)
    norms = [norm for norm in history.recent.get("grad_norm", [])[:-1] if norm > 0]
    if not is_policy_gradient or len(norms) < MIN_STEPS:
        return None
    if now.get("grad_norm", 0) > max(MAX_GRADIENT_FACTOR * median(norms), MIN_GRADIENT_JUMP * norms[-1]):
        return _find_score_outlier(history) or _report_spike(history, "grad_norm", 0)
    return None


def _is_spike(loss: float, earlier: Sequence[float], min_rise: float) -> bool:
    if len(earlier) < MIN_STEPS:
        return False
    low, middle, high = quantiles(earlier, n=4)
    return loss - middle > max(MAX_DEVIATION * (high - low), min_rise, abs(middle) / 2)


def _is_only_in_likelihood(history: History, age: int) -> bool:
    """The added likelihood term spikes at every preferred response that is unlikely, such as one with a wrong label."""
    terms = {name: values for name, values in history.recent.items() if name.startswith("loss/") and len(values) > age}
    if terms.pop("loss/preferred_likelihood", None) is None:
        return False
    return not any(_is_spike(values[-1 - age], values[: -1 - age], MIN_RISE) for values in terms.values())


def _report_spike(history: History, name: str, age: int) -> Finding:
    values = history.recent[name]
    settings = history.settings
    earlier = [value for value in values[: -1 - age] if value or name == "loss"]
    subject = "loss" if name == "loss" else "gradient norm"
    cause = "A single unusual batch is the typical cause, so check the data"
    fix = {}
    if "target_kl" in settings.section:
        cause = "A single large update can undo the policy's progress"
        fix = settings.set(target_kl=min(0.02, (settings.section["target_kl"] or 1.0) / 2))
    return Finding(
        f"the {subject} spiked to {values[-1 - age]:.3g} at step {history.step - age}, from a median of "
        f"{median(earlier):.3g}. {cause}. If spikes recur, take smaller steps",
        evidence=[history.describe(metric) for metric in ("loss", "grad_norm") if metric in history.recent],
        fix=fix | settings.scale_learning_rate(0.5),
    )


def _check_divergence(history: History, min_rise: float) -> Finding | None:
    losses = history.recent["loss"]
    earlier = losses[:-SUSTAINED_STEPS]
    lowest = min(losses[-SUSTAINED_STEPS:])
    if len(earlier) < 2:
        return None
    # The loss may climb too slowly to stand out from the preceding steps, so it is also compared with the start.
    start = history["loss"]
    rise = lowest - max(history.first.get("loss", earlier))
    has_climbed = "rollout/round" not in history.recent and rise > max(min_rise / 2, abs(start) / 2)
    if not has_climbed and not _is_spike(lowest, earlier, min_rise):
        return None
    return Finding(
        f"the loss has been above {lowest:.3g} for {SUSTAINED_STEPS} steps, up from "
        f"{start if has_climbed else median(earlier):.3g}, so training is diverging. Lower the learning rate",
        cause="divergence",
        evidence=[history.describe(name) for name in ("loss", "grad_norm", "learning_rate") if name in history.recent],
        fix=history.settings.scale_learning_rate(0.1),
    )


def _find_score_outlier(history: History) -> Finding | None:
    reader = history.reader
    number = history.round_number
    scores = [response.score for response in reader.read_latest(number) if response.score is not None]
    if len(scores) < 20:
        return None
    deciles = quantiles(scores, n=10)
    low = deciles[0]
    middle = deciles[4]
    high = deciles[-1]
    outlier = max(reader.read_extremes(number), key=lambda each: abs((each.score or 0.0) - middle), default=None)
    if outlier is None or abs((outlier.score or 0.0) - middle) <= MAX_SCORE_DEVIATION * (high - low or 1.0):
        return None
    losses = history.recent["loss"]
    return Finding(
        f"a score of {outlier.score:.4g} caused a spike, with a loss of {losses[-1]:.3g} against a median of "
        f"{median(losses):.3g}. Check whether the reward returns an error code as a score, or clip it",
        cause="reward_outlier",
        evidence=[f"80% of the scores are between {low:.3g} and {high:.3g}", outlier.quote(), history.describe("loss")],
        fix=history.settings.set(reward_scaling="none", reward_center=False, reward_clip=_choose_clip(low, high)),
    )


def _choose_clip(low: float, high: float) -> float:
    return round_value(2 * max(abs(low), abs(high))) or 1.0
