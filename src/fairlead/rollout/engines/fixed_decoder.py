"""Computes next-token logits for a batch that rows can leave but not join. This works with every model."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from fairlead.models.roles import Models
from fairlead.rollout.engines.generic import LogitsReader, choose_reader
from fairlead.rollout.engines.kv_cache import order_remaining_rows
from fairlead.rollout.engines.slot_decoder import Request


class FixedDecoder:
    """The counterpart of `SlotDecoder` for models without Fairlead's attention. Rows are in the order of `items`."""

    _reader: LogitsReader

    def __init__(self, models: Models, network: Any, max_new_tokens: int) -> None:
        self._models = models
        self._network = network
        self._max_new_tokens = max_new_tokens
        self.device = models.device
        self.items: list[int] = []

    def start(self, waiting: deque[Request]) -> Tensor:
        """Take all ``waiting`` requests, and return the logits [R, V] after their prompts."""
        self.items = [request.item for request in waiting]
        prompts = list(dict.fromkeys(request.prompt for request in waiting))
        numbers = {prompt: number for number, prompt in enumerate(prompts)}
        owners = torch.tensor([numbers[request.prompt] for request in waiting], device=self.device)
        waiting.clear()
        open_reader = choose_reader(self._models, self._network)
        self._reader = open_reader(self._models, self._network, prompts, owners, self._max_new_tokens)
        return self._reader.prompts()

    def step(self, tokens: Tensor, finished: Collection[int], waiting: deque[Request]) -> Tensor:
        """Drop the ``finished`` items, append ``tokens`` [R] to the other rows, and return their logits."""
        assert not waiting, "no row can join a fixed batch"
        if finished:
            order = order_remaining_rows(torch.tensor([item in finished for item in self.items]))
            self.items = [self.items[row] for row in order.tolist()]
            order = order.to(self.device)
            self._reader.keep(order)
            tokens = tokens[order]
        return self._reader.next(tokens)
