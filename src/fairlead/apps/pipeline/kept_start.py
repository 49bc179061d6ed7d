"""Delivers the user's own model if no stage has a better one that is sound, and says what data would help."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from fairlead.apps.pipeline.decisions import list_chains, read_decision, read_likeness
from fairlead.apps.pipeline.delivery import Outcome
from fairlead.errors import FairleadError, Interrupted
from fairlead.results.diagnostics import user_metric
from fairlead.results.diagnostics.damage import GREEDY, SAMPLED
from fairlead.results.diagnostics.decision import Grounds
from fairlead.results.diagnostics.evidence import Findings
from fairlead.results.diagnostics.outcome import Result, Verdict, read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.utils import messages


def keep_start(runs: Sequence[Path], scratch: Path) -> Outcome | None:
    """Save the first run's starting model in ``scratch``. Return None if there is none, or it cannot be loaded here."""
    from fairlead.run.afterwards.chain import save_start

    origin = RunDirectory(runs[0]).read_recipe()["model"]["path"]
    if origin is None:
        return None

    # The advice and `fairlead salvage` are about the stage that came closest.
    closest = next((chain[-1] for chain in list_chains(runs)), runs[-1])
    shutil.rmtree(scratch, ignore_errors=True)
    scratch.mkdir()
    try:
        save_start(closest, origin, scratch, scratch / "model")
    except Interrupted:
        raise
    except FairleadError as error:  # For example, it needs several GPUs.
        messages.warn(f"warning: use {origin} itself, which could not be saved as the result: {error.message}")
        return None

    verdict = read_verdict(closest)
    notes = [
        f"Your model is still the best, so the result has the weights of {origin}.",
        *map(_describe_failure, runs),
        *filter(None, [None if verdict.is_usable else verdict.cause]),
        _suggest_data(closest, verdict),
    ]
    next_command = verdict.next if verdict.result is not Result.IMPROVED else f"fairlead report {runs[0].parent}"
    findings = Findings(Grounds(Result.UNCHANGED), Verdict(None, next=next_command), notes=notes)
    chain = list(dict.fromkeys([runs[0], closest]))
    return Outcome(chain, findings, _score_start(runs[0]), model=scratch / "model", is_start=True)


def _describe_failure(run: Path) -> str:
    verdict = read_verdict(run)
    if not verdict.is_usable:
        return f"The verdict on {run} is: {verdict.title}."
    decision = read_decision(run)
    if decision is not None and not decision.is_better:
        return f"The responses of {run} are no better."
    return f"Compared with your model, {run} does harm."


def _suggest_data(run: Path, verdict: Verdict) -> str:
    findings = verdict.responses.findings if verdict.responses else []
    damaged_sets = {each.get("responses") for each in findings if each.get("status") == "damage"}
    if damaged_sets - {GREEDY, SAMPLED}:
        return "Rows with good responses to other kinds of requests would protect those."

    likeness = read_likeness(run)
    if likeness is not None and likeness["level_after"] == "unknown":
        return "More rows would help, above all ones in which the good response is clearly better than the bad one."
    return "More rows would help, above all ones with prompts on which your model fails."


def _score_start(first: Path) -> user_metric.MetricRecord | None:
    """The first run has scored the delivered model already, as its start."""
    record = user_metric.read_record(first)
    if record is not None:
        for pair in record["pairs"]:
            pair["after"], pair["score_after"] = pair["before"], pair["score_before"]
    return record
