"""Every stage on a real chat model beside TRL, on HH's rows: tokens, pairs or responses a second, peak memory, and
where our time goes.

    FAIRLEAD_DATA=FOLDER make bench-real
    make bench-real ARGS="--stages dpo --steps 1 --repeats 1"

The weights are in fp32. TRL runs as people configure it, the whole batch in one pass, and with one row at a time, which
pads nothing. Where the CPU has units for products in bf16, both sides run at their defaults, which use them, and once
more in fp32 throughout; elsewhere in fp32 alone.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import dpo
import given
import ppo
import raft
import reward
import rloo
import rounds
import sft
import side_by_side as bench
import torch

OFFLINE = {"sft": sft.METRICS, "reward": reward.METRICS, "dpo": dpo.METRICS}
ONLINE = ("ppo", "grpo", "raft")
HAS_UNITS = torch.cpu._is_amx_tile_supported()
LOOSE = 0.05
"""Losses of products that were rounded differently may be so far apart."""
RESPONSES = 16
"""Of a round; of PPO, which learns from each four times, half as many."""
REMARK = (
    "SmolLM2-135M-Instruct, all weights trained by AdamW in fp32 on the same rows of HH in the same order. bf16: TRL's "
    "autocast, and products of ours that round their inputs. Ours is the stage with all that it writes; TRL writes no "
    "checkpoints. PPO has one trunk for policy and value, TRL's four models, in its last version that has PPO. What "
    "samples has draws of its own: no losses to compare."
)
Compared = tuple[Sequence[bench.Way] | Sequence[rounds.Way], list[dict[str, Any]], dict[str, str]]
"""What was compared, the lines of results, and the versions of both sides."""


def in_both(ways: Iterable[bench.Way]) -> Iterator[bench.Way]:
    """At both sides' defaults, and the last way once more in fp32 alone."""
    ways = [*ways]
    if not HAS_UNITS:
        yield from ways
        return
    for way in ways:
        yield replace(way, peer_name=f"{way.peer_name}, bf16", peer=rounding(way.peer, True), tolerance=LOOSE)
    last = ways[-1]
    yield replace(last, peer_name=f"{last.peer_name}, fp32", peer=rounding(last.peer, False), tolerance=LOOSE)
    yield replace(last, peer_name=f"{last.peer_name}, both in fp32", ours=exact(last.ours))


def rounding(job: dict[str, Any], bf16: bool) -> dict[str, Any]:
    return job | {"arguments": job["arguments"] | {"bf16": bf16}}


def exact(recipe: dict[str, Any]) -> dict[str, Any]:
    return recipe | {"model": recipe["model"] | {"matmul_precision": "highest"}}


def learned_from_files(
    stage: str, folder: Path, rows: Sequence[dict[str, str]], tokenizer: Any, settings: Any
) -> Compared:
    steps = (settings.warmup, settings.steps)
    if stage == "sft":
        texts = [row["chosen"] for row in rows]
        ways = sft.ways("documents", folder, texts, tokenizer, 4, *steps)
    else:
        pairs = given.whole_pairs(rows, tokenizer)
        ways = (reward if stage == "reward" else dpo).ways(given.REAL, folder, pairs, *steps)
    tried = [*in_both(ways)]
    runs = bench.interleave(stage, tried, settings.repeats)
    return tried, bench.results(stage, tried, runs, OFFLINE[stage]), bench.versions(runs)


def sampled(stage: str, folder: Path, rows: Sequence[dict[str, str]], tokenizer: Any, settings: Any) -> Compared:
    prompts, number = rounds.fitting(rows, tokenizer), settings.warmup + settings.steps
    asked = partial(rounds.Asked, given.REAL, folder, prompts, number, responses=RESPONSES)
    if stage == "ppo":
        judge = given.judge_of(folder)
        (judge / "fairlead.json").write_text(json.dumps({"template": given.TEMPLATE, "role": "reward"}))
        way = ppo.way(asked(reward=str(judge), responses=RESPONSES // 2), stage, "policy", 8, settings.warmup)
    elif stage == "grpo":
        way = rloo.way(stage, asked(samples=8), "8 responses at once", settings.warmup)
    else:
        way = raft.way(asked(samples=8), raft.Setting(RESPONSES, 2), settings.warmup)
    ways = [
        replace(
            way, case=stage, peer=rounding(way.peer, bf16), peer_name=f"{way.peer_name}, {'bf16' if bf16 else 'fp32'}"
        )
        for bf16 in ((True, False) if HAS_UNITS else (False,))
    ]
    runs = rounds.interleave(ways, settings.repeats)
    return ways, [*rounds.speed_lines(ways, runs, {stage: None})], bench.versions(runs)


def main() -> None:
    parser = bench.options(__doc__, "real-speed", sizes=(), repeats=2, folders=("hh-rlhf",))
    parser.add_argument("--stages", nargs="+", choices=(*OFFLINE, *ONLINE), default=(*OFFLINE, *ONLINE))
    parser.add_argument("--warmup", type=int, default=1, help="steps or rounds that are not timed")
    parser.add_argument("--steps", type=int, default=2, help="those that are")
    settings = parser.parse_args()
    rows = given.transcripts(bench.data_folder(parser, settings))
    cases, versions, profiles = list[dict[str, Any]](), dict[str, str](), dict[str, bench.Result]()
    with bench.scratch() as scratch:
        folder = scratch / given.REAL
        tokenizer = given.save_model(folder, given.REAL, ())
        for stage in settings.stages:
            compare = sampled if stage in ONLINE else learned_from_files
            ways, found, used = compare(stage, folder, rows, tokenizer, settings)
            cases, versions = cases + found, used | versions
            job = {"recipe": ways[0].ours, "warmup": settings.warmup * getattr(ways[0], "steps", 1)}
            profiles[stage] = bench.run([sys.executable, bench.HERE / "products.py"], job)
            bench.write_results(settings.out, "real", cases, versions, REMARK, profiles=profiles)


if __name__ == "__main__":
    main()
