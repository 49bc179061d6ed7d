"""The data types and protocols that Fairlead's packages share: records, batches, model outputs and metrics.

Shapes in docstrings use these letters::

    B rows   T tokens per row   S sequences per batch   P pairs (S = 2P)   V vocabulary size   H hidden size

Every per-token tensor is [B, T], and index ``t`` always refers to ``input_ids[:, t]``. So ``logprobs[:, t]`` is that
token's log-probability given its context, and ``values[:, t]`` is the value *before* it is emitted.

A row is a forest of runs. A run is a contiguous span of tokens, and its parent is the run that it continues. Runs are
laid out in depth-first order. A packed row contains many runs without a parent, and a preference pair is a prompt run
with two children.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from fairlead.types.records import PAIR_TEMPLATE

if TYPE_CHECKING:
    from fairlead.types.algorithm import (
        Algorithm,
        Call,
        Inputs,
        LossFn,
        Pace,
        Pass,
        Prepare,
        ReferenceUse,
        Rounds,
        RoundSizes,
        Source,
        SourceOutline,
        Term,
    )
    from fairlead.types.batches import (
        DistillationBatch,
        LabelledBatch,
        MixedBatch,
        PreferenceBatch,
        RankingBatch,
        RolloutBatch,
        Support,
        TokenBatch,
    )
    from fairlead.types.observers import Observer, Progress, Sink
    from fairlead.types.outputs import Mean, Metrics, Outputs
    from fairlead.types.progress import Advance, ShowProgress, no_progress, track_progress
    from fairlead.types.ranks import Ranks
    from fairlead.types.records import (
        Conversation,
        Demonstration,
        Labelled,
        Message,
        Preference,
        Prompt,
        Ranking,
        Record,
        Response,
        Text,
        Tools,
    )
    from fairlead.types.responses import (
        build_response,
        is_empty_response,
        list_responses,
        list_turns,
        map_responses,
        remove_call_ids,
    )
    from fairlead.types.rollouts import (
        ENDINGS,
        FAILURES,
        Episode,
        Insert,
        Inserts,
        Reward,
        Rollout,
        Sampler,
        Sampling,
        Scores,
        has_branches,
        interleave,
        split_branches,
    )

__all__ = [
    "ENDINGS",
    "FAILURES",
    "PAIR_TEMPLATE",
    "Advance",
    "Algorithm",
    "Call",
    "Conversation",
    "Demonstration",
    "DistillationBatch",
    "Episode",
    "Inputs",
    "Insert",
    "Inserts",
    "Labelled",
    "LabelledBatch",
    "LossFn",
    "Mean",
    "Message",
    "Metrics",
    "MixedBatch",
    "Observer",
    "Outputs",
    "Pace",
    "Pass",
    "Preference",
    "PreferenceBatch",
    "Prepare",
    "Progress",
    "Prompt",
    "Ranking",
    "RankingBatch",
    "Ranks",
    "Record",
    "ReferenceUse",
    "Response",
    "Reward",
    "Rollout",
    "RolloutBatch",
    "RoundSizes",
    "Rounds",
    "Sampler",
    "Sampling",
    "Scores",
    "ShowProgress",
    "Sink",
    "Source",
    "SourceOutline",
    "Support",
    "Term",
    "Text",
    "TokenBatch",
    "Tools",
    "build_response",
    "has_branches",
    "interleave",
    "is_empty_response",
    "list_responses",
    "list_turns",
    "map_responses",
    "no_progress",
    "remove_call_ids",
    "split_branches",
    "track_progress",
]

_MODULES = ("records", "responses", "progress", "observers", "rollouts", "algorithm", "batches", "outputs", "ranks")
"""The modules that define the names. The first five do not import torch."""


if not TYPE_CHECKING:  # A type checker would accept any name from a module that defines __getattr__.

    def __getattr__(name: str) -> Any:
        """Import names on first use, so that code that only reads data does not import torch."""
        if name in __all__:
            for module_name in _MODULES:
                module = importlib.import_module(f"{__name__}.{module_name}")
                if hasattr(module, name):
                    return globals().setdefault(name, getattr(module, name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
