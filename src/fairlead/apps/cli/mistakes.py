"""Explains mistakes in a command line that the parser of its options would miss, or report unclearly."""

from __future__ import annotations

import itertools
import os
import re
import sys

from fairlead.errors import ConfigError

_PATH_OPTIONS = {
    **dict.fromkeys(("model", "model_name_or_path"), "model.path"),
    **dict.fromkeys(("data", "dataset", "dataset_name"), "data.path"),
}
"""The options with which other toolkits name their inputs, and our settings for those."""


def refuse_ranks() -> None:
    command = next(iter(sys.argv[1:]), "")
    goes_back = any(argument.startswith("at=") for argument in sys.argv)
    supports_ranks = command in ("train", "resume", "check", "salvage") and not goes_back
    if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not supports_ranks:
        raise ConfigError(
            f"`fairlead {command}` runs in a single process, but was started in {os.environ['WORLD_SIZE']}",
            hint="torchrun and accelerate are for `fairlead train` and `fairlead resume`; `align` and `pipeline` "
            "take --ranks",
        )


def refuse_dashes() -> None:
    """Explain a setting that is written like another toolkit's option."""
    command = next(iter(sys.argv[1:]), "")
    arguments = itertools.takewhile(lambda argument: argument != "--", sys.argv[2:])
    for argument, following in itertools.pairwise([*arguments, ""]):
        if not argument.startswith("--"):
            continue
        name, _, value = argument.removeprefix("--").partition("=")
        if command in ("train", "align", "inspect") and name in _PATH_OPTIONS:
            setting = _PATH_OPTIONS[name]
            value = value or following
        elif re.fullmatch(r"\w+[_.][\w.]*", name):  # Our own options contain no underscore or dot.
            setting = name
        else:
            continue
        raise ConfigError(f"there is no option --{name}", f"settings have no dashes: {setting}={value or 'VALUE'}")
