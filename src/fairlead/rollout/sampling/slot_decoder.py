"""Decodes a batch whose rows leave and join at any step."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.utils._pytree import tree_map_only

from fairlead.data.batching.pack import token_batch
from fairlead.data.batching.prefixes import compute_prompt_positions
from fairlead.data.rendering.render import Tree
from fairlead.models.fast.attention import build_attention_arguments
from fairlead.models.lm_head import LogitTransform, last_logits
from fairlead.models.roles import Models
from fairlead.ops.attention import build_prompt_mask
from fairlead.rollout.sampling import bands
from fairlead.rollout.sampling.cuda_graphs import StepGraphs
from fairlead.rollout.sampling.draws import Choice, Output, draw, round_to_power
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.slot_attention import Band, Extension, FlashStep, MaskedStep, PromptWriter
from fairlead.rollout.sampling.slots import SlotCache, round_up
from fairlead.rollout.sampling.static_memory import StaticMemory
from fairlead.utils import devices

LOOKAHEAD = 4
"""Waiting prompts are computed ahead in groups, one for every this many slots, since each pass reads all weights."""
MIN_PADDED_ROWS = 2
"""A single row would need compiled layers of its own."""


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
    ``memory``, it uses that object's cache and graphs instead of its own.
    """

    def __init__(
        self,
        models: Models,
        network: Any,
        num_slots: int,
        capacity: int,
        *,
        uses_flash: bool = False,
        uses_graphs: bool = False,
        memory: StaticMemory | None = None,
    ) -> None:
        self._models = models
        self._network = network
        self._decoder = network.get_decoder()
        self.device = models.device
        self._form = LogitTransform.of(network.config)
        self._num_slots = num_slots
        self._multiple = models.backend.key_multiple
        self._is_padded = self._multiple > 1
        self._uses_flash = uses_flash
        self._capacity = round_up(capacity, self._multiple)
        self._max_rows = max(num_slots, MIN_PADDED_ROWS) if self._is_padded else num_slots

        self._rows: list[_Row] = []
        self._positions = torch.empty(0)
        """[R, 2] the index in the cache and the position of each row's next token."""
        self._ahead: dict[tuple[int, ...], int] = {}
        self._ahead_cache = SlotCache(0, 0)
        """The prompts that were computed ahead, each with its slot in this cache."""
        self.parked: dict[int, list[Tensor]] = {}
        """The keys and values of rows that will return with a longer prompt, by item."""

        if memory is None:
            self.cache = SlotCache(self._max_rows, self._capacity)
            self._graphs = StepGraphs(models.fast_paths) if uses_graphs else None
        else:
            self.cache = memory.open_cache(self._max_rows, self._capacity)
            self._graphs = memory.graphs
            self._graphs.confirm(self._compute_step, self.cache.reset)
            self.cache.reset()

    @property
    def items(self) -> list[int]:
        return [row.item for row in self._rows]

    # --- Steps ---

    def step(self, tokens: Tensor, choice: Choice | None) -> Output:
        """Append ``tokens`` [R] to the rows, and choose their next ones. The logits are valid until the next step."""
        if self._models.images is not None:
            tokens = self._models.images.mask_placeholders(tokens)
        for row in self._rows:
            row.length += 1
        lengths = [row.length for row in self._rows]
        inputs = (tokens, self._positions, choice)
        self._positions = self._positions + 1

        if self._is_padded:
            return self._step_with_few_shapes(inputs, max(lengths))
        self.cache.clear_up_to(max(lengths))
        return self._compute_step(*inputs, bands.plan_bands(lengths, self.cache))

    def _step_with_few_shapes(self, inputs: tuple[Tensor, Tensor, Choice | None], longest: int) -> Output:
        """Round the numbers of rows and keys up, as a GPU prefers. Idle rows write to their free slots."""
        num_rows = len(self._rows)
        num_padded = min(self._max_rows, max(MIN_PADDED_ROWS, round_to_power(num_rows)))
        if num_padded > num_rows:
            inputs = tree_map_only(Tensor, partial(_pad_with_ones, num_rows=num_padded), inputs)

        num_keys = round_up(longest, self._multiple)
        self.cache.clear_up_to(num_keys)
        # The flash kernel splits its work by this bound, which therefore must not depend on earlier calls.
        extent = round_to_power(self._capacity) if self._uses_flash else (Band(0, num_padded, 0, num_keys),)
        if self._graphs is None:
            output = self._compute_step(*inputs, extent)
        else:
            output = self._graphs.run(self._compute_step, *inputs, extent)

        logits, *small = (None if each is None else each[:num_rows] for each in output)
        return Output(logits, *(None if each is None else each.clone() for each in small))  # pyright: ignore

    def _compute_step(
        self, tokens: Tensor, positions: Tensor, choice: Choice | None, extent: int | tuple[Band, ...]
    ) -> Output:
        """Run the layers, the head and the draw. This depends only on its arguments, the weights and the cache.

        ``extent`` bounds the keys that attention reads: by a number for the flash kernel, and by bands for SDPA.
        """
        indices = positions[:, 0]
        if isinstance(extent, int):
            attention = FlashStep(self.cache, indices, extent)
        else:
            attention = MaskedStep(self.cache, indices, extent)
        hidden = self._continue_rows(tokens[:, None], positions[:, 1:], attention)[:, -1]
        return draw(Output(last_logits(self._network, hidden, self._form), hidden), choice)

    def _continue_rows(self, ids: Tensor, positions: Tensor, attention: Any) -> Tensor:
        # transformers passes a 4-D mask through unchanged, and the attention builds its own.
        unused_mask = torch.empty(1, 1, 1, 1, dtype=torch.bool, device=self.device)
        inputs = {"input_ids": ids, "position_ids": positions, "attention_mask": unused_mask}
        with self._models.autocast():
            return self._decoder(use_cache=False, cache_attention=attention, **inputs).last_hidden_state

    # --- Rows ---

    def start(self, waiting: deque[Request]) -> Output:
        """Fill the slots from the front of ``waiting``, and return the logits [R, V] after the prompts."""
        requests = [waiting.popleft() for _ in range(min(self._num_slots, len(waiting)))]
        prompts = list(dict.fromkeys(request.prompt for request in requests))
        requests.sort(key=lambda request: (-len(request.prompt), request.item))
        numbers = {prompt: number for number, prompt in enumerate(prompts)}
        owners = self._send([numbers[request.prompt] for request in requests])

        hidden = self._read_prompts(prompts, owners, self.cache)
        self._set_rows([_Row(request.item, len(request.prompt), None) for request in requests], requests)
        return Output(last_logits(self._network, hidden, self._form)[owners], hidden[owners])

    def replace_rows(self, tokens: Tensor, finished: Collection[int], waiting: deque[Request]) -> Tensor:
        """Replace the ``finished`` items by waiting ones. Given the rows' latest ``tokens``, return those of the step.

        A new row takes part in the step with the last token of its prompt, so joining costs no pass of its own.
        """
        rows = [row for row in self._rows if row.item not in finished]
        requests = [waiting.popleft() for _ in range(min(self._num_slots - len(rows), len(waiting)))]
        if not (finished or requests):
            return tokens

        joining = {request.item: request.prompt for request in requests}
        rows += [_Row(item, len(prompt) - 1, None) for item, prompt in joining.items()]
        rows.sort(key=lambda row: (-row.length, row.item))
        targets = bands.assign_slots([row.slot for row in rows], len(rows) if self._is_padded else bands.BAND)
        rows = [row for _, row in sorted(zip(targets, rows, strict=True), key=lambda pair: pair[0])]

        moved = {slot: row for slot, row in enumerate(rows) if row.slot not in (None, slot)}
        self._copy_rows(self.cache, {slot: (row.slot or 0, row.length) for slot, row in moved.items()})
        new_slots = {row.item: slot for slot, row in enumerate(rows) if row.slot is None}
        fresh = {new_slots[item]: prompt for item, prompt in joining.items() if item not in self.parked}
        self._add_prompts(fresh, waiting)
        if returning := [(new_slots[item], item, prompt) for item, prompt in joining.items() if item in self.parked]:
            self._restore_rows(returning)

        sources = {item: len(tokens) + index for index, item in enumerate(joining)}
        order = [sources[row.item] if row.slot is None else row.slot for row in rows]
        self._set_rows(rows, requests)
        return torch.cat([tokens, self._send([prompt[-1] for prompt in joining.values()])])[self._send(order)]

    def _copy_rows(self, source: SlotCache, rows: Mapping[int, tuple[int, int]]) -> None:
        """Fill some slots, each from a (slot, length) of ``source``."""
        if rows:
            slots, lengths = zip(*rows.values(), strict=True)
            self.cache.copy_rows(self._send(list(rows)), source, self._send(slots), max(lengths))

    def _set_rows(self, rows: list[_Row], joined: Sequence[Request]) -> None:
        prompts = {request.item: request.prompt for request in joined}
        for slot, row in enumerate(rows):
            row.slot = slot
            if row.item in prompts:
                row.saved_positions = self._count_saved_positions(prompts[row.item])
        self._rows = rows
        self._positions = self._send([[row.length, row.length - row.saved_positions] for row in rows])

    def _count_saved_positions(self, prompt: Sequence[int]) -> int:
        images = self._models.images
        return 0 if images is None else images.count_saved_positions(prompt)

    def _send(self, numbers: Sequence[Any]) -> Tensor:
        return devices.send(torch.tensor(numbers, dtype=torch.long, device=devices.CPU), self.device)

    # --- Episodes ---

    def park(self, item: int, length: int) -> None:
        """Keep the first ``length`` tokens of a finished row for its next turn. This at most doubles the cache."""
        if len(self.parked) < self._num_slots:
            self.parked[item] = [states.clone() for states in self.cache.get_row(self.items.index(item), length)]

    def trim_parked(self, item: int, length: int) -> None:
        """Keep at most the first ``length`` tokens of a parked row."""
        if (row := self.parked.pop(item, None)) is not None and length:
            self.parked[item] = [states[:, :, :length] for states in row]

    def _restore_rows(self, rows: Sequence[tuple[int, int, tuple[int, ...]]]) -> None:
        """Put each parked (slot, item, prompt) back, and compute the rest of all their prompts in one pass."""
        self.cache.clear_up_to(max(len(prompt) for *_, prompt in rows))
        spans = list[tuple[int, int, int]]()
        ids = list[int]()
        positions = list[int]()
        for slot, item, prompt in rows:
            states = self.parked.pop(item)
            length = states[0].shape[2]
            self.cache.set_row(slot, states)
            spans.append((slot, length, len(prompt)))
            ids += prompt[length:]
            saved = self._count_saved_positions(prompt)
            positions += range(length - saved, len(prompt) - saved)
        self._continue_rows(self._send([ids]), self._send([positions]), Extension(self.cache, spans))

    # --- Prompts ---

    def _add_prompts(self, prompts: dict[int, tuple[int, ...]], waiting: Iterable[Request]) -> None:
        """Put each prompt into its slot. Those that have not been computed ahead are, with some of the waiting ones."""
        while prompts:
            if self._ahead.keys().isdisjoint(prompts.values()):
                upcoming = (request.prompt for request in waiting if request.item not in self.parked)
                self._read_ahead(itertools.chain(prompts.values(), upcoming))
            ready = {slot: (self._ahead[each], len(each)) for slot, each in prompts.items() if each in self._ahead}
            self._copy_rows(self._ahead_cache, ready)
            prompts = {slot: prompt for slot, prompt in prompts.items() if slot not in ready}

    def _read_ahead(self, upcoming: Iterable[tuple[int, ...]]) -> None:
        """Compute the next few distinct prompts in one pass, in place of those computed before."""
        self._ahead = {}
        for prompt in upcoming:
            self._ahead.setdefault(prompt, len(self._ahead))
            if len(self._ahead) >= self._num_slots // LOOKAHEAD:
                break
        prompts = list(self._ahead)
        self._ahead_cache = SlotCache(len(prompts), max(map(len, prompts)))
        self._read_prompts(prompts, self._send(range(len(prompts))), self._ahead_cache)

    def _read_prompts(self, prompts: Sequence[tuple[int, ...]], owners: Tensor, cache: SlotCache) -> Tensor:
        """Write prompt ``owners[i]`` to slot i of ``cache``, and return each prompt's last hidden state."""
        models = self._models
        inputs: dict[str, Any]
        if self._uses_flash or (not self._is_padded and devices.is_cpu(self.device)):
            # One row without padding, in which a shared prefix is computed once.
            trees = [Tree(prompt, ()) for prompt in prompts]
            batch = token_batch(trees, packed=True, pad_id=0).to(self.device)
            ids, positions = batch.input_ids, batch.position_ids
            places = [place for place, _ in compute_prompt_positions(trees)]
            inputs = build_attention_arguments(batch, "auto" if self._uses_flash else "sdpa", models.fast_paths)
        else:
            width = max(map(len, prompts))
            ids = self._send([[*prompt, *[0] * (width - len(prompt))] for prompt in prompts])
            positions = torch.arange(width, device=self.device).expand_as(ids)
            places = [row * width + np.arange(len(prompt)) for row, prompt in enumerate(prompts)]
            inputs = {"attention_mask": build_prompt_mask(len(prompts), width, self.device)}

        writer = PromptWriter(cache, self._network.config, places, owners, rereads_last=cache is not self.cache)
        inputs = {"position_ids": positions, **inputs}
        inputs |= models.build_token_inputs(self._network, ids, forest=inputs.get("forest"))
        with models.autocast():
            output = models.get_backbone(self._network)(use_cache=False, cache_attention=writer, **inputs)
        writer.finish()
        return output.last_hidden_state.flatten(0, 1)[self._send([place[-1] for place in places])]


def _pad_with_ones(tensor: Tensor, num_rows: int) -> Tensor:
    """1 is a valid token, position and value of every setting."""
    return F.pad(tensor, (0, 0) * (tensor.ndim - 1) + (0, num_rows - len(tensor)), value=1)
