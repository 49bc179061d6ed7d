"""Writes the manual's table of what fits where: python -m tests.devices.rehearsals.table."""

import contextlib
import re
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
    lines = [f"| {' | '.join(COLUMNS)} |", "|---" * len(COLUMNS) + "|"]
    for job in (JOBS | SHARDED_JOBS).values():
        with TemporaryDirectory() as folder, contextlib.chdir(folder):
            lines.append(format_row(job, plan_job(job)))
    before, _, after = re.split(r"<!-- /?rehearsals -->", GUIDE.read_text("utf-8"))
    GUIDE.write_text("\n".join([f"{before}<!-- rehearsals -->", *lines, f"<!-- /rehearsals -->{after}"]), "utf-8")


if __name__ == "__main__":
    main()
