"""Runs the trials that have no record yet, each on one thread."""

from __future__ import annotations

import os
import shutil
import sys
import traceback
from collections.abc import Collection, Mapping
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

from benchmarks.common.results_file import read_commit
from benchmarks.learning.data import Row
from benchmarks.learning.pretrained import run_pretrained_trial
from benchmarks.learning.records import Key, append_record, read_records
from benchmarks.learning.replay import save_texts
from benchmarks.learning.tasks import PRETRAINED_TASKS, TASKS
from benchmarks.learning.trial import Change, run_trial
from benchmarks.learning.variants import DEFAULT, Variant, list_seeds


@dataclass(frozen=True)
class Runner:
    work: Path
    out: Path
    num_workers: int

    def run(self, variants: Mapping[str, Variant], tasks: Collection[str], num_seeds: int) -> int:
        """Run the default trials first, because the others are derived from them. Return the number of failures."""
        keys = [
            Key(name, task, seed)
            for name, variant in variants.items()
            for task in variant.tasks
            if task in tasks
            for seed in list_seeds(task)[:num_seeds]
        ]
        # Each worker inherits these. A judge's replies would otherwise be cached in the user's home folder.
        os.environ.update(OMP_NUM_THREADS="1", XDG_CACHE_HOME=str(self.work / "cache"))
        with ProcessPoolExecutor(self.num_workers, get_context("spawn")) as pool:
            num_failures = self._run_missing(pool, {key._replace(variant=DEFAULT): Change() for key in keys})

            records = read_records(self.out)
            changes: dict[Key, Change] = {}
            for key in keys:
                default = records.get(key._replace(variant=DEFAULT))
                if default and (change := variants[key.variant].build_change(default)):
                    changes[key] = change
            return num_failures + self._run_missing(pool, changes)

    def _run_missing(self, pool: ProcessPoolExecutor, changes: Mapping[Key, Change]) -> int:
        records = read_records(self.out)
        missing = [key for key in changes if key not in records]
        futures = {pool.submit(_run_in_worker, self.work, key, changes[key]): key for key in missing}
        commit = read_commit("src")

        num_failures = 0
        try:
            for index, future in enumerate(as_completed(futures), 1):
                key = futures[future]
                if error := future.exception():
                    num_failures += 1
                    print(f"{key.file_name} failed:", *traceback.format_exception(error), file=sys.stderr, flush=True)
                    continue
                record = future.result()
                append_record(self.out, {**key._asdict(), "commit": commit, **record})
                print(f"{index}/{len(missing)} {key.file_name}: {record['model']}, {record['verdict']}", flush=True)
        finally:
            for future in futures:
                future.cancel()
        return num_failures


def _run_in_worker(work: Path, key: Key, change: Change) -> Row:
    """Keep the texts of the trial, and delete its run. The folder of a trial that fails stays."""
    folder = work / "runs" / key.file_name
    with Path(os.devnull).open("w") as sink, redirect_stdout(sink), redirect_stderr(sink):
        if key.task in PRETRAINED_TASKS:
            trial = run_pretrained_trial(work, PRETRAINED_TASKS[key.task], key.seed, change, folder)
        else:
            trial = run_trial(work, TASKS[key.task], key.seed, change, folder)

    save_texts(work, key, trial.texts)
    shutil.rmtree(folder)
    return trial.record
