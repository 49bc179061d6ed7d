"""Samples the replies of a server in one continuous batch, whose size follows the load and the free memory.

A batch has a fixed number of slots of a fixed length. When it needs more of either, or memory runs out, a new batch
reads the unfinished replies again and continues them with the same random numbers. Requests share the slots
equally, so a new request takes a slot from one that has many, whose reply continues later.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from itertools import count, islice
from queue import Empty, SimpleQueue
from typing import NamedTuple

import torch

from fairlead.data.rendering.render import Renderer
from fairlead.errors import describe_error
from fairlead.images.markers import has_image_ids
from fairlead.models.roles import Models
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.sampling.decoding import Decoding, decoding
from fairlead.rollout.sampling.draws import round_to_power
from fairlead.rollout.sampling.loop import READ_EVERY, ContinuousBatch
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.responses import SampledTokens
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.types import Sampling
from fairlead.utils import devices, messages

MIN_SLOTS = 8
MAX_SLOTS = 64
MIN_CAPACITY = 1024
HEADROOM = 2 * READ_EVERY
"""Each row must have room for this many more tokens, because its length is not checked at every step."""
CACHE_SHARE = 0.5
"""The share of the free memory that the cache may take. Reading the prompts needs the rest."""
FIXED_STEPS = 1024
"""A batch that rows cannot join is planned again after this many steps."""
JOIN_COST = 0.25
"""Such a batch is started again for new requests once its prompts have taken less than this share of its time."""
POLL_SECONDS = 0.5
"""An idle scheduler wakes up this often, because Windows does not deliver Ctrl-C to a waiting thread."""


@dataclass(eq=False, slots=True)
class Job:
    """One reply. Other threads may read it, and may only set ``is_cancelled``."""

    request: Request
    notify: Callable[[], None]
    """Is called on the sampling thread when the job is over, and after new tokens if it ``is_streamed``."""
    owner: int
    """The jobs of one request have the same number."""
    is_streamed: bool = False
    images: Sequence[object] = ()
    """The prompt's images can be read only while these objects exist."""
    response: SampledTokens = field(default_factory=SampledTokens)
    is_cancelled: bool = False
    is_over: bool = False
    error: Exception | None = None

    @property
    def length(self) -> int:
        return len(self.request.prompt) + len(self.response.ids)


class _Size(NamedTuple):
    num_slots: int
    capacity: int


class Scheduler:
    """Takes jobs from any thread, and samples them on the thread that calls `run`."""

    def __init__(self, models: Models, renderer: Renderer) -> None:
        self._models = models
        self._renderer = renderer
        self._arrivals: SimpleQueue[Job | None] = SimpleQueue()
        self._jobs: dict[int, Job] = {}
        """The unfinished jobs by their item, in the order in which they get slots."""
        self._items = count()
        self._is_stopped = False
        self._token_budget = float("inf")
        """The number of tokens that fit in the cache."""
        self._slot_limit = MAX_SLOTS
        """It is lowered after a failure, until the server is idle again."""

    def submit(self, job: Job) -> None:
        self._arrivals.put(job)

    def stop(self) -> None:
        self._is_stopped = True
        self._arrivals.put(None)

    @torch.no_grad()
    def run(self, on_ready: Callable[[], None] | None = None) -> None:
        """Sample until `stop` is called."""
        while not self._is_stopped:
            with decoding(self._models, "policy", is_lasting=True) as prepared:
                self._measure_budget(prepared)
                if on_ready is not None:
                    on_ready()
                    on_ready = None

                while not self._is_stopped and not self._list_first_images():
                    if self._jobs:
                        self._sample_or_recover(prepared)
                    else:
                        self._slot_limit = MAX_SLOTS
                        self._receive(POLL_SECONDS)
            self._prepare_images()

    def _measure_budget(self, prepared: Decoding) -> None:
        if prepared.is_continuous:
            probe = SlotDecoder(self._models, prepared.network, 2, MIN_CAPACITY)
            probe.start(deque([Request(0, (self._renderer.eos,))]))
            token_bytes = (probe.cache.key_bytes + probe.cache.state_bytes) / (probe.cache.num_slots * MIN_CAPACITY)
            free_bytes, _ = devices.read_memory(self._models.device)
            self._token_budget = CACHE_SHARE * free_bytes / token_bytes

    # --- Jobs ---

    def _receive(self, timeout: float = 0.0) -> None:
        """Take the jobs that have arrived. The first job of every request comes first, then the second, and so on."""
        with suppress(Empty):
            while job := self._arrivals.get(timeout=timeout):
                self._jobs[next(self._items)] = job
                timeout = 0.0

        num_seen = Counter[int]()
        places: list[tuple[int, int]] = []
        for item, job in sorted(self._jobs.items()):
            places.append((num_seen[job.owner], item))
            num_seen[job.owner] += 1
        self._jobs = {item: self._jobs[item] for _, item in sorted(places)}

    def _build_request(self, item: int) -> Request:
        job = self._jobs[item]
        job.response.trim()
        prompt = (*job.request.prompt, *job.response.ids)
        return replace(
            job.request, item=item, prompt=prompt, response=job.response, is_settled=lambda _: job.is_cancelled
        )

    def _end(self, item: int, error: Exception | None = None) -> None:
        job = self._jobs.pop(item)
        job.error = error
        job.is_over = True
        job.notify()

    def _list_first_images(self) -> list[int]:
        """Return the jobs with images, if the model has not read any. It may then need another layout."""
        if self._models.images is not None:
            return []
        return [item for item, job in self._jobs.items() if job.images and has_image_ids(job.request.prompt)]

    def _prepare_images(self) -> None:
        for item in self._list_first_images():
            try:
                self._models.prepare_images([self._jobs[item].request.prompt])
            except Exception as error:
                self._end(item, error)

    # --- Batches ---

    def _sample_or_recover(self, prepared: Decoding) -> None:
        """After a failure, the batch is halved until it works, or until the job that causes it is alone."""
        self._receive()
        for item in [item for item, job in self._jobs.items() if job.is_cancelled]:
            self._end(item)
        if not self._jobs or self._list_first_images():
            return

        try:
            self._sample(prepared)
        except Exception as error:
            is_out_of_memory = devices.is_out_of_memory(error)
            if (num_rows := min(self._slot_limit, len(self._jobs))) > 1:
                self._slot_limit = num_rows // 2
                messages.record(f"continuing with {self._slot_limit} replies at a time after {describe_error(error)}")
            elif self._jobs:
                item, job = next(iter(self._jobs.items()))
                too_long = RequestError(f"the server has too little memory for a conversation of {job.length} tokens")
                self._end(item, too_long if is_out_of_memory else error.with_traceback(None))
                self._slot_limit = MAX_SLOTS
        else:
            return
        devices.release_memory()  # This is outside the except block, which keeps the tensors of the failed pass alive.

    def _plan(self) -> _Size:
        """Return the size for as many of the first jobs as fit. It is rounded up, so that it rarely changes."""
        capacity = num_jobs = 0
        for job in islice(self._jobs.values(), self._slot_limit):
            needed = max(capacity, MIN_CAPACITY, round_to_power(job.length + HEADROOM))
            if num_jobs and (num_jobs + 1) * needed > self._token_budget:
                return _Size(num_jobs, capacity)
            capacity = needed
            num_jobs += 1

        fitting = max(1, int(min(self._slot_limit, self._token_budget / capacity)))
        return _Size(min(fitting, max(MIN_SLOTS, round_to_power(num_jobs))), capacity)

    def _sample(self, prepared: Decoding) -> None:
        """Run one batch until it is empty, or until another one is needed."""
        size = self._plan()
        can_join = prepared.is_continuous
        decoder = prepared.open_decoder(*size)
        batch = ContinuousBatch(decoder, self._renderer, Sampling(1), 0)  # Each request has its own settings.
        members = set(islice(self._jobs, size.num_slots))

        started = time.monotonic()
        prompt_seconds = 0.0
        num_steps = 0
        with closing(batch.follow([self._build_request(item) for item in sorted(members)])) as steps:
            for num_read, ended in steps:
                num_steps += num_read
                prompt_seconds = prompt_seconds or time.monotonic() - started
                members.difference_update(ended)
                self._report(members, ended)
                if self._is_stopped or not self._jobs or self._list_first_images():
                    return

                wanted = self._plan()
                chosen = set(islice(self._jobs, wanted.num_slots))
                joining = sorted(chosen - members)
                if can_join:
                    is_outgrown = wanted.capacity > size.capacity or len(chosen) > size.num_slots
                else:
                    is_worthwhile = prompt_seconds < JOIN_COST * (time.monotonic() - started)
                    is_outgrown = num_steps >= FIXED_STEPS or (bool(joining) and is_worthwhile)
                if is_outgrown:
                    return

                if can_join:
                    for item in members - chosen:
                        batch.remove(item)
                    for item in joining:
                        batch.add(self._build_request(item))
                    members = chosen

    def _report(self, members: set[int], ended: Sequence[int]) -> None:
        """Tell the clients of their new tokens, and bring the list of jobs up to date."""
        for item in ended:
            self._end(item)
        self._receive()
        for item, job in list(self._jobs.items()):
            if item in members:
                if job.is_streamed:
                    job.notify()
            elif job.is_cancelled:
                self._end(item)
