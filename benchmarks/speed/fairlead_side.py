"""Trains with one of Fairlead's generic recipes, and reports each step or round and then the end of the run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from benchmarks.common import rewards
from benchmarks.speed.protocol import end_round, read_job

import fairlead
from fairlead.data.sources.write import write_jsonl
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.results.tracking.phases import PREFIX


def disable_path(job: dict[str, Any]) -> None:
    """Turn off the job's `disabled_path`, if it has one, in every model of this process. No setting does that."""
    if path := job.get("disabled_path"):
        initialise = FastPaths.__init__
        FastPaths.__init__ = lambda self, *_: initialise(self, {path: {"used": False, "reason": "it is measured"}})


def main() -> None:
    job = read_job()
    disable_path(job)
    figures: dict[str, float] = {}

    def report(event: fairlead.StepEvent) -> None:
        if "rollout/length" in event.metrics:
            figures["tokens"] = round(event.metrics["rollout/length"] * job["prompts"] * job["samples"])
        if "rewards/margins" in event.metrics:
            figures["margin"] = event.metrics["rewards/margins"]
        if event.step and event.step % job["steps_per_round"] == 0:
            end_round(**figures)

    write_jsonl(Path("rows.jsonl"), job["rows"])
    settings = {"model.path": job["model"], "data.path": "rows.jsonl", "run.name": "run", **job["settings"]}
    reward = {"reward": getattr(rewards, job["reward"])} if "reward" in job else {}
    fairlead.train(job["algorithm"], settings, callbacks=[report], **reward)
    summary = json.loads(Path("runs/run/summary.json").read_bytes())
    shares = {name.removeprefix(PREFIX): share["mean"] for name, share in summary["metrics"].items() if PREFIX in name}
    end_round(is_last=True, shares=shares, verdict=summary.get("verdict", {}).get("result"))


if __name__ == "__main__":
    main()
