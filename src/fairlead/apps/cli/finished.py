"""The commands that load a finished run again to judge its weights: `check` and `salvage`."""

from __future__ import annotations

from fairlead.apps.cli.output import AsJson, RunFolder, Settings, Verbose, get_rank, print_result
from fairlead.run.start import import_trainer
from fairlead.utils import messages


def check(run: RunFolder, settings: Settings = None, as_json: AsJson = False, verbose: Verbose = False) -> None:
    """Check the responses of a finished run to all prompts.

    The check at the end of a short run reads only as many as it needs. This one replaces the run's verdict.
    To let your own test or a judge decide it, add train.metric=MODULE:FUNCTION or train.judge=URL.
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
