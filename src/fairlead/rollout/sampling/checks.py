"""The probes with which `decoding` compares each fast path of sampling with plain transformers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor

from fairlead.models.fast.accuracy import ERROR_MULTIPLE, MIN_HALF_ERROR, Expected, computes_in_half, require_close
from fairlead.models.fast.fast_paths import make_probe_ids, probe_mode
from fairlead.models.generic import compute_logits
from fairlead.models.roles import Models
from fairlead.rollout.sampling.cuda_graphs import CAPTURE_AFTER
from fairlead.rollout.sampling.draws import Choice
from fairlead.rollout.sampling.model_decoder import ModelDecoder
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.slot_attention import Band, FlashStep, MaskedStep
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.rollout.sampling.slots import SlotCache
from fairlead.types import Sampling

FLASH_INDICES = (0, 130, 510)
FLASH_CAPACITY = 512
FLASH_WINDOW = 100


class DecoderProbe:
    """Decodes a few tokens of three texts, whose logits a plain forward pass computes once for all checks."""

    def __init__(self, models: Models, network: Any) -> None:
        self._models = models
        self._network = network

    @cached_property
    def _ids(self) -> Tensor:
        return make_probe_ids(self._network, 15).view(3, 5)

    @cached_property
    def expected(self) -> Expected:
        models = self._models
        is_half = models.multiplies_in is not None or computes_in_half(self._network)
        with models.plain_attention(), models.autocast():
            return Expected.of(lambda: compute_logits(self._network, self._ids), is_half=is_half)

    def check(self, decoder: SlotDecoder | ModelDecoder) -> None:
        """Read prompts of different lengths, let the longest leave and, if it can, another join. Then take two steps.

        A `SlotDecoder` must have two slots.
        """
        ids = self._ids
        lengths = [3, 2, 2]
        waiting = deque(Request(row, tuple(ids[row, :length].tolist())) for row, length in enumerate(lengths))
        places: list[tuple[int, int]] = []

        def list_next_tokens() -> Tensor:
            places.extend((row, lengths[row] - 1) for row in decoder.items)
            return torch.stack([ids[row, lengths[row]] for row in decoder.items])

        with probe_mode(self._network):
            (expected,), (bound,) = self.expected.values, self.expected.bounds
            logits = [decoder.start(waiting).logits]
            for finished in ({0}, ()):
                tokens = list_next_tokens()
                for row in decoder.items:
                    lengths[row] += 1
                logits.append(decoder.step(decoder.replace_rows(tokens, finished, waiting), None).logits)
            list_next_tokens()
        require_close(torch.cat(logits), torch.stack([expected[place] for place in places]), bound)


def check_kept_cache(models: Models, network: Any) -> None:
    """Continue a parked row with three tokens, and compare with reading the whole text as a prompt."""
    ids = make_probe_ids(network, 6)
    whole = Request(0, tuple(ids.tolist()))
    decoder = SlotDecoder(models, network, 1, 8)
    decoder.start(deque([Request(0, whole.prompt[:3])]))
    decoder.park(0, 3)
    actual = decoder.step(decoder.replace_rows(ids[:1], {0}, deque([whole])), None).logits

    def read_whole() -> Tensor:
        return SlotDecoder(models, network, 1, 8).start(deque([whole])).logits

    Expected.of(read_whole, is_half=not models.full_precision).require(actual)


def check_graphs(network: Any, open_decoder: Callable[..., SlotDecoder]) -> None:
    """Decode past a capture with and without graphs. Later steps expose any input that was recorded as a constant."""
    ids = make_probe_ids(network, 2 * (CAPTURE_AFTER + 3)).view(-1, 2)
    settings = Choice.of([Sampling(len(ids), temperature=0.9)] * 2, (), ids.device)
    uniforms = torch.linspace(0, 0.99, 4 * len(ids), dtype=torch.float64).view(-1, 2, 2).to(ids.device)

    def decode(*, uses_graphs: bool) -> list[Tensor]:
        decoder = open_decoder(2, len(ids), uses_graphs=uses_graphs)
        decoder.start(deque(Request(item, (token,)) for item, token in enumerate(ids[0].tolist())))
        outputs = [decoder.step(ids[step], settings._replace(uniforms=uniforms[step])) for step in range(1, len(ids))]
        return [each for each in outputs[-1] if each is not None]

    for replayed, launched in zip(decode(uses_graphs=True), decode(uses_graphs=False), strict=True):
        require_close(replayed, launched, ERROR_MULTIPLE * MIN_HALF_ERROR)  # Both have run the same kernels.


def check_flash(example: SlotCache) -> None:
    """Compare the kernel with SDPA, on rows of very different lengths and with the heads of each layer in a cache."""
    generator = torch.Generator().manual_seed(0)
    for states in {states.shape: states for states in example.layers.values()}.values():
        _, _, num_heads, _, size = states.shape
        cache = SlotCache(len(FLASH_INDICES), FLASH_CAPACITY)
        cache.write(
            0, *torch.randn(2, cache.num_slots, num_heads, FLASH_CAPACITY, size, generator=generator).to(states)
        )
        query = torch.randn(cache.num_slots, 2 * num_heads, 1, size, generator=generator).to(states)

        keys, values = cache.get_layer(0)
        indices = torch.tensor(FLASH_INDICES, device=states.device)
        flash = FlashStep(cache, indices, FLASH_CAPACITY)
        masked = MaskedStep(cache, indices, [Band(0, cache.num_slots, 0, FLASH_CAPACITY)])
        for window in (None, FLASH_WINDOW):
            arguments = (query, keys, values, 2 * size**-0.5, window)
            Expected.of(partial(masked.attend, *arguments), is_half=True).require(flash.attend(*arguments))
