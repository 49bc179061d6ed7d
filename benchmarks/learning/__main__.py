"""Runs the learning benchmark, and prints its tables. benchmarks/methods/learning.md has the method."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from benchmarks.learning.records import COMMITTED, LATER, read_records
from benchmarks.learning.replay import ARCHIVE, format_replay, read_archive, update_archive
from benchmarks.learning.run import Runner
from benchmarks.learning.statistics import is_worse
from benchmarks.learning.tables import TABLES, format_change, format_verdicts
from benchmarks.learning.tasks import PRETRAINED_TASKS, TASKS
from benchmarks.learning.variants import DEFAULT, QUESTIONS, SEEDS, VARIANTS, Variant

TASK_GROUPS = {"miniature": list(TASKS), "pretrained": list(PRETRAINED_TASKS)}


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="make bench NAME=learning", description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        default=[DEFAULT],
        help=f"a variant such as no-kl_steering, a question ({', '.join(QUESTIONS)}) or all; the default is {DEFAULT}",
    )
    parser.add_argument(
        "--tasks",
        nargs="+",
        choices=[*TASK_GROUPS, *TASKS, *PRETRAINED_TASKS],
        default=["miniature"],
        metavar="TASK",
        help="the names of tasks, miniature (the default) or pretrained",
    )
    parser.add_argument("--seeds", type=int, default=len(SEEDS), help="run only this many seeds of each task")
    parser.add_argument("--workers", type=int, default=os.cpu_count(), help="the number of runs at a time")
    parser.add_argument("--work", type=Path, default=Path("runs/learning"), help="the folder for runs and their texts")
    parser.add_argument("--out", type=Path, help="the file of records; the default is learning.jsonl in that folder")

    actions = parser.add_argument_group("actions that do not train").add_mutually_exclusive_group()
    actions.add_argument("--tables", action="store_true", help="print the tables of --out, or of the committed records")
    actions.add_argument("--replay", action="store_true", help="apply the present verdict to the committed texts")
    actions.add_argument("--publish", action="store_true", help="replace the committed records and texts with these")
    return parser


def select_variants(names: list[str]) -> dict[str, Variant]:
    groups = {name: {name: variant} for name, variant in VARIANTS.items()} | QUESTIONS | {"all": VARIANTS}
    if unknown := [name for name in names if name not in groups]:
        raise SystemExit(f"There is no variant or question called {unknown[0]}. Choose from: {', '.join(groups)}.")
    return {name: variant for group in names for name, variant in groups[group].items()}


def print_tables(path: Path) -> None:
    records = read_records(path)
    for name, format_question in TABLES.items():
        table = format_question(records)
        if table.count("\n") > 1:  # It has more than its header.
            print(f"\n{name}:\n\n{table}")


def main() -> int:
    options = build_parser().parse_args()
    work: Path = options.work.resolve()
    out: Path = options.out or work / COMMITTED.name
    if options.tables:
        print_tables(options.out or COMMITTED)
        later = read_records(options.out or LATER)
        print(f"\nchange:\n\n{format_change(later, read_records(COMMITTED))}")
        print(f"\nverdicts on the reserved tasks:\n\n{format_verdicts(later, is_reserved=True)}")
        return 0
    if options.replay:
        print(format_replay(read_records(COMMITTED), read_archive(ARCHIVE)))
        return 0
    if options.publish:
        COMMITTED.write_bytes(out.read_bytes())
        # The other variants add many similar good models, and the archive is committed.
        keys = [key for key, run in read_records(COMMITTED).items() if key.variant == DEFAULT or is_worse(run)]
        update_archive(ARCHIVE, work, keys)
        return 0

    tasks = [task for name in options.tasks for task in TASK_GROUPS.get(name, [name])]
    if PRETRAINED_TASKS.keys() & tasks and "FAIRLEAD_DATA" not in os.environ:
        raise SystemExit("The pretrained tasks need FAIRLEAD_DATA, a folder with the data of benchmarks/README.md.")
    variants = select_variants(options.names)

    out.parent.mkdir(parents=True, exist_ok=True)
    num_failures = Runner(work, out, options.workers).run(variants, tasks, options.seeds)
    print_tables(out)
    print(f"\nchange:\n\n{format_change(read_records(out), read_records(COMMITTED))}")
    return int(num_failures > 0)


if __name__ == "__main__":
    sys.exit(main())
