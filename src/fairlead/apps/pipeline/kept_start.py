"""Delivers the user's own model if no stage has a better one that is sound, and says what data would help."""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from fairlead.apps.pipeline.decisions import list_chains, read_likeness
from fairlead.apps.pipeline.delivery import Outcome
from fairlead.errors import FairleadError, Interrupted
from fairlead.results.diagnostics import user_metric
from fairlead.results.diagnostics.damage import GREEDY, SAMPLED
from fairlead.results.diagnostics.decision import GAINS, Grounds
from fairlead.results.diagnostics.evidence import Findings
from fairlead.results.diagnostics.outcome import Result, SavedModel, Verdict, read_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.utils import messages, system


def keep_start(runs: Sequence[Path], harmful: Mapping[Path, Verdict], scratch: Path) -> Outcome | None:
    """Save the first run's starting model in ``scratch``. Return None if there is none, or it cannot be loaded here.

    ``harmful`` has the verdicts on the runs that did harm. The responses of the others were no better.
    """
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

    verdict = harmful.get(closest) or read_verdict(closest)
    notes = [f"Your model is still the best, so the result has the weights of {origin}."]
    for run in runs:
        if run in harmful:
            notes.append(f"The verdict on {run} is: {harmful[run].title}.")
        else:
            notes.append(f"The responses of {run} are no better.")
    notes += filter(None, [verdict.cause, _suggest_data(closest, verdict)])
    if verdict.salvage is not None:
        notes.append(f"`{verdict.salvage}` searches for sound weights from earlier in that stage.")

    # The verdict on a stage that did no harm may suggest chatting with it.
    has_gain = verdict.result in GAINS
    next_command = f"fairlead chat {system.quote(origin)}" if has_gain else verdict.next
    sections = Verdict(None, next=next_command, warnings=verdict.warnings if closest in harmful else [])
    sections.selection = SavedModel(step=0, scale=1.0, text="The saved model is the starting model.")
    findings = Findings(Grounds(Result.UNCHANGED), sections, notes=notes)
    chain = list(dict.fromkeys([runs[0], closest]))
    return Outcome(chain, findings, _score_start(runs[0]), model=scratch / "model", is_start=True)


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
