"""Measures agents behind the endpoint: what they cost, what slow tools cost, and whether a pretrained model learns.

    make bench NAME=agents ARGS="--cases warehouse delays"

`warehouse` plays the task of the benchmark `tools` with built-in episodes and with an agent. `delays` compares
independent episodes with episodes in lockstep. Both need an idle machine. `notes` is a default run of GRPO on an agent
that replaces its history by the model's own note. The results file keeps the cases that were not run.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import shutil
import threading
import time
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file
from benchmarks.common.inputs import read_jsonl
from benchmarks.features import tools
from benchmarks.features.warehouse import ITEMS, Warehouse
from benchmarks.quality.run import read_summary
from openai import BadRequestError, OpenAI
from safetensors.torch import load_file
from transformers.utils import get_json_schema

import fairlead

WAREHOUSE_ROUNDS = 3
DELAY_MODEL = "EleutherAI/pythia-70m"
DELAY_EPISODES = 32
DELAY_TURNS = 10
MEDIAN_DELAY = 0.2
DELAY_SIGMA = 1.2
"""A tool takes a log-normal time, so one call in a hundred takes 16 times the median."""
DELAY_SEEDS = 3
NAMES = ("Anna", "Ben", "Carla", "David", "Elif", "Femi", "Greta", "Hiro")
CITIES = (
    "Paris",
    "Rome",
    "Berlin",
    "Madrid",
    "Oslo",
    "Dublin",
    "Vienna",
    "Prague",
    "Lisbon",
    "Athens",
    "Cairo",
    "Lima",
)
NOTE_ROWS = 200


def ask(client: OpenAI, messages: list[Any], **options: Any) -> Any:
    return client.chat.completions.create(model="policy", messages=messages, **options).choices[0].message


def count_stock(row: dict[str, Any], base_url: str, api_key: str, seed: int) -> float:
    """Play `Warehouse` as the built-in episodes do, with the same problem for the same seed."""
    generator = random.Random(seed)
    warehouse = Warehouse()
    warehouse.stock = {item: generator.randint(10, 99) for item in ITEMS}
    item = generator.choice(ITEMS)

    client = OpenAI(base_url=base_url, api_key=api_key)
    messages: list[Any] = [{"role": "user", "content": f"How many {item} are in stock?"}]
    try:
        while (reply := ask(client, messages, tools=[get_json_schema(warehouse.count)])).tool_calls:
            messages += [reply, *(run_call(warehouse, call) for call in reply.tool_calls)]
    except BadRequestError:  # The results do not fit in the episode.
        return 0.0
    return float(re.findall(r"\d+", reply.content) == [str(warehouse.stock[item])])


def run_call(warehouse: Warehouse, call: Any) -> dict[str, str]:
    try:
        if call.function.name != "count":
            raise LookupError(f"Tool {call.function.name} not found.")
        result = warehouse.count(**json.loads(call.function.arguments))
    except (LookupError, TypeError) as error:
        result = {"error": str(error)}
    return {"role": "tool", "tool_call_id": call.id, "content": str(result)}


def measure_warehouse() -> dict[str, Any]:
    tools.train_start()
    settings = {"grpo.max_new_tokens": 64, "train.steps": WAREHOUSE_ROUNDS, "optim.learning_rate": 1e-4}
    settings |= {"data.eval_fraction": 0, "train.num_samples": 0, "train.micro_batch_tokens": 768}
    sides = {
        "built-in": {"environment_factory": Warehouse, "reward": tools.is_correct},
        "agent": {"agent": count_stock, "data": [{"number": number} for number in range(160)]},
    }
    seconds = dict.fromkeys(sides, 0.0)
    for name in [*sides, *reversed(sides)]:  # A later run of a process is slower, so each side goes first once.
        shutil.rmtree(Path("runs", name), ignore_errors=True)
        run = fairlead.train("grpo", settings | {"run.name": name}, model="runs/sft", **sides[name])
        seconds[name] += read_jsonl(run.path / "metrics.jsonl")[-1]["seconds"]

    def read(name: str, pattern: str) -> list[dict[str, torch.Tensor]]:
        return [load_file(file) for file in sorted(Path("runs", name).glob(pattern))]

    rounds = zip(*(read(name, "rounds/*/round.safetensors") for name in sides), strict=True)
    fields = ("prompt_ids", "response_ids", "insert_ids", "insert_places", "scores")
    (ours,), (theirs,) = (read(name, "model/*.safetensors") for name in sides)
    return {
        "rounds": WAREHOUSE_ROUNDS,
        "seconds": seconds,
        "has_same_tokens": all(torch.equal(first[name], second[name]) for first, second in rounds for name in fields),
        "largest_weight_difference": max(float((ours[name] - theirs[name]).abs().max()) for name in ours),
    }


def wait_for_tools(
    barrier: threading.Barrier | None, times: list[float], row: dict[str, Any], base_url: str, api_key: str
) -> None:
    """With a barrier, a turn begins only when the tools of all episodes have replied."""
    times.append(time.perf_counter())
    client = OpenAI(base_url=base_url, api_key=api_key)
    messages: list[Any] = [{"role": "user", "content": "Say what to look up next."}]
    for delay in row["delays"]:
        messages += [ask(client, messages, max_tokens=8), {"role": "user", "content": "Nothing was found."}]
        time.sleep(delay)
        if barrier is not None:
            barrier.wait()
    times.append(time.perf_counter())


def measure_delays() -> dict[str, Any]:
    """Time the episodes from the start of the first to the end of the last, without loading the model."""
    seconds: dict[str, list[float]] = {"independent": [], "lockstep": []}
    for seed in range(DELAY_SEEDS):
        draw = partial(random.Random(seed).lognormvariate, 0, DELAY_SIGMA)
        rows = [{"delays": [MEDIAN_DELAY * draw() for _ in range(DELAY_TURNS)]} for _ in range(DELAY_EPISODES)]
        for name, barrier in {"independent": None, "lockstep": threading.Barrier(DELAY_EPISODES)}.items():
            times: list[float] = []
            agent = partial(wait_for_tools, barrier, times)
            samples = fairlead.generate(DELAY_MODEL, rows, agent=agent, num_samples=1, max_new_tokens=512)
            assert all(sample["episode"]["ending"] == "answered" for sample in samples)
            seconds[name].append(max(times) - min(times))
    return {"model": DELAY_MODEL, "episodes": DELAY_EPISODES, "turns": DELAY_TURNS, "seconds": seconds}


def keep_notes(row: dict[str, Any], base_url: str, api_key: str) -> float:
    """Replace the history by the model's note on it, and then ask for a fact that only the history had."""
    client = OpenAI(base_url=base_url, api_key=api_key)
    system = {"role": "system", "content": "Be brief."}
    order = f"{row['name']} has ordered {row['count']} {row['item']}, and wants them sent to {row['city']}."
    note = ask(client, [system, {"role": "user", "content": f"{order} Write a short note."}], max_tokens=10).content

    question = {"role": "user", "content": f"Note: {note}\nWhich city is the order sent to?"}
    answer = ask(client, [system, question], max_tokens=10).content
    return float([city for city in CITIES if city in answer] == [row["city"]])


def measure_notes() -> dict[str, Any]:
    generator = random.Random(0)
    columns = {"name": NAMES, "count": range(2, 30), "item": ITEMS, "city": CITIES}
    rows = [{name: generator.choice(values) for name, values in columns.items()} for _ in range(NOTE_ROWS)]
    if read_summary("notes").get("status") != "finished":
        fairlead.train("grpo", {"run.name": "notes"}, model=tools.MODEL, data=rows, agent=keep_notes)

    summary = read_summary("notes")
    verdict = {name: summary["verdict"][name] for name in ("result", "before", "after", "change")}
    return {"model": tools.MODEL, "steps": summary["steps"], **verdict}


CASES = {"warehouse": measure_warehouse, "delays": measure_delays, "notes": measure_notes}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--work", type=Path, default=Path("runs/bench-tools"))
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "agents.json")
    arguments = parser.parse_args()
    arguments.work.mkdir(parents=True, exist_ok=True)

    for name in arguments.cases:
        with chdir(arguments.work):
            case = {"case": name, "commit": results_file.read_commit(), **CASES[name]()}
        print(case)
        cases = results_file.merge_cases(arguments.out, [case], ("case",))
        results_file.write(arguments.out, "make bench NAME=agents", cases, ("torch", "transformers", "openai"))


if __name__ == "__main__":
    main()
