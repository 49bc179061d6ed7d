"""Times whole default commands, with their checks and their verdict, against the peers' scripts, which only train."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from benchmarks.gpu import inputs
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.processes import FAIRLEAD, Job, Outcome, run_side_by_side
from benchmarks.gpu.runs import describe_run
from benchmarks.gpu.steps import RANKS

FILES = ("short", "all")


def time_commands(bench: Bench) -> Iterator[dict[str, Any]]:
    """The commands on one file run side by side, because they wait for Python much more than for the GPU."""
    for file in FILES[: 1 if bench.is_rehearsal else None]:
        rows = inputs.write_real_rows(bench, file)
        jobs = _list_jobs(bench, file, rows)
        outcomes = dict(zip(jobs, run_side_by_side(bench, list(jobs.values())), strict=True))

        # `align` is compared with the peers' DPO, which is the least that they would run on pairs.
        for command, algorithm in (("train sft", "sft"), ("train dpo", "dpo"), ("align", "dpo")):
            toolkits = {"fairlead": describe_run(outcomes[command, "fairlead"])}
            toolkits |= {peer: _describe_peer(outcomes[algorithm, peer]) for peer in bench.pythons}
            yield {"case": f"{command}, {len(rows.lengths)} rows", "toolkits": toolkits}


def _list_jobs(bench: Bench, file: str, rows: inputs.Rows) -> dict[tuple[str, str], Job]:
    model = inputs.write_model(bench, "135M")
    paths = [f"model.path={model}", f"model.device={bench.device}"]
    commands = {("align", "fairlead"): [*FAIRLEAD, "align", *paths, f"data.path={rows.pairs}"]}
    for algorithm in ("sft", "dpo"):
        data = rows.get_path(algorithm)
        commands[f"train {algorithm}", "fairlead"] = [*FAIRLEAD, "train", algorithm, *paths, f"data.path={data}"]
        for peer, python in bench.pythons.items():
            script = [python, "-m", "benchmarks.gpu.peer", peer, algorithm, model, data]
            commands[algorithm, peer] = [*script, *_match_sizes(algorithm, len(rows.lengths))]
    return {key: Job(f"{key[0]}, {file}, {key[1]}", [command], 600) for key, command in commands.items()}


def _match_sizes(algorithm: str, num_rows: int) -> list[str]:
    """Give a peer the rows, the batch size and the steps that Fairlead chooses."""
    from fairlead.run.settings.defaults import choose_heldout_size, choose_settings, count_steps
    from fairlead.run.settings.resolve import resolve

    num_heldout = choose_heldout_size(num_rows)
    num_trained = num_rows - num_heldout
    recipe = resolve(algorithm, []).recipe
    recipe = choose_settings(recipe, algorithm, width=None, num_rows=num_trained, num_heldout=num_heldout)
    batch_size = recipe.train.batch_size
    sizes = {"steps": round(count_steps(recipe, num_trained)), "num-rows": num_trained, "rank": RANKS[algorithm]}
    sizes |= {"batch-size": batch_size, "micro-batch-size": batch_size}
    return [f"--{name}={value}" for name, value in sizes.items()]


def _describe_peer(outcome: Outcome) -> dict[str, Any]:
    return {"seconds": outcome.seconds} | ({"failure": outcome.failure} if outcome.failure else {})
