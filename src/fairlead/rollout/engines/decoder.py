"""Reads prompts, then one token a row at a time, and gives the logits of what comes next. Knows nothing of draws."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.data.pack import token_batch
from fairlead.data.prefixes import prompt_places
from fairlead.data.render import Tree
from fairlead.models.attention import cache_argument, forest_arguments
from fairlead.models.lm_head import LogitForm, last_logits
from fairlead.models.roles import Models
from fairlead.rollout.engines.kv_cache import STEPS, Place, decoding_cache, newest


class Reader:
    """Rows that continue prompts; of ``owner`` [R] row i continues prompt ``owner[i]``. ``length``: tokens that a row
    may read after its prompt."""

    def __init__(
        self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor, length: int
    ) -> None:
        self._models, self._network, self._prompts = models, network, prompts
        self._owner, self._device = owner, owner.device
        lengths = torch.tensor([len(ids) for ids in prompts], device=self._device)
        self._width = max(map(len, prompts))
        self._room, self._step = self._width + length, STEPS.get(self._device.type, 1) if models.forest else 1
        index = torch.arange(1 - self._step, self._room, device=self._device)
        self._padding = self._width - lengths
        self._seen = (index >= self._padding[:, None])[owner]
        """[R, step - 1 + width + length]: prompts stand at the right end of their part."""
        self._positions = (lengths - 1)[owner][:, None]
        self._used = self._width
        self._form = LogitForm.of(network.config)
        self._cache: Any = None

    def prompts(self) -> Tensor:
        """Logits after each row's prompt [R, V]; each prompt is read once."""
        by_segments = self._models.forest and self._device.type == "cpu"
        hidden = self._packed_prompts() if by_segments else self._padded_prompts()
        return last_logits(self._network, hidden, self._form)[self._owner]

    def next(self, tokens: Tensor) -> Tensor:
        """Logits after one more token a row: [R] -> [R, V]."""
        self._used += 1
        self._positions = self._positions + 1
        seen = self._seen[:, newest(self._used, self._step)]
        mask = seen[:, None, None] if self._models.forest else seen.long()
        hidden = self._trunk(tokens[:, None], self._positions, mask)
        return last_logits(self._network, hidden[:, -1], self._form)

    def keep(self, order: Tensor) -> None:
        """Row i becomes row ``order[i]``, others are dropped."""
        self._cache.batch_select_indices(order)
        self._seen, self._positions = self._seen[order], self._positions[order]

    def _packed_prompts(self) -> Tensor:
        """Last hidden states [prompts, H], without padding: one row, a run for each prompt; what neighbours begin with
        is read once."""
        trees = [Tree(ids, ()) for ids in self._prompts]
        batch = token_batch(trees, packed=True, pad_id=0)
        # Where in the row the tokens of each prompt stand, its last at the right; on the left any, which none sees.
        place = np.stack([np.pad(prompt, (self._width - len(prompt), 0)) for prompt, _ in prompt_places(trees)])
        rows = torch.from_numpy(place)[self._owner]
        self._cache = self._opened(lambda states: states[0][:, rows].transpose(0, 1))
        hidden = self._trunk(batch.input_ids, batch.position_ids, **forest_arguments(batch, "sdpa"))
        return hidden[0, place[:, -1]]

    def _padded_prompts(self) -> Tensor:
        """The same from one row a prompt, padded on the left, which any attention takes."""
        ids = torch.tensor([[0] * (self._width - len(ids)) + list(ids) for ids in self._prompts], device=self._device)
        index = torch.arange(self._width, device=self._device)
        seen = index >= self._padding[:, None]
        positions = (index - self._padding[:, None]).clamp(min=0)
        if self._models.forest:
            self._cache = self._opened(lambda states: states[self._owner])
            return self._trunk(ids, positions, _causal(seen))[:, -1]
        self._cache = self._opened(None)
        hidden = self._trunk(ids, positions, seen.long())[:, -1]
        self._cache.batch_select_indices(self._owner)
        return hidden

    def _opened(self, place: Place | None) -> Any:
        return decoding_cache(self._network, self._room, place, self._step)

    def _trunk(self, ids: Tensor, positions: Tensor, attention_mask: Tensor, **given: Any) -> Tensor:
        decoder = self._network.get_decoder()
        given[cache_argument(type(decoder))] = self._cache
        with self._models.autocast():
            return decoder(
                input_ids=ids, position_ids=positions, attention_mask=attention_mask, use_cache=True, **given
            ).last_hidden_state


def _causal(seen: Tensor) -> Tensor:
    """[P, 1, width, width] bool from ``seen`` [P, width]; padding sees itself, so that no row is empty."""
    width = seen.shape[1]
    square = torch.ones(width, width, dtype=torch.bool, device=seen.device).tril()
    return (square & seen[:, None])[:, None] | torch.eye(width, dtype=torch.bool, device=seen.device)
