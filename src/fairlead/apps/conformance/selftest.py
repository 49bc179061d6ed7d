"""The `fairlead selftest` command: run the conformance cases in parallel and print their results."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import as_completed
from contextlib import contextmanager, redirect_stderr
from importlib.metadata import version
from pathlib import Path
from typing import Any

from fairlead.config.files import suggest
from fairlead.errors import ConfigError, FairleadError, RunError
from fairlead.utils.spawn import create_process_pool

Row = dict[str, Any]
KINDS = ("convergence", "bias", "invariance")


def list_cases() -> dict[str, str]:
    """Map the full name of every case, `kind/name`, to its kind."""
    from fairlead.apps.conformance.bias import ESTIMATORS
    from fairlead.apps.conformance.cases import CASES
    from fairlead.apps.conformance.invariance import INVARIANCE_CASES

    tables: dict[str, Sequence[str]] = dict(
        zip(KINDS, (list(CASES), list(ESTIMATORS), list(INVARIANCE_CASES)), strict=True)
    )
    return {f"{kind}/{name}": kind for kind, table in tables.items() for name in table}


def run_selftest(cases: Sequence[str] = (), *, out: Path | None = None, processes: int = 2) -> dict[str, Any]:
    """Run the selected cases and return their results, grouped by kind.

    Each entry of ``cases`` is a kind, or a case such as `convergence/dpo-sigmoid`. By default, all cases run. If
    ``out`` is given, the runs and results are saved there. Raises ConfigError for an unknown case.
    """
    selected = select_cases(cases)
    start_time = time.monotonic()
    with _open_output_folder(out) as folder:
        rows_by_name = dict(_run(selected, folder, processes))
        rows = [rows_by_name[name] for name in selected]
        result = {
            "seconds": round(time.monotonic() - start_time, 1),
            "pass": all(row["pass"] for row in rows),
            "versions": {name: version(name) for name in ("torch", "transformers", "peft")},
            **{
                kind: [row for name, row in zip(selected, rows, strict=True) if name.startswith(kind)] for kind in KINDS
            },
        }
        if out is not None:
            (out / "conformance.json").write_text(json.dumps(result, indent=2) + "\n", "utf-8")
    return result


def select_cases(cases: Sequence[str]) -> list[str]:
    """Expand kinds and short names into full case names. An empty selection means all cases."""
    available = list_cases()
    selected: list[str] = []
    for case in cases:
        matches = [name for name, kind in available.items() if case in (name, kind, name.partition("/")[2])]
        if not matches:
            raise ConfigError(f"unknown case {case!r}; {suggest(case, [*KINDS, *available])}")
        selected += matches
    return list(dict.fromkeys(selected)) or list(available)


def _run(selected: Sequence[str], folder: Path, processes: int) -> Iterator[tuple[str, Row]]:
    """Run the slowest cases first, so that all processes finish at about the same time."""
    for name, row in _run_cases(sorted(selected, key=_rank_by_duration), folder, min(processes, len(selected))):
        print(f"{'pass' if row['pass'] else 'FAIL'}  {name}", file=sys.stderr, flush=True)
        yield name, row


def _run_cases(selected: Sequence[str], folder: Path, processes: int) -> Iterator[tuple[str, Row]]:
    if processes == 1:
        yield from ((name, run_case(name, folder)) for name in selected)
        return
    with create_process_pool(processes, _initialise_worker) as pool:
        futures = {pool.submit(run_case, name, folder): name for name in selected}
        yield from ((futures[future], future.result()) for future in as_completed(futures))


def _rank_by_duration(name: str) -> int:
    return ("invariance", "bias", "convergence").index(name.partition("/")[0])


def _initialise_worker() -> None:
    import torch

    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    torch.set_num_threads(1)


def run_case(name: str, folder: Path) -> Row:
    """Run one case and return its row. The run's messages are written to stderr.log in the case's folder."""
    kind, _, case = name.partition("/")
    case_folder = folder / kind / case.replace(" ", "-").replace(",", "")
    case_folder.mkdir(parents=True, exist_ok=True)
    with (case_folder / "stderr.log").open("w", encoding="utf-8") as log, redirect_stderr(log):
        try:
            return _find_runner(kind)(case, case_folder)
        except FairleadError as error:
            raise RunError(f"{name}: {error.message}", error.hint) from error


def _find_runner(kind: str) -> Callable[[str, Path], Row]:
    if kind == "bias":
        from fairlead.apps.conformance.bias import bias

        return bias
    if kind == "invariance":
        from fairlead.apps.conformance.invariance import invariance

        return invariance
    from fairlead.apps.conformance.cases import CASES
    from fairlead.apps.conformance.converge import converge

    return lambda case, folder: converge(CASES[case], folder)


@contextmanager
def _open_output_folder(out: Path | None) -> Iterator[Path]:
    if out is None:
        with tempfile.TemporaryDirectory(prefix="fairlead-selftest-") as folder:
            yield Path(folder)
        return
    if out.exists() and any(out.iterdir()):
        raise ConfigError(f"{out} is not empty", "choose a different --out, or remove the folder")
    out.mkdir(parents=True, exist_ok=True)
    yield out


# --- console output --------------------------------------------------------------------------------------------------

COLUMNS: Mapping[str, Mapping[str, Callable[[Row], str]]] = {
    "convergence": {
        "case": lambda row: row["case"],
        "algorithm": lambda row: row["algorithm"],
        "task": lambda row: row["task"],
        "optimum": lambda row: row["reaches"],
        "measure": lambda row: row["measure"],
        "distance": lambda row: f"{row['distance']:.1e}",
        "bound": lambda row: f"{row['bound']:.0e}",
        "steps": lambda row: str(row["steps"]),
    },
    "bias": {
        "case": lambda row: row["case"],
        "algorithm": lambda row: row["algorithm"],
        "task": lambda row: row["task"],
        "estimator": lambda row: row["estimator"],
        "relative bias [99.9 %]": lambda row: f"{row['bias']:+.3f} [{row['low']:+.3f}, {row['high']:+.3f}]",
        "expected": lambda row: row["known"],
    },
    "invariance": {
        "case": lambda row: row["case"],
        "layouts": lambda row: str(row["layouts"]),
        "float64": lambda row: f"{row['float64']:.1e}",
        "float32": lambda row: f"{row['float32']:.1e}",
    },
}


def format_cells(kind: str, row: Row) -> list[str]:
    """Format a result as table cells, ending with `pass` or `FAIL`."""
    return [*(show(row) for show in COLUMNS[kind].values()), "pass" if row["pass"] else "FAIL"]


def show(result: Mapping[str, Any]) -> None:
    from fairlead.evaluation.show import print_rows

    for kind in KINDS:
        if result[kind]:
            print_rows([*COLUMNS[kind], ""], [format_cells(kind, row) for row in result[kind]])
    failed = sum(not row["pass"] for kind in KINDS for row in result[kind])
    total = sum(len(result[kind]) for kind in KINDS)
    print(f"{total - failed} of {total} passed in {result['seconds']:.0f} s")
