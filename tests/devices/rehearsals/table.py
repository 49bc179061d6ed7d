"""Writes the manual's table of what fits where: python -m tests.devices.rehearsals.table [JOB...]."""

import contextlib
import os
import re
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.devices.rehearsals.jobs import GB, JOBS, SHARDED_JOBS
from tests.devices.rehearsals.rehearse import plan_job

GUIDE = Path(__file__).parents[3] / "benchmarks" / "methods" / "memory.md"
COLUMNS = ("job", "model", "rows", "GPU", "`max_length`", "tokens per pass", "checkpointing", "peak, GB")


def format_row(job, report):
    plan = report.plan
    cells = [
        job.title,
        job.model,
        f"{job.data.rows:,}",
        job.machine.name,
        f"{report.recipe.data.max_length:,}",
        f"{plan.micro_batch_tokens:,}",
        "yes" if plan.checkpointing else "no",
        f"{plan.peak_bytes / GB:.0f}",
    ]
    return f"| {' | '.join(cells)} |"


def main():
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # Ranks are forked, and would wait for threads that they lack.
    before, table, after = re.split(r"<!-- /?rehearsals -->", GUIDE.read_text("utf-8"))
    jobs = JOBS | SHARDED_JOBS
    rows = dict(zip(jobs, table.strip().splitlines()[2:], strict=True)) if sys.argv[1:] else {}

    for name in sys.argv[1:] or jobs:
        with TemporaryDirectory() as folder, contextlib.chdir(folder):
            rows[name] = format_row(jobs[name], plan_job(jobs[name]))
    lines = [f"| {' | '.join(COLUMNS)} |", "|---" * len(COLUMNS) + "|", *rows.values()]
    GUIDE.write_text("\n".join([f"{before}<!-- rehearsals -->", *lines, f"<!-- /rehearsals -->{after}"]), "utf-8")


if __name__ == "__main__":
    main()
