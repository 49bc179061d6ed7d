"""Runs a command of Fairlead, and counts the tokens that pass through a model for each purpose.

    python -m benchmarks.speed.tokens train dpo model.path=MODEL data.path=pairs.jsonl

A token with a gradient costs two to three times as much as one that is only read.
"""

from __future__ import annotations

import traceback
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import torch
from torch import Tensor, nn

from fairlead.apps.cli.verbs import main as run_command

PURPOSES = {
    "fast_paths": "checks of fast paths",
    "baseline": "baseline",
    "response_check": "checking",
    "previews": "previews",
    "retention": "retention",
    "harm": "retention",
    "reward_check": "probes of the reward",
    "evaluate": "fairlead evaluate",
    "evaluation": "evaluation",
    "heldout": "evaluation",
    "movement": "steering",
    "start_scores": "interventions",
    "start_loss": "interventions",
    "off_topic_penalty": "interventions",
    "reward_model": "reward model",
    "reference": "reference",
    "rollout_source": "rounds",
    "probe": "steering",
}
"""The first of these modules that is on the stack names the purpose."""
KINDS = ("decoded", "read", "with gradient")
MIN_VOCABULARY = 10_000
"""Smaller tables embed positions."""


def name_purpose() -> tuple[str, str]:
    frames = {(Path(frame.f_code.co_filename).stem, frame.f_code.co_name) for frame, _ in traceback.walk_stack(None)}
    modules = {module for module, _ in frames}
    if frames.isdisjoint(("baseline", name) for name in ("_sample", "sampled", "preferred")):
        modules.discard("baseline")  # It also measures other models' responses.
    if ("reward_check", "_check") not in frames:
        modules.discard("reward_check")  # Every score passes through it.
    purpose = next((name for module, name in PURPOSES.items() if module in modules), "steps and held-out loss")
    if ("slot_decoder", "_decode") in frames:
        return purpose, "decoded"
    return purpose, "with gradient" if torch.is_grad_enabled() else "read"


def main() -> None:
    counts = Counter[tuple[str, str]]()
    embed = nn.Embedding.forward

    def count(table: nn.Embedding, ids: Tensor) -> Tensor:
        if table.num_embeddings >= MIN_VOCABULARY and not ids.is_meta:
            counts[name_purpose()] += ids.numel()
        return embed(table, ids)

    try:
        with patch.object(nn.Embedding, "forward", count):
            run_command()
    finally:
        print(f"| purpose | {' | '.join(KINDS)} |\n|---|---|---|---|")
        for purpose in dict.fromkeys(purpose for (purpose, _), _ in counts.most_common()):
            print(f"| {purpose} | {' | '.join(f'{counts[purpose, kind]:,}' for kind in KINDS)} |")


if __name__ == "__main__":
    main()
