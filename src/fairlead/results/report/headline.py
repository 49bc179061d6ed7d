"""Writes the text at the top of the report: the headline, the key figures and the warnings."""

from __future__ import annotations

import re
from collections.abc import Mapping

from fairlead.results.diagnostics.comparison import RunComparison
from fairlead.results.diagnostics.meanings import MEANINGS, describe_metric
from fairlead.results.diagnostics.numbers import choose_decimals, compact, duration, interval, number
from fairlead.results.diagnostics.runs import Row, Run, as_mapping, finite
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.diagnostics.wording import describe_verdict


def list_facts(runs: list[Run]) -> list[str]:
    """Return the algorithms, dates, devices and seeds for the line below the title."""
    algorithms = dict.fromkeys(run.algorithm for run in runs)
    facts = [", ".join(algorithms)]

    days = sorted({run.created[: len("YYYY-MM-DD")] for run in runs} - {""})
    if len(days) > 1:
        facts.append(f"{days[0]} to {days[-1]}")
    elif days:
        facts.append(days[0])

    devices = {str(as_mapping(run.manifest.get("hardware")).get("device", "")) for run in runs} - {""}
    facts.append(", ".join(sorted(devices)))

    seeds = {str(run.manifest.get("seed", "")) for run in runs} - {""}
    if seeds:
        label = "seeds" if len(seeds) > 1 else "seed"
        facts.append(f"{label} {', '.join(sorted(seeds))}")
    return [fact for fact in facts if fact]


def headline(
    runs: list[Run],
    befores: Mapping[str, Run | None],
    compared: list[Run],
    leader: tuple[Run, str] | None,
    comparisons: list[RunComparison],
    doubts: Mapping[str, str],
) -> str:
    """Summarise the result in one or two sentences. Intervals and the KL are left to the key figures.

    Args:
        runs: The runs whose training is described if nothing was evaluated.
        befores: The baseline of each run, by run name.
        compared: All evaluated models, including the baselines.
        leader: The best run and the metric by which it was selected, if there is one.
        comparisons: The comparisons of the runs with their baselines.
        doubts: The reasons to distrust a run's gain, by run name.
    """
    if leader is None:
        if compared:
            return _describe_unscored(compared[-1], befores)
        return _describe_training(runs)

    run, metric = leader
    reference = befores.get(run.name)
    sentence = _describe_change(run, reference, metric)
    if run.name in doubts:
        return f"{sentence} The model may not be better overall, because {doubts[run.name]}."

    comparison = next((each for each in comparisons if each.run == run.name and each.metric == metric), None)
    if comparison and comparison.is_within_noise:
        return f"{sentence} This change is within the noise of the evaluation."

    candidates = [other for other in compared if metric in other.estimates]
    if reference:
        candidates = [other for other in candidates if other.origin != reference.origin]
    if len(candidates) > 1:
        return f"{sentence} It is the best of {len(candidates)} runs."
    return sentence


def _describe_change(run: Run, reference: Run | None, metric: str) -> str:
    """Describe how a run changed a metric, or only its value if there is nothing to compare it with."""
    subject = describe_metric(metric)
    after = run.estimates[metric]
    before = _get_estimate(reference, metric)
    places = choose_decimals([after.mean])
    new = number(after.mean, places)

    if reference is None or before is None:
        return f"For {run.name}, {subject} is {new}."
    if after.mean == before.mean:
        return f"Compared with {reference.name}, {run.name} left {subject} unchanged at {new}."

    verb = "raised" if after.mean > before.mean else "lowered"
    old = number(before.mean, places)
    return f"Compared with {reference.name}, {run.name} {verb} {subject} from {old} to {new}."


def _describe_unscored(run: Run, baselines: Mapping[str, Run | None]) -> str:
    """Summarise an evaluation that used neither a reward nor a judge."""
    if any(name.startswith("reward/probe/") for name in run.estimates):
        return f"{run.name} was probed for weaknesses, without measuring its accuracy."

    reference = baselines.get(run.name)
    sentences = [f"{run.name} was evaluated without a reward."]
    templates = {
        "length": "Its responses are {} tokens long",
        "finished": "The share of responses that end before the length limit is {}",
    }
    for metric, template in templates.items():
        estimate = _get_estimate(run, metric)
        if not estimate:
            continue
        sentence = template.format(_format_estimate(estimate))
        before = _get_estimate(reference, metric)
        if reference and before:
            sentence += f" ({reference.name}: {_format_estimate(before)})"
        sentences.append(f"{sentence}.")

    kl = _get_estimate(run, "kl")
    if reference and kl:
        sentences.append(f"Its KL divergence from {reference.name} is {number(kl.mean)} nats.")
    return " ".join(sentences)


def _describe_training(runs: list[Run]) -> str:
    """Give the verdict on each run that has one, or else the last logged loss."""
    folders = {run.path for run in runs}
    sentences = [
        f"{run.name}: {verdict['result']}. {verdict['sentence']}".rstrip()
        for run in runs
        if folders.isdisjoint(run.path.parents)  # The verdict on a pipeline includes its stages.
        and (verdict := describe_verdict(as_mapping(run.summary.get("verdict"))))
    ]
    if sentences:
        return " ".join(sentences)

    for run in reversed(runs):
        for metric, label in (("eval/loss", "held-out loss"), ("loss", "training loss")):
            points = run.points(metric)
            if points:
                step, loss = points[-1]
                return (
                    f"The {label} of {run.name} was {number(loss)} at step {number(int(step))}. "
                    "The run has not been evaluated yet."
                )
    return "Nothing has been logged or evaluated yet."


def build_glossary(text: str, leader: tuple[Run, str] | None) -> list[tuple[str, str]]:
    """Return (term, explanation) for the leading metric and for the technical terms in ``text``."""
    terms = {"gold": "gold", "kl": "KL"}
    metrics = [leader[1]] if leader else []
    for metric, term in terms.items():
        if metric not in metrics and re.search(rf"\b{term}\b", text):
            metrics.append(metric)

    glossary = [(terms.get(metric, metric), MEANINGS[metric].text) for metric in metrics if metric in MEANINGS]
    if "proxy" in text:
        glossary.append(("proxy", "the learned reward, which approximates gold"))
    return glossary


def key_figures(
    runs: list[Run], leader: tuple[Run, str] | None, comparisons: list[RunComparison]
) -> list[tuple[str, str, str]]:
    """Return (value, interval or total, label) for each of the large numbers below the headline."""
    figures: list[tuple[str, str, str]] = []
    if leader:
        run, metric = leader
        figures.append((*_format_mean_and_interval(run.estimates[metric]), f"{describe_metric(metric)} of {run.name}"))

        comparison = next((each for each in comparisons if each.run == run.name), None)
        if comparison and comparison.mean:
            label = f"change in {describe_metric(comparison.metric or metric)} compared with {comparison.reference}"
            mean, bounds = _format_mean_and_interval(comparison.mean)
            sign = "+" if comparison.mean.mean > 0 else ""
            figures.append((sign + mean, bounds, label))
            num_better = number(comparison.count(lambda change: change > 0))
            figures.append((num_better, f"of {number(len(comparison.changes))}", "prompts improved"))

        kl = _get_estimate(run, "kl")
        if kl:
            figures.append((*_format_mean_and_interval(kl), f"KL of {run.name}, in nats"))

    totals = [run.end for run in runs]
    tokens = sum(int(finite(total["tokens"]) or 0) for total in totals)
    seconds = sum(finite(total["seconds"]) or 0.0 for total in totals)
    if tokens:
        figures.append((compact(tokens), "", "training tokens"))
    if seconds:
        figures.append((duration(seconds), "", "training time"))
    return figures


def collect_warnings(runs: list[Run], gauges: list[Row], setups: list[Row]) -> list[tuple[str, str]]:
    """Return (warning, anchor of the section with the details) for everything that a reader must not miss.

    ``gauges`` are the results of `check_overoptimisation`, and ``setups`` those of `group_by_evaluation_settings`.
    """
    warnings: list[tuple[str, str]] = []
    endings = {"failed": "failed", "interrupted": "was interrupted"}
    for index, run in enumerate(runs):
        ending = endings.get(run.end["status"])
        if ending:
            warnings.append((f"{run.name} {ending}.", f"run-{index}"))

    for index, run in enumerate(runs):
        for damage in run.damage:
            warnings.append((f"{run.name}: {damage}.", f"run-{index}"))

    num_alarms = sum(len(run.alarms) for run in runs)
    if num_alarms:
        names = ", ".join(run.name for run in runs if run.alarms)
        noun = "alarms" if num_alarms > 1 else "alarm"
        warnings.append((f"{names} raised {number(num_alarms)} {noun}.", "alarms"))

    for gauge in gauges:
        if gauge["over"]:
            warnings.append((f"{gauge['run']}: {gauge['sentence']}", "overoptimisation"))

    if len(setups) > 1:
        warnings.append(("The runs were evaluated in different ways; compare with care.", "comparison"))
    return warnings


def _get_estimate(run: Run | None, metric: str) -> Estimate | None:
    return run.estimates.get(metric) if run else None


def _format_mean_and_interval(estimate: Estimate) -> tuple[str, str]:
    places = choose_decimals([estimate.mean])
    return number(estimate.mean, places), interval(estimate, places)


def _format_estimate(estimate: Estimate) -> str:
    return f"{number(estimate.mean)} {interval(estimate)}".rstrip()
