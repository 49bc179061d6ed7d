"""The native engine, which samples from the trained model itself.

Random numbers are keyed by response and token, so a text does not depend on which other prompts are in its batch.
Log-probabilities are those of the distribution that was sampled from, in fp32 and at the sampling temperature.
Packed models use continuous batching, and the others use fixed batches, which finished rows leave.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from itertools import islice

import torch
from torch import Tensor

from fairlead.data.rendering.render import Renderer
from fairlead.models.roles import Models
from fairlead.ops.sampling import stream_key
from fairlead.rollout.sampling.controls import Controls
from fairlead.rollout.sampling.decoding import Decoding, decoding
from fairlead.rollout.sampling.loop import ContinuousBatch, Turns
from fairlead.rollout.sampling.requests import Draws, Job, Request
from fairlead.rollout.sampling.responses import SampledTokens, add_model_end_tokens, build_rollout
from fairlead.types import Advance, Prompt, Rollout, Sampling, ShowProgress, no_progress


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
            decoder = prepared.open_decoder(len(slots), capacity)
            batch = ContinuousBatch(decoder, self.renderer, longest, 0, self._get_value_head())
            for responses in batch.run(remaining, advance):
                finish(responses)

        def sample_batch(batch: Sequence[Request]) -> dict[int, SampledTokens]:
            return self._sample_batch(prepared, batch, 0, longest, advance)

        limits = self._models.batch_limits
        with (
            torch.no_grad(),
            decoding(self._models, self._role) as prepared,
            self._progress("sampling", len(requests), "responses") as advance,
        ):
            if prepared.is_continuous:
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
                decoder = prepared.open_decoder(len(slots), turns.capacity)
                keeps_cache = prepared.keeps_cache()
                batch = ContinuousBatch(decoder, self.renderer, sampling, stream, None, turns, keeps_cache)
                for _ in batch.run(requests, report):
                    pass  # The batch submits each response to `turns` itself.

        def sample_batch(batch: Sequence[Request]) -> dict[int, SampledTokens]:
            return self._sample_batch(prepared, batch, stream, sampling, report)

        stream = stream_key(*key)
        limits = self._models.batch_limits
        reported = 0
        with (
            torch.no_grad(),
            decoding(self._models, self._role) as prepared,
            self._progress("sampling", turns.size, "episodes") as advance,
        ):
            if prepared.is_continuous:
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
        self, prepared: Decoding, batch: Sequence[Request], key: int, sampling: Sampling, advance: Advance
    ) -> dict[int, SampledTokens]:
        decoder = prepared.open_model_decoder()
        responses: dict[int, SampledTokens] = {}
        for ended in ContinuousBatch(decoder, self.renderer, sampling, key).run(batch, advance):
            responses |= ended
        return {request.item: responses[request.item] for request in batch}

    @torch.no_grad()
    def stream(
        self,
        prepared: Decoding,
        prompt: Prompt,
        *,
        sampling: Sampling,
        key: tuple[int | str, ...],
        controls: Controls | None = None,
    ) -> Generator[int]:
        """Yield the tokens of one response as they are sampled."""
        (ids,) = self.renderer.prompt_ids([prompt])
        # Several streams may be open at once, so each has its own cache.
        decoder = prepared.open_decoder(1, len(ids) + sampling.max_new_tokens, has_own_cache=True)
        request = Request(0, ids, controls=controls)
        yield from ContinuousBatch(decoder, self.renderer, sampling, stream_key(*key)).stream(request)
