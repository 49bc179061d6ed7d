"""Convert the length, the batch sizes and the learning-rate schedule of a trlX run."""

from __future__ import annotations

import math

from fairlead.apps.migration.draft import RecipeDraft
from fairlead.errors import ConfigError

_DEFAULT_IMPROVE_STEPS = 4
_DEFAULT_SEQUENCE_LENGTH = 512
_FLAT_COSINE_FACTOR = 100
"""A cosine decay that is at least this many times as long as the run is treated as constant."""


def convert_steps(draft: RecipeDraft, method: str) -> float | None:
    """Convert the length of the run, and return its number of optimizer steps if that is known."""
    if method == "ppo":
        return _convert_ppo_steps(draft)
    if method == "rft":
        return _convert_rft_steps(draft)
    return _convert_sft_steps(draft)


def _convert_sft_steps(draft: RecipeDraft, passes: float | None = None) -> float | None:
    """Convert the length of the run and return its steps.

    ``passes`` is the number of trlX epochs per Fairlead epoch.
    """
    total_steps = draft.take_number("train.total_steps")
    epochs = draft.take_number("train.epochs")
    if total_steps is not None:
        draft.put("train.steps", total_steps, "train.total_steps")
        if epochs is not None:
            draft.note_unsupported(
                "train.epochs", "train.steps overrides it; trlX stops at whichever limit comes first"
            )
    elif epochs is not None and passes is None:
        draft.put("train.epochs", epochs, "train.epochs")
    elif epochs is not None and passes is not None:
        draft.put("train.epochs", math.ceil(epochs / passes), "train.epochs / method.n_improve_steps")
    return total_steps


def _convert_rft_steps(draft: RecipeDraft) -> float | None:
    """Convert the length of an RFT run. A trlX epoch is one improve step, and a Fairlead epoch is a whole round."""
    improve_steps = draft.peek_number("method.n_improve_steps") or _DEFAULT_IMPROVE_STEPS
    return _convert_sft_steps(draft, passes=improve_steps)


def _convert_ppo_steps(draft: RecipeDraft) -> float | None:
    """Convert the length of a PPO run to optimizer steps. trlX stops after `epochs` rounds or `total_steps` steps."""
    total_steps = draft.take_number("train.total_steps")
    epochs = draft.take_number("train.epochs")
    rollouts = _convert_rollout_size(draft)
    batch = draft.peek_number("train.batch_size")
    passes = draft.peek_number("method.ppo_epochs")

    steps = total_steps
    origin = "train.total_steps"
    if rollouts and batch and passes and epochs:
        steps_in_epochs = epochs * passes * math.ceil(rollouts / batch)
        if total_steps is None or total_steps > steps_in_epochs:
            steps = steps_in_epochs
            origin = f"train.epochs={epochs} rounds"
    elif epochs is not None:
        draft.note_unsupported(
            "train.epochs", "it counts rounds in trlX; set train.steps to the number of optimizer steps"
        )

    if steps is not None:
        draft.put("train.steps", steps, origin)
    return steps


def _convert_rollout_size(draft: RecipeDraft) -> float | None:
    """Convert the rollout size. trlX rounds it up to a multiple of the chunk size."""
    num_rollouts = draft.take_number("method.num_rollouts")
    chunk_size = draft.take_number("method.chunk_size")
    if chunk_size is not None:
        draft.put("ppo.generation_batch_size", chunk_size, "method.chunk_size")
    if num_rollouts is None:
        return None

    rollout_size = math.ceil(num_rollouts / chunk_size) * chunk_size if chunk_size else num_rollouts
    origin = "method.num_rollouts"
    if rollout_size != num_rollouts:
        origin += ", in whole chunks"
    draft.put("ppo.rollout_size", rollout_size, origin)
    return rollout_size


def convert_micro_batch(draft: RecipeDraft) -> None:
    """Convert trlX's minibatch size, which counts rows, to a number of tokens."""
    rows = draft.take_number("train.minibatch_size")
    length = draft.peek_number("train.seq_length")
    if length is None:
        length = _DEFAULT_SEQUENCE_LENGTH
    if rows is not None:
        draft.put("train.micro_batch_tokens", rows * length, "train.minibatch_size x train.seq_length")


def convert_schedule(draft: RecipeDraft, steps: float | None) -> None:
    """Convert the learning-rate scheduler of a run with ``steps`` optimizer steps."""
    name = draft.take("scheduler.name")
    if name == "cosine_annealing":
        _convert_cosine(draft, steps)
    elif name == "linear":
        _convert_linear(draft, steps)
    elif name is not None:
        raise ConfigError(f"scheduler.name={name!r} is not a trlX scheduler", "use cosine_annealing or linear")


def _convert_cosine(draft: RecipeDraft, steps: float | None) -> None:
    """Convert torch's CosineAnnealingLR, which falls from lr to eta_min (default 0) at step T_max and then rises."""
    rate = draft.peek_number("optimizer.kwargs.lr")
    min_rate = draft.take_number("scheduler.kwargs.eta_min", 0)
    period = draft.take_number("scheduler.kwargs.T_max")

    if rate and min_rate >= rate:
        draft.put("optim.schedule", "constant", "scheduler: eta_min is not below the learning rate")
    elif steps and period and period >= _FLAT_COSINE_FACTOR * steps:
        draft.put("optim.schedule", "constant", "scheduler: T_max is far beyond the last step")
    else:
        draft.put("optim.schedule", "cosine", "scheduler.name")
        if rate and min_rate:
            draft.put("optim.min_learning_rate_ratio", round_ratio(min_rate / rate), "scheduler.kwargs.eta_min / lr")
        if period != steps:
            draft.note_difference("scheduler.kwargs.T_max", "the minimum learning rate is reached at the last step")


def _convert_linear(draft: RecipeDraft, steps: float | None) -> None:
    """Convert torch's LinearLR, which scales lr from start_factor (1/3) to end_factor (1) in total_iters (5) steps."""
    start = draft.take_number("scheduler.kwargs.start_factor", 1 / 3)
    end = draft.take_number("scheduler.kwargs.end_factor", 1)
    length = draft.take_number("scheduler.kwargs.total_iters", 5)
    original = f"trlX goes from {start:.3g} to {end:.3g} times lr in {length} steps"

    if start < end:
        draft.put("optim.schedule", "constant", "scheduler: an increasing linear schedule is a warm-up")
        draft.put("optim.warmup_steps", length, "scheduler.kwargs.total_iters")
        draft.note_difference("scheduler.name", f"the learning rate rises from 0 to lr; {original}")
    elif start == end:
        draft.put("optim.schedule", "constant", "scheduler: start_factor equals end_factor")
    else:
        draft.put("optim.schedule", "linear", "scheduler.name")
        draft.put("optim.min_learning_rate_ratio", round_ratio(end / start), "end_factor / start_factor")
        if length != steps or start != 1:
            draft.note_difference("scheduler.name", f"the learning rate falls from lr until the last step; {original}")


def round_ratio(ratio: float) -> float:
    """Round to six significant digits."""
    return float(f"{ratio:.6g}")
