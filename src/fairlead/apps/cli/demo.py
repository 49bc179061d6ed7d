"""The `demo` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from fairlead.apps.cli.docs import find_pages
from fairlead.apps.cli.output import AsJson, Seed, Verbose, print_result
from fairlead.errors import ConfigError
from fairlead.run.start import import_trainer
from fairlead.utils import messages


def demo(
    what: Annotated[
        Literal["world", "rlhf", "chat"],
        typer.Argument(
            help="world: train small models on a synthetic Q&A site, offline. rlhf: run `fairlead align` "
            "on a pretrained chat model and the manual's pairs. chat: align that model with rules as the reward."
        ),
    ] = "world",
    out: Annotated[Path | None, typer.Option(help="Output folder. Default: runs/demo, or runs/demo-NAME.")] = None,
    seed: Seed = 0,
    seeds: Annotated[
        int, typer.Option(help="For world: repeat with this many seeds, starting at --seed, and test the gain.")
    ] = 1,
    model: Annotated[
        str | None,
        typer.Option(help="For rlhf and chat: a folder, GGUF file or Hub ID. Default: SmolLM2-135M-Instruct (270 MB)."),
    ] = None,
    as_json: AsJson = False,
    verbose: Verbose = False,
) -> None:
    """Run a complete RLHF example that needs no data of your own."""
    messages.show_details(verbose)
    import_trainer()
    if what != "world":
        from fairlead.demo.chat import MODEL, run_chat, run_rlhf, show

        if seeds != 1:
            raise ConfigError("--seeds is only for `fairlead demo world`", hint="use --seed instead")
        out = out or Path(f"runs/demo-{what}")
        if what == "chat":
            summary = run_chat(out, model=model or MODEL, seed=seed)
        else:
            pairs = find_pages()["guides/first-model-pairs.csv"]
            summary = run_rlhf(out, pairs, model=model or MODEL, seed=seed)
        if not as_json:
            show(out)
    else:
        from fairlead.demo.run import run_demo, run_seeds

        if model is not None:
            raise ConfigError(
                "--model is only for `fairlead demo chat` and `fairlead demo rlhf`",
                hint="fairlead demo chat --model ...",
            )
        out = out or Path("runs/demo")
        summary = run_demo(out, seed=seed) if seeds == 1 else run_seeds(out, seeds=range(seed, seed + seeds))
    if as_json:
        print_result(summary, True, "")
