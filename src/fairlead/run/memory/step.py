"""Plans the working memory of a training step, for the largest micro-batch of a run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import nn

from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.config import Recipe
from fairlead.data.batching.pack import group_responses, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.architecture import list_fused_experts
from fairlead.models.heads import get_hidden_size
from fairlead.models.roles import Models
from fairlead.run.memory import trace
from fairlead.run.memory.decoding import get_position_limit
from fairlead.run.memory.estimate import estimate_peaks
from fairlead.run.memory.gathering import count_gathered_bytes
from fairlead.run.memory.sizes import is_marked_quantised
from fairlead.run.memory.texts import largest_batch
from fairlead.run.memory.trace import Peaks
from fairlead.types import Algorithm, TokenBatch
from fairlead.utils import devices


@dataclass(frozen=True, slots=True)
class Step:
    """The largest micro-batch and its working memory in bytes."""

    rows: int
    tokens: int
    texts: int
    """The number of responses or plain texts in the micro-batch."""
    peaks: Peaks
    copies: int
    """The bytes of the weight copies that autocast keeps from the forward pass until the backward pass."""
    length: int = 0
    """The tokens of the longest text, with its prompt."""

    @property
    def bytes(self) -> int:
        return self.peaks.kept + self.peaks.head + self.peaks.temporaries + self.copies


def count_autocast_bytes(models: Models) -> int:
    """Return the bytes of the weight copies that autocast makes."""
    autocast = models.multiplies_in
    if autocast is None:
        return 0

    num_bytes = 0
    for module in models.network.modules():
        if type(module).__name__ not in ("Linear", "Conv1D"):
            continue
        # peft's wrapper has the class name and the weight of the layer that it wraps.
        if hasattr(module, "base_layer") or is_marked_quantised(module):
            continue
        if module.weight.dtype == torch.float32:
            num_bytes += cast(nn.Linear, module).weight.numel() * autocast.itemsize
    return num_bytes


def _count_expert_copy_bytes(models: Models) -> int:
    """Return the bytes of the casts of fused experts. With gradient checkpointing, one layer has them at a time."""
    if models.multiplies_in is None:
        return 0
    weights = [weight for weight in list_fused_experts(models.causal).values() if weight.dtype == torch.float32]
    return sum(weight.numel() for weight in weights) * models.multiplies_in.itemsize


class StepPlanner:
    """Plans steps of models on the meta device, which it casts to the dtype of their activations."""

    def __init__(self, algorithm: Algorithm[Any], models: Models, device: torch.device, *, is_sharded: bool) -> None:
        self._algorithm = algorithm
        self._models = models
        self._on_gpu = not devices.is_cpu(device)
        self._copies = count_gathered_bytes(models).in_step if is_sharded else count_autocast_bytes(models)
        self._expert_copies = 0 if is_sharded else _count_expert_copy_bytes(models)

        weight_dtype = models.causal.dtype
        if models.multiplies_in is not None:
            # Despite autocast, a layer of bitsandbytes returns the dtype of its input.
            models.to(weight_dtype if models.quantize else models.multiplies_in)

        # The trace is in the autocast dtype, but the input that each layer keeps has the dtype of the weights.
        num_inputs = get_hidden_size(models.causal) * models.causal.config.get_text_config().num_hidden_layers
        self._untraced_bytes_per_token = (weight_dtype.itemsize - models.causal.dtype.itemsize) * num_inputs

        self.failure: Exception | None = None
        """The error that a trace raised, if any. After an error, steps are estimated instead of traced."""

    def plan(self, recipe: Recipe, texts: Sequence[Tree]) -> Step:
        """Return the largest micro-batch of ``texts`` and its working memory."""
        batch = build_largest_batch(recipe, self._algorithm, self._models, texts)
        rows, length = batch.input_ids.shape
        peaks = self._trace(recipe, batch) or estimate_peaks(self._models, rows, length)
        untraced = self._untraced_bytes_per_token * rows * length
        if peaks.offloaded:
            peaks = replace(peaks, offloaded=peaks.offloaded + untraced)
        else:
            peaks = replace(peaks, kept=peaks.kept + untraced)
        num_layers = self._models.causal.config.get_text_config().num_hidden_layers
        expert_copies = self._expert_copies // (num_layers if self._models.uses_checkpointing else 1)
        return Step(
            rows=rows,
            tokens=rows * length,
            texts=batch.num_sequences,
            peaks=peaks,
            copies=self._copies + expert_copies,
            length=int(batch.position_ids.max()) + 1,
        )

    def _trace(self, recipe: Recipe, batch: TokenBatch) -> Peaks | None:
        if self.failure is not None:
            return None

        passes = self._algorithm.passes(recipe.settings)
        try:
            traces = [trace.training_peaks(self._models, each, batch, on_gpu=self._on_gpu) for each in passes]
        except Exception as error:  # Layers that branch on their inputs fail on the meta device in many ways.
            self.failure = error
            return None
        return max(traces, key=lambda peaks: peaks.kept + peaks.head + peaks.temporaries)


def build_largest_batch(recipe: Recipe, algorithm: Algorithm[Any], models: Models, texts: Sequence[Tree]) -> TokenBatch:
    """Return the largest micro-batch of ``texts``.

    Without texts, return a micro-batch that is filled to the token budget with sequences of the maximum length.
    """
    packed = recipe.data.packing != "none" and models.forest
    if texts:
        sampling = algorithm.inputs(recipe.settings).sampling
        largest = largest_batch(recipe, texts, packed=packed, epochs=sampling.epochs if sampling else 1)
        if recipe.common.max_new_tokens is not None:
            largest = _fill_online_batch(recipe, largest, packed=packed)
        # Prefix sharing is ignored, because another batch of the same size may have no common prefixes.
        return token_batch(largest, packed=packed, pad_id=0, share_prefixes=False)

    length = min(recipe.data.max_length, get_position_limit(models))
    num_texts = max(1, recipe.train.tokens_or_default // length)
    return token_batch([_build_dummy_text(length)] * num_texts, packed=packed, pad_id=0)


def _fill_online_batch(recipe: Recipe, groups: list[Tree], *, packed: bool) -> list[Tree]:
    """Resize the planned micro-batch of an online algorithm to the size that training can reach.

    All responses in ``groups`` have the maximum length. Real responses can be shorter and are then packed more
    tightly, so the rest of a packed micro-batch is filled with dummy texts.
    """
    budget = recipe.train.tokens_or_default
    num_micro_batches = max(1, recipe.train.batch_size // len(groups))
    step_tokens = num_micro_batches * sum(group.num_tokens for group in groups)

    if len(groups) == 1:  # A large group takes several passes.
        first_pass = group_responses(groups[0], budget, packed=packed)[0]
        num_responses = max(len(first_pass), get_tuning(recipe.settings).compared_responses)
        groups = [groups[0].select(range(num_responses))]

    batch = list(groups)
    if packed:
        unused_tokens = min(budget, step_tokens) - sum(group.num_tokens for group in groups)
        text_length = groups[0].length
        for remaining in range(unused_tokens, 1, -text_length):
            batch.append(_build_dummy_text(min(text_length, remaining)))
    return batch


def _build_dummy_text(length: int) -> Tree:
    response = (0,) * length
    return Tree((), (response,))
