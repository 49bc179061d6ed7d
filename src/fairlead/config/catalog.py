"""Groups the names of the built-in recipes and pipelines for listings."""

from __future__ import annotations

import re
from collections.abc import Iterable

GENERIC = "For your own data"
_WRITE_UPS = {
    "StackLLaMA": r"(walkthrough/)?stack",
    "trlX on one GPU": r"imdb-|random-walks",
    "Parts and memory of RLHF": r"parts-and-memory",
    "DPO with QLoRA": r"(walkthrough/)?dpo-qlora",
    "RAFT with LMFlow": r"raft[/-]|walkthrough/raft",
    "Demos": r"demo|arithmetic",
}
"""The beginning of the names in each group. Any other recipe is named after its algorithm."""
_MOST_USED = ("sft", "reward", "dpo", "ppo", "grpo", "kto", "raft")


def group_names(names: Iterable[str]) -> dict[str, list[str]]:
    """Return the generic recipes first, and then the others by the write-up that they follow."""
    available = set(names)
    ordered = [name for name in _MOST_USED if name in available] + sorted(available - {*_MOST_USED})
    groups: dict[str, list[str]] = {title: [] for title in (GENERIC, *_WRITE_UPS)}
    for name in ordered:
        groups[next((title for title, start in _WRITE_UPS.items() if re.match(start, name)), GENERIC)].append(name)
    return {title: members for title, members in groups.items() if members}


def format_groups(names: Iterable[str]) -> str:
    return "\n".join(f"  {title}: {', '.join(members)}" for title, members in group_names(names).items())
