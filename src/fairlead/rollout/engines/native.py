"""The native engine, which samples from the trained model itself.

Random numbers are keyed by response and token, so a text does not depend on which other prompts are in its batch.
Log-probabilities are those of the distribution that was sampled from, in fp32 and at the sampling temperature.
Models with Fairlead's attention use continuous batching, and the others use fixed batches, which finished rows
leave.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from fairlead.data.rendering.render import Renderer
from fairlead.models.fast.lora_layers import hold_dora_scales
from fairlead.models.lm_head import use_sampling_head
from fairlead.models.roles import Models
from fairlead.models.roles.shards import GATHERED_SAMPLING
from fairlead.ops.sampling import stream_key
from fairlead.rollout.engines.continuous import ContinuousBatch, Turns
from fairlead.rollout.engines.cuda_graphs import can_capture
from fairlead.rollout.engines.decoder import Reader
from fairlead.rollout.engines.fixed_decoder import FixedDecoder
from fairlead.rollout.engines.frozen_weights import FrozenWeights
from fairlead.rollout.engines.fused_layers import fuse_for_decoding
from fairlead.rollout.engines.generic import (
    allows_continuous_batching,
    allows_cuda_graphs,
    allows_kept_cache,
    choose_reader,
)
from fairlead.rollout.engines.logits import (
    SampledTokens,
    add_model_end_tokens,
    build_rollout,
)
from fairlead.rollout.engines.packed_linear import Cast, is_too_large, prepack_linears
from fairlead.rollout.engines.slot_decoder import Draws, Request, SlotDecoder
from fairlead.rollout.engines.static_memory import StaticMemory
from fairlead.types import Advance, Prompt, Rollout, Sampling, ShowProgress, no_progress
from fairlead.utils import devices

_FROZEN_WEIGHTS: WeakKeyDictionary[Models, FrozenWeights] = WeakKeyDictionary()
_STATIC_MEMORY: WeakKeyDictionary[Models, StaticMemory] = WeakKeyDictionary()


def release_sampling_memory(models: Models) -> None:
    """Drop the copies of weights that speed up sampling, for models that will not sample again."""
    _FROZEN_WEIGHTS.pop(models, None)
    _STATIC_MEMORY.pop(models, None)


@dataclass(frozen=True, slots=True)
class Job:
    """The arguments of one call of `NativeSampler.generate`."""

    prompts: Sequence[Prompt]
    sampling: Sampling
    key: tuple[int | str, ...]
    first_item: int = 0
    num_samples: int = 1
    is_settled: Callable[[Prompt, Sequence[int]], bool] | None = None
    """Returns whether the rest of a response would be of no use. The engine may then leave it unfinished."""


class NativeSampler:
    """Samples from one role of the models, up to ``rows`` responses at a time."""

    def __init__(
        self,
        models: Models,
        renderer: Renderer,
        *,
        role: str = "policy",
        rows: int = 64,
        progress: ShowProgress = no_progress,
    ) -> None:
        self._models = models
        self.renderer = add_model_end_tokens(models, renderer)
        self._role = role
        self.rows = rows
        self._progress = progress
        self.on_finished: Callable[[list[Rollout]], None] | None = None
        """If set, this receives the rollouts in small groups as they finish."""

    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        sampling: Sampling,
        key: tuple[int | str, ...],
        first_item: int = 0,
        num_samples: int = 1,
    ) -> list[Rollout]:
        return self.generate_together([Job(prompts, sampling, key, first_item, num_samples)])[0]

    def generate_together(self, jobs: Sequence[Job]) -> list[list[Rollout]]:
        """Return what `generate` returns for each job. The jobs share their batches, which therefore stay full."""
        requests: list[Request] = []
        owners: list[tuple[Prompt, Sampling]] = []
        for job in jobs:
            draws = Draws(job.sampling, stream_key(*job.key), job.first_item * job.num_samples - len(requests))
            for prompt, ids in zip(job.prompts, self.renderer.prompt_ids(job.prompts), strict=True):
                is_settled = None if job.is_settled is None else partial(job.is_settled, prompt)
                for _ in range(job.num_samples):
                    requests.append(Request(len(requests), ids, draws=draws, is_settled=is_settled))
                    owners.append((prompt, job.sampling))

        rollouts = iter(self._sample_requests(requests, owners) if requests else ())
        return [list(islice(rollouts, len(job.prompts) * job.num_samples)) for job in jobs]

    def _sample_requests(self, requests: Sequence[Request], owners: Sequence[tuple[Prompt, Sampling]]) -> list[Rollout]:
        """Sample requests that are numbered from 0 and have their own `Draws`."""
        self._models.prepare_images(dict.fromkeys(request.prompt for request in requests))
        limit_of = [sampling.max_new_tokens for _, sampling in owners]
        longest = Sampling(max(limit_of))
        # Short responses come last, and fill the slots next to the last long ones. Prompts of similar length are
        # computed together, which needs little padding.
        by_length = sorted(requests, key=lambda request: (-limit_of[request.item], len(request.prompt)))
        rollouts: dict[int, Rollout] = {}

        def finish(responses: Mapping[int, SampledTokens]) -> None:
            for item, response in responses.items():
                prompt, sampling = owners[item]
                rollouts[item] = build_rollout(self.renderer, sampling, prompt, requests[item].prompt, response)
            if self.on_finished is not None and responses:
                self.on_finished([rollouts[item] for item in responses])

        def sample_continuously(slots: Sequence[int]) -> None:
            remaining = [request for request in by_length if request.item not in rollouts]
            capacity = max(len(request.prompt) + limit_of[request.item] for request in remaining)
            decoder = open_slot_decoder(self._models, network, len(slots), capacity)
            batch = ContinuousBatch(decoder, self.renderer, longest, 0, self._get_value_head())
            for responses in batch.run(remaining, advance):
                finish(responses)

        def sample_batch(batch: Sequence[Request]) -> dict[int, SampledTokens]:
            return self._sample_batch(network, batch, 0, longest, advance)

        limits = self._models.batch_limits
        with (
            torch.no_grad(),
            decoding(self._models, self._role) as network,
            self._progress("sampling", len(requests), "responses") as advance,
        ):
            if allows_continuous_batching(self._models, network):
                # If memory runs out, the unfinished responses are sampled again with half as many slots.
                next(limits.map("sampling", sample_continuously, range(min(self.rows, len(requests)))))
            else:
                for responses in limits.map("sampling", sample_batch, by_length, self.rows):
                    finish(responses)
        return [rollouts[request.item] for request in requests]

    def sample_turns(self, turns: Turns, *, sampling: Sampling, key: tuple[int | str, ...]) -> None:
        """Sample the open turns and those that follow them. An episode has the random numbers of a single response."""

        def list_requests() -> list[Request]:
            if not turns.open:
                turns.collect(block=True)
            return sorted(turns.open.values(), key=lambda request: len(request.prompt))

        def report(_: float = 0.0) -> None:
            nonlocal reported
            advance(turns.num_ended - reported)
            reported = turns.num_ended

        def sample_continuously(slots: Sequence[int]) -> None:
            if requests := list_requests():
                decoder = open_slot_decoder(self._models, network, len(slots), turns.capacity)
                keeps_cache = allows_kept_cache(self._models, network)
                batch = ContinuousBatch(decoder, self.renderer, sampling, stream, None, turns, keeps_cache)
                for _ in batch.run(requests, report):
                    pass  # The batch submits each response to `turns` itself.

        def sample_batch(batch: Sequence[Request]) -> dict[int, SampledTokens]:
            return self._sample_batch(network, batch, stream, sampling, report)

        stream = stream_key(*key)
        limits = self._models.batch_limits
        reported = 0
        with (
            torch.no_grad(),
            decoding(self._models, self._role) as network,
            self._progress("sampling", turns.size, "episodes") as advance,
        ):
            if allows_continuous_batching(self._models, network):
                next(limits.map("sampling", sample_continuously, range(min(self.rows, turns.size))))
            while requests := list_requests():
                for responses in limits.map("sampling", sample_batch, requests, self.rows):
                    for item, response in responses.items():
                        turns.submit(item, response)
            report()

    def _get_value_head(self) -> Callable[[Tensor], Tensor] | None:
        """Return the value head if it reads the hidden states that sampling computes anyway."""
        models = self._models
        is_shared = self._role == "policy" and "value" in models.roles and models.value_shares_trunk
        return models.heads["value"] if is_shared and models.full_precision else None

    def _sample_batch(
        self, network: Any, batch: Sequence[Request], key: int, sampling: Sampling, advance: Advance
    ) -> dict[int, SampledTokens]:
        decoder = FixedDecoder(self._models, network, sampling.max_new_tokens)
        responses: dict[int, SampledTokens] = {}
        for ended in ContinuousBatch(decoder, self.renderer, sampling, key).run(batch, advance):
            responses |= ended
        return {request.item: responses[request.item] for request in batch}

    @torch.no_grad()
    def stream(self, network: Any, prompt: Prompt, *, sampling: Sampling, key: tuple[int | str, ...]) -> Generator[int]:
        """Yield the tokens of one response as they are sampled. ``network`` comes from `decoding`."""
        (ids,) = self.renderer.prompt_ids([prompt])
        if allows_continuous_batching(self._models, network):
            # Several streams may be open at once, so each has its own cache.
            uses_graphs = allows_cuda_graphs(self._models, network)
            decoder = SlotDecoder(self._models, network, 1, len(ids) + sampling.max_new_tokens, uses_graphs=uses_graphs)
        else:
            decoder = FixedDecoder(self._models, network, sampling.max_new_tokens)
        yield from ContinuousBatch(decoder, self.renderer, sampling, stream_key(*key)).stream(Request(0, ids))


def open_slot_decoder(models: Models, network: Any, num_slots: int, capacity: int) -> SlotDecoder:
    """Return a decoder with the models' own cache and graphs, so only one may be in use at a time."""
    uses_graphs = allows_cuda_graphs(models, network)
    memory = _STATIC_MEMORY.get(models) if uses_graphs else None
    return SlotDecoder(models, network, num_slots, capacity, uses_graphs=uses_graphs, memory=memory)


@contextmanager
def decoding(models: Models, role: str) -> Iterator[Any]:
    """Yield the network of a role, prepared for decoding, and restore it afterwards."""
    if models.fast_paths.allows(GATHERED_SAMPLING):
        models.shards.hold_all_layers()

    # The outer autocast keeps its cache of cast weights from token to token. Only the decoder layers compute in it.
    with models.use(role), models.autocast(), torch.autocast(models.device.type, enabled=False):
        network = models.active_network()
        was_training = network.training
        network.eval()
        try:
            with ExitStack() as stack:
                stack.enter_context(hold_dora_scales(network))
                dtype = models.multiplies_in or network.dtype
                # These checks need the layers as they are.
                if not allows_continuous_batching(models, network) and choose_reader(models, network) is not Reader:
                    stack.enter_context(models.plain_attention())
                    yield network
                    return
                if dtype.itemsize < 4:
                    stack.enter_context(use_sampling_head(network, dtype))
                if not models.shards.has_all_layers:  # The faster layers below keep references to their weights.
                    yield network
                    return

                cast: Cast = Tensor.to
                # What outlives the block would keep gathered weights in memory.
                keeps_weights = not models.shards.is_sharded
                if keeps_weights and can_capture(network, models.backend):
                    memory = _STATIC_MEMORY.setdefault(models, StaticMemory(models.fast_paths, models.device))
                    stack.enter_context(memory.use(network))
                    cast = memory.weights.cast
                if dtype.itemsize < 4 or devices.is_accelerator(models.device):
                    stack.enter_context(fuse_for_decoding(network, dtype, cast=cast))
                else:
                    frozen = _FROZEN_WEIGHTS.setdefault(models, FrozenWeights()) if keeps_weights else FrozenWeights()
                    is_in_place = models.quantize is not None or is_too_large(network)
                    stack.enter_context(fuse_for_decoding(network, dtype if is_in_place else None, frozen))
                    stack.enter_context(prepack_linears(network, frozen))
                yield network
        finally:
            network.train(was_training)
