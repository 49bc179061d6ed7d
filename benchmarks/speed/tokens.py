"""Runs a command of Fairlead, and gives the tokens, the time and the share of the matmul rate of each purpose.

    OMP_NUM_THREADS=1 python -m benchmarks.speed.tokens train dpo model.path=MODEL data.path=pairs.jsonl

It counts the operations of the linear layers and the head, for a model with LoRA on a CPU: two per weight and token,
and twice as many with a gradient. The rate is the best that a large matmul reaches in the same process.
"""

from __future__ import annotations

import signal
import time
import traceback
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

import torch
from benchmarks.common.tables import format_table
from torch import Tensor, nn

from fairlead.apps.cli.verbs import main as run_command
from fairlead.models import lm_head
from fairlead.models.roles import Models
from fairlead.ops import onednn

PURPOSES = {
    "fast_paths": "checks of fast paths",
    "baseline": "baseline",
    "response_check": "checking",
    "previews": "previews",
    "retention": "retention",
    "reward_check": "probes of the reward",
    "evaluate": "fairlead evaluate",
    "evaluation": "evaluation",
    "heldout": "evaluation",
    "movement": "steering",
    "start_scores": "interventions",
    "preferred_likelihood": "interventions",
    "off_topic_penalty": "interventions",
    "reward_model": "reward model",
    "reference": "reference",
    "store": "sampling of rounds",
    "rollout_source": "reference and spot check of rounds",
    "probe": "steering",
    "gradient": "steps",
}
"""The first of these modules that is on the stack names the purpose."""
KINDS = ("decoded", "read", "with gradient")
MIN_VOCABULARY = 10_000
"""Smaller tables embed positions."""
TICK_SECONDS = 0.01


def name_purpose(top: FrameType | None = None) -> tuple[str, str]:
    frames = {(Path(frame.f_code.co_filename).stem, frame.f_code.co_name) for frame, _ in traceback.walk_stack(top)}
    modules = {module for module, _ in frames}
    if frames.isdisjoint(("baseline", name) for name in ("_sample", "sampled", "preferred")):
        modules.discard("baseline")  # It also measures other models' responses.
    if ("reward_check", "_check") not in frames:
        modules.discard("reward_check")  # Every score passes through it.
    purpose = next((name for module, name in PURPOSES.items() if module in modules), "other")
    if ("slot_decoder", "_decode") in frames:
        return purpose, "decoded"
    return purpose, "with gradient" if torch.is_grad_enabled() else "read"


def measure_matmul_rate() -> float:
    """Return the floating-point operations per CPU second."""
    size = 1024
    matrix = torch.randn(size, size)
    seconds: list[float] = []
    for multiply in (torch.mm, *([onednn.linear] if onednn.is_available() else [])) * 10:
        began = time.process_time()
        multiply(matrix, matrix)
        seconds.append(time.process_time() - began)
    return 2 * size**3 / min(seconds)


class Profile:
    def __init__(self) -> None:
        self.tokens = Counter[tuple[str, str]]()
        self.head_rows = Counter[tuple[str, str]]()
        self.seconds: dict[str, float] = {}
        self._layer_weights = 0
        self._head_weights = 0
        self._last_tick = time.process_time()

    def run(self) -> None:
        embed = nn.Embedding.forward
        read_head = lm_head.token_logprobs
        forward = Models.forward

        def count_tokens(table: nn.Embedding, ids: Tensor) -> Tensor:
            if table.num_embeddings >= MIN_VOCABULARY and not ids.is_meta:
                self.tokens[name_purpose()] += ids.numel()
                self._head_weights = table.weight.numel()
            return embed(table, ids)

        def count_rows(hidden: Tensor, *arguments: Any, **options: Any) -> Any:
            if not hidden.is_meta:
                self.head_rows[name_purpose()] += len(hidden)
            return read_head(hidden, *arguments, **options)

        def count_weights(models: Models, *arguments: Any, **options: Any) -> Any:
            if not self._layer_weights:
                self._layer_weights = models.causal.base_model.num_parameters(exclude_embeddings=True)
            return forward(models, *arguments, **options)

        signal.signal(signal.SIGPROF, self._tick)
        signal.setitimer(signal.ITIMER_PROF, TICK_SECONDS, TICK_SECONDS)
        try:
            with (
                patch.object(nn.Embedding, "forward", count_tokens),
                patch.object(lm_head, "token_logprobs", count_rows),
                patch.object(Models, "forward", count_weights),
            ):
                run_command()
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)

    def _tick(self, _: int, frame: FrameType | None) -> None:
        """Python handles a signal only after a long operation has returned, so the ticks are not equally long."""
        now = time.process_time()
        purpose, _kind = name_purpose(frame)
        self.seconds[purpose] = self.seconds.get(purpose, 0.0) + now - self._last_tick
        self._last_tick = now

    def count_operations(self, purpose: str) -> float:
        operations = 0
        for kind, passes in zip(KINDS, (1, 1, 2), strict=True):
            num_tokens = self.tokens[purpose, kind]
            head_rows = num_tokens if kind == "decoded" else self.head_rows[purpose, kind]
            operations += 2 * passes * (num_tokens * self._layer_weights + head_rows * self._head_weights)
        return operations

    def format(self, rate: float) -> str:
        total = sum(self.seconds.values())
        rows = [
            [
                purpose,
                *(f"{self.tokens[purpose, kind]:,}" for kind in KINDS),
                f"{100 * seconds / total:.0f} %",
                f"{100 * self.count_operations(purpose) / seconds / rate:.0f} %",
            ]
            for purpose, seconds in sorted(self.seconds.items(), key=lambda item: -item[1])
        ]
        table = format_table(("purpose", *KINDS, "time", "share of the matmul rate"), rows)
        return f"{table}\n\n{total:.0f} CPU seconds, at a matmul rate of {rate / 1e9:.0f} GFLOP/s."


def main() -> None:
    profile = Profile()
    try:
        profile.run()
    finally:
        print(profile.format(measure_matmul_rate()))


if __name__ == "__main__":
    main()
