"""Lets the recurrent layers of a hybrid model, such as Qwen3.5 or LFM2, read packed rows and a sampler's slots.

The module of such a layer that mixes the tokens, by linear attention, a convolution or Mamba, is called a mixer here.
It keeps its own code, and gets each text of a packed row as a sequence of its own, with a copy of any shared prompt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fairlead.models import patches
from fairlead.models.fast.accuracy import Expected
from fairlead.models.fast.fast_paths import MismatchError
from fairlead.models.fast.length_groups import group_by_length
from fairlead.models.generic import CACHE_NAMES
from fairlead.models.patches import Patch
from fairlead.models.precision import get_compute_dtype
from fairlead.ops.masked import select_rows
from fairlead.utils import devices

BOUNDARIES = "sequence_boundaries"
LAYER_TYPES = frozenset({"linear_attention", "conv", "mamba"})
"""The values in a configuration's `layer_types` that stand for recurrent layers."""
PROBE_LENGTHS = (70, 9)
"""The first sequence ends inside the second chunk of a kernel."""

Mixer = Callable[..., Tensor]
"""Computes a mixer for hidden states [B, T, H]. It takes a ``cache``, and the module's other keyword arguments."""


def is_mixer(module: nn.Module) -> bool:
    """Every such module in transformers has a short convolution. `packing_check` proves that none is missed."""
    return hasattr(module, "layer_idx") and any(isinstance(child, nn.Conv1d) for child in module.children())


def is_hybrid(model: Any) -> bool:
    return any(map(is_mixer, model.get_decoder().modules()))


def install(model: Any) -> None:
    for module in filter(is_mixer, model.get_decoder().modules()):
        patches.install(module, Patch.SEQUENCES, _forward)


def _forward(module: nn.Module, *args: Any, forest: Any = None, cache_attention: Any = None, **kwargs: Any) -> Any:
    """Hand the mixer to the object that knows the layout of the pass. Without one, nothing changes."""
    forward = patches.get_inner_forward(module, Patch.SEQUENCES)
    layout = cache_attention or forest
    if layout is None:
        return forward(*args, **kwargs)

    hidden, *others = args or [kwargs.pop("hidden_states")]

    def mix(states: Tensor, *, cache: Any = None, **options: Any) -> Tensor:
        caches = dict.fromkeys(kwargs.keys() & CACHE_NAMES, cache)
        return forward(states, *others, **kwargs | caches | {"attention_mask": None} | options)

    return layout.mix(mix, hidden)


@dataclass(frozen=True, slots=True)
class Layout:
    """Arranges the tokens of a batch as the rows of some calls of a mixer.

    The constructors take the sequences as indices into the flattened batch, which has ``num_tokens``.
    """

    calls: Sequence[tuple[Tensor, dict[str, Tensor]]]
    """The tokens [rows, length] and the keyword arguments of each call."""
    sources: Tensor
    """[B * T] the place of each token in the concatenated outputs."""

    @classmethod
    def pad_right(cls, sequences: Sequence[np.ndarray], num_tokens: int, device: torch.device) -> Layout:
        """Give each sequence a row, in groups of similar length. A mixer is causal, so it needs no mask."""
        groups = group_by_length([len(sequence) for sequence in sequences])
        calls = [(_pad([sequences[index] for index in group], "right"), {}) for group in groups]
        return cls._build(calls, num_tokens, device)

    @classmethod
    def pad_left(cls, sequences: Sequence[np.ndarray], num_tokens: int, device: torch.device) -> Layout:
        """Give each sequence a row that ends with it, as `generate` does. The final states are then its own."""
        rows = _pad(sequences, "left")
        return cls._build([(rows, {"attention_mask": rows >= 0})], num_tokens, device)

    @classmethod
    def join(cls, sequences: Sequence[np.ndarray], num_tokens: int, device: torch.device) -> Layout:
        """Put all sequences into one row, with the boundaries that flash-linear-attention and causal-conv1d read."""
        lengths = [len(sequence) for sequence in sequences]
        boundaries = {
            "cu_seq_lens_q": np.cumsum([0, *lengths], dtype=np.int32),
            "seq_idx": np.arange(len(lengths), dtype=np.int32).repeat(lengths)[None],
        }
        return cls._build([(np.concatenate(sequences)[None], boundaries)], num_tokens, device)

    @classmethod
    def _build(
        cls, calls: Sequence[tuple[np.ndarray, dict[str, np.ndarray]]], num_tokens: int, device: torch.device
    ) -> Layout:
        def send(array: np.ndarray) -> Tensor:
            return devices.send(torch.from_numpy(array), device)

        tokens = np.concatenate([rows.flatten() for rows, _ in calls])
        sources = np.zeros(num_tokens, np.int64)
        sources[tokens[tokens >= 0]] = np.flatnonzero(tokens >= 0)
        sent = [(send(rows.clip(0)), {name: send(each) for name, each in options.items()}) for rows, options in calls]
        return cls(sent, send(sources))

    def mix(self, mixer: Mixer, hidden: Tensor) -> Tensor:
        """Return the mixer's output for ``hidden`` [B, T, H]."""
        tokens = hidden.flatten(0, 1)
        outputs = [
            mixer(select_rows(tokens, rows.flatten()).unflatten(0, rows.shape), **options).flatten(0, 1)
            for rows, options in self.calls
        ]
        return select_rows(torch.cat(outputs), self.sources).unflatten(0, hidden.shape[:2])


def _pad(sequences: Sequence[np.ndarray], side: str) -> np.ndarray:
    """Return the sequences as rows of equal length, with -1 as padding."""
    width = max(1, *map(len, sequences))
    rows = np.full((len(sequences), width), -1)
    for row, sequence in zip(rows, sequences, strict=True):
        start = 0 if side == "right" else width - len(sequence)
        row[start : start + len(sequence)] = sequence
    return rows


def check_boundaries(mixer: Mixer, example: Tensor) -> None:
    """Raise unless a mixer keeps the sequences of one row apart. ``example`` is an input [B, T, H] that it has got."""
    first, total = PROBE_LENGTHS[0], sum(PROBE_LENGTHS)
    sequences = np.split(np.arange(total), [first])
    joined, padded = (build(sequences, total, example.device) for build in (Layout.join, Layout.pad_right))
    values = torch.randn(3, 1, total, example.shape[2], generator=torch.Generator().manual_seed(0))
    hidden, other, direction = values.to(example)

    def differentiate(layout: Layout) -> list[Tensor]:
        states = hidden.clone().requires_grad_()
        output = layout.mix(mixer, states)
        return [output.detach(), *torch.autograd.grad(output, states, direction.to(output.dtype))]

    with torch.enable_grad():
        expected = Expected.of(lambda: differentiate(padded), is_half=get_compute_dtype(example).itemsize < 4)
        expected.require(differentiate(joined))

    # Rounding could hide a small leak from that comparison, but not from this one.
    other[:, first:] = hidden[:, first:]
    if not torch.equal(*(joined.mix(mixer, states)[:, first:] for states in (hidden, other))):
        raise MismatchError("the state of one sequence reaches the next")
