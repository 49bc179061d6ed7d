"""The worker process of a pipeline, started as `python -m fairlead.apps.pipeline`.

A worker imports its libraries once and then runs one stage at a time. Each line of its input is a JSON array of the
pipeline folder, the stage name and the log file. It replies with one line per stage: null on success, or the error.
All other output goes to the log file, or to standard error if that is null.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from fairlead.apps.pipeline.decisions import skip_worse_start
from fairlead.apps.pipeline.pinning import apply_overrides
from fairlead.apps.pipeline.spec import read_pipeline
from fairlead.apps.pipeline.steps import STAGE_RESOLVERS, isolate_stage
from fairlead.errors import FairleadError
from fairlead.run.start import import_trainer


def main() -> None:
    with open(os.dup(0), "rb") as requests, open(os.dup(1), "wb", buffering=0) as replies, open(os.devnull) as devnull:
        os.dup2(devnull.fileno(), 0)
        if hasattr(os, "register_at_fork"):
            # A forked child that outlives a killed worker must not keep the pipe open, or the pipeline would hang.
            os.register_at_fork(after_in_child=replies.close)
        for line in requests:
            folder, name, log = json.loads(line)
            if log is not None:
                with open(log, "ab") as log_file:
                    os.dup2(log_file.fileno(), 2)
            os.dup2(2, 1)
            error = _run(Path(folder), name)
            if error is not None and log is not None:
                print(f"error: {FairleadError(str(error['message']), error['hint'])}", file=sys.stderr)
            sys.stdout.flush()
            replies.write(json.dumps(error).encode() + b"\n")


def _run(folder: Path, name: str) -> dict[str, str | None] | None:
    try:
        pipeline = read_pipeline(folder / "pipeline.yaml", folder=folder)
        planned = next(stage for stage in pipeline.stages if stage.name == name)
        stage = skip_worse_start(apply_overrides(planned))
        if stage.verb == "train":
            import_trainer()
        with isolate_stage():
            STAGE_RESOLVERS[stage.verb](stage)[1]()
    except FairleadError as failure:
        return {"kind": type(failure).__name__, "message": failure.message, "hint": failure.hint}
    return None


if __name__ == "__main__":
    main()
