"""Trains with Fairlead. It uses only released names, so that it also runs with the source of a release."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.defaults import rewards
from benchmarks.online.protocol import WARM_UP_TOKENS, Clock

import fairlead
from fairlead.rollout.collect import Collector
from fairlead.types import Prompt


def build_settings(job: dict[str, Any]) -> dict[str, Any]:
    algorithm = job["algorithm"]
    section = {"rollout_size": job["prompts"], "num_samples": job["samples"], "max_new_tokens": job["max_new_tokens"]}
    section |= {"epochs": job["epochs"], "temperature": 1.0}
    if algorithm == "raft":
        section |= {"clean": [], "discard": [], "plateau": None}
    settings = {
        "model.path": job["model"],
        "model.adapter": {"rank": job["rank"], "alpha": 2 * job["rank"], "dropout": 0.0, "last": job["last_layers"]},
        "data.path": "prompts.jsonl",
        "data.eval_fraction": 0,
        "train.steps": job["planned_rounds"] * job["epochs"],
        "train.batch_size": job["prompts"],
        "train.num_samples": 0,
        **{f"{algorithm}.{name}": value for name, value in section.items()},
    }
    return settings | ({"optim.learning_rate": job["learning_rate"]} if job["learning_rate"] else {})


def main() -> None:
    clock, collect, figures = Clock(), Collector.collect, dict[str, float]()
    job = clock.job

    def collect_in_turn(collector: Collector, number: int, prompts: Any, *refill: Any) -> Any:
        planned = getattr(collector.models, "planned_responses", 0)
        if number or not job["warms_up"]:
            clock.end_round(**figures)
        else:  # The short responses of the warm-up must not change whether the run is long enough to compile.
            collector.models.planned_responses = planned * job["max_new_tokens"] // WARM_UP_TOKENS
            collector = replace(collector, sampling=replace(collector.sampling, max_new_tokens=WARM_UP_TOKENS))
        texts = job["texts"][number * len(prompts) : (number + 1) * len(prompts)]  # Every side reads them in order.
        experience, digest = collect(collector, number, list(map(Prompt, texts)), *refill)
        collector.models.planned_responses = planned
        figures.update(tokens=sum(experience.lengths), score=float(experience.scores.mean()), **collector.seconds)
        return experience, digest

    Path("prompts.jsonl").write_text("".join(json.dumps({"prompt": text}) + "\n" for text in job["texts"]))
    Collector.collect = collect_in_turn
    fairlead.train(job["algorithm"], build_settings(job), reward=getattr(rewards, job["reward"]))


if __name__ == "__main__":
    main()
