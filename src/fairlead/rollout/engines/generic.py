"""Decodes with the model's own forward method and cache, and chooses the fastest reader that gives the right logits."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models.architecture import accepts_argument
from fairlead.models.fast.accuracy import ERROR_MULTIPLE, MIN_HALF_ERROR, Expected, computes_in_half, require_close
from fairlead.models.fast.fast_paths import find_failure, make_probe_ids, probe_mode
from fairlead.models.generic import compute_logits, run_model, widen
from fairlead.models.roles import Models
from fairlead.rollout.engines import cuda_graphs
from fairlead.rollout.engines.decoder import Reader
from fairlead.rollout.engines.fused_layers import fuse_first_layer
from fairlead.rollout.engines.slot_decoder import Request, SlotDecoder

CACHE_NAMES = ("cache", "past_key_values", "cache_params", "state")
"""The names under which models return their cache and accept it again."""


class LogitsReader(Protocol):
    """The interface of `Reader`."""

    def prompts(self) -> Tensor: ...
    def next(self, tokens: Tensor) -> Tensor: ...
    def keep(self, order: Tensor) -> None: ...


ReaderFactory = Callable[[Models, Any, Sequence[Sequence[int]], Tensor, int], LogitsReader]


class BatchReader:
    """Decodes a left-padded batch, as `generate` does. Row i continues the prompt ``owner[i]``."""

    def __init__(
        self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor, _length: int
    ) -> None:
        self._models = models
        self._network = network
        width = max(map(len, prompts))
        padded = [[[0] * (width - len(ids)) + row for row in (list(ids), [1] * len(ids))] for ids in prompts]
        self._ids, self._mask = torch.tensor(padded, device=owner.device)[owner].unbind(1)
        self._is_padded = any(len(ids) < width for ids in prompts)
        self._cache: dict[str, Any] = {}
        self._offsets = owner.new_zeros(len(owner), 1)
        """How far each row's positions differ from its indices. In Qwen, an image has fewer positions than tokens."""

    def prompts(self) -> Tensor:
        return self._read(self._ids.contiguous())

    def next(self, tokens: Tensor) -> Tensor:
        self._mask = F.pad(self._mask, (0, 1), value=1)
        return self._read(tokens[:, None])

    def keep(self, order: Tensor) -> None:
        self._mask = self._mask[order]
        self._offsets = self._offsets[order]
        for cache in self._cache.values():
            cache.reorder_cache(order)

    def _read(self, ids: Tensor) -> Tensor:
        inputs: dict[str, Any] = {"use_cache": True, **self._cache}
        if "cache_params" not in self._cache:  # Mamba takes a mask only with the prompt.
            inputs["attention_mask"] = self._mask
        if self._is_padded and accepts_argument(type(self._network), "position_ids"):
            inputs["position_ids"] = (self._mask.cumsum(1) - 1).clamp(min=0)[:, -ids.shape[1] :]
        inputs |= self._build_token_inputs(ids)
        with self._models.autocast():
            output = run_model(self._network, last_logits_only=True, **inputs)
        self._cache = next(({name: output[name]} for name in CACHE_NAMES if name in output), {})
        if not self._cache:
            raise ValueError("the model returns no cache")
        return widen(output.logits[:, -1])

    def _build_token_inputs(self, ids: Tensor) -> dict[str, Any]:
        images = self._models.images
        if images is None:
            return {"input_ids": ids}
        last_indices = self._mask.sum(1, keepdim=True) - 1
        if self._cache:
            return {"input_ids": images.mask_placeholders(ids), "position_ids": last_indices + self._offsets}
        inputs = images.build(self._network, ids, self._mask)
        if "position_ids" in inputs:
            self._offsets = inputs["position_ids"].reshape(-1, *ids.shape)[0, :, -1:] - last_indices
        return inputs


class RowReader:
    """Decodes each row separately, for models that mishandle padding or cannot reorder their cache."""

    def __init__(
        self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor, length: int
    ) -> None:
        self._rows = [BatchReader(models, network, [prompts[i]], owner.new_zeros(1), length) for i in owner.tolist()]

    def prompts(self) -> Tensor:
        return torch.cat([row.prompts() for row in self._rows])

    def next(self, tokens: Tensor) -> Tensor:
        return torch.cat([row.next(token) for row, token in zip(self._rows, tokens.split(1), strict=True)])

    def keep(self, order: Tensor) -> None:
        self._rows = [self._rows[index] for index in order.tolist()]


class UncachedReader:
    """Reads each whole row again for every token. This works with any causal model."""

    def __init__(
        self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor, _length: int
    ) -> None:
        self._models = models
        self._network = network
        self._rows = [torch.tensor(prompts[index], device=owner.device) for index in owner.tolist()]

    def prompts(self) -> Tensor:
        with self._models.autocast():
            return torch.stack([self._read(row[None]) for row in self._rows])

    def _read(self, ids: Tensor) -> Tensor:
        mask = torch.ones_like(ids)
        inputs = self._models.build_token_inputs(self._network, ids, mask)
        return widen(run_model(self._network, attention_mask=mask, **inputs).logits[0, -1]).clone()

    def next(self, tokens: Tensor) -> Tensor:
        self._rows = [torch.cat(pair) for pair in zip(self._rows, tokens.split(1), strict=True)]
        return self.prompts()

    def keep(self, order: Tensor) -> None:
        self._rows = [self._rows[index] for index in order.tolist()]


def choose_reader(models: Models, network: Any) -> ReaderFactory:
    """Return the fastest reader that works on the network. Each is checked once for a loaded model."""
    if not models.fast_paths.allows("chunked_head"):
        models.fast_paths.disable("native_sampler", "it needs chunked_head")
    for name, reader in (("native_sampler", Reader), ("batched_cache", BatchReader), ("cache", RowReader)):
        if reader is Reader and models.images is not None:
            continue
        if models.fast_paths.check(name, partial(_check_reader, reader, models, network)):
            return reader
    return UncachedReader


def allows_continuous_batching(models: Models, network: Any) -> bool:
    """Return whether `SlotDecoder` is used. It is checked once for a loaded model, and then needs no `Reader`."""
    paths = models.fast_paths
    is_candidate = all(map(paths.allows, ("chunked_head", "native_sampler", "continuous_batching")))
    if not (is_candidate and models.forest):
        return False
    if "continuous_batching" not in paths.as_dict():
        if reason := find_failure(partial(_check_slot_decoder, models, network)):
            # If `Reader` fails too, its notice names the common cause.
            paths.disable("continuous_batching", reason, quiet=choose_reader(models, network) is not Reader)
        else:
            paths.enable("native_sampler")
            paths.enable("continuous_batching")
    return paths.allows("continuous_batching")


def allows_cuda_graphs(models: Models, network: Any) -> bool:
    """Return whether `SlotDecoder` replays its steps. Call this inside `decoding`, with the layers that it prepares."""
    if not cuda_graphs.can_capture(network, models.backend):
        if models.backend.captures_graphs and models.fast_paths.allows(cuda_graphs.PATH):
            models.fast_paths.disable(cuda_graphs.PATH, "the model is sharded or has hooks, which a replay would skip")
        return False
    return models.fast_paths.check(cuda_graphs.PATH, partial(_check_graphs, models, network))


def allows_kept_cache(models: Models, network: Any) -> bool:
    """Return whether `SlotDecoder` keeps an episode's cache between turns. Call this as `allows_cuda_graphs`."""
    return models.fast_paths.check("kept_cache", partial(_check_kept_cache, models, network))


def _check_kept_cache(models: Models, network: Any) -> None:
    """Continue a parked row with three tokens, and compare with reading the whole text as a prompt."""
    ids = make_probe_ids(network, 6)
    whole = Request(0, tuple(ids.tolist()))
    decoder = SlotDecoder(models, network, 1, 8)
    decoder.start(deque([Request(0, whole.prompt[:3])]))
    decoder.park(0, 3)
    actual = decoder.step(ids[:1], {0}, deque([whole]))

    def read_whole() -> Tensor:
        return SlotDecoder(models, network, 1, 8).start(deque([whole]))

    Expected.of(read_whole, is_half=not models.full_precision).require(actual)


def _check_graphs(models: Models, network: Any) -> None:
    """Decode past a capture with and without graphs. Later steps expose any input that was recorded as a constant."""
    ids = make_probe_ids(network, 2 * (cuda_graphs.CAPTURE_AFTER + 3)).view(-1, 2)
    results = list[Tensor]()
    for uses_graphs in (True, False):
        decoder = SlotDecoder(models, network, 2, len(ids), uses_graphs=uses_graphs)
        decoder.start(deque(Request(item, (token,)) for item, token in enumerate(ids[0].tolist())))
        results.append(torch.stack([decoder.step(tokens, (), deque()) for tokens in ids[1:]][-2:]))
    torch.clear_autocast_cache()  # Rounds keep their own copies of the weights.

    replayed, launched = results
    require_close(replayed, launched, ERROR_MULTIPLE * MIN_HALF_ERROR)  # Both have run the same kernels.


def _check_slot_decoder(models: Models, network: Any) -> None:
    """Read two prompts, replace the longer one by a new one, decode a token, and compare with a plain forward pass."""
    ids = make_probe_ids(network, 9).view(3, 3)
    first, second, third = map(tuple, ids.tolist())
    waiting = deque([Request(0, first), Request(1, second[:2]), Request(2, third[:2])])
    with probe_mode(network):
        expected = _expect_logits(models, network, ids, rows=[0, 1, 2, 1], columns=[2, 1, 1, 2])
        with _fuse_as_decoding_does(models, network):
            decoder = SlotDecoder(models, network, 2, 4)
            after_prompts = decoder.start(waiting)
            after_token = decoder.step(ids[:2, 2], {0}, waiting)
    expected.require(torch.cat([after_prompts, after_token]))


def _check_reader(factory: ReaderFactory, models: Models, network: Any) -> None:
    """Read two prompts of different lengths, drop a row, decode a token, and compare with a plain forward pass."""
    ids = make_probe_ids(network, 8).view(2, 4)
    as_tensor = partial(torch.tensor, device=models.device)
    with probe_mode(network):
        expected = _expect_logits(models, network, ids, rows=[0, 1, 1, 0], columns=[2, 1, 2, 3])
        with _fuse_as_decoding_does(models, network) if factory is Reader else models.plain_attention():
            reader = factory(models, network, [ids[0, :3].tolist(), ids[1, :2].tolist()], as_tensor([0, 0, 1]), 2)
            after_prompts = reader.prompts()[1:]
            reader.keep(as_tensor([2, 1]))
            after_token = reader.next(torch.stack([ids[1, 2], ids[0, 3]]))
    expected.require(torch.cat([after_prompts, after_token]))


def _expect_logits(models: Models, network: Any, ids: Tensor, *, rows: list[int], columns: list[int]) -> Expected:
    """Return the logits of a plain forward pass over ``ids`` [B, T], at some of its positions."""
    is_half = models.multiplies_in is not None or computes_in_half(network)
    with models.plain_attention(), models.autocast():
        return Expected.of(lambda: compute_logits(network, ids)[rows, columns], is_half=is_half)


def _fuse_as_decoding_does(models: Models, network: Any) -> AbstractContextManager[None]:
    return fuse_first_layer(network, models.multiplies_in) if models.shards.has_all_layers else nullcontext()
