"""The verb that shows the whole chain without any input."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from fairlead.cli.output import AsJson, print_result
from fairlead.errors import ConfigError
from fairlead.run.start import import_trainer


def demo(
    what: Annotated[
        Literal["world", "chat"],
        typer.Argument(
            help="chat: align a pretrained chat model; world: a synthetic Q&A site with known answer quality"
        ),
    ] = "world",
    out: Annotated[Path | None, typer.Option(help="output folder; default runs/demo or runs/demo-chat")] = None,
    seed: int = 0,
    seeds: Annotated[
        int, typer.Option(help="world: repeat over this many seeds, from --seed on, and test the gain")
    ] = 1,
    model: Annotated[
        str | None,
        typer.Option(help="chat: a folder, file or hub id; default SmolLM2-135M-Instruct (270 MB)"),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Run the whole chain: offline on a miniature question-and-answer site, or with a pretrained chat model."""
    import_trainer()
    if what == "chat":
        from fairlead.demo.chat import MODEL, run_chat, show

        if seeds != 1:
            raise ConfigError("--seeds is only for `fairlead demo world`", hint="give --seed")
        out = out or Path("runs/demo-chat")
        summary = run_chat(out, model=model or MODEL, seed=seed)
        if not as_json:
            show(out)
    else:
        from fairlead.demo.run import run_demo, run_seeds

        if model is not None:
            raise ConfigError("--model is only for `fairlead demo chat`", hint="fairlead demo chat --model ...")
        out = out or Path("runs/demo")
        summary = run_demo(out, seed=seed) if seeds == 1 else run_seeds(out, seeds=range(seed, seed + seeds))
    if as_json:
        print_result(summary, True, "")
