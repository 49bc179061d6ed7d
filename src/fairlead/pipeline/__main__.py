"""A worker of a pipeline: `python -m fairlead.pipeline`. It imports once, and does one stage after the other.

A line of its input is [folder of the pipeline, stage, log file] in JSON. It answers each with a line: null, or the
error that the stage ended with. All else that is printed goes to the log.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from fairlead.errors import FairleadError
from fairlead.pipeline.spec import read_pipeline
from fairlead.pipeline.steps import VERBS, isolated
from fairlead.run.start import import_trainer


def main() -> None:
    with open(os.dup(0), "rb") as orders, open(os.dup(1), "wb", buffering=0) as answers, open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
        if hasattr(os, "register_at_fork"):  # a fork that outlives a killed worker must not keep the pipeline waiting
            os.register_at_fork(after_in_child=answers.close)
        for line in orders:
            folder, name, log = json.loads(line)
            with open(log, "ab") as printed:
                os.dup2(printed.fileno(), 1)
                os.dup2(printed.fileno(), 2)
            error = _run(Path(folder), name)
            sys.stdout.flush()
            answers.write(json.dumps(error).encode() + b"\n")


def _run(folder: Path, name: str) -> dict[str, str | None] | None:
    try:
        pipeline = read_pipeline(folder / "pipeline.yaml", folder=folder)
        stage = next(stage for stage in pipeline.stages if stage.name == name)
        if stage.verb == "train":
            import_trainer()
        with isolated():
            VERBS[stage.verb](stage)[1]()
    except FairleadError as failure:
        print(f"error: {failure}", file=sys.stderr)
        return {"kind": type(failure).__name__, "message": failure.message, "hint": failure.hint}
    return None


if __name__ == "__main__":
    main()
