"""Decodes with the model's own forward method and cache. This works with every model, but no row can join a batch."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models.architecture import accepts_argument
from fairlead.models.generic import CACHE_NAMES, run_model, widen
from fairlead.models.roles import Models
from fairlead.rollout.sampling.draws import Choice, Output, draw
from fairlead.rollout.sampling.requests import Request


class ModelDecoder:
    """The fallback of `SlotDecoder`, with the same methods. ``open_reader`` says how the model is called."""

    _reader: BatchReader | RowReader | UncachedReader

    def __init__(self, models: Models, network: Any, open_reader: ReaderClass) -> None:
        self._models = models
        self._network = network
        self._open_reader = open_reader
        self.device = models.device
        self.items: list[int] = []

    def start(self, waiting: deque[Request]) -> Output:
        """Take all ``waiting`` requests, and return the logits [R, V] after their prompts."""
        self.items = [request.item for request in waiting]
        prompts = list(dict.fromkeys(request.prompt for request in waiting))
        numbers = {prompt: number for number, prompt in enumerate(prompts)}
        owners = torch.tensor([numbers[request.prompt] for request in waiting], device=self.device)
        waiting.clear()
        self._reader = self._open_reader(self._models, self._network, prompts, owners)
        return Output(self._reader.prompts())

    def replace_rows(self, tokens: Tensor, finished: Collection[int], waiting: deque[Request]) -> Tensor:
        assert not waiting, "no row can join this batch"
        if not finished:
            return tokens
        order = torch.tensor([row for row, item in enumerate(self.items) if item not in finished], device=self.device)
        self.items = [item for item in self.items if item not in finished]
        self._reader.keep(order)
        return tokens[order]

    def step(self, tokens: Tensor, choice: Choice | None) -> Output:
        return draw(Output(self._reader.next(tokens)), choice)


class BatchReader:
    """Decodes a left-padded batch, as `generate` does. Row i continues the prompt ``owner[i]``."""

    def __init__(self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor) -> None:
        self._models = models
        self._network = network
        width = max(map(len, prompts))
        padded = [[[0] * (width - len(ids)) + row for row in (list(ids), [1] * len(ids))] for ids in prompts]
        self._ids, self._mask = torch.tensor(padded, device=owner.device).unbind(1)
        self._owner = owner
        self._is_padded = any(len(ids) < width for ids in prompts)
        self._cache: dict[str, Any] = {}
        self._offsets = owner.new_zeros(len(prompts), 1)
        """How far each row's positions differ from its indices. In Qwen, an image has fewer positions than tokens."""

    def prompts(self) -> Tensor:
        logits = self._read(self._ids.contiguous())
        for cache in self._cache.values() if self._models.multiplies_in else ():
            _store_keys_as(cache, self._models.multiplies_in)
        if len(self._owner) > 1:  # Each distinct prompt has been computed once.
            self.keep(self._owner)
        return logits[self._owner]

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


def _store_keys_as(cache: Any, dtype: torch.dtype | None) -> None:
    """Under autocast, rotary embeddings widen the keys. Attention would then cast the whole cache for every token."""
    from transformers import DynamicCache

    if type(cache) is DynamicCache:
        for layer in cache.layers:
            if getattr(layer, "keys", None) is not None:
                vars(layer).update({name: getattr(layer, name).to(dtype) for name in ("keys", "values")})
        update = partial(DynamicCache.update, weakref.proxy(cache))  # A cycle would keep the cache in memory.
        vars(cache)["update"] = lambda keys, values, *rest, **options: update(
            keys.to(dtype), values.to(dtype), *rest, **options
        )


class RowReader:
    """Decodes each row separately, for models that mishandle padding or cannot reorder their cache."""

    def __init__(self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor) -> None:
        self._rows = [BatchReader(models, network, [prompts[i]], owner.new_zeros(1)) for i in owner.tolist()]

    def prompts(self) -> Tensor:
        return torch.cat([row.prompts() for row in self._rows])

    def next(self, tokens: Tensor) -> Tensor:
        return torch.cat([row.next(token) for row, token in zip(self._rows, tokens.split(1), strict=True)])

    def keep(self, order: Tensor) -> None:
        self._rows = [self._rows[index] for index in order.tolist()]


class UncachedReader:
    """Reads each whole row again for every token. This works with any causal model."""

    def __init__(self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor) -> None:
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


ReaderClass = type[BatchReader | RowReader | UncachedReader]
