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
    days = sorted({run.created[:10] for run in runs} - {""})
    devices = {str(as_mapping(run.manifest.get("hardware")).get("device", "")) for run in runs}
    seeds = {str(run.manifest.get("seed", "")) for run in runs} - {""}
    seed_label = "seeds" if len(seeds) > 1 else "seed"
    facts = [
        ", ".join(dict.fromkeys(run.algorithm for run in runs)),
        " to ".join(dict.fromkeys((days[0], days[-1]))) if days else "",
        ", ".join(sorted(devices - {""})),
        f"{seed_label} {', '.join(sorted(seeds))}" if seeds else "",
    ]
    return [fact for fact in facts if fact]


def headline(
    runs: list[Run],
    befores: Mapping[str, Run | None],
    compared: list[Run],
    leader: tuple[Run, str] | None,
    comparisons: list[RunComparison],
    doubts: Mapping[str, str],
) -> str:
    """Summarise the result in one or two sentences. Intervals and the KL are left to the key figures."""
    if leader is None:
        return _describe_unscored(compared[-1], befores) if compared else _describe_training(runs)
    run, metric = leader
    reference = befores.get(run.name)
    subject = describe_metric(metric)
    after = run.estimates[metric]
    before = _get_estimate(reference, metric)
    new = _format_parts(after)[0]
    if reference is None or before is None:
        sentence = f"For {run.name}, {subject} is {new}."
    elif after.mean == before.mean:
        sentence = f"Compared with {reference.name}, {run.name} left {subject} unchanged at {new}."
    else:
        verb = "raised" if after.mean > before.mean else "lowered"
        old = number(before.mean, choose_decimals([after.mean]))
        sentence = f"Compared with {reference.name}, {run.name} {verb} {subject} from {old} to {new}."
    num_candidates = sum(
        metric in other.estimates and (not reference or other.origin != reference.origin) for other in compared
    )
    comparison = next((c for c in comparisons if c.run == run.name and c.metric == metric), None)
    if run.name in doubts:
        return f"{sentence} The model may not be better overall, because {doubts[run.name]}."
    if comparison and comparison.is_within_noise:
        return f"{sentence} This change is within the noise of the evaluation."
    return f"{sentence} It is the best of {num_candidates} runs." if num_candidates > 1 else sentence


def _describe_unscored(run: Run, befores: Mapping[str, Run | None]) -> str:
    """Summarise an evaluation that used neither a reward nor a judge."""
    if any(name.startswith("reward/probe/") for name in run.estimates):
        return f"{run.name} was probed for weaknesses, without measuring its accuracy."
    reference = befores.get(run.name)
    sentences = [f"{run.name} was evaluated without a reward."]
    for metric, template in (
        ("length", "Its responses are {} tokens long"),
        ("finished", "The share of responses that end before the length limit is {}"),
    ):
        if estimate := _get_estimate(run, metric):
            before = _get_estimate(reference, metric)
            suffix = f" ({reference.name}: {_format_estimate(before)})" if reference and before else ""
            sentences.append(f"{template.format(_format_estimate(estimate))}{suffix}.")
    if reference and (kl := _get_estimate(run, "kl")):
        sentences.append(f"Its KL divergence from {reference.name} is {number(kl.mean)} nats.")
    return " ".join(sentences)


def _describe_training(runs: list[Run]) -> str:
    for run in reversed(runs):
        if verdict := describe_verdict(as_mapping(run.summary.get("verdict"))):
            return f"{run.name}: {verdict['result']}. {verdict['sentence']}".rstrip()
        for metric, label in (("eval/loss", "held-out loss"), ("loss", "training loss")):
            if points := run.points(metric):
                step, loss = points[-1]
                return (
                    f"The {label} of {run.name} was {number(loss)} at step {number(int(step))}. "
                    "The run has not been evaluated yet."
                )
    return "Nothing has been logged or evaluated yet."


def build_glossary(text: str, leader: tuple[Run, str] | None) -> list[tuple[str, str]]:
    """Return (term, explanation) for the leading metric and for the technical terms in ``text``."""
    names = [leader[1]] if leader else []
    names += [name for name, word in (("gold", "gold"), ("kl", "KL")) if re.search(rf"\b{word}\b", text)]
    glossary = [("KL" if n == "kl" else n, MEANINGS[n].text) for n in dict.fromkeys(names) if n in MEANINGS]
    return glossary + ([("proxy", "the learned reward, which approximates gold")] if "proxy" in text else [])


def key_figures(
    runs: list[Run], leader: tuple[Run, str] | None, comparisons: list[RunComparison]
) -> list[tuple[str, str, str]]:
    """Return (value, interval or total, label) for each of the large numbers below the headline."""
    figures: list[tuple[str, str, str]] = []
    if leader:
        run, metric = leader
        figures.append((*_format_parts(run.estimates[metric]), f"{metric} of {run.name}"))
        comparison = next((c for c in comparisons if c.run == run.name), None)
        if comparison and comparison.mean:
            label = f"change in {comparison.metric} compared with {comparison.reference}"
            mean, bounds = _format_parts(comparison.mean)
            figures.append((f"{'+' if comparison.mean.mean > 0 else ''}{mean}", bounds, label))
            num_better = number(comparison.count(lambda change: change > 0))
            figures.append((num_better, f"of {number(len(comparison.changes))}", "prompts improved"))
        if kl := _get_estimate(run, "kl"):
            figures.append((*_format_parts(kl), f"KL of {run.name}, in nats"))
    totals = [run.end for run in runs]
    if tokens := sum(int(finite(total["tokens"]) or 0) for total in totals):
        figures.append((compact(tokens), "", "training tokens"))
    if seconds := sum(finite(total["seconds"]) or 0.0 for total in totals):
        figures.append((duration(seconds), "", "training time"))
    return figures


def collect_warnings(runs: list[Run], gauges: list[Row], setups: list[Row]) -> list[tuple[str, str]]:
    """Return (warning, anchor of the section with the details) for everything that a reader must not miss."""
    endings = {"failed": "failed", "interrupted": "was interrupted"}
    warnings = [
        (f"{run.name} {ending}.", f"run-{i}")
        for i, run in enumerate(runs)
        if (ending := endings.get(run.end["status"]))
    ]
    warnings += [(f"{run.name}: {damage}.", f"run-{i}") for i, run in enumerate(runs) for damage in run.damage]
    if alarmed := [run for run in runs if run.alarms]:
        total = sum(len(run.alarms) for run in alarmed)
        names = ", ".join(run.name for run in alarmed)
        warnings.append((f"{names} raised {number(total)} alarm{'s' if total > 1 else ''}.", "alarms"))
    warnings += [(f"{gauge['run']}: {gauge['sentence']}", "overoptimisation") for gauge in gauges if gauge["over"]]
    if len(setups) > 1:
        warnings.append(("The runs were evaluated in different ways; compare with care.", "comparison"))
    return warnings


def _get_estimate(run: Run | None, metric: str) -> Estimate | None:
    return run.estimates.get(metric) if run else None


def _format_parts(estimate: Estimate) -> tuple[str, str]:
    places = choose_decimals([estimate.mean])
    return number(estimate.mean, places), interval(estimate, places)


def _format_estimate(estimate: Estimate) -> str:
    return f"{number(estimate.mean)} {interval(estimate)}".rstrip()
