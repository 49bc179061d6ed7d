"""The definition of an algorithm: its passes, their loss terms, and a source of batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol, runtime_checkable

from torch import Tensor

from fairlead.types.batches import TokenBatch
from fairlead.types.outputs import Metrics, Outputs
from fairlead.types.ranks import Ranks
from fairlead.types.records import Record
from fairlead.types.settings import CommonSettings


class LossFn[B: TokenBatch](Protocol):
    """Sums a per-example loss over its mask. The training loop divides by the global count of the term's unit."""

    def __call__(self, outputs: Outputs, batch: B, /) -> tuple[Tensor, Metrics]: ...


@dataclass(frozen=True, slots=True)
class Term:
    """One term of the loss: ``weight * fn(...) / (global count of unit)``."""

    name: str
    unit: str
    fn: LossFn[Any]
    weight: float = 1.0


class Call(Protocol):
    def __call__(self, batch: TokenBatch, needs: frozenset[str], /, *, role: str | None = None) -> Outputs:
        """Run a forward pass without gradients. ``role`` defaults to the role of the current pass."""
        ...


Prepare = Callable[[Call, Sequence[Any], Ranks], Sequence[Any]]
"""Returns this process's micro-batches with ``statistics`` filled in, computed over the whole step on all ranks."""


@dataclass(frozen=True, slots=True)
class Pass:
    """One forward and backward pass of one role. ``needs`` names the fields of `Outputs` to compute."""

    role: str
    terms: tuple[Term, ...]
    needs: frozenset[str]
    temperature: float = 1.0
    prepare: Prepare | None = None
    """Called before the first backward pass of a step, for quantities that depend on all of its micro-batches."""
    same_weight_per_token: bool = False
    """Whether the loss weights all unmasked tokens equally, which avoids computing their logits twice."""
    batch: type[TokenBatch] = TokenBatch
    """The type of micro-batch that this pass applies to, if a step contains several types."""


class Source(Protocol):
    """Yields the micro-batches of each optimizer step, starting from its current state."""

    @property
    def num_steps(self) -> int:
        """The total number of optimizer steps in the run."""
        ...

    def __iter__(self) -> Iterator[list[TokenBatch]]: ...

    def remake(self) -> list[TokenBatch]:
        """Rebuild the micro-batches of the latest step under the current token budget."""
        ...

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Receive the step's metrics, and return the source's own new metrics, such as the scores of a round."""
        ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None: ...


@dataclass(frozen=True, slots=True)
class SourceOutline:
    """The sizes and added passes of a source, which may provide them as its attribute ``outline``."""

    steps_per_epoch: float = 1.0
    """The optimizer steps in one pass over the training records."""
    num_responses: int = 0
    """How many responses an online run will sample for training."""
    added_passes: tuple[Pass, ...] = ()
    """Passes over the batches that the source mixes into the algorithm's own."""


@dataclass(frozen=True, slots=True)
class Pace:
    """A source's adjustments to one optimizer step."""

    rate: float = 1.0
    """A factor on the scheduled learning rate."""
    fresh: bool = False
    """Whether to reset the optimizer state before the step."""


@runtime_checkable
class Rounds(Protocol):
    """A source that works in rounds. It can adjust the optimizer, and can end before its planned number of steps."""

    @property
    def pace(self) -> Pace:
        """The adjustments for the step that was yielded last."""
        ...

    @property
    def ended(self) -> str:
        """The reason why the run ends early, or an empty string."""
        ...


@dataclass(frozen=True, slots=True)
class RoundSizes:
    """How much is sampled in one round, and for how many epochs it is trained on."""

    prompts: int | Literal["all"]
    num_samples: int
    max_new_tokens: int
    generation_batch_size: int
    epochs: int


@dataclass(frozen=True, slots=True)
class Inputs:
    """An algorithm's inputs other than its records, by setting name. The manifest hashes them, and the memory plan
    counts their size.
    """

    rewards: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Reward sources. The first one may share the policy's base model."""
    models: Mapping[str, str] = field(default_factory=dict[str, str])
    """Other models, as runs, folders or Hub IDs."""
    sampling: RoundSizes | None = None
    """The size of a round, if the algorithm samples responses."""


def get_default_inputs(settings: object) -> Inputs:
    """Return the inputs of an algorithm whose settings use the same names as the built-in algorithms."""
    common = CommonSettings.read(settings)
    rewards = {"reward": common.reward} | {f"eval_rewards.{name}": each for name, each in common.eval_rewards.items()}
    sizes: list[Any] = [common.rollout_size, common.num_samples, common.max_new_tokens, common.generation_batch_size]
    return Inputs(
        {name: source for name, source in rewards.items() if source is not None},
        {} if common.teacher is None else {"teacher": common.teacher},
        None if None in sizes or common.epochs is None else RoundSizes(*sizes, epochs=common.epochs),
    )


ReferenceUse = Literal["live", "first", "moving"]
"""How an algorithm uses the reference model.

- live: It is fixed, and may be used at any time.
- first: It is used only before the first step, so the freshly loaded policy serves as the reference without a copy.
- moving: It may be used at any time, and is updated from the policy.
"""


@dataclass(frozen=True, slots=True)
class Algorithm[C]:
    """A training algorithm.

    ``source`` and ``evaluation`` receive a `fairlead.algorithms.shared.context.RunContext`. The other callables
    receive the algorithm's settings.
    """

    name: str
    settings: type[C]
    """The pydantic model of the recipe section that has the algorithm's name."""
    record: Callable[[C], type[Record]]
    """Returns the type of record to train on."""
    roles: Callable[[C], Iterable[str]]
    """Returns the roles that the run needs: any of policy, reference, reward and value."""
    passes: Callable[[C], tuple[Pass, ...]]
    source: Callable[[Any], Source]
    evaluation: Callable[[Any], Callable[[], dict[str, float]]]
    """Prepares the held-out records once, and returns a function that computes the ``eval/...`` metrics."""
    console_metrics: tuple[str, str, str]
    """The three metrics to show in the console."""
    best: str = "eval/loss"
    """The held-out metric that selects the best checkpoint. Lower is better for losses and perplexities."""
    disable_dropout: bool = True
    """Whether to disable dropout in all roles, which a loss that compares their outputs needs."""
    reference: Callable[[C], ReferenceUse] = lambda _: "live"
    """Returns how the reference model is used."""
    inputs: Callable[[C], Inputs] = get_default_inputs
    safeguard: Callable[[C], Term | None] = lambda _: None
    """Returns the term that the intervention `preferred_likelihood` adds to the first pass in training."""
