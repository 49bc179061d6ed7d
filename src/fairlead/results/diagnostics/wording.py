"""Formats a stored verdict for the terminal, the report, the studio and the model card."""

from __future__ import annotations

import html
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fairlead.results.diagnostics.damage import EARLIER, EVERYDAY, GREEDY, QUESTIONS, SAMPLED, SET_NAMES
from fairlead.results.diagnostics.defects import describe_defect
from fairlead.results.diagnostics.likeness import LIKENESS
from fairlead.results.diagnostics.numbers import choose_decimals, number, signed
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.diagnostics.runs import Row, as_list, as_mapping, as_text, finite
from fairlead.utils.sanitize import escape_control_characters

MAX_EXAMPLE_CHARACTERS = 200
MAX_BRIEF_CHARACTERS = 80
METRIC_LABELS = {
    LIKENESS: "likeness to the good responses",
    "kl": "KL in nats",
    "length": "length in tokens",
    "finished": "share of responses that end",
}
COVERAGE_LABELS = {
    GREEDY: "greedy responses",
    SAMPLED: "sampled responses",
    EVERYDAY: "everyday requests",
    QUESTIONS: "general questions",
    EARLIER: "prompts of the earlier run",
}


def describe_verdict(verdict: Mapping[str, Any]) -> Row | None:
    """Return a stored verdict as the texts that a page shows, or None if the run has no verdict."""
    if not verdict:
        return None
    main = _get_main_figures(verdict)
    metric = as_text(main.get("metric"))
    figures = _format_figures(main)
    short = sentence = uncertainty = ""
    if figures:
        before, after, mean, low, high = figures
        count = number(as_mapping(main.get("change")).get("n"))
        short = f"{metric} {before} \u2192 {after}"
        sentence = f"The held-out {METRIC_LABELS.get(metric, metric)} went from {before} to {after}."
        uncertainty = f"The change is {mean}, with a 95 % interval of {low} to {high} over {count} prompts."
    return {
        "result": as_text(verdict.get("result")),
        "tone": _choose_tone(as_text(verdict.get("result"))),
        "others": _format_other_figures(verdict),
        "short": short,
        "sentence": sentence,
        "uncertainty": uncertainty,
        "cause": as_text(verdict.get("cause")),
        "warnings": [as_text(warning) for warning in as_list(verdict.get("warnings"))],
        "checks": _format_checks(verdict),
        "selection": as_text(as_mapping(verdict.get("selection")).get("text", "")),
        "changes": [as_text(change.get("text")) for change in _list_changes(verdict)],
        "examples": _list_examples(verdict),
        "objective": _list_objective(verdict),
        "salvage": as_text(verdict.get("salvage", "")),
        "full_check": as_text(verdict.get("full_check", "")),
        "next": as_text(verdict.get("next")),
    }


def _get_main_figures(verdict: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the change of the user's metric, or else of the objective."""
    return as_mapping(verdict.get("user_metric")) or verdict


def _format_other_figures(verdict: Mapping[str, Any]) -> list[str]:
    others = list(map(as_mapping, as_list(verdict.get("other_metrics"))))
    if metric := as_mapping(verdict.get("user_metric")):
        sampled = {**as_mapping(metric.get("sampled")), "is_share": metric.get("is_share")}
        others = [sampled, as_mapping(verdict.get("training_objective", verdict)), *others]
    return list(filter(None, map(format_change, others)))


def _list_failures(verdict: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return the prompts on which the user's metric is lowest. Each is marked with its score."""
    metric = as_mapping(verdict.get("user_metric"))
    examples: list[dict[str, str]] = []
    for failure in map(as_mapping, as_list(metric.get("failures"))):
        mark = "fails" if metric.get("is_share") else f"scores {number(failure.get('score_after'))} in"
        examples.append({**failure, "prompt": f"({mark} {as_text(metric.get('metric'))}) {failure.get('prompt')}"})
    return examples


def _choose_tone(result: str) -> str:
    """Return the class that gives a verdict its colour."""
    if result.startswith((Result.OVEROPTIMISED, Result.UNCONFIRMED, Result.SPECIALISED)):
        return "warning"
    if result in (Result.WORSE, Result.DAMAGED):
        return "bad"
    return "good" if result == Result.IMPROVED else "neutral"


def _list_objective(verdict: Mapping[str, Any]) -> list[str]:
    """Return what the run optimised, and what its interventions did on the way."""
    return [as_text(line) for name in ("objective", "actions") for line in as_list(verdict.get(name))]


def _format_checks(verdict: Mapping[str, Any]) -> list[str]:
    """Return lines for the votes, the judge, the first epoch, the length rule, and what the check could grade."""
    baseline = as_mapping(verdict.get("length_baseline"))
    responses = as_mapping(verdict.get("responses"))
    sections = ("votes", "judge", "learning")
    lines = [as_text(as_mapping(verdict[name]).get("text")) for name in sections if verdict.get(name)]
    if verdict.get("limit"):
        lines.append(as_text(verdict["limit"]))
    if (accuracy := finite(as_mapping(baseline.get("accuracy")).get("mean"))) is not None:
        longer = accuracy if baseline.get("rule") == "longer wins" else 1 - accuracy
        lines.append(
            f'For comparison, "longer wins" has an accuracy of {longer:.2f}, and "shorter wins" {1 - longer:.2f}.'
        )
    ranks_better = verdict.get("result") == Result.IMPROVED and verdict.get("metric") in ("accuracy", "AUC")
    has_read_responses = any(verdict.get(name) for name in ("user_metric", "votes", "judge"))
    if ranks_better and responses.get("changes") == [] and not has_read_responses:
        lines.append("The model ranks responses better, but no large change was found in those that it writes.")
    findings = list(map(as_mapping, as_list(responses.get("findings"))))
    ungraded = as_mapping(responses.get("ungraded"))
    if all(finding.get("status") == "none" for finding in findings):
        graded = {as_text(finding.get("responses")) for finding in findings} - ungraded.keys()
        places = [f"in the {SET_NAMES[name]}" for name in (EVERYDAY, QUESTIONS, EARLIER) if name in graded]
        if decodings := " and ".join(name for name in (GREEDY, SAMPLED) if name in graded):
            places.insert(0, f"in the {decodings} responses to the run's prompts")
        if places:
            lines.append(f"No damage was found {', or '.join(places)}.")
    covered = as_mapping(as_mapping(responses.get("coverage")).get("prompts"))
    if counts := [f"{number(covered[name])} {label}" for name, label in COVERAGE_LABELS.items() if name in covered]:
        lines.append(f"The check covered {', '.join(counts)}.")
    return lines + [f"Not checked in full: {as_text(sentence)}" for sentence in ungraded.values()]


def _list_changes(verdict: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return list(map(as_mapping, as_list(as_mapping(verdict.get("responses")).get("changes"))))


def _list_examples(verdict: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return shortened examples of the damage, or else of the first change on each kind of prompt.

    The responses that fail the user's metric follow them.
    """
    by_set = {as_text(change.get("responses")): change.get("example") for change in reversed(_list_changes(verdict))}
    examples = as_list(as_mapping(verdict.get("responses")).get("examples")) or list(reversed(by_set.values()))
    return [_shorten_example(example) for example in [*examples, *_list_failures(verdict)]]


def _shorten_example(example: object, limit: int = MAX_EXAMPLE_CHARACTERS) -> dict[str, str]:
    return {key: _shorten(as_text(as_mapping(example).get(key)), limit) for key in ("prompt", "before", "after")}


def _shorten(text: str, limit: int) -> str:
    text = " ".join(escape_control_characters(text).split())
    return text if len(text) <= limit else f"{text[:limit]} ..."


def _format_figures(figures: Mapping[str, Any]) -> list[str]:
    """Format before, after, the change and its two bounds. Return an empty list if any of them is missing."""
    change = as_mapping(figures.get("change"))
    stored = (figures.get("before"), figures.get("after"), *(change.get(name) for name in ("mean", "low", "high")))
    values = [value for value in map(finite, stored) if value is not None]
    if len(values) < len(stored):
        return []
    if figures.get("is_share", figures.get("metric") == LIKENESS):
        percentages = [100 * value for value in values]
        return [*(f"{each:.0f}%" for each in percentages[:2]), *(f"{signed(each, 0)}%" for each in percentages[2:])]
    places = max(0, choose_decimals(values))
    return [*(number(value, places) for value in values[:2]), *(signed(value, places) for value in values[2:])]


def format_change(figures: Mapping[str, Any]) -> str:
    """Format a before/after figure with its paired interval. Without an interval the result is empty."""
    if not (formatted := _format_figures(figures)):
        return ""
    before, after, mean, low, high = formatted
    metric = as_text(figures.get("metric"))
    return f"{METRIC_LABELS.get(metric, metric)} {before} -> {after}, change {mean} [{low}, {high}]"


def format_headline(verdict: Mapping[str, Any]) -> str:
    result = as_text(verdict.get("result"))
    main = _get_main_figures(verdict)
    change = format_change(main)
    count = number(as_mapping(main.get("change")).get("n"))
    return f"{result} ({change}; 95 % interval over {count} held-out prompts)" if change else result


def format_details(verdict: Mapping[str, Any]) -> list[str]:
    """Return the lines that follow the headline, without the next command."""
    lines = _format_other_figures(verdict)
    lines += [as_text(verdict.get("cause") or ""), as_text(as_mapping(verdict.get("selection")).get("text", ""))]
    lines += [escape_control_characters(as_text(change.get("text"))) for change in _list_changes(verdict)]
    lines += _format_examples(_list_examples(verdict))
    lines += [*_format_checks(verdict), *_list_objective(verdict)]
    lines += [f"Warning: {text}" for text in as_list(verdict.get("warnings"))]
    if verdict.get("full_check"):
        lines.append(f"To check the responses to all prompts: {verdict['full_check']}")
    if verdict.get("salvage"):
        lines.append(f"To search the kept checkpoints and weaker updates: {verdict['salvage']}")
    return [line for line in lines if line]


def _format_examples(examples: Sequence[Mapping[str, str]]) -> Iterator[str]:
    for example in examples:
        yield f"Example: {example['prompt']}"
        yield from (f"  {key}: {example[key] or '(empty)'}" for key in ("before", "after"))


def format_brief_verdict(verdict: Mapping[str, Any], examples: Sequence[Row]) -> str:
    """Format the result, its cause, its warnings and two examples. They show damage or a failed metric, if any."""
    damaged = as_list(as_mapping(verdict.get("responses")).get("examples"))[:1]
    by_prompt: dict[str, dict[str, str]] = {}
    for example in [*damaged, *_list_failures(verdict)[:1], *examples]:
        shortened = _shorten_example(example, MAX_BRIEF_CHARACTERS)
        by_prompt.setdefault(shortened["prompt"], shortened)

    shown = list(by_prompt.values())[:2]
    lines = [
        f"verdict: {format_headline(verdict)}",
        as_text(verdict.get("cause") or ""),
        as_text(as_mapping(verdict.get("votes")).get("text", "")),
        *_format_examples(shown),
        *(f"Warning: {text}" for text in as_list(verdict.get("warnings"))),
        f"Try next: {verdict.get('next')}",
    ]
    return "\n  ".join(filter(None, lines))


def format_verdict(verdict: Mapping[str, Any]) -> str:
    lines = [f"verdict: {format_headline(verdict)}", *format_details(verdict), f"Try next: {verdict.get('next')}"]
    return "\n  ".join(lines)


def format_for_card(verdict: Mapping[str, Any]) -> list[str]:
    """Return the verdict as a Markdown list. A card may be published, so it quotes no path and none of the data."""
    lines = [f"**{format_headline(verdict)}**", as_text(as_mapping(verdict.get("selection")).get("text", ""))]
    for finding in map(as_mapping, as_list(as_mapping(verdict.get("responses")).get("findings"))):
        if finding.get("status") != "none":
            subject = f"{finding['after']:.0%} of the {SET_NAMES[finding['responses']]}"
            lines.append(f"{subject} {describe_defect(finding['defect'])} ({finding['before']:.0%} before training).")
    changes = _list_changes(verdict)
    everyday = [change for change in changes if change["responses"] == EVERYDAY]
    lines += [change["text"] for change in changes if change in everyday or change["kind"] not in ("opening", "phrase")]
    if everyday:
        example = _shorten_example(everyday[0]["example"])
        lines.append('For example, "{prompt}" used to get "{before}", and now gets "{after}"'.format(**example))
    lines += [*_format_checks(verdict), *map(as_text, as_list(verdict.get("actions")))]
    return [f"- {html.escape(' '.join(line.split()), quote=False).replace('-&gt;', 'to')}" for line in lines if line]
