"""Repeats passes with gradients that ran out of memory, with the remedies that do not change the gradient.

They are tried in the order of what they cost: releasing what the sampler has kept, smaller micro-batches, gradient
checkpointing, and offloading.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from fairlead.errors import MemoryLimitError, TrainingError
from fairlead.models.roles import Models
from fairlead.training.budget import TokenBudget
from fairlead.types import Ranks, TokenBatch
from fairlead.utils import devices

Result = TypeVar("Result")
Batches = Sequence[TokenBatch]


@dataclass(frozen=True, slots=True)
class Recovery:
    """Applies the remedies to ``models`` and ``budget``. All ranks must use it together."""

    models: Models
    budget: TokenBudget
    ranks: Ranks

    def run(
        self, attempt: Callable[[Batches], Result], micro_batches: Batches, remake: Callable[[], Batches], step: int
    ) -> Result:
        """Return ``attempt(micro_batches)``. ``remake`` builds the micro-batches again for the present budget.

        Step 0 is the trial before training. Raises MemoryLimitError if no remedy helps.
        """
        place = f"step {step}" if step else "the trial of the largest micro-batch"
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
                raise TrainingError(
                    f"{place}: rank {self.ranks.rank} ran out of memory in a pass of {largest:,} tokens: {message}",
                    hint=f"start a new run with train.micro_batch_tokens={max(1, self.budget.tokens // 2)} or "
                    "model.gradient_checkpointing=true; with train.shard=full, a step cannot be repeated",
                )
            self.models.zero_grad()
            has_released = any(self.ranks.gather(devices.release_optional_memory()))
            devices.release_memory()
            if has_released:
                continue
            has_failed = True
            if (smaller := self._split(micro_batches, remake, step)) is not None:
                micro_batches = smaller
            elif self._keep_fewer_activations():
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
        remedies = [f"forward passes of {self.budget.tokens} tokens"]
        if self.models.uses_checkpointing:
            remedies.append("gradient checkpointing")
        if self.models.offloads_activations:
            remedies.append("offloaded activations")
        return " and ".join(remedies)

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

    def _keep_fewer_activations(self) -> bool:
        """Enable the next remedy for a single row that does not fit, and return whether there was one."""
        if self.models.can_start_checkpointing:
            self.models.enable_checkpointing()
        elif self.models.can_start_offloading:
            self.models.enable_offloading()
        else:
            return False
        return True

    def state_dict(self) -> dict[str, Any]:
        """The budget is stored separately."""
        return {"checkpointing": self.models.uses_checkpointing, "offloading": self.models.offloads_activations}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Enable the stored remedies. None is disabled, because this device or a fork's settings may need it."""
        if state.get("checkpointing") and self.models.can_start_checkpointing:
            self.models.enable_checkpointing()
        if state.get("offloading") and self.models.can_start_offloading:
            self.models.enable_offloading()
