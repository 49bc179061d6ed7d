"""Keeps a conversation with a policy, and streams its responses using the template that it was trained with."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from typing import Any, Self

import torch

from fairlead.errors import ModelError
from fairlead.images.markers import has_image_ids
from fairlead.results.diagnostics.responses import format_episode
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.episodes.turn_format import TurnFormat, build_tool_message
from fairlead.rollout.policy import load_policy, require_policy
from fairlead.rollout.sampling.controls import Controls
from fairlead.rollout.sampling.decoding import decoding
from fairlead.types import Message, Prompt, Rollout

MAX_TURNS = 10
"""The most turns that a model gets for one message, if it keeps calling tools."""


@dataclass(slots=True)
class ChatResponse:
    """A response that is being generated."""

    prompt: Prompt
    prompt_ids: tuple[int, ...]
    ids: list[int] = field(default_factory=list[int])
    text: str = ""
    finished: bool = False
    began: float = field(default_factory=time.perf_counter)
    first: float | None = None
    """The time to the first token, in seconds."""
    seconds: float = 0.0
    transcript: str = ""
    """The tool calls and their results that came before this turn."""

    @property
    def speed(self) -> float:
        """The decoding speed after the first token, in tokens per second."""
        return (len(self.ids) - 1) / max(self.seconds - (self.first or 0.0), 1e-9)

    def as_rollout(self) -> Rollout:
        return Rollout(self.prompt, self.prompt_ids, tuple(self.ids), (0.0,) * len(self.ids), self.finished, self.text)


class ChatSession:
    """A loaded policy and its conversation. Raises ModelError if ``path`` is not a policy."""

    def __init__(self, path: str, device: torch.device, toolbox: Toolbox | None = None) -> None:
        require_policy(path, hint=f"chat with a policy, and add --reward {path} to see this model's scores")
        policy = load_policy(path, device=device)
        self.name = policy.saved.name
        self.generation = policy.saved.generation
        self.turns = list[Message]()
        self.cut: list[Message] = []
        """The responses that were cut off or are empty, and so must not be trained on."""
        self._models = policy.models
        self._context_length = policy.renderer.max_length
        self.renderer = policy.renderer
        self._sampler = NativeSampler(self._models, self.renderer, rows=1)
        self._prepared: Any = None
        self._decoding = ExitStack()
        self._toolbox = toolbox
        self.tools = toolbox.schemas[None] if toolbox else ()
        self._format = TurnFormat(self.renderer, self.tools) if toolbox else None

    @contextmanager
    def ready(self) -> Iterator[Self]:
        """Keep the weights in the layout for fast decoding while the context is active."""
        with self._decoding:
            self._prepared = self._decoding.enter_context(decoding(self._models, "policy", is_lasting=True))
            yield self

    def answer(self, given: Mapping[str, Any], longest: int, seed: int) -> Generator[ChatResponse]:
        """Yield the response after each token. It is added to the conversation when it ends or is interrupted.

        ``longest`` is the maximum number of new tokens. If the conversation is too long, the prompt omits its oldest
        turns. If the response calls tools, their results are added and the model responds again.
        """
        transcript = ""
        for number in range(1, MAX_TURNS + 1):
            response = None
            with closing(self._stream_turn(given, longest, seed)) as stream:
                for response in stream:
                    response.transcript = transcript
                    yield response
            if response is None or self._toolbox is None or self._format is None or number == MAX_TURNS:
                return
            message, calls = self._format.read_turn(response.prompt, response.ids, response.finished)
            if not calls:
                return
            self.turns[-1] = message
            results = self._toolbox.run_calls(response.prompt, calls)
            # The conversation is rendered again for each turn, so a zero-width space keeps control tokens out of it.
            texts = [self._format.escape(result.text, "\u200b") for result in results]
            replies = list(map(build_tool_message, calls, texts))
            self.turns += replies
            transcript += f"{response.text}\n{format_episode(replies)}\n"

    def _stream_turn(self, given: Mapping[str, Any], longest: int, seed: int) -> Generator[ChatResponse]:
        prompt, ids = self._fit_prompt(longest)
        if has_image_ids(ids) and self._models.images is None:  # The model may need another layout for images.
            self._decoding.close()
            self._models.prepare_images([ids])
            self._prepared = self._decoding.enter_context(decoding(self._models, "policy", is_lasting=True))
        longest = min(longest, self._context_length - len(ids))
        response = ChatResponse(prompt, ids)
        settings = self.generation.override(given)
        controls = Controls(repetition_penalty=settings.repetition_penalty, min_p=settings.min_p)
        stream = self._sampler.stream(
            self._prepared,
            prompt,
            sampling=settings.as_sampling(longest),
            key=(seed, "chat", len(self.turns)),
            controls=None if controls == Controls() else controls,
        )
        try:
            for token in stream:
                response.ids.append(token)
                response.seconds = time.perf_counter() - response.began
                response.first = response.first or response.seconds
                response.finished = token in self.renderer.ends
                text = self.renderer.text(response.ids).lstrip()
                if not text.endswith("\ufffd"):  # Otherwise the next token completes the last character.
                    response.text = text
                yield response
        finally:
            stream.close()
            response.text = response.text.rstrip()
            self.turns.append(Message(role="assistant", content=response.text))
            if not (response.finished and response.text):
                self.cut.append(self.turns[-1])

    def _fit_prompt(self, max_new_tokens: int) -> tuple[Prompt, tuple[int, ...]]:
        """Return the prompt and its token ids, after dropping the oldest exchanges until a response fits."""
        turns = list(self.turns)
        max_length = max(self._context_length - max_new_tokens, self._context_length // 2)
        while True:
            prompt = Prompt(tuple(turns), tools=self.tools)
            ids = self.renderer.prompt_ids([prompt])[0]
            questions = [index for index, turn in enumerate(turns) if turn["role"] == "user"]
            if len(ids) <= max_length:
                return prompt, ids
            if len(questions) <= 1:
                raise ModelError(
                    f"the message has {len(ids):,} tokens, but {self.name} has room for only {max_length:,} "
                    "in addition to its response",
                    hint="shorten it, or lower max_new_tokens",
                )
            del turns[questions[0] : questions[1]]


def load_scorer(source: str, speaker: ChatSession, device: torch.device) -> Callable[[ChatResponse], float]:
    """Return a function that scores a response. ``source`` is any reward that training accepts."""
    from fairlead.rollout.rewards import open_reward

    reward = open_reward(source, speaker.renderer, device=device)
    return lambda response: reward([response.as_rollout()]).values[0]
