"""An observer that checks the alarm rules after every step, prints each alarm and appends it to alarms.jsonl."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

from fairlead.config.files import read_mapping
from fairlead.errors import describe_error
from fairlead.results.diagnostics.callers import Caller, format_fix
from fairlead.results.diagnostics.heldout import has_verifier
from fairlead.results.diagnostics.responses import RoundReader
from fairlead.results.diagnostics.rules.catalog import MAX_MISMATCH, RULES, build_mismatch_rule
from fairlead.results.diagnostics.rules.phrases import ReadTexts, build_phrase_rule
from fairlead.results.diagnostics.rules.rule import Finding, History, Rule, Values
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.rollout.rewards.settings import FunctionSource, RuleSource, sources
from fairlead.types import Progress
from fairlead.utils import messages

GUIDE = "docs/guides/troubleshooting.md"


class Alarms:
    """Raises an alarm when its rule first triggers, and again only after the rule has cleared.

    The state is saved in checkpoints, so a resumed run raises the same alarms as an uninterrupted one. A rule that
    fails is switched off with one message, and the run continues.
    """

    def __init__(
        self,
        directory: RunDirectory,
        say: Callable[[str], None],
        *,
        rules: Sequence[Rule] = RULES,
        max_mismatch: float = MAX_MISMATCH,
        read_preferred: ReadTexts = list,
        retention_weight: float = 0.0,
        is_trl_script: bool = False,
        context_length: int | None = None,
    ) -> None:
        self._caller = Caller(directory.path, is_trl_script)
        self._directory = directory
        self._print = say
        self._retention_weight = retention_weight
        self._rules = [
            build_mismatch_rule(self._read_recipe, max_mismatch),
            build_phrase_rule(directory.rounds, read_preferred),
            *rules,
        ]
        self._history = History(RoundReader(directory.rounds), self._read_recipe, _is_handwritten, context_length)

    def _read_recipe(self) -> Mapping[str, Any]:
        return read_mapping(self._directory.recipe)[0]

    def after_step(self, progress: Progress) -> None:
        if not progress.step:
            return
        metrics = {name: value for name, value in progress.metrics.items() if math.isfinite(value)}
        history = self._history
        history.step = progress.step
        history.is_last_step = progress.step == progress.num_steps
        if "loss" in metrics and "loss/retention" in metrics:
            # A fork can add retention in the middle of a run. That raises the loss and the gradient norm by design.
            metrics["loss"] -= self._retention_weight * metrics["loss/retention"]
            if "loss/retention" not in history.recent:
                history.recent.pop("grad_norm", None)
        history.add(metrics)
        for rule in tuple(self._rules):
            if rule.name == "variety" and self._is_verified_score_rising():
                continue
            if progress.step >= rule.since and all(name in metrics for name in rule.needs):
                self._apply(rule, metrics)
        history.finish_step(metrics)

    def _is_verified_score_rising(self) -> bool:
        """Correct solutions resemble each other, so a verifier's score outranks the diversity of the responses."""
        history = self._history
        if "objective/scores" not in history or not self._has_verifier:
            return False
        return history.average_latest("objective/scores") > history["objective/scores"]

    @cached_property
    def _has_verifier(self) -> bool:
        return has_verifier(self._directory.read_jsonl("heldout.jsonl")[:1])

    @cached_property
    def _checks_answers(self) -> bool:
        """Unlike `_has_verifier`, this is false for a function that merely has few distinct scores."""
        return any(row.get("is_verifier") for row in self._directory.read_jsonl("heldout.jsonl")[:1])

    def _apply(self, rule: Rule, metrics: Values) -> None:
        history = self._history
        try:
            message = rule.check(metrics, history)
            finding = None if message is None else _as_finding(message)
            evidence = () if finding is None else finding.evidence or self._collect_evidence(rule.needs)
        except Exception as error:
            self._rules.remove(rule)
            self._print(f"warning: the alarm {rule.name} failed and is switched off: {describe_error(error)}")
            return
        if finding is not None and finding.cause == "stock_phrase" and self._checks_answers:
            finding = None  # A phrase earns such a reward only if it leads to correct answers.
        previous = history.active.pop(rule.name, {})
        causes = {cause: checks - 1 for cause, checks in previous.items() if checks > 1}
        if finding is not None and not any(name in history.active for name in rule.explained_by):
            cause = finding.cause or rule.name
            causes[cause] = rule.patience
            if cause not in previous:
                self._report(history.step, rule.name, finding, evidence)
        if causes:
            history.active[rule.name] = causes

    def _collect_evidence(self, metrics: Sequence[str]) -> list[str]:
        """Return the latest values of the metrics and a response, for a rule that has no evidence of its own."""
        responses = self._history.reader.read_scored(self._history.round_number)
        return [*map(self._history.describe, metrics), *(response.quote() for response in responses[:1])]

    def raise_alarm(self, step: int, name: str, message: str) -> None:
        """Report an alarm that was detected outside of the rules. ``message`` may be a `Finding`."""
        finding = _as_finding(message)
        self._report(step, name, finding, finding.evidence)

    def _report(self, step: int, name: str, finding: Finding, evidence: Sequence[str]) -> None:
        cause = finding.cause or name
        fix = format_fix(finding.fix)
        row = {"step": step, "alarm": name, "cause": cause, "message": str(finding), "evidence": list(evidence)}
        self._directory.append("alarms.jsonl", [row | {"fix": fix, "help": f"{GUIDE}#{cause}"}])

        lines = [f"alarm at step {step}: {name}: {finding}"]
        if messages.is_brief():
            self._print(f"{lines[0]}. The report has the evidence{' and a fix' if fix else ''}.")
            return
        lines += [f"evidence: {line}" for line in evidence]
        lines += [f"fix: {self._caller.format_change(finding.fix)}"] if fix else []
        self._print("\n  ".join([*lines, f"help: {GUIDE}#{cause}"]))

    def close(self) -> None: ...

    def state_dict(self) -> dict[str, Any]:
        history = self._history
        return {
            "raised": sorted(history.active),
            "active": history.active,
            "beginning": history.first,
            "last": history.recent,
            "round": history.round_number,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        history = self._history
        history.round_number = int(state["round"])
        history.active = {name: dict(causes) for name, causes in state["active"].items()}
        history.first = {name: list(values) for name, values in state["beginning"].items()}
        history.recent = {name: list(values) for name, values in state["last"].items()}


def _is_handwritten(rewards: list[Any]) -> bool:
    return bool(rewards) and all(isinstance(reward, RuleSource | FunctionSource) for reward in sources(rewards))


def _as_finding(message: str) -> Finding:
    return message if isinstance(message, Finding) else Finding(message)
