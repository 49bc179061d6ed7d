"""Computes next-token logits for a fixed batch: first after the prompts, then after each new token."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fairlead.data.pack import token_batch
from fairlead.data.prefixes import compute_prompt_positions
from fairlead.data.rendering.render import Tree
from fairlead.models.fast.attention import build_attention_arguments, get_cache_argument
from fairlead.models.lm_head import LogitTransform, last_logits
from fairlead.models.roles import Models
from fairlead.rollout.engines.kv_cache import Place, create_decoding_cache, get_key_span
from fairlead.utils import devices


class Reader:
    """Decodes a batch in which row i continues the prompt ``owner[i]``, for up to ``length`` tokens."""

    def __init__(
        self, models: Models, network: Any, prompts: Sequence[Sequence[int]], owner: Tensor, length: int
    ) -> None:
        self._models = models
        self._network = network
        self._prompts = prompts
        self._owner = owner
        self._device = owner.device
        lengths = torch.tensor([len(ids) for ids in prompts], device=self._device)
        self._width = max(map(len, prompts))
        self._capacity = self._width + length
        self._step = models.backend.key_multiple if models.forest else 1
        index = torch.arange(1 - self._step, self._capacity, device=self._device)
        self._padding = self._width - lengths
        self._mask = (index >= self._padding[:, None])[owner]
        """The attention mask [R, step - 1 + width + length]. The prompts are padded on the left."""
        self._positions = (lengths - 1)[owner][:, None]
        self._used = self._width
        self._form = LogitTransform.of(network.config)
        self._cache: Any = None

    def prompts(self) -> Tensor:
        """Return the logits [R, V] after each row's prompt. Each distinct prompt is computed once."""
        by_segments = self._models.forest and devices.is_cpu(self._device)
        hidden = self._packed_prompts() if by_segments else self._padded_prompts()
        return last_logits(self._network, hidden, self._form)[self._owner]

    def next(self, tokens: Tensor) -> Tensor:
        """Append one token [R] to each row, and return the next logits [R, V]."""
        self._used += 1
        self._positions = self._positions + 1
        visible = self._mask[:, get_key_span(self._used, self._step)]
        mask = visible[:, None, None] if self._models.forest else visible.long()
        hidden = self._run_decoder(tokens[:, None], self._positions, mask)
        return last_logits(self._network, hidden[:, -1], self._form)

    def keep(self, order: Tensor) -> None:
        """Make row ``order[i]`` the new row i, and drop the other rows."""
        self._cache.batch_select_indices(order)
        self._mask = self._mask[order]
        self._positions = self._positions[order]

    def _packed_prompts(self) -> Tensor:
        """Return the last hidden state of each prompt [prompts, H].

        The prompts are packed into one row without padding, and a prefix that neighbouring prompts share is computed
        once.
        """
        trees = [Tree(ids, ()) for ids in self._prompts]
        batch = token_batch(trees, packed=True, pad_id=0)
        # The index of each prompt token in the packed row, padded on the left with an index that is masked out.
        place = np.stack(
            [np.pad(prompt, (self._width - len(prompt), 0)) for prompt, _ in compute_prompt_positions(trees)]
        )
        rows = torch.from_numpy(place)[self._owner]
        self._cache = self._create_cache(lambda states: states[0][:, rows].transpose(0, 1))
        hidden = self._run_decoder(batch.input_ids, batch.position_ids, **build_attention_arguments(batch, "sdpa"))
        return hidden[0, place[:, -1]]

    def _padded_prompts(self) -> Tensor:
        """Return the same states from a left-padded batch, which every attention implementation supports."""
        ids = torch.tensor([[0] * (self._width - len(ids)) + list(ids) for ids in self._prompts], device=self._device)
        index = torch.arange(self._width, device=self._device)
        is_token = index >= self._padding[:, None]
        positions = (index - self._padding[:, None]).clamp(min=0)
        if self._models.forest:
            self._cache = self._create_cache(lambda states: states[self._owner])
            return self._run_decoder(ids, positions, _build_causal_mask(is_token))[:, -1]
        self._cache = self._create_cache(None)
        hidden = self._run_decoder(ids, positions, is_token.long())[:, -1]
        self._cache.batch_select_indices(self._owner)
        return hidden

    def _create_cache(self, place: Place | None) -> Any:
        return create_decoding_cache(self._network, self._capacity, place, self._step)

    def _run_decoder(self, ids: Tensor, positions: Tensor, attention_mask: Tensor, **kwargs: Any) -> Tensor:
        decoder = self._network.get_decoder()
        kwargs[get_cache_argument(type(decoder))] = self._cache
        with self._models.autocast():
            return decoder(
                input_ids=ids, position_ids=positions, attention_mask=attention_mask, use_cache=True, **kwargs
            ).last_hidden_state


def _build_causal_mask(is_token: Tensor) -> Tensor:
    """Turn the padding mask [P, width] into a causal mask [P, 1, width, width].

    A padding token attends to itself, so that no row of the mask is empty.
    """
    width = is_token.shape[1]
    square = torch.ones(width, width, dtype=torch.bool, device=is_token.device).tril()
    return (square & is_token[:, None])[:, None] | torch.eye(width, dtype=torch.bool, device=is_token.device)
