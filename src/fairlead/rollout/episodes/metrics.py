"""The metrics of episodes: their turns, their tool calls and why they ended."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fairlead.types import ENDINGS, FAILURES


def measure_episodes(rows: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """Return the metrics of the `episode` fields of some rows. There are none for responses of a single turn."""
    episodes = [row["episode"] for row in rows if "episode" in row]
    if not episodes:
        return {}
    metrics = {f"episodes/{ending}": fmean(episode["ending"] == ending for episode in episodes) for ending in ENDINGS}
    metrics["episodes/turns"] = fmean(map(count_turns, episodes))
    metrics["episodes/failed"] = fmean(map(has_failed, episodes))
    own = [episode.get("metrics", {}) for episode in episodes]
    for name in dict.fromkeys(name for each in own for name in each):
        metrics[f"agent/{name}"] = fmean(each[name] for each in own if name in each)

    if num_malformed := sum(episode.get("malformed", 0) for episode in episodes):
        num_attempts = num_malformed + sum(episode.get("calls", 0) for episode in episodes)
        metrics["tools/malformed_frequency"] = num_malformed / num_attempts
    if with_tools := [episode for episode in episodes if "calls" in episode]:
        calls = [episode["calls"] for episode in with_tools]
        metrics["tools/call_frequency"] = fmean(calls)
        metrics.setdefault("tools/malformed_frequency", 0.0)
        metrics["tools/usage"] = fmean(map(bool, calls))
        metrics["tools/failure_frequency"] = sum(episode["failures"] for episode in with_tools) / max(1, sum(calls))
    return metrics


def has_failed(episode: Mapping[str, Any]) -> bool:
    """Return whether the `episode` field of a row ended in a failure, or without any turn of the policy."""
    return episode["ending"] in FAILURES or not count_turns(episode)


def count_turns(episode: Mapping[str, Any]) -> int:
    """Return the number of the policy's turns. An agent may also write turns of the assistant itself."""
    return sum(message["role"] == "assistant" and "counts" not in message for message in episode["messages"])
