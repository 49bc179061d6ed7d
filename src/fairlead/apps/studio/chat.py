"""Generates responses for the Chat page in a worker thread, one at a time and with at most two models in memory."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from fairlead.errors import FairleadError, ModelError
from fairlead.models.loading.fingerprint import fingerprint_model
from fairlead.types import Message

if TYPE_CHECKING:
    from fairlead.inference.chat.session import ChatResponse, ChatSession

Event = dict[str, Any]


@dataclass(slots=True)
class _Request:
    models: Sequence[str]
    reward: str
    turns: Sequence[Mapping[str, str]]
    settings: Mapping[str, Any]
    events: queue.Queue[Event | None] = field(default_factory=lambda: queue.Queue(64))
    cancelled: threading.Event = field(default_factory=threading.Event)
    """Set when nobody waits for the events any longer."""

    def emit(self, event: Event | None) -> None:
        while not self.cancelled.is_set():
            try:
                self.events.put(event, timeout=0.5)
                return
            except queue.Full:
                continue


class ChatWorker:
    """Serves chat requests. Models are loaded when they are first requested."""

    def __init__(self, device: str = "auto") -> None:
        self._device = device
        self._sessions: dict[str, ChatSession] = {}
        self._fingerprints: dict[str, str | None] = {}
        """A run that is resumed or trained again has another model under the same name."""
        self._score: Callable[[ChatResponse], float] | None = None
        self._scored_by: tuple[str, str | None, str] | None = None
        """The loaded reward, its fingerprint, and the model whose tokenizer it uses."""
        self._decoding = ExitStack()
        self._requests: queue.Queue[_Request] = queue.Queue()
        threading.Thread(target=self._work, name="models", daemon=True).start()

    def answer(
        self, models: Sequence[str], turns: Sequence[Mapping[str, str]], settings: Mapping[str, Any], reward: str = ""
    ) -> Generator[Event]:
        """Stream the responses of one or two models. Closing the generator cancels generation.

        Each event has the index of its model as ``at`` and the text so far as ``text``. The last event of a response
        has ``done``, ``finished`` (false if it was truncated) and, if ``reward`` is set, ``score``. A failure yields
        a single event with ``error``.
        """
        request = _Request(models, reward, turns, settings)
        self._requests.put(request)
        try:
            while (event := request.events.get()) is not None:
                yield event
        finally:
            request.cancelled.set()

    def _work(self) -> None:
        while True:
            request = self._requests.get()
            try:
                self._load(request)
                for index, name in enumerate(request.models):
                    self._stream_response(request, index, self._sessions[name])
            except FairleadError as error:
                request.emit({"error": str(error)})
            except Exception as error:  # For example, out of memory. The worker must survive for the next request.
                self._unload()
                request.emit({"error": f"{type(error).__name__}: {error}"})
            finally:
                request.emit(None)

    def _stream_response(self, request: _Request, index: int, session: ChatSession) -> None:
        settings = request.settings
        sampling = {name: value for name, value in settings.items() if name in ("temperature", "top_p", "top_k")}
        session.turns[:] = [Message(role=turn["role"], content=turn["content"]) for turn in request.turns]
        seed = int(settings.get("seed", 0)) * len(request.models) + index  # The same model may be selected twice.
        stream = session.answer(sampling, int(settings.get("max_new_tokens", 256)), seed)
        response = None
        for response in stream:
            if request.cancelled.is_set():
                stream.close()
                return
            request.emit({"at": index, "text": response.text})
        done: Event = {"at": index, "done": True}
        if response is not None:
            done |= {"text": response.text.strip(), "tokens": len(response.ids), "speed": response.speed}
            done["finished"] = response.finished
            done |= {"score": self._score(response)} if self._score else {}
        request.emit(done)

    def _load(self, request: _Request) -> None:
        """Load the requested models and reward. If a model is missing or has changed, all are unloaded first."""
        from fairlead.inference.chat.session import ChatSession, load_scorer
        from fairlead.utils.devices import pick_device

        models = dict.fromkeys(request.models)
        device = pick_device(self._device)
        if not 1 <= len(request.models) <= 2:
            raise ModelError(f"cannot chat with {len(request.models)} models", hint="choose one or two")
        if not all(name in self._sessions and self._fingerprints[name] == _find_fingerprint(name) for name in models):
            self._unload()
            initially_free = _get_free_memory(device)
            for name in models:
                free = _get_free_memory(device)
                if self._sessions and free < initially_free - free:
                    self._unload()
                    raise ModelError(
                        f"not enough memory to load {name} in addition to {request.models[0]}, which takes "
                        f"{(initially_free - free) / 1e9:.1f} GB: {free / 1e9:.1f} GB are free",
                        hint="chat with one model, or use `fairlead compare`, which loads one model at a time",
                    )
                self._fingerprints[name] = _find_fingerprint(name)
                session = ChatSession(name, device)
                self._decoding.enter_context(session.ready())
                self._sessions[name] = session
        if not request.reward:
            self._score = None
            return
        fingerprint = _find_fingerprint(request.reward) if os.path.exists(request.reward) else None  # A rule has none.
        scored_by = (request.reward, fingerprint, request.models[0])
        if self._score is None or self._scored_by != scored_by:
            self._score = load_scorer(request.reward, self._sessions[request.models[0]], device)
            self._scored_by = scored_by

    def _unload(self) -> None:
        self._decoding.close()
        self._sessions.clear()
        self._score = None


def _find_fingerprint(name: str) -> str | None:
    """Return None for a name that is no model. Opening it gives the better message."""
    try:
        return fingerprint_model(name)
    except ModelError:
        return None


def _get_free_memory(device: Any) -> int:
    from fairlead.run.memory.sizes import read_available_memory

    return read_available_memory(device)[0]
