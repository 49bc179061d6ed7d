"""Turns the requests of a server into jobs for its scheduler, and their tokens into replies."""

from __future__ import annotations

import asyncio
import math
import secrets
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count
from typing import Any, Self

import torch

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.templates import is_prefilled
from fairlead.errors import ConfigError, FairleadError
from fairlead.images import codec
from fairlead.images.markers import list_digests
from fairlead.images.processor import choose_image_size, open_processor
from fairlead.images.store import HeldImage, hold_image
from fairlead.inference.serving.scheduler import Job, Scheduler
from fairlead.models.architecture import get_max_positions, is_multimodal
from fairlead.models.loading.generation import GenerationSettings
from fairlead.models.loading.saved_model import NO_LIMIT
from fairlead.models.roles import Models
from fairlead.ops.sampling import stream_key
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.policy import load_policy
from fairlead.rollout.protocol.fields import RequestError
from fairlead.rollout.protocol.prompt_length import refuse_huge_prompt
from fairlead.rollout.protocol.replies import (
    Choice,
    Progress,
    cut_unsettled,
    describe_tokens,
    read_choice,
    split_unfinished,
)
from fairlead.rollout.protocol.requests import ChatRequest
from fairlead.rollout.protocol.server import Updates
from fairlead.rollout.protocol.structure import build_grammar
from fairlead.rollout.sampling.controls import Controls
from fairlead.rollout.sampling.draws import round_to_power
from fairlead.rollout.sampling.requests import Draws, Request
from fairlead.rollout.sampling.responses import SampledTokens, build_rollout
from fairlead.run.loading.compilation import compile_for_sampling

DEFAULT_NEW_TOKENS = 4096
"""The length limit of a request that sets none, unless the model's generation config has a higher one."""
PENALTIES = ("frequency_penalty", "presence_penalty")
RANDOM_ITEMS = 2**48
NUM_THREADS = 32
MAX_PIXELS = 500_000_000
"""The pixels of all images of a request. A small file can have very many, which take seconds to decode."""
MAX_LOGPROBS = 2_000_000
"""The log-probabilities that a request may ask for. Each takes about a kilobyte while the reply is written."""
TOO_LONG = "context_length_exceeded"


@dataclass(frozen=True, slots=True)
class _Prepared:
    """A request that the model can answer."""

    request: ChatRequest
    sample: Request
    format: TurnFormat
    is_opened: bool
    """Whether the prompt has begun the reasoning."""
    images: Sequence[HeldImage]

    @property
    def draws(self) -> Draws:
        assert self.sample.draws is not None
        return self.sample.draws


class ServedModel:
    """Answers requests with a loaded policy, while another thread runs its `scheduler`."""

    def __init__(self, models: Models, renderer: Renderer, generation: GenerationSettings) -> None:
        self._models = models
        self._renderer = renderer
        self._generation = generation
        self._context_length = get_max_positions(models.causal.config) or NO_LIMIT
        self._vocab_size = min(len(renderer.tokenizer), models.causal.config.get_text_config().vocab_size)
        self._plain_format = TurnFormat(self._renderer, ())
        # Long prompts, images and schemas take a while, during which other clients must not wait.
        self._threads = ThreadPoolExecutor(NUM_THREADS, "fairlead-requests")
        self._image_lock = threading.Lock()  # It bounds the memory, and `read_header` is not thread-safe.
        self._owners = count()
        self.scheduler = Scheduler(models, self._renderer)

    @classmethod
    def load(cls, path: str, device: torch.device) -> Self:
        """Load a policy as `fairlead generate` and `fairlead evaluate` do."""
        policy = load_policy(path, device=device)
        compile_for_sampling(policy.models, "auto", num_steps=math.inf)
        return cls(policy.models, policy.renderer, policy.saved.generation)

    async def generate(self, request: ChatRequest) -> Updates:
        loop = asyncio.get_running_loop()
        prepared = await loop.run_in_executor(self._threads, self._prepare, request)
        has_news = asyncio.Event()

        def notify() -> None:
            with suppress(RuntimeError):  # The loop has ended with the server.
                loop.call_soon_threadsafe(has_news.set)

        # A call can be parsed only when it is complete, and a token may belong to text that is held back.
        is_whole = request.tools or request.options.get("logprobs") or request.options.get("return_token_ids")
        is_streamed = bool(request.options.get("stream")) and not is_whole
        is_greedy = prepared.draws.sampling.top_k == 1  # Equal logits are common in 16 bits, and a seed decides them.
        seed = request.options.get("seed", 0 if is_greedy else secrets.randbits(63))
        items = [stream_key(seed, index) % RANDOM_ITEMS for index in range(request.num_choices)]
        samples = [replace(prepared.sample, random_item=item) for item in items]
        owner = next(self._owners)
        jobs = [Job(sample, notify, owner, is_streamed, prepared.images) for sample in samples]
        num_sent = [0] * len(jobs)
        try:
            for job in jobs:
                self.scheduler.submit(job)
            while not all(job.is_over for job in jobs):
                await has_news.wait()
                has_news.clear()
                for index, job in enumerate(jobs):
                    if is_streamed and job.error is None and len(ids := job.response.ids[:]) > num_sent[index]:
                        num_sent[index] = len(ids)
                        yield Progress(index, *self._read_unfinished(prepared, ids))
                        await asyncio.sleep(0)  # Sending rarely waits, so other clients would not get a turn.

            if error := next((job.error for job in jobs if job.error), None):
                raise error
            choices = (self._read_choice(prepared, job.response) for job in jobs)
            yield await loop.run_in_executor(self._threads, list, choices)
        finally:
            for job in jobs:
                job.is_cancelled = True

    # --- Requests ---

    def _prepare(self, request: ChatRequest) -> _Prepared:
        """Raises RequestError if the model cannot answer the request."""
        format = self._tool_format if request.tools else self._plain_format
        if format is None:
            raise RequestError("this model does not support tools: its chat template has no calls that can be read")
        images = self._hold_images(request.images) if request.images else []
        try:
            refuse_huge_prompt(request, self._renderer, self._context_length, "the model's context length", TOO_LONG)
            text, ids = self._encode_prompt(request, format)
        except FairleadError as error:
            raise RequestError(error.message) from error
        if not ids:
            raise RequestError("the prompt is empty")
        if len(ids) >= self._context_length:
            problem = f"the prompt has {len(ids)} tokens, but the model's context length is {self._context_length}"
            raise RequestError(problem, TOO_LONG)

        settings = self._generation.override(request.options)
        default_limit = max(settings.max_new_tokens or 0, DEFAULT_NEW_TOKENS)
        limit = min(request.max_tokens or default_limit, self._context_length - len(ids))
        # Requests with equal settings are sampled in one operation, so similar limits get the same settings.
        sampling = settings.as_sampling(round_to_power(max(limit, DEFAULT_NEW_TOKENS)))
        controls = self._read_controls(request.options, settings)
        if controls.num_alternatives is not None:
            num_logprobs = request.num_choices * limit * (1 + controls.num_alternatives)
            if num_logprobs > MAX_LOGPROBS:
                problem = f"the reply could have {num_logprobs:,} log-probabilities, and the limit is {MAX_LOGPROBS:,}"
                raise RequestError(f"{problem}; lower max_tokens, n or top_logprobs")
        if request.structure is not None:
            controls = replace(controls, grammar=build_grammar(request.structure, format, text))

        sample = Request(
            0,
            ids,
            draws=Draws(sampling, 0, records_candidates=False),
            limit=limit,
            stop=request.stop,
            controls=None if controls == Controls() else controls,
        )
        return _Prepared(request, sample, format, self._renderer.reasoning_format.is_opened_by(text), images)

    @cached_property
    def _tool_format(self) -> TurnFormat | None:
        parameters = {"type": "object", "properties": {}}
        example = {"type": "function", "function": {"name": "clock", "description": "Now.", "parameters": parameters}}
        with suppress(ConfigError):
            return TurnFormat(self._renderer, (example,))
        return None

    def _hold_images(self, files: Mapping[str, bytes]) -> list[HeldImage]:
        """Decode images as training does. They stay in memory, so a client's images are never written to disk."""
        tokenizer = self._renderer.tokenizer
        if not is_multimodal(self._models.causal.config):
            raise RequestError("the request has an image_url, but this model reads only text")
        try:
            with self._image_lock:
                open_processor(tokenizer)
                is_reduced = choose_image_size(tokenizer) <= codec.REDUCED_SIZE
                num_pixels = sum(math.prod(codec.read_header(content).size) for content in files.values())
            if num_pixels > MAX_PIXELS:
                problem = f"the images have {num_pixels:,} pixels, and the limit is {MAX_PIXELS:,}"
                raise RequestError(f"{problem}; scale them down")

            images: list[HeldImage] = []
            for digest, content in files.items():
                with self._image_lock:
                    images.append(hold_image(digest, codec.decode_image(content, is_reduced=is_reduced)))
            return images
        except FairleadError as error:
            raise RequestError(f"an image of the request cannot be read: {error}") from error

    def _encode_prompt(self, request: ChatRequest, format: TurnFormat) -> tuple[str, tuple[int, ...]]:
        """Return the rendered prompt, if a template is used, and its tokens."""
        if isinstance(request.raw_prompt, str):
            return "", tuple(self._renderer.tokenizer(request.raw_prompt, verbose=False).input_ids)
        if request.raw_prompt is not None:
            if not all(0 <= token < self._vocab_size for token in request.raw_prompt):
                raise RequestError(f"the prompt must consist of token IDs below {self._vocab_size}")
            return "", request.raw_prompt

        prompt = format.escape_results(request.prompt)
        text = self._renderer.prompt_text(prompt)
        # A marker that a client has typed would open an image in this machine's cache.
        if not set(list_digests(text)) <= request.images.keys():
            raise RequestError("a text of the request contains the marker of an image; send it as an image_url")
        return text, self._renderer.prompt_ids([prompt])[0]

    def _read_controls(self, options: Mapping[str, Any], settings: GenerationSettings) -> Controls:
        bias = {token: value for token, value in options.get("logit_bias", {}).items() if value}
        if not all(token.isdecimal() and len(token) < 10 and int(token) < self._vocab_size for token in bias):
            raise RequestError(f"the keys of logit_bias must be token IDs below {self._vocab_size}")
        return Controls(
            logit_bias={int(token): float(value) for token, value in bias.items()},
            repetition_penalty=settings.repetition_penalty,
            min_p=settings.min_p,
            num_alternatives=options.get("top_logprobs", 0) if options.get("logprobs") else None,
            **{name: options[name] for name in PENALTIES if name in options},
        )

    # --- Replies ---

    def _read_choice(self, prepared: _Prepared, response: SampledTokens) -> Choice:
        request, sample = prepared.request, prepared.sample
        sampling = sample.adapt(prepared.draws.sampling)
        turn = build_rollout(self._renderer, sampling, request.prompt, sample.prompt, response)
        if request.raw_prompt is None:
            call_ids = iter(lambda: secrets.token_hex(5)[:9], "")  # Mistral's templates require nine characters.
            return read_choice(request, request.prompt, turn, response, prepared.format, call_ids)

        text = self._continue_text(sample.prompt, response.ids)
        text = text[: min((text.index(stop) for stop in request.stop if stop in text), default=None)]
        reason = "stop" if turn.finished else "length"
        logprobs = describe_tokens(self._renderer, response) if request.options.get("logprobs") else ()
        return Choice({"role": "assistant", "content": text}, reason, sample.prompt, response.ids, logprobs)

    def _read_unfinished(self, prepared: _Prepared, ids: Sequence[int]) -> tuple[str, str]:
        """Return the beginnings of the reasoning and of the content that the finished reply is certain to have."""
        request = prepared.request
        if request.raw_prompt is not None:
            return "", cut_unsettled(self._continue_text(prepared.sample.prompt, ids), request.stop)
        text = cut_unsettled(self._renderer.text(ids), request.stop)
        # As in `build_rollout`, only the white space after a prefill is part of the reply.
        text = text if is_prefilled(request.messages) else text.lstrip()
        return split_unfinished(self._renderer, text, is_opened=prepared.is_opened)

    def _continue_text(self, prompt: Sequence[int], ids: Sequence[int]) -> str:
        """Decode tokens after the end of their prompt, because some tokenizers drop the space that begins a text."""
        before = self._renderer.text(prompt[-1:])
        text = self._renderer.text([*prompt[-1:], *ids])
        return text.removeprefix(before) if text.startswith(before) else self._renderer.text(ids)
