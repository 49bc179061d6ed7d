"""Defines the command line. Each command calls one function, and prints results to stdout and messages to stderr."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fairlead import __version__
from fairlead.apps.cli.align import align, print_pipeline
from fairlead.apps.cli.demo import demo
from fairlead.apps.cli.docs import docs, recipes
from fairlead.apps.cli.finished import RequireGain, check, refuse_without_gain, salvage
from fairlead.apps.cli.mistakes import refuse_dashes, refuse_ranks
from fairlead.apps.cli.output import (
    AsJson,
    GpuName,
    Ranks,
    RunFolder,
    Seed,
    Settings,
    Verbose,
    format_data_kind,
    format_settings,
    get_rank,
    print_resolved,
    print_result,
)
from fairlead.apps.cli.samples import episodes, evaluate, generate, label, report, score, select
from fairlead.apps.cli.trained import chat, compare, export, merge, push, serve, studio
from fairlead.errors import ConfigError, FairleadError
from fairlead.run.preview.gpus import Hardware, read_planned_hardware
from fairlead.run.start import import_trainer
from fairlead.utils import messages, system
from fairlead.utils.credentials import mask_urls
from fairlead.utils.files import explain_full_disk, is_own_page, refuse_overwrite

if TYPE_CHECKING:
    from fairlead.run.train import RunResult

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    help="Fairlead is a toolkit for RLHF: it aligns a language model with demonstrations, preferences or rewards.",
    epilog="Ctrl-C and SIGTERM stop a run after saving a checkpoint, with exit code 130 or 143. Run the same command "
    "to resume.",
)
RecipeName = Annotated[str, typer.Argument(help="A recipe file, or the name of a shipped recipe.")]


def _print_version(is_requested: bool) -> None:
    if is_requested:
        print(f"fairlead {__version__}")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None: ...


def train(
    recipe: RecipeName,
    settings: Settings = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print the settings and the plan without training.")
    ] = False,
    gpu: GpuName = None,
    require_gain: RequireGain = False,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Train a model from a recipe.

    If an unfinished run has the same name and settings, it is resumed.
    """
    from fairlead.run.inputs.preflight import require_local_inputs, require_packages
    from fairlead.run.settings.resolve import locate_run, resolve

    messages.show_details(verbose)
    resolved = resolve(recipe, settings or [])
    hardware = read_planned_hardware(gpu, is_dry_run=dry_run)
    if dry_run:
        _preview_run(recipe, settings or [], hardware, as_json)
        return
    path, _ = locate_run(resolved)  # Mistakes are reported before the slow import of torch.
    require_packages(resolved.recipe)
    if not (path / "manifest.json").is_file():  # A stored run may find its inputs elsewhere, or have a revision.
        require_local_inputs(resolved)
    import_trainer()
    from fairlead.run.train import run_stage

    result = run_stage(resolved)
    _print_run(result, as_json)
    if require_gain:
        refuse_without_gain(result.summary)


def _preview_run(recipe: str, settings: list[str], hardware: Hardware, as_json: bool) -> None:
    """The plan follows the settings on stderr, because scripts read each line of stdout as a setting."""
    from fairlead.config.automatic import chosen_values, replace_chosen
    from fairlead.config.files import parse_override
    from fairlead.run.settings.resolve import resolve

    resolved = resolve(recipe, settings)
    if resolved.recipe.model.path is None and resolved.recipe.model.scratch is None:
        print_resolved(resolved, as_json)
        return

    import_trainer()
    from fairlead.run.preview.planner import Planner
    from fairlead.run.preview.table import format_plans

    plan = Planner(hardware).plan(recipe, dict(map(parse_override, settings)))
    chosen = chosen_values(plan.recipe)
    origins = {**resolved.origins, **dict.fromkeys(chosen, "automatic")}
    print_resolved(replace(resolved, recipe=replace_chosen(resolved.recipe, chosen), origins=origins), as_json)
    sys.stdout.flush()
    print(f"\n{format_plans([plan], hardware)}", file=sys.stderr)


def resume(
    run: RunFolder,
    settings: Annotated[
        list[str] | None,
        typer.Argument(metavar="at=STEP", help="Go back to this step's checkpoint. The later model is moved aside."),
    ] = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Resume a run from its last checkpoint or an earlier one."""
    from fairlead.results.tracking import RunDirectory

    messages.show_details(verbose)
    if (run / "pipeline.yaml").is_file():
        from fairlead.apps.pipeline.resume import resume_pipeline

        print_pipeline(run, resume_pipeline(run, settings or []), as_json)
        return
    RunDirectory.open(run)  # This reports a wrong path before the slow import of torch.
    import_trainer()
    from fairlead.run.afterwards.fork import resume

    _print_run(resume(run, settings or []), as_json)


def fork(
    run: RunFolder,
    settings: Annotated[
        list[str] | None, typer.Argument(metavar="KEY=VALUE", help="at=STEP, and the settings to change.")
    ] = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Start a new run with other settings from a checkpoint."""
    from fairlead.results.tracking import RunDirectory

    messages.show_details(verbose)
    RunDirectory.open(run)  # This reports a wrong path before the slow import of torch.
    import_trainer()
    from fairlead.run.afterwards.fork import fork

    _print_run(fork(run, settings or []), as_json)


def doctor(
    model: Annotated[str | None, typer.Argument(help="A model or a run to test. Default: a tiny random model.")] = None,
    settings: Settings = None,
    gpu: Annotated[bool, typer.Option("--gpu", help="Run all checks for an NVIDIA GPU, in up to ten minutes.")] = False,
) -> None:
    """Check the installation and print details for a bug report."""
    from fairlead.apps.doctor import run_doctor
    from fairlead.apps.gpu_check import run_gpu_check

    if gpu:
        if model:
            raise ConfigError("--gpu checks models of its own", hint=f"run `fairlead doctor {model}` separately")
        raise typer.Exit(int(not run_gpu_check()))
    if model and "=" in model and not Path(model).exists():
        model, settings = None, [model, *(settings or ())]
    if not run_doctor(model, settings or ()):
        raise typer.Exit(1)


def _print_run(result: RunResult, as_json: bool) -> None:
    """Print the result to stdout, and the verdict and next steps to stderr."""
    from fairlead.results.report.ending import format_run_summary

    if get_rank() == 0:
        print_result(result.summary, as_json, f"{result.path}: finished after {result.summary['steps']} steps")
        if not as_json:
            print(messages.wrap(f"\n{format_run_summary(result.path)}", sys.stderr), file=sys.stderr)


def prepare(
    kind: Annotated[str | None, typer.Argument(help="The data set to prepare. --list shows the choices.")] = None,
    source: Annotated[str | None, typer.Argument(help="A local copy of the data, the same as --from.")] = None,
    settings: Settings = None,
    out: Annotated[Path | None, typer.Option(help="Output folder.")] = None,
    path: Annotated[
        str | None, typer.Option("--from", help="A local copy of the data, or a URL. Default: the Hub.")
    ] = None,
    text: Annotated[Path | None, typer.Option(help="A file or folder of plain text for pretraining.")] = None,
    seed: Seed = 0,
    as_list: Annotated[
        bool, typer.Option("--list", help="List the data sets with their source, licence and options.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Convert a published data set into training files.

    The data are split by prompt into a training and a held-out part, and every dropped row is counted.
    """
    from fairlead.config.files import parse_override
    from fairlead.data.prepare import check_options, describe_kinds
    from fairlead.data.prepare import prepare as run

    if as_list:
        kinds = describe_kinds()
        print_result(kinds, as_json, "\n".join(map(format_data_kind, kinds)))
        return
    if kind is None or out is None:
        missing = "a kind of data" if kind is None else "--out DIR"
        raise ConfigError(f"{missing} is not given", "run `fairlead prepare KIND --out DIR`; --list names the kinds")
    if source is not None and "=" in source and not Path(source).exists():  # This is the first setting, not a source.
        settings = [source, *(settings or [])]
        source = None
    if source is not None and path is not None:
        raise ConfigError(f"the data are given twice: {source} and --from {path}", "give one of them")
    options = dict(parse_override(setting) for setting in settings or [])
    seed = options.pop("seed", seed)
    text = options.pop("text", text)
    check_options(kind, options)
    manifest = run(kind, path or source, out, seed=seed, text=text, **options)
    counts = manifest["counts"]
    dropped = ", ".join(f"{number} {reason}" for reason, number in counts["dropped"].items())
    print_result(
        manifest, as_json, f"{out}: {counts['read']} read, {counts['kept']} kept; dropped: {dropped or 'none'}"
    )


def inspect(
    target: Annotated[str, typer.Argument(help="A recipe, a model or data, given as a name, a path or a Hub ID.")],
    settings: Settings = None,
    kind: Annotated[
        str | None, typer.Option("--as", help="Read the rows as this kind of record, such as preference or ranking.")
    ] = None,
    html: Annotated[Path | None, typer.Option(help="Also write the data statistics to this HTML file.")] = None,
    rows: Annotated[int, typer.Option(min=0, help="Number of records to show as the model sees them.")] = 3,
    model_only: Annotated[bool, typer.Option("--model-only", help="Inspect only the model.")] = False,
    data_only: Annotated[bool, typer.Option("--data-only", help="Inspect only the data.")] = False,
    gpu: GpuName = None,
    memory: Annotated[str | None, typer.Option(help="Plan for a GPU of this size, such as 24GB.")] = None,
    gpus: Annotated[int, typer.Option(min=1, help="Plan for one of this many processes.")] = 1,
    as_json: AsJson = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", help="Also show the modules, and what takes the memory.")
    ] = False,
) -> None:
    """Show how data are read, and what a run will cost."""
    from fairlead.apps.inspection import inspect as run
    from fairlead.data.stats.show import print_inspection, print_sections, write_page

    if html is not None:
        refuse_overwrite(html, "--html", is_own=is_own_page)
    if model_only and data_only:
        raise ConfigError("--model-only and --data-only leave nothing to inspect", "give one of them")
    result = run(
        target,
        settings or [],
        kind=kind,
        rows=rows,
        gpu=gpu,
        memory=memory,
        gpus=gpus,
        with_model=not data_only,
        with_data=not model_only,
    )
    if html is not None:
        if result.data is None:
            raise ConfigError(f"--html needs data to inspect, but {target} has none", "add data.path=FILE")
        write_page(result.data, html)
    if as_json:
        print_result(result.as_dict(), True, "")
        return
    for warning in result.warnings:
        messages.warn(f"warning: {warning}")
    if result.stages:
        from fairlead.run.memory.show import build_sections, summary
        from fairlead.run.preview.table import format_plans

        for stage in result.stages if verbose else ():
            print_sections(target if len(result.stages) == 1 else stage.name, build_sections(stage.memory))
        model_lines = [] if verbose else summary(result.stages[0].memory)[:2]
        print_result(None, False, "\n".join([*model_lines, "", format_plans(result.stages, result.hardware), ""]))
    if result.data is not None:
        print_inspection(result.data)


def pipeline(
    file: Annotated[str, typer.Argument(help="A pipeline file, or the name of a shipped pipeline.")],
    settings: Settings = None,
    jobs: Annotated[int, typer.Option(min=1, help="Number of independent stages to run in parallel.")] = 1,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the resolved stages without running them.")] = False,
    as_json: AsJson = False,
    ranks: Ranks = 1,
    verbose: Verbose = False,
) -> None:
    """Run several stages in order.

    A finished stage is skipped if its inputs have not changed.
    """
    from fairlead.apps.pipeline import plan, run_pipeline
    from fairlead.apps.pipeline.run import preview_objectives
    from fairlead.apps.pipeline.spec import read_pipeline

    messages.show_details(verbose)
    if dry_run:
        stages: list[dict[str, Any]] = [
            {"stage": name, "verb": command, "settings": values} for name, command, values in plan(file, settings or [])
        ]
        objectives = preview_objectives(file, settings or [])
        text = ""
        for stage in stages:
            stage |= {"objective": objectives[stage["stage"]]} if stage["stage"] in objectives else {}
            comments = "".join(f"  # {line}\n" for line in stage.get("objective", ()))
            text += f"{stage['stage']}: {stage['verb']}\n{format_settings(stage['settings'])}{comments}\n"
        text = text.removesuffix("\n")
        print_result({"stages": stages}, as_json, text)
        return
    started = time.monotonic()
    summary = run_pipeline(file, settings or [], jobs=jobs, ranks=ranks)
    folder = read_pipeline(file, settings or []).folder
    print_pipeline(folder, summary, as_json, f"finished in {time.monotonic() - started:.0f} s")


def sweep(
    recipe: RecipeName,
    space: Annotated[Path, typer.Argument(help="A YAML file with the metric and the search space.")],
    settings: Settings = None,
    jobs: Annotated[int, typer.Option(min=1, help="Number of trials to run in parallel.")] = 1,
    out: Annotated[Path | None, typer.Option(help="Output folder. Default: NAME-sweep in run.directory.")] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the search space and print the plan without training.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Run a hyperparameter sweep.

    Each trial is a run. Repeat the command to resume the sweep, or start it in several processes to share the trials.
    """
    from fairlead.apps.sweep import format_plan, make_plan, print_sweep
    from fairlead.apps.sweep import sweep as run

    if dry_run:
        plan = make_plan(recipe, space, settings or [], out).as_dict()
        print_result(plan, as_json, format_plan(plan))
        return
    result = run(recipe, space, settings or [], jobs=jobs, out=out)
    if as_json:
        print_result(result, True, "")
    else:
        print_sweep(result)


def import_(
    toolkit: Annotated[str, typer.Argument(help="The other toolkit: trl, axolotl, llama-factory or trlx.")],
    file: Annotated[Path, typer.Argument(help="A YAML or JSON configuration, or a script with the training command.")],
    out: Annotated[Path | None, typer.Option(help="Output file for the recipe. Default: stdout.")] = None,
    trainer: Annotated[
        str | None, typer.Option(help="The TRL trainer, as in `trl TRAINER`, if the file does not name it.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Convert another toolkit's configuration into a recipe.

    Unsupported settings are reported on stderr.
    """
    from fairlead.apps.migration import import_config

    if out is not None:
        refuse_overwrite(out)
    imported = import_config(toolkit, file, trainer)
    if out is not None:
        out.write_text(imported.text, "utf-8")
    for note in imported.notes:
        print(note, file=sys.stderr)
    text = imported.text.rstrip() if out is None else f"{out}: try `fairlead train {out} --dry-run`"
    print_result(imported.as_dict(), as_json, text)


def selftest(
    case: Annotated[
        list[str] | None,
        typer.Option(help="A case to run, or a group: convergence, bias or invariance. May be repeated."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder in which to keep the runs and conformance.json.")] = None,
    processes: Annotated[int, typer.Option(min=1, help="Number of cases to run in parallel, one thread each.")] = 2,
    as_json: AsJson = False,
) -> None:
    """Check that the trainers converge to known optima.

    The tasks are small enough to be solved exactly. The exit code is 1 if a case fails.
    """
    from fairlead.apps.conformance.selftest import run_selftest as run
    from fairlead.apps.conformance.selftest import show

    result = run(case or (), out=out, processes=processes)
    if as_json:
        print_result(result, True, "")
    else:
        show(result)
    if not result["pass"]:
        raise typer.Exit(1)


COMMANDS: dict[str, dict[str, Callable[..., None]]] = {
    "Get started": {
        "demo": demo,
        "docs": docs,
        "recipes": recipes,
        "import": import_,
        "doctor": doctor,
        "selftest": selftest,
    },
    "Train": {
        "align": align,
        "train": train,
        "resume": resume,
        "fork": fork,
        "check": check,
        "salvage": salvage,
        "pipeline": pipeline,
        "sweep": sweep,
    },
    "Data": {
        "inspect": inspect,
        "prepare": prepare,
        "generate": generate,
        "score": score,
        "select": select,
        "label": label,
    },
    "Evaluate": {"evaluate": evaluate, "compare": compare, "report": report, "episodes": episodes, "studio": studio},
    "Use a model": {"chat": chat, "serve": serve, "merge": merge, "export": export, "push": push},
}
"""The commands, grouped and ordered as in `--help`."""

for _group, _commands in COMMANDS.items():
    for _name, _function in _commands.items():
        app.command(_name, rich_help_panel=_group)(_function)


def main() -> None:
    """Run the command line. A user's mistake is reported as one message with its own exit code, without a traceback."""
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    system.configure_console()
    os.environ.setdefault("PYTORCH_ENABLE_MPS_FALLBACK", "1")  # Operators that Apple's GPU lacks run on the CPU.
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "true")
    system.configure_openmp()
    if sys.argv[1:2] != ["prepare"]:  # That command may download gigabytes, so it keeps the progress bars.
        os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    if os.getcwd() not in sys.path:  # A console script does not search here, but `module:function` needs that.
        sys.path.append(os.getcwd())
    logging.getLogger("bitsandbytes").setLevel(logging.ERROR)  # It warns about kernels that it could download.
    try:
        refuse_ranks()
        refuse_dashes()
        with explain_full_disk():
            app()
    except FairleadError as error:
        prefix = f"rank {get_rank()}: " if get_rank() else ""
        print(messages.wrap(messages.hide_secrets(mask_urls(f"{prefix}error: {error}")), sys.stderr), file=sys.stderr)
        raise SystemExit(error.exit_code) from None
    except KeyboardInterrupt:
        print("error: interrupted; run the same command to resume from the last checkpoint", file=sys.stderr)
        raise SystemExit(130) from None
    except Exception as error:
        error.add_note("This is unexpected. Please report it with the output of `fairlead doctor MODEL`.")
        raise
