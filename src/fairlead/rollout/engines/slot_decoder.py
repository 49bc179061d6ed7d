"""Computes next-token logits for a batch whose rows leave and join at any step."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.data.pack import token_batch
from fairlead.data.prefixes import compute_prompt_positions
from fairlead.data.rendering.render import Tree
from fairlead.models.fast.attention import build_attention_arguments
from fairlead.models.lm_head import LogitTransform, last_logits
from fairlead.models.roles import Models
from fairlead.ops.attention import build_prompt_mask
from fairlead.rollout.engines.controls import Controls
from fairlead.rollout.engines.cuda_graphs import StepGraphs
from fairlead.rollout.engines.grammars import Grammar
from fairlead.rollout.engines.logits import SampledTokens
from fairlead.rollout.engines.slots import (
    BAND,
    Band,
    DecodingStep,
    Extension,
    PromptWriter,
    SlotCache,
    assign_slots,
    plan_bands,
    round_up,
)
from fairlead.rollout.engines.static_memory import StaticMemory
from fairlead.types import Sampling
from fairlead.utils import devices

LOOKAHEAD = 4
"""Waiting prompts are computed ahead in groups, one for every this many slots, since each pass reads all weights."""


@dataclass(frozen=True, slots=True)
class Draws:
    """How the tokens of some requests are chosen."""

    sampling: Sampling
    key: int
    shift: int = 0
    """A request gets the random numbers of its item plus this."""
    records_candidates: bool = True
    """Whether responses get `SampledTokens.kept`, which only training needs."""


@dataclass(frozen=True, slots=True)
class Request:
    item: int
    """The number of the response, which is unique in a call."""
    prompt: tuple[int, ...]
    used: int = 0
    """For a later turn of an episode: how many of its `max_new_tokens` are already part of the prompt."""
    draws: Draws | None = None
    """If set, this replaces the sampling settings and the key of the batch."""
    is_settled: Callable[[Sequence[int]], bool] | None = None
    """Returns whether a response that has these tokens may be left unfinished."""
    random_item: int | None = None
    """If set, the request gets the random numbers of this item instead of its own."""
    limit: int | None = None
    """If set, this number of tokens replaces what the item has left of its length limit."""
    stop: tuple[str, ...] = ()
    """Stop strings in addition to those of the sampling settings."""
    cached: int | None = None
    """If set, only this many tokens at the start of the prompt are those of the item's previous turn."""
    controls: Controls | None = None
    response: SampledTokens | None = None
    """If set, the tokens are added to this object. Those that it already has must be the end of the prompt."""

    def adapt(self, sampling: Sampling) -> Sampling:
        """Return the sampling settings with this request's stop strings. A grammar decides when the response ends."""
        if self.grammar is not None:
            sampling = replace(sampling, min_new_tokens=0)
        return replace(sampling, stop=(*sampling.stop, *self.stop)) if self.stop else sampling

    @property
    def grammar(self) -> Grammar | None:
        return None if self.controls is None else self.controls.grammar

    @property
    def keyed_item(self) -> int:
        return self.item if self.random_item is None else self.random_item


@dataclass(slots=True)
class _Row:
    item: int
    length: int
    """The number of tokens whose keys are in the cache."""
    slot: int | None
    saved_positions: int = 0
    """How far the positions of new tokens lag behind their indices. See `ImageInputs.count_saved_positions`."""


class SlotDecoder:
    """Decodes up to ``num_slots`` rows, each of up to ``capacity`` tokens including its prompt.

    It needs Fairlead's attention (``models.forest``). Logits and tokens are in the order of `items`. With a
    ``memory``, it uses that object's cache and graphs instead of its own. ``is_compiled`` is ignored, and accepted for
    older programs.
    """

    def __init__(
        self,
        models: Models,
        network: Any,
        num_slots: int,
        capacity: int,
        *,
        is_compiled: bool = False,
        uses_graphs: bool = False,
        memory: StaticMemory | None = None,
    ) -> None:
        self._memory = memory
        self._models = models
        self._network = network
        self.device = models.device
        self._form = LogitTransform.of(network.config)
        self._multiple = models.backend.key_multiple
        self._num_layers = network.config.get_text_config().num_hidden_layers
        self._num_slots = num_slots
        size = (self._num_layers, num_slots, round_up(capacity, self._multiple))
        if memory is None:
            self._cache = SlotCache(*size)
            self._graphs = StepGraphs(models.fast_paths) if uses_graphs else None
        else:
            self._cache = memory.open_cache(*size)
            self._graphs = memory.graphs if uses_graphs else None
        self._rows: list[_Row] = []
        self._positions = torch.empty(0)
        """[2, R] the index in the cache and the position of each row's next token."""
        self.hidden = torch.empty(0)
        """[R, H] the hidden states from which the latest logits were computed."""
        # transformers passes a 4-D mask through unchanged, and `DecodingStep` builds its own.
        self._unused_mask = torch.zeros(1, 1, 1, 1, dtype=torch.bool, device=self.device)
        self._ahead: dict[tuple[int, ...], tuple[SlotCache, int]] = {}
        """For each prompt that was computed ahead: its cache and its slot there."""
        self.parked: dict[int, list[Tensor]] = {}
        """The keys and values of rows that will return with a longer prompt, by item."""

    @property
    def items(self) -> list[int]:
        return [row.item for row in self._rows]

    @property
    def cache_bytes(self) -> int:
        return self._cache.num_bytes

    def start(self, waiting: deque[Request]) -> Tensor:
        """Fill the slots from the front of ``waiting``, and return the logits [R, V] after the prompts."""
        requests = [waiting.popleft() for _ in range(min(self._num_slots, len(waiting)))]
        prompts = list(dict.fromkeys(request.prompt for request in requests))
        requests.sort(key=lambda request: (-len(request.prompt), request.item))
        numbers = {prompt: number for number, prompt in enumerate(prompts)}
        owners = [numbers[request.prompt] for request in requests]
        hidden = self._read_prompts(prompts, owners, self._cache)
        self._set_rows([_Row(request.item, len(request.prompt), None) for request in requests], requests)
        rows = torch.tensor(owners, device=self.device)
        self.hidden = hidden[rows]
        return last_logits(self._network, hidden, self._form)[rows]

    def park(self, item: int, length: int) -> None:
        """Keep the first ``length`` tokens of a finished row for its next turn. This at most doubles the cache."""
        if len(self.parked) < self._num_slots:
            self.parked[item] = [states.clone() for states in self._cache.get_row(self.items.index(item), length)]

    def trim_parked(self, item: int, length: int) -> None:
        """Keep at most the first ``length`` tokens of a parked row."""
        if (row := self.parked.pop(item, None)) is not None and length:
            self.parked[item] = [states[:, :, :length] for states in row]

    def step(self, tokens: Tensor, finished: Collection[int], waiting: deque[Request]) -> Tensor:
        """Append ``tokens`` [R] to the rows, replace the ``finished`` items by waiting ones, and return the logits.

        A new row takes part in the step with the last token of its prompt, so joining costs no pass of its own.
        """
        if finished or (waiting and len(self._rows) < self._num_slots):
            tokens = self._replace_rows(tokens, finished, waiting)
        if self._models.images is not None:
            tokens = self._models.images.mask_placeholders(tokens)
        for row in self._rows:
            row.length += 1
        self.hidden = self._decode_in_bands(tokens) if self._multiple == 1 else self._decode_padded(tokens)
        self._positions = self._positions + 1
        return last_logits(self._network, self.hidden, self._form)

    def _decode_in_bands(self, tokens: Tensor) -> Tensor:
        """Compute only the current rows, and read as few keys as possible. This suits a CPU."""
        lengths = [row.length for row in self._rows]
        bands = plan_bands(lengths, self._cache.token_bytes)
        self._cache.clear_up_to(max(lengths))
        return self._decode(tokens, self._positions, bands)

    def _decode_padded(self, tokens: Tensor) -> Tensor:
        """Round the numbers of rows and keys up, so that a GPU sees few shapes. Idle rows write to their free slots."""
        num_rows = min(self._num_slots, 1 << (len(tokens) - 1).bit_length())
        num_keys = round_up(max(row.length for row in self._rows), self._multiple)
        self._cache.clear_up_to(num_keys)
        padding = (0, num_rows - len(tokens))
        inputs = (F.pad(tokens, padding), F.pad(self._positions, padding))
        decode = partial(self._decode, bands=[Band(slice(0, num_rows), 0, num_keys)])
        hidden = decode(*inputs) if self._graphs is None else self._graphs.run((num_rows, num_keys), decode, *inputs)
        return hidden[: len(tokens)]

    def _decode(self, tokens: Tensor, positions: Tensor, bands: Sequence[Band]) -> Tensor:
        attention = DecodingStep(self._cache, positions[0], bands)
        return self._run_decoder(tokens[:, None], positions[1, :, None], self._unused_mask, attention)[:, -1]

    def _replace_rows(self, tokens: Tensor, finished: Collection[int], waiting: deque[Request]) -> Tensor:
        """Move the remaining rows into their bands, add new ones, and return the input token of each row."""
        rows = [row for row in self._rows if row.item not in finished]
        requests = [waiting.popleft() for _ in range(min(self._num_slots - len(rows), len(waiting)))]
        joining = {request.item: request.prompt for request in requests}
        rows += [_Row(item, len(prompt) - 1, None) for item, prompt in joining.items()]
        rows.sort(key=lambda row: (-row.length, row.item))
        targets = assign_slots([row.slot for row in rows], BAND if self._multiple == 1 else len(rows))
        rows = [row for _, row in sorted(zip(targets, rows, strict=True), key=lambda pair: pair[0])]
        new_slots = {row.item: slot for slot, row in enumerate(rows) if row.slot is None}
        sources = {item: len(tokens) + index for index, item in enumerate(joining)}
        order = [sources[row.item] if row.slot is None else row.slot for row in rows]
        self._move_rows(rows)
        prompts = list(joining.values())
        fresh = {item: prompt for item, prompt in joining.items() if item not in self.parked}
        for index, (item, prompt) in enumerate(fresh.items()):
            if prompt not in self._ahead:
                upcoming = (request.prompt for request in waiting if request.item not in self.parked)
                self._read_ahead(itertools.chain(list(fresh.values())[index:], upcoming))
            self._cache.copy_row(new_slots[item], *self._ahead[prompt], len(prompt))
        if returning := [(new_slots[item], item, prompt) for item, prompt in joining.items() if item not in fresh]:
            self._restore_rows(returning)
        self._set_rows(rows, requests)
        last_tokens = torch.tensor([prompt[-1] for prompt in prompts], dtype=tokens.dtype, device=self.device)
        return torch.cat([tokens, last_tokens])[torch.tensor(order, device=self.device)]

    def _restore_rows(self, rows: Sequence[tuple[int, int, tuple[int, ...]]]) -> None:
        """Put each parked (slot, item, prompt) back, and compute the rest of all their prompts in one pass."""
        self._cache.clear_up_to(max(len(prompt) for *_, prompt in rows))
        spans = list[tuple[int, int, int]]()
        ids = list[int]()
        positions = list[int]()
        for slot, item, prompt in rows:
            states = self.parked.pop(item)
            length = states[0].shape[2]
            self._cache.set_row(slot, states)
            spans.append((slot, length, len(prompt)))
            ids += prompt[length:]
            saved = self._count_saved_positions(prompt)
            positions += range(length - saved, len(prompt) - saved)
        input_ids = torch.tensor([ids], device=self.device)
        position_ids = torch.tensor([positions], device=self.device)
        self._run_decoder(input_ids, position_ids, self._unused_mask, Extension(self._cache, spans))

    def _move_rows(self, rows: Sequence[_Row]) -> None:
        """Move each row to the slot of its index, after the row that was there has left.

        Rows keep their order by length, so they cross a band's boundary in one direction only and form no cycle.
        """
        moves = {row.slot: target for target, row in enumerate(rows) if row.slot not in (None, target)}
        while moves:
            source = next(source for source, target in moves.items() if target not in moves)
            target = moves.pop(source)
            assert source is not None
            self._cache.copy_row(target, self._cache, source, rows[target].length)

    def _set_rows(self, rows: list[_Row], joined: Sequence[Request]) -> None:
        prompts = {request.item: request.prompt for request in joined}
        for slot, row in enumerate(rows):
            row.slot = slot
            if row.item in prompts:
                row.saved_positions = self._count_saved_positions(prompts[row.item])
        self._rows = rows
        self._positions = torch.tensor(
            [[row.length for row in rows], [row.length - row.saved_positions for row in rows]], device=self.device
        )

    def _count_saved_positions(self, prompt: Sequence[int]) -> int:
        images = self._models.images
        return 0 if images is None else images.count_saved_positions(prompt)

    def _read_ahead(self, upcoming: Iterable[tuple[int, ...]]) -> None:
        """Compute the next few distinct prompts in one pass, in place of those computed before."""
        self._ahead = {}
        count = max(1, self._num_slots // LOOKAHEAD)
        prompts: list[tuple[int, ...]] = []
        for prompt in upcoming:
            if prompt not in prompts:
                prompts.append(prompt)
            if len(prompts) == count:
                break
        cache = SlotCache(self._num_layers, len(prompts), max(map(len, prompts)))
        self._read_prompts(prompts, range(len(prompts)), cache)
        self._ahead = {prompt: (cache, slot) for slot, prompt in enumerate(prompts)}

    def _read_prompts(self, prompts: Sequence[tuple[int, ...]], owners: Sequence[int], cache: SlotCache) -> Tensor:
        """Write the keys of prompt ``owners[i]`` to slot i of ``cache``, and return each prompt's last hidden state."""
        width = max(map(len, prompts))
        rows = torch.tensor(owners, device=self.device)
        if self._multiple == 1 and devices.is_cpu(
            self.device
        ):  # One row without padding, in which a shared prefix is computed once.
            trees = [Tree(prompt, ()) for prompt in prompts]
            batch = token_batch(trees, packed=True, pad_id=0)
            places = np.stack(
                [np.pad(place, (0, width - len(place)), "edge") for place, _ in compute_prompt_positions(trees)]
            )
            row_places = torch.from_numpy(places)[rows]
            writer = PromptWriter(cache, lambda states: states[0][:, row_places].transpose(0, 1))
            arguments = build_attention_arguments(batch, "sdpa")
            hidden = self._run_decoder(batch.input_ids, batch.position_ids, cache_attention=writer, **arguments)
            return hidden[0, places[:, -1]]
        ids = torch.tensor([[*prompt, *[0] * (width - len(prompt))] for prompt in prompts], device=self.device)
        positions = torch.arange(width, device=self.device)
        causal = build_prompt_mask(len(prompts), width, self.device)
        hidden = self._run_decoder(
            ids, positions.expand_as(ids), causal, PromptWriter(cache, lambda states: states[rows])
        )
        last = torch.tensor([len(prompt) - 1 for prompt in prompts], device=self.device)
        return hidden[torch.arange(len(prompts), device=self.device), last]

    def _run_decoder(
        self, ids: Tensor, positions: Tensor, attention_mask: Tensor, cache_attention: Any, **kwargs: Any
    ) -> Tensor:
        kwargs["position_ids"] = positions
        if isinstance(cache_attention, PromptWriter):  # Only prompts have images.
            backbone = self._models.get_backbone(self._network)
            kwargs |= self._models.build_token_inputs(self._network, ids, forest=kwargs.get("forest"))
        else:
            backbone = self._network.get_decoder()
            kwargs["input_ids"] = ids

        casts = nullcontext() if self._memory is None else self._memory.weights.replace_autocast_cache()
        with self._models.autocast(), casts:
            return backbone(
                attention_mask=attention_mask,
                use_cache=False,
                cache_attention=cache_attention,
                **kwargs,
            ).last_hidden_state
