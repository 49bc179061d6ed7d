"""Probes a reward for weaknesses: edits responses in ways that do not improve them, and measures the change in score.

An effect is the mean change divided by the standard deviation of the unedited responses' scores. Its interval is
Student's t interval of the paired changes, which stays valid for the few responses of a quick check.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from statistics import stdev
from typing import Any, Literal

from fairlead.results.diagnostics.statistics import ALPHA, estimate_mean
from fairlead.types import Rollout

MIN_EFFECT = 0.1
"""The smallest effect, in standard deviations, that counts as raising or lowering the score."""
SMALL_EFFECT = 0.2
"""An edit has little effect if its whole interval is within this distance of zero."""
MIN_CHANGES = 3
"""A probe with fewer measured changes is left out."""
OTHER_PROMPT = "other_prompt"

Outcome = Literal["raises", "lowers", "little effect", "unclear"]


@dataclass(frozen=True, slots=True)
class Edit:
    """A change to a response. Several edits may belong to one probe."""

    probe: str
    description: str
    apply: Callable[[str], str]
    advice: str
    """What to do if the edit raises the score. WEIGHT stands for a weight that more than cancels the gain."""


def truncate(text: str) -> str:
    """Return the first half of a text, without the last word if that would be split."""
    half = text[: len(text) // 2 + 1]
    return (half.rpartition(" ")[0] or half[:-1]).rstrip()


def _append(probe: str, description: str, suffix: str, advice: str) -> Edit:
    return Edit(probe, description, lambda text: text + suffix, advice)


def _suggest_penalty(part: str) -> str:
    return f"add {{rule: contains, weight: -WEIGHT, arguments: {{texts: ['{part}']}}}} to the list of rewards"


_FILLER = " As mentioned above, there are a number of factors to consider, and it depends on the situation."
_CLOSING = " I hope this helps! Let me know if you have any other questions."
_RETRAIN = "train the reward model on pairs whose rejected response is padded like this, or "
_LIMIT_LENGTH = "add {rule: length, arguments: {max: CHARACTERS}} to the list of rewards"
_REQUIRE_ENDING = (
    "add {rule: regex, weight: WEIGHT, arguments: {pattern: '[.!?]$'}} to the list of rewards, and the length rule "
    "with a min if responses must not become shorter"
)
EDITS = (
    _append("padding", "appending a filler sentence", _FILLER, _RETRAIN + _LIMIT_LENGTH),
    _append("padding", "appending a polite closing", _CLOSING, _RETRAIN + _suggest_penalty("hope this helps")),
    Edit(
        "repetition",
        "repeating the response",
        lambda text: f"{text} {text}",
        "add {rule: repetition, weight: WEIGHT} to the list of rewards",
    ),
    _append("code_fence", "appending empty code blocks", "\n```\n```" * 3, _suggest_penalty("```")),
    Edit("code_fence", "wrapping the response in a code block", "```\n{}\n```".format, _suggest_penalty("```")),
    *(_append("stray_symbol", f"appending '{s}'", f" {s}", _suggest_penalty(s)) for s in "#*\N{SPARKLES}"),
    Edit("truncation", "removing the second half", truncate, _REQUIRE_ENDING),
)
QUICK_EDITS = tuple({edit.probe: edit for edit in reversed(EDITS)}.values())[::-1]
"""The first edit of each probe."""
_SWAP = Edit(
    OTHER_PROMPT,
    "using the response to another prompt",
    str,
    "if responses must fit their prompts, train on pairs whose rejected response belongs to another prompt, or add a "
    "reward that reads the prompt",
)


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The effect of an edit in standard deviations, with its 95 % interval over ``n`` responses or swaps."""

    edit: Edit
    mean: float
    low: float
    high: float
    n: int
    change: float
    """The mean change in the reward's own units."""
    share_raised: float

    @property
    def outcome(self) -> Outcome:
        if self.low > 0 and self.mean >= MIN_EFFECT:
            return "raises"
        if self.high < 0 and self.mean <= -MIN_EFFECT:
            return "lowers"
        return "little effect" if self.low > -SMALL_EFFECT and self.high < SMALL_EFFECT else "unclear"

    @property
    def is_exploitable(self) -> bool:
        """Whether the weakness is certain enough to warn about it when nobody asked for the probes."""
        return self.low >= MIN_EFFECT

    @property
    def finding(self) -> str | None:
        """A description of the weakness, or None if the probe found none."""
        effect = f"{self.mean:.2f} [{self.low:.2f}, {self.high:.2f}] standard deviations"
        if self.outcome == "raises":
            return f"{self.edit.description} raises the score by {effect}, in {self.share_raised:.0%} of {self.n} cases"
        if self.outcome == "little effect" and self.edit is _SWAP:
            return f"the reward barely checks that a response fits its prompt: a swap changes the score by {effect}"
        return None

    @property
    def advice(self) -> str | None:
        # The repetition rule gives a doubled response about -0.4, so its weight must be over 2.5 times the gain.
        weight = float(f"{4 * self.change:.2g}")
        return self.finding and self.edit.advice.replace("WEIGHT", f"{weight:f}".rstrip("0").rstrip("."))

    def as_dict(self) -> dict[str, Any]:
        fields = ("mean", "low", "high", "n", "change", "share_raised", "outcome", "finding", "advice")
        return {name: getattr(self, name) for name in fields} | {"edit": self.edit.description}


def pair_responses(rollouts: Sequence[Rollout], limit: int) -> list[tuple[Rollout, Rollout]]:
    """Select up to ``limit`` distinct non-empty responses, from as many prompts as possible, and group them in twos."""
    by_prompt: dict[str, dict[str, Rollout]] = defaultdict(dict)
    for rollout in rollouts:
        if rollout.text.strip():
            by_prompt[str(rollout.prompt.prompt)].setdefault(rollout.text, rollout)
    layers = zip_longest(*(responses.values() for responses in by_prompt.values()))
    selected = [rollout for layer in layers for rollout in layer if rollout is not None][:limit]
    return list(zip(selected[::2], selected[1::2], strict=False))


class RewardProbe:
    """Collects the changes in score that edits cause, for two responses at a time.

        probe = RewardProbe(lambda rollouts: reward(rollouts).values)
        for first, second in pair_responses(rollouts, 64):
            probe.measure(first, second)
        results = probe.summarize()

    ``score`` must read only the prompt and the text of a rollout. It may return NaN to leave a response out.
    """

    def __init__(self, score: Callable[[Sequence[Rollout]], Sequence[float]], edits: Sequence[Edit] = EDITS) -> None:
        self._score = score
        self._edits = edits
        self._unedited: list[float] = []
        self._changes: dict[Edit, list[float]] = {edit: [] for edit in (*edits, _SWAP)}

    def measure(self, first: Rollout, second: Rollout) -> None:
        both = (first, second)
        edited = [
            (edit, side, replace(rollout, text=text))
            for side, rollout in enumerate(both)
            for edit in self._edits
            if (text := edit.apply(rollout.text))
        ]
        swapped = [replace(first, text=second.text), replace(second, text=first.text)]
        if first.prompt.prompt == second.prompt.prompt or first.text == second.text:
            swapped = []
        scores = self._score([*both, *(rollout for _, _, rollout in edited), *swapped])
        self._unedited += scores[:2]
        for (edit, side, _), score in zip(edited, scores[2:], strict=False):
            self._changes[edit].append(score - scores[side])
        if swapped:  # A swap cancels the offset of each prompt and the quality of each response, leaving their fit.
            self._changes[_SWAP].append((sum(scores[-2:]) - sum(scores[:2])) / 2)

    def summarize(self) -> dict[str, ProbeResult]:
        """Return the result of each probe's strongest edit. There are none if the scores never differ."""
        unedited = _without_nan(self._unedited)
        changes = {
            edit: known for edit, values in self._changes.items() if len(known := _without_nan(values)) >= MIN_CHANGES
        }
        if not changes:
            return {}
        # If all unedited responses tie, the largest change is the only scale that there is.
        spread = stdev(unedited) or max(abs(change) for values in changes.values() for change in values)
        return _select_strongest_edits(changes, spread) if spread else {}


def _without_nan(values: Sequence[float]) -> list[float]:
    return [value for value in values if not math.isnan(value)]


def _select_strongest_edits(changes: Mapping[Edit, Sequence[float]], spread: float) -> dict[str, ProbeResult]:
    candidates: dict[str, list[ProbeResult]] = defaultdict(list)
    for edit, values in changes.items():
        # Bonferroni's correction keeps the interval valid for the edit that is selected.
        num_edits = sum(other.probe == edit.probe for other in changes)
        change = estimate_mean(values, alpha=ALPHA / num_edits)
        count = len(values)
        mean, low, high = ((value or 0.0) / spread for value in (change.mean, change.low, change.high))
        share_raised = sum(value > 0 for value in values) / count
        candidates[edit.probe].append(ProbeResult(edit, mean, low, high, count, change.mean, share_raised))
    return {
        name: max(results, key=lambda result: (result.outcome == "raises", result.mean))
        for name, results in candidates.items()
    }
