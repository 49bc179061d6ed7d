"""Turns a run into the data of the report's section on over-optimisation."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.results.diagnostics.comparison import score_names
from fairlead.results.diagnostics.numbers import number, signed
from fairlead.results.diagnostics.outcome import Verdict
from fairlead.results.diagnostics.overoptimisation import assess_run, list_second_rewards
from fairlead.results.diagnostics.runs import Row, Run
from fairlead.results.report import charts


def check_overoptimisation(run: Run) -> Row | None:
    """Plot the proxy reward with the metric that shows over-optimisation, or else with a second reward, if any."""
    assessment = assess_run(run)
    verdict = Verdict.from_summary(run.summary)
    is_overruled = verdict.selection and verdict.is_usable and not verdict.overoptimised
    is_over = assessment is not None and assessment.is_overoptimised and not is_overruled

    if assessment and is_over:
        name = _find_plottable_metric(run, [assessment.metric], min_points=2)
    else:
        rewards = [*list_second_rewards(run), "gold", *score_names(run.responses)]
        second_rewards = [reward for reward in rewards if reward != "score"]
        name = _find_plottable_metric(run, second_rewards, min_points=3)
    if name is None:
        return None

    steps, proxy, values = zip(*run.points("eval/score", f"eval/{name}"), strict=True)
    kl = [point[-1] for point in run.points("eval/score", f"eval/{name}", "eval/kl")]
    uses_kl = len(kl) == len(steps)  # The KL can be the x axis only if every point has one.

    if assessment and is_over:
        peak = steps.index(assessment.best_step)
        sentence = f"over-optimised after step {number(assessment.best_step)}. {assessment.evidence}"
    else:
        peak = values.index(max(values))
        where = f"step {number(int(steps[peak]))}"
        if uses_kl:
            where += f" (KL {number(kl[peak])} nats)"
        sentence = _describe_peak(name, proxy, values, peak, where)

    svg = charts.plot_overoptimisation(
        kl if uses_kl else steps,
        [("score (proxy)", proxy), (name, values)],
        label="KL to the reference, nats" if uses_kl else "step",
        peak=peak,
        key=f"overoptimisation-{run.name}",
    )
    return {"run": run.name, "sentence": sentence, "over": is_over, "svg": svg}


def _find_plottable_metric(run: Run, names: Sequence[str], *, min_points: int) -> str | None:
    """Return the first metric that was evaluated together with the proxy reward at least ``min_points`` times."""
    for name in names:
        if len(run.points("eval/score", f"eval/{name}")) >= min_points:
            return name
    return None


def _describe_peak(name: str, proxy: Sequence[float], values: Sequence[float], peak: int, where: str) -> str:
    rise = proxy[-1] - proxy[peak]
    fall = values[peak] - values[-1]
    if fall <= 0:
        return (
            f"{name} was highest at the last step, after the proxy had changed by {signed(proxy[-1] - proxy[0])}, "
            "so there is no sign of over-optimisation."
        )
    return (
        f"the proxy {'rose' if rise > 0 else 'fell'} by {number(abs(rise))} while {name} fell by {number(fall)} "
        f"after its peak of {number(values[peak])} at {where}."
    )
