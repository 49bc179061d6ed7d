"""Implements `fairlead chat`: reads messages and slash commands, and streams responses without control characters."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from fairlead.errors import ConfigError, FairleadError
from fairlead.images.markers import list_digests
from fairlead.images.rows import read_image
from fairlead.images.store import export_images
from fairlead.inference.chat.columns import Columns
from fairlead.inference.chat.session import ChatResponse, ChatSession, load_scorer
from fairlead.models.loading.inference import read_run_settings
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.settings import TOOL_TIMEOUT
from fairlead.types import Message
from fairlead.utils.devices import pick_device
from fairlead.utils.extras import require_extra
from fairlead.utils.sanitize import escape_control_characters

SETTINGS: dict[str, Callable[[Any], Any]] = {
    "temperature": float,
    "top_p": float,
    "top_k": int,
    "max_new_tokens": int,
    "seed": int,
}
HELP = """\
/system TEXT    start a new conversation with this system prompt, or without one
/clear          start a new conversation
/image FILE     attach an image to the next message
/again          generate another response to the last message
/undo           remove the last message and its response
/set KEY=VALUE  set temperature, top_p, top_k, max_new_tokens or seed
/save FILE      append the conversation to a JSONL file that you can train on
/quit           exit (or press Ctrl-D)
Ctrl-C stops a response. End a line with \\ to continue on the next one."""


def chat(
    model: str,
    *,
    against: str | None = None,
    reward: str | None = None,
    system: str | None = None,
    settings: Mapping[str, Any] = {},
    device: str = "auto",
    tools: Sequence[Callable[..., Any] | str] = (),
) -> None:
    """Chat with one model, or with two side by side. If stdin is not a terminal, each line is one message.

    Args:
        model: a finished run, a model folder, a GGUF file or a Hub ID.
        against: a second model that responds to the same messages. Each model sees only its own responses.
        reward: a reward run or any other reward, whose score is shown with each response.
        system: the system prompt.
        settings: temperature, top_p, top_k, max_new_tokens and seed. Sampling defaults to the generation config.
        device: the device to run on.
        tools: functions that the models may call, or their names as `module:function`.
    """
    sampling = _parse_settings(settings)
    torch_device = pick_device(device)
    paths = [path for path in (model, against) if path is not None]
    for path in paths:  # Report a missing package before any model is loaded.
        if read_run_settings(path, torch_device).quantize is not None:
            require_extra("quant", f"loading the quantised model {path}")
    toolbox = Toolbox(tools, timeout=TOOL_TIMEOUT) if tools else None
    speakers = [ChatSession(path, torch_device, toolbox) for path in paths]
    with ExitStack() as stack:
        for speaker in speakers:
            stack.enter_context(speaker.ready())
            for difference in speaker.generation.differences:
                _print_status(f"{speaker.name}: {difference}")
        score = load_scorer(reward, speakers[0], torch_device) if reward else None
        conversation = _Conversation(speakers, score, sampling, system)
        if sys.stdin.isatty():
            names = " and ".join(speaker.name for speaker in speakers)
            _print_status(f"chatting with {names}; type /help for commands, or press Ctrl-D to exit")
        for line in _read_messages():
            try:
                if not conversation.handle(line):
                    break
            except FairleadError as error:
                _print_status(f"error: {error}")


def _parse_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the values to numbers. Raises ConfigError for an unknown setting or an invalid value."""
    parsed: dict[str, Any] = {}
    for name, value in settings.items():
        if name not in SETTINGS:
            raise ConfigError(f"chat has no setting {name}", hint=f"use one of {', '.join(SETTINGS)}")
        try:
            parsed[name] = SETTINGS[name](value)
        except (TypeError, ValueError) as error:
            expected = "an integer" if SETTINGS[name] is int else "a number"
            raise ConfigError(f"{name} must be {expected}, got {value!r}") from error
    for name, minimum in (("temperature", 0), ("top_k", 0), ("max_new_tokens", 1)):
        if not parsed.get(name, minimum) >= minimum:
            raise ConfigError(f"{name} must be at least {minimum}, got {parsed[name]}")
    if not 0 < parsed.get("top_p", 1) <= 1:
        raise ConfigError(f"top_p must be above 0 and at most 1, got {parsed['top_p']}")
    return parsed


class _Conversation:
    """Handles the messages and slash commands of one chat session."""

    def __init__(
        self,
        speakers: Sequence[ChatSession],
        score: Callable[[ChatResponse], float] | None,
        settings: dict[str, Any],
        system: str | None,
    ) -> None:
        self._speakers = speakers
        self._score = score
        self._settings = settings
        self._seed = settings.pop("seed", 0)
        self._restart(system)

    def _restart(self, system: str | None) -> None:
        self._system = system
        self._attached = ""
        for speaker in self._speakers:
            speaker.turns[:] = [Message(role="system", content=system)] if system else []

    def handle(self, line: str) -> bool:
        """Respond to a message or run a command. Return False if the user has quit."""
        command, _, argument = line.strip().partition(" ")
        match command:
            case "":
                return True
            case "/quit" | "/exit" | "/bye":
                return False
            case "/help" | "/?":
                _print_status(HELP)
            case "/clear":
                self._restart(self._system)
                _print_status("started a new conversation")
            case "/system":
                self._restart(argument.strip() or None)
                _print_status(
                    f"started a new conversation {'with this' if self._system else 'without a'} system prompt"
                )
            case "/undo":
                question = self._undo()
                _print_status(
                    "there is nothing to undo"
                    if question is None
                    else f"removed: {escape_control_characters(question)}"
                )
            case "/again":
                if question := self._undo():
                    self._seed += 1
                    if all(speaker.generation.override(self._settings).is_greedy for speaker in self._speakers):
                        _print_status("decoding is greedy; type /set temperature=0.7 to get different responses")
                    self._respond(question)
                else:
                    _print_status("there is no response to regenerate")
            case "/image":
                self._attached += read_image(argument.strip(" '\""), command)
                _print_status("the image is attached to the next message")
            case "/set":
                self._set(argument.strip())
            case "/save" if not argument.strip():
                _print_status("usage: /save FILE")
            case "/save":
                self._save(Path(argument.strip()))
            case _ if command.startswith("/") and "/" not in command[1:]:
                _print_status(f"unknown command {command}; type /help for a list")
            case _:
                question = self._attached + line
                self._attached = ""
                self._respond(question)
        return True

    def _set(self, assignment: str) -> None:
        """Apply KEY=VALUE if there is one, and print the current settings."""
        if "=" in assignment:
            self._settings |= _parse_settings(dict([assignment.split("=", 1)]))
            self._seed = self._settings.pop("seed", self._seed)
        elif assignment:
            _print_status(f"usage: /set {assignment}=VALUE")
        current = ", ".join(f"{name}={value}" for name, value in (self._settings | {"seed": self._seed}).items())
        _print_status(f"{current}; the other settings have their defaults")

    def _undo(self) -> str | None:
        """Remove the last message and its responses, and return the message."""
        question = None
        for speaker in self._speakers:
            if (index := _find_last_question(speaker.turns)) is not None:
                question = speaker.turns[index]["content"]
                del speaker.turns[index:]
        return question

    def _respond(self, question: str) -> None:
        histories = [list(speaker.turns) for speaker in self._speakers]
        for speaker in self._speakers:
            speaker.turns.append(Message(role="user", content=question))
        sampling = dict(self._settings)
        max_new_tokens = sampling.pop("max_new_tokens", 512)
        streams = [speaker.answer(sampling, max_new_tokens, self._seed) for speaker in self._speakers]
        responses: list[ChatResponse | None] = [None] * len(streams)
        try:
            with Columns([speaker.name for speaker in self._speakers]) as columns:
                with suppress(KeyboardInterrupt):
                    for index, response in _interleave(streams):
                        responses[index] = response
                        columns.show(index, escape_control_characters(response.transcript + response.text))
                for stream in streams:
                    stream.close()
                columns.end([self._describe(response) for response in responses])
        except BaseException:  # A failed exchange must not remain in the conversation.
            for speaker, turns in zip(self._speakers, histories, strict=True):
                speaker.turns[:] = turns
            raise

    def _describe(self, response: ChatResponse | None) -> str:
        if response is None:
            return "stopped"
        parts = [f"{len(response.ids)} tokens, {response.speed:.0f} tokens/s, first after {response.first or 0:.2f} s"]
        parts += [f"reward {self._score(response):.3g}"] if self._score else []
        return "; ".join([*parts, *([] if response.finished else ["not finished"])])

    def _save(self, path: Path) -> None:
        """Append one row per model. A conversation is saved only up to its first unfinished response."""
        rows: list[str] = []
        for speaker in self._speakers:
            unfinished = {id(turn) for turn in speaker.cut}
            cut = next((index for index, turn in enumerate(speaker.turns) if id(turn) in unfinished), None)
            turns = speaker.turns if cut is None else speaker.turns[: _find_last_question(speaker.turns[:cut])]
            if cut is not None:
                number = sum(turn["role"] == "user" for turn in speaker.turns[:cut])
                _print_status(
                    f"{speaker.name}: response {number} was not finished, so it and later turns are not saved"
                )
            if any(turn["role"] == "assistant" for turn in turns):
                tools = {"tools": speaker.tools} if speaker.tools else {}
                rows.append(json.dumps({"messages": turns, **tools, "model": speaker.name}, ensure_ascii=False) + "\n")
        try:
            if rows:
                with path.open("a", encoding="utf-8") as file:
                    file.writelines(rows)
                export_images(list_digests("".join(rows)), path.parent)
            _print_status(f"{len(rows)} {'row' if len(rows) == 1 else 'rows'} added to {path}")
        except OSError as error:
            _print_status(f"error: cannot write {path}: {error.strerror}")


def _find_last_question(turns: Sequence[Message]) -> int | None:
    return max((index for index, turn in enumerate(turns) if turn["role"] == "user"), default=None)


def _print_status(text: str) -> None:
    """Print to stderr. These lines are part of the interactive interface, so they do not go through logging."""
    print(text, file=sys.stderr)


def _interleave(streams: Sequence[Iterator[ChatResponse]]) -> Iterator[tuple[int, ChatResponse]]:
    """Advance the streams by one token each in turn, until all have ended."""
    active = dict(enumerate(streams))
    while active:
        for index, stream in list(active.items()):
            response = next(stream, None)
            if response is None:
                del active[index]
            else:
                yield index, response


def _read_messages() -> Iterator[str]:
    """Yield the user's messages. In a terminal, line editing and history are available."""
    if not sys.stdin.isatty():
        yield from (line.rstrip("\n") for line in sys.stdin)
        return
    with suppress(ImportError):
        import readline  # noqa: F401
    while True:
        try:
            line = input("\n> ")
            while line.endswith("\\"):
                line = line[:-1] + "\n" + input("… ")
        except EOFError:
            print()
            return
        except KeyboardInterrupt:
            _print_status("\ntype /quit or press Ctrl-D to exit")
            continue
        yield line
