"""Repeats passes with gradients that ran out of memory, with the remedies that do not change the gradient.

They are tried in the order of what they cost: releasing what the sampler has kept, smaller micro-batches, gradient
checkpointing, tiles, and offloading. A sharded run cannot repeat a pass, so it ends, and takes the next remedy when it
is started again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fairlead.errors import MemoryLimitError, TrainingError
from fairlead.models.roles import Models
from fairlead.training.budget import MIN_TOKENS, TokenBudget
from fairlead.types import Ranks, TokenBatch
from fairlead.utils import devices

Batches = Sequence[TokenBatch]

ACTIVATION_REMEDIES = {
    "checkpointing": "gradient checkpointing",
    "tiles": "tiles",
    "offloading": "offloaded activations",
}
"""The remedies for a single row that does not fit, by their names in a plan and in a checkpoint."""


class RestartNeeded(TrainingError):
    """A sharded pass ran out of memory. ``remedies`` is the argument of `Recovery.adopt` for the next attempt."""

    def __init__(self, message: str, hint: str | None = None, remedies: Mapping[str, Any] | None = None) -> None:
        super().__init__(message, hint)
        self.remedies = dict(remedies or {})


@dataclass(frozen=True, slots=True)
class Recovery:
    """Applies the remedies to ``models`` and ``budget``. All ranks must use it together."""

    models: Models
    budget: TokenBudget
    ranks: Ranks

    def run[Result](
        self, attempt: Callable[[Batches], Result], micro_batches: Batches, remake: Callable[[], Batches], step: int
    ) -> Result:
        """Return ``attempt(micro_batches)``. ``remake`` builds the micro-batches again for the present budget.

        Raises MemoryLimitError if no remedy helps.
        """
        place = f"step {step}"
        initial_tokens = self.budget.tokens
        has_failed = False
        while True:
            try:
                result = attempt(micro_batches)
                break
            except Exception as error:
                if not devices.is_out_of_memory(error):
                    raise
                message = str(error).partition("\n")[0]
            largest = max((batch.num_tokens for batch in micro_batches), default=0)
            if self.ranks.is_sharded:  # The other ranks wait inside a forward pass, and cannot be told to repeat it.
                problem = f"rank {self.ranks.rank} ran out of memory in a pass of {largest:,} tokens"
                raise self._plan_restart(f"{place}: {problem}: {message}", micro_batches)
            self.models.zero_grad()
            has_released = any(self.ranks.gather(devices.release_optional_memory()))
            devices.release_memory()
            if has_released:
                continue
            has_failed = True
            if (smaller := self._split(micro_batches, remake, step)) is not None:
                micro_batches = smaller
            elif remedy := self._find_activation_remedy(max(self.ranks.gather(_count_positions(micro_batches)))):
                self.load_state_dict({remedy: True})
                self.budget.tokens = initial_tokens  # Large micro-batches may fit now, and they are faster.
                micro_batches = remake()
            else:
                raise MemoryLimitError(
                    f"{place}: out of memory in a forward pass of {largest:,} tokens, which cannot be split further: "
                    f"{message}",
                    hint="set model.adapter=lora and model.quantize=4bit, or lower data.max_length",
                )
        if has_failed and self.ranks.is_main_process:
            self.models.batch_limits.report("training", f"out of memory in {place}: continuing with {self.describe()}")
        return result

    def describe(self) -> str:
        return _describe_remedies(self.budget.tokens, self.state_dict())

    def _plan_restart(self, problem: str, micro_batches: Batches) -> TrainingError:
        """Choose the next remedy on this rank alone. Nothing is tried, so it must follow from the sizes."""
        positions = _count_positions(micro_batches)
        tokens = self.budget.tokens
        state = self.state_dict()
        has_several_texts = any(batch.num_sequences > 1 for batch in micro_batches)
        if has_several_texts and 2 * MIN_TOKENS <= positions <= tokens:  # A larger pass is a single record.
            tokens = positions // 2
        elif remedy := self._find_activation_remedy(positions):
            state[remedy] = True
        else:
            return MemoryLimitError(problem, hint="use more GPUs, or lower data.max_length")
        hint = f"run the same command again; it continues with {_describe_remedies(tokens, state)}"
        return RestartNeeded(problem, hint, {"tokens": tokens, **state})

    def adopt(self, remedies: Mapping[str, Any]) -> None:
        """Apply the remedies of a `RestartNeeded`, in addition to those that the run has already."""
        self.budget.tokens = min(self.budget.tokens, remedies.get("tokens", self.budget.tokens))
        self.load_state_dict(remedies)

    def _split(self, micro_batches: Batches, remake: Callable[[], Batches], step: int) -> Batches | None:
        """Halve the budget until the micro-batches of some rank change. Return None if they never do."""
        sizes = self._gather_sizes(micro_batches)
        while self.budget.halve(step):
            smaller = remake()
            if self._gather_sizes(smaller) != sizes:
                return smaller
        return None

    def _gather_sizes(self, micro_batches: Batches) -> list[Any]:
        return self.ranks.gather(sorted(batch.input_ids.numel() for batch in micro_batches))

    def _find_activation_remedy(self, positions: int) -> str | None:
        """Return the next of the `ACTIVATION_REMEDIES` that can help a pass of this size."""
        if self.models.can_start_checkpointing:
            return "checkpointing"
        if self.models.can_start_tiling(positions):
            return "tiles"
        return "offloading" if self.models.can_start_offloading else None

    def state_dict(self) -> dict[str, Any]:
        """The budget is stored separately."""
        models = self.models
        return {
            "checkpointing": models.uses_checkpointing,
            "tiles": models.uses_tiles,
            "offloading": models.offloads_activations,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Enable the stored remedies. None is disabled, because this device or a fork's settings may need it."""
        if state.get("checkpointing") and self.models.can_start_checkpointing:
            self.models.enable_checkpointing()
        if state.get("tiles"):
            self.models.enable_tiling()
        if state.get("offloading") and self.models.can_start_offloading:
            self.models.enable_offloading()


def _count_positions(micro_batches: Batches) -> int:
    """Return the size of the largest micro-batch, including its padding."""
    return max((batch.input_ids.numel() for batch in micro_batches), default=0)


def _describe_remedies(tokens: int, state: Mapping[str, Any]) -> str:
    used = [description for name, description in ACTIVATION_REMEDIES.items() if state[name]]
    return " and ".join([f"forward passes of {tokens} tokens", *used])
