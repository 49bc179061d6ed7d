"""The commands that load a finished run again to judge its weights: `check` and `salvage`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import typer

from fairlead.apps.cli.output import AsJson, RunFolder, Settings, Verbose, get_rank, print_result
from fairlead.errors import NoGain
from fairlead.run.start import import_trainer
from fairlead.utils import messages

RequireGain = Annotated[
    bool, typer.Option("--require-gain", help="Exit with code 9 unless the verdict is improved or specialised.")
]


def refuse_without_gain(summary: Mapping[str, Any]) -> None:
    """Raise NoGain unless the verdict in a summary is a gain, so that `fairlead align ... && deploy` stops."""
    from fairlead.results.diagnostics.decision import GAINS
    from fairlead.results.diagnostics.outcome import Verdict

    verdict = Verdict.from_summary(summary)
    if verdict.result not in GAINS and get_rank() == 0:
        raise NoGain(f"--require-gain is not met, because the verdict is: {verdict.title or 'missing'}")


def check(
    run: RunFolder,
    settings: Settings = None,
    require_gain: RequireGain = False,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Check the responses of a finished run to all prompts.

    The check at the end of a short run reads only as many as it needs. This one replaces the run's verdict.
    To let your own test or a judge decide it, add train.metric=MODULE:FUNCTION or train.judge=URL. To check with
    new rows, add data.eval_path=FILE.
    """
    from fairlead.results.diagnostics.wording import format_verdict
    from fairlead.results.tracking import RunDirectory

    messages.show_details(verbose)
    RunDirectory.open(run)  # This reports a wrong path before the slow import of torch.
    import_trainer()
    from fairlead.run.afterwards.full_check import check

    verdict = check(run, settings or ())
    if get_rank() == 0:
        print_result({"verdict": verdict}, as_json, format_verdict(verdict))
    if require_gain:
        refuse_without_gain({"verdict": verdict})


def salvage(run: RunFolder, settings: Settings = None, as_json: AsJson = False, verbose: Verbose = False) -> None:
    """Search a run for better weights after a bad verdict.

    It tries the kept checkpoints and weaker updates, and saves an undamaged, improved model in the run's folder best/.
    """
    from fairlead.results.diagnostics.runs import read_run
    from fairlead.results.diagnostics.wording import format_verdict
    from fairlead.results.tracking import RunDirectory

    messages.show_details(verbose)
    RunDirectory.open(run)  # This reports a wrong path before the slow import of torch.
    import_trainer()
    from fairlead.run.afterwards.salvage import salvage

    best = salvage(run, settings or ())
    if get_rank() == 0:
        verdict = read_run(best or read_run(run).trained_in).summary["verdict"]
        text = f"{best}: {verdict['selection']['text']}" if best else f"{run}: no better model was found"
        print_result({"path": best, "verdict": verdict}, as_json, text)
        if not as_json:
            messages.log(format_verdict(verdict))
