"""Trains tiny models with planted faults and without, and scores the alarms that they raise.

    python -m benchmarks.alarms [--seeds 1 2 ...] [--cases fences-ppo sft] [--work runs/alarms]

Recorded runs are kept in --work, and the rules are replayed on them. After changing a rule, the same command therefore
gives the new figures in seconds. Tune on seeds 0 to 2, and report seeds that you have not looked at. The results
file is written only if --cases is not set.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.alarms.cases import FAULTS, HEALTHY, PRETRAINED, Case
from benchmarks.alarms.record import record
from benchmarks.alarms.replay import replay
from benchmarks.alarms.tables import format_faults, format_pretrained, format_summary
from benchmarks.common import results_file

from fairlead.config.files import parse_override
from fairlead.results.tracking.run_directory import RunDirectory

RESULTS = results_file.BENCHMARKS / "results" / "alarms.json"


def score_case(case: Case, seed: int, work: Path, *, checks_fix: bool = False) -> dict[str, Any]:
    """Record a case if necessary, and describe its alarms.

    With ``checks_fix``, the case is trained again with the settings that its first alarm suggests.
    """
    run = record(case, seed, work)
    alarms, metrics = replay(run), RunDirectory(run).read_jsonl("metrics.jsonl")
    result: dict[str, Any] = {
        "case": case.name,
        "algorithm": case.algorithm,
        "seed": seed,
        "pretrained": case in PRETRAINED,
        "planted": case.cause,
        "steps": metrics[-1]["step"],
        "causes": list(dict.fromkeys(alarm["cause"] for alarm in alarms)),
    }
    if not alarms:
        return result
    first = alarms[0]
    kls = [(row["step"], row["objective/kl"]) for row in metrics if "objective/kl" in row]
    result |= {"first_step": first["step"], "message": first["message"]}
    if kls:
        result |= {"first_kl": [kl for step, kl in kls if step <= first["step"]][-1], "last_kl": kls[-1][1]}
    if checks_fix and case.cause:
        settings = dict(case.settings) | dict(map(parse_override, first.get("fix", ())))
        fixed = record(replace(case, name=f"{case.name}-fixed", settings=settings), seed, work)
        result["causes_after_fix"] = list(dict.fromkeys(alarm["cause"] for alarm in replay(fixed)))
    return result


def _describe(result: Mapping[str, Any]) -> str:
    keys = ("case", "seed", "planted", "causes", "first_step", "causes_after_fix")
    return json.dumps({key: result[key] for key in keys if key in result})


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    cases = {case.name: case for case in (*FAULTS, *HEALTHY, *PRETRAINED)}
    parser.add_argument("--seeds", type=int, nargs="+", default=[3], help="distilgpt2 and the fixes use the first")
    parser.add_argument("--cases", nargs="+", choices=list(cases), metavar="NAME")
    parser.add_argument("--work", type=Path, default=Path("runs/alarms"))
    parser.add_argument("--out", type=Path, default=RESULTS)
    options = parser.parse_args(argv)
    results = []
    for seed in options.seeds:
        is_first = seed == options.seeds[0]
        for case in (cases[name] for name in options.cases or cases):
            if is_first or case not in PRETRAINED:
                results.append(score_case(case, seed, options.work, checks_fix=is_first and case not in PRETRAINED))
                print(_describe(results[-1]), flush=True)
    if not options.cases:
        command = f"python -m benchmarks.alarms --seeds {' '.join(map(str, options.seeds))}"
        results_file.write(options.out, command, results, ("torch", "transformers"))
        print(*(table(results) for table in (format_summary, format_faults, format_pretrained)), sep="\n\n")
