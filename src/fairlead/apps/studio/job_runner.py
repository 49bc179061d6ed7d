"""The process of a background job, started as `python -m fairlead.apps.studio.job_runner FOLDER`.

It runs the job's commands in order and records how they ended. So a job neither needs the studio that started it, nor
is its result lost when that studio exits.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.apps.studio.jobs import END_FILE, JOB_FILE
from fairlead.errors import Interrupted, describe_error
from fairlead.utils.files import atomic_write


class _Estimated(BaseException):
    """Ends a run once its time is known. No handler for the run's own errors catches it."""


def run_job(folder: Path) -> None:
    end: dict[str, Any] = {"status": "finished"}
    try:
        _run_commands(json.loads((folder / JOB_FILE).read_bytes()))
    except _Estimated as estimate:
        end["lines"] = estimate.args
    except (KeyboardInterrupt, Interrupted):
        end = {"status": "stopped"}
    except SystemExit as error:
        # The command line has printed the error that it handled, and turned it into an exit code.
        is_stopped = error.code == Interrupted.exit_code or isinstance(error.__context__, Interrupted)
        message = str(error.__context__ or f"the command failed with exit code {error.code}")
        end = {"status": "stopped"} if is_stopped else {"status": "failed", "error": message}
    except Exception as error:
        end = {"status": "failed", "error": describe_error(error)}
        raise
    finally:
        with atomic_write(folder / END_FILE) as file:
            file.write(json.dumps(end).encode())


def _run_commands(job: Mapping[str, Any]) -> None:
    from fairlead.apps.cli import main

    if job.get("is_estimate"):
        from fairlead.run.cost.show import FORECAST_LISTENER

        FORECAST_LISTENER.set(_end_with_estimate)

    for arguments in job["commands"]:
        sys.argv = ["fairlead", *arguments]
        try:
            main()
        except SystemExit as error:
            if error.code:
                raise


def _end_with_estimate(lines: list[str]) -> None:
    raise _Estimated(*lines)


if __name__ == "__main__":
    run_job(Path(sys.argv[1]))
