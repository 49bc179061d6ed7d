"""Run one case through the real trainer and measure the distance of the result from the optimum."""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from fairlead.apps.conformance.case import Case, CaseOutcome
from fairlead.apps.conformance.table_server import run_table_server

COMMON = {
    "run.name": "run",
    "threads": 1,
    "data.template": "plain",
    "data.cache": "none",
    "optim.schedule": "cosine",
    "train.num_samples": 0,
    "train.log_every": 50,
    "train.save_every": "never",
    "tracking.console": False,
}


def converge(case: Case, folder: Path) -> dict[str, Any]:
    """Train a case in ``folder`` and return its row of the results table."""
    from fairlead.run.train import train

    start = case.task.save(folder / "start")
    settings = {
        **COMMON,
        "run.directory": str(folder),
        "model.path": str(start),
        "data.max_length": case.task.max_length,
        **case.settings,
    }
    if case.teacher_seed is not None:
        settings[f"{case.algorithm}.teacher"] = str(case.task.save(folder / "teacher", seed=case.teacher_seed))
    start_time = time.process_time()
    with ExitStack() as stack:
        if case.needs_server:
            server = stack.enter_context(run_table_server(case.task))
            settings |= {f"{case.algorithm}.engine": "vllm", f"{case.algorithm}.vllm_servers": [server]}
        players = {"environment_factory": case.environment, "agent": case.agent}
        result = train({"algorithm": case.algorithm}, settings, data=case.rows, reward=case.reward, **players)
    seconds = time.process_time() - start_time
    return evaluate_case(case, folder, result.path / "model") | {
        "steps": result.summary["steps"],
        "seconds": round(seconds, 1),
    }


def evaluate_case(case: Case, start: Path, trained: Path) -> dict[str, Any]:
    """Evaluate the model in ``trained``, which any toolkit may have saved, and return its row of the results table.

    ``start`` is the folder whose subfolder `start` contains the initial model.
    """
    task = case.task
    read = task.scores if case.algorithm == "reward" else task.logprobs
    distance = case.distance(CaseOutcome(task, task.logprobs(start / "start"), read(trained)))
    return {
        "case": case.name,
        "task": f"{len(task.prompts)} x {len(task.responses)}",
        "algorithm": case.algorithm,
        "reaches": case.reaches,
        "measure": case.measure,
        "distance": distance,
        "bound": case.bound,
        "pass": distance <= case.bound,
    }
