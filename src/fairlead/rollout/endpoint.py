"""A client for a judge model at an OpenAI-compatible URL. Requests run concurrently, and usable replies are cached."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from fairlead.errors import ConfigError, TrainingError, describe_error
from fairlead.images.markers import MARKER, split_parts
from fairlead.images.store import SENT_SIZE, to_data_url
from fairlead.rollout.reply_cache import ReplyCache
from fairlead.types import ShowProgress, no_progress
from fairlead.utils import messages

if TYPE_CHECKING:
    from openai import OpenAI

KEY_VARIABLE = "FAIRLEAD_JUDGE_KEY"
"""The environment variable that contains the API key."""
DEFAULT_CONCURRENCY = 8
"""The default number of concurrent requests."""
TIMEOUT = 300.0
RETRIES = 3
RATE_LIMIT_PATIENCE = 600.0
"""Seconds for which one request is retried while the server returns HTTP 429."""
RATE_LIMIT_PAUSE = 2.0
"""Seconds before the first of those retries. The pause doubles, up to a minute."""
TOKEN_GROWTH = 8
"""A truncated reply is requested again with this many times the token limit."""
MAX_REPLY_TOKENS = 2048
MAX_REASONING_TOKENS = 16384
"""The largest token limits. The first is lower because a small model may repeat itself forever."""

_REJECTED_PROMPT = re.compile(r"content.?(filter|policy|management)|invalid_prompt|context.(length|size|window)", re.I)
_LIMIT_REACHED = re.compile(r"(tokens|output limit) (was|has been) reached|higher `?max_(completion_)?tokens", re.I)
_TOKEN_LIMIT = re.compile(r"max_(completion_)?tokens")


class Failure(Enum):
    """The reason why one question got no reply although the endpoint works."""

    REJECTED = "filtered or too long for the judge"
    TRUNCATED = "truncated"
    EMPTY = "empty"


class _Completion(NamedTuple):
    text: str
    finish_reason: str | None
    has_reasoning: bool


class Endpoint:
    """A chat model at a URL that ends in /v1, or at the URL of an Azure deployment with its api-version.

    ``cache_file`` keeps the replies for the run or the output that they belong to.
    """

    def __init__(
        self, url: str, model: str | None = None, *, concurrency: int | None = None, cache_file: Path | None = None
    ) -> None:
        if not re.match(r"https?://[^/?:]", url, re.I) or url.count("[") != url.count("]"):
            raise ConfigError(f"the judge must be a URL, got {url!r}", hint="for example, http://127.0.0.1:8000/v1")
        parts = urlsplit(url)
        self._url = f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/').removesuffix('/chat/completions')}"
        self._query = dict(parse_qsl(parts.query))
        self._host = parts.hostname or ""
        self._model = model or self._url.partition("/deployments/")[2] or None
        self._throttle = _Throttle(concurrency or DEFAULT_CONCURRENCY)
        self.cache = ReplyCache(cache_file)
        # These three adapt to the server's responses.
        self._limit_name = "max_tokens"
        self._sets_temperature = True
        self._min_tokens = 0
        self.failures: dict[str, Failure] = {}
        """The questions of the last call that got no reply."""

    @functools.cached_property
    def model(self) -> str:
        """The model that the user named, or else the first one that the server lists."""
        if self._model is not None:
            return self._model
        with self._connect() as client:
            models = self._send(client.models.with_raw_response.list).get("data") or ()
        if not (names := [model["id"] for model in models if isinstance(model, dict) and "id" in model]):
            raise ConfigError(
                f"the judge {self._url} lists no models",
                hint="name one with --judge-model, or with `model` in a reward",
            )
        return names[0]

    def replies(
        self,
        questions: Sequence[str],
        *,
        longest: int,
        progress: ShowProgress = no_progress,
        is_usable: Callable[[str], bool] = bool,
    ) -> list[str]:
        """Return the reply to each question, or "" if there is none. `failures` then has the reason.

        Args:
            longest: the initial token limit of a reply.
            is_usable: decides whether a complete reply is cached. Other replies are requested again by the next call,
                so that fixing the server has an effect.

        Raises:
            TrainingError: if the endpoint stops working. The replies received until then are cached.
        """
        replies = self._read_cached(questions)
        self.failures = {}
        pending = [question for question in dict.fromkeys(questions) if question not in replies]
        if not pending:
            return [replies[question] for question in questions]

        def ask(question: str) -> str | Failure:
            reply = self._ask(client, question, longest)
            if isinstance(reply, str) and is_usable(reply):
                self.cache.add(self._hash(question), reply)
            return reply

        self._throttle.cancelled.clear()
        with (
            self._connect() as client,
            progress("judging", len(pending), "replies") as advance,
            ThreadPoolExecutor(self._throttle.maximum) as pool,
        ):
            try:
                futures = {pool.submit(ask, question): question for question in pending}
                for future in as_completed(futures):
                    if isinstance(reply := future.result(), Failure):
                        self.failures[futures[future]] = reply
                    else:
                        replies[futures[future]] = reply
                    advance(1)
            except BaseException:
                self._throttle.cancelled.set()
                pool.shutdown(wait=False, cancel_futures=True)
                raise
        return [replies.get(question, "") for question in questions]

    def cost(self, questions: Sequence[str], longest: int) -> tuple[int, int]:
        """Return the number of uncached requests, and their input tokens at four characters per token."""
        pending = set(questions) - self._read_cached(questions).keys()
        return len(pending), sum(map(len, pending)) // 4

    def describe_failures(self, unusable: Sequence[str]) -> str:
        """Count the failures of the last call by reason, and quote the most common of the ``unusable`` replies."""
        reasons = [f"{count} {failure.value}" for failure, count in Counter(self.failures.values()).most_common()]
        examples = [f"it replied {text[-200:]!r}" for text, _ in Counter(filter(None, unusable)).most_common(1)]
        return "; ".join(reasons + examples)

    def _ask(self, client: OpenAI, question: str, longest: int) -> str | Failure:
        """Request a reply, and raise the token limit for as long as the reply is truncated."""
        limit = max(longest, self._min_tokens)
        while True:
            completion = self._complete(client, question, limit, is_raised=limit > longest)
            if isinstance(completion, Failure):
                return completion
            if completion.finish_reason != "length":
                break
            is_reasoning = completion.has_reasoning or not completion.text.strip()
            maximum = MAX_REASONING_TOKENS if is_reasoning else MAX_REPLY_TOKENS
            if limit >= maximum:
                return Failure.TRUNCATED
            limit = min(maximum, limit * TOKEN_GROWTH)
        if completion.finish_reason == "content_filter":
            return Failure.REJECTED
        if not completion.text.strip():
            return Failure.EMPTY
        self._min_tokens = max(self._min_tokens, limit)
        return completion.text

    def _complete(self, client: OpenAI, question: str, limit: int, *, is_raised: bool) -> _Completion | Failure:
        """Send one chat completion request.

        OpenAI's reasoning models reject `max_tokens` and `temperature`, but Ollama reads only `max_tokens`. Both are
        therefore sent until the server rejects them.
        """
        import openai

        turns = [{"role": "user", "content": _build_content(question.encode("utf-8", "replace").decode())}]
        create: Callable[..., Any] = client.chat.completions.with_raw_response.create
        while True:
            options = {self._limit_name: limit} | ({"temperature": 0} if self._sets_temperature else {})
            try:
                body = self._send(functools.partial(create, model=self.model, messages=turns, **options))
                break
            except (openai.BadRequestError, openai.UnprocessableEntityError) as error:
                complaint = error.response.text
                if _LIMIT_REACHED.search(complaint):
                    return _Completion("", "length", has_reasoning=True)
                if is_raised and _TOKEN_LIMIT.search(complaint):
                    return Failure.TRUNCATED  # The server does not allow a longer reply.
                if _REJECTED_PROMPT.search(complaint):
                    return Failure.REJECTED
                if "max_tokens" in options and "max_tokens" in complaint:
                    self._limit_name = "max_completion_tokens"
                elif "temperature" in options and "temperature" in complaint:
                    self._sets_temperature = False
                else:
                    raise
        try:
            return _read_completion(body)
        except (LookupError, TypeError, AttributeError) as error:
            raise self._build_error(f"replied without a message: {json.dumps(body)[:200]}") from error

    def _send(self, request: Callable[[], Any]) -> dict[str, Any]:
        """Return the JSON body of the response.

        The client retries every transient failure and obeys Retry-After. It has one limit for all failures, so a
        lasting HTTP 429 goes to the throttle instead, whose pauses lower the concurrency and can be interrupted.
        """
        import openai

        deadline = time.monotonic() + RATE_LIMIT_PATIENCE
        pause = RATE_LIMIT_PAUSE
        while True:
            try:
                with self._throttle.slot():
                    text = request().http_response.text
                break
            except openai.RateLimitError as error:
                if error.code == "insufficient_quota" or time.monotonic() > deadline:
                    raise
                self._throttle.back_off(pause)
                pause = min(60.0, 2 * pause)
        try:
            return dict(json.loads(text))
        except (ValueError, TypeError) as error:
            raise self._build_error(
                f"did not reply with a JSON object: {text[:200]!r}", "check the URL, which usually ends in /v1"
            ) from error

    @contextmanager
    def _connect(self) -> Iterator[OpenAI]:
        """Open a client, and turn its exceptions into errors that say what to do."""
        import openai

        # OPENAI_API_KEY must not be sent to any other host.
        fallback = os.environ.get("OPENAI_API_KEY", "") if self._host == "api.openai.com" else ""
        key = os.environ.get(KEY_VARIABLE, "").strip() or fallback or "none"
        is_azure = "api-version" in self._query or self._host.endswith(".azure.com")
        try:
            with openai.OpenAI(
                base_url=self._url,
                api_key=key,
                timeout=TIMEOUT,
                max_retries=RETRIES,
                default_query=self._query,
                default_headers={"api-key": key} if is_azure else {},
            ) as client:
                yield client
        except openai.APIStatusError as error:
            problem = f"returned HTTP {error.status_code}"
            if error.status_code in (401, 403):  # The body may quote the key.
                raise self._build_error(
                    problem, f"set the environment variable {KEY_VARIABLE} to a valid key"
                ) from error
            hint = "check the URL and the model name" if error.status_code in (400, 404, 405, 422) else None
            raise self._build_error(f"{problem}: {error.response.text[:200]!r}", hint) from error
        except openai.APITimeoutError as error:
            raise self._build_error(f"did not reply within {TIMEOUT:g} seconds") from error
        except openai.APIConnectionError as error:
            raise self._build_error(
                f"cannot be reached: {describe_error(error.__cause__ or error)}",
                "check that the server is running, then run the same command again",
            ) from error

    def _build_error(self, problem: str, hint: str | None = None) -> TrainingError:
        if hint is None and self.cache.file is not None:
            hint = "the replies so far are cached; run the same command again to resume"
        return TrainingError(f"the judge {self._url} {problem}", hint or "check the judge's server")

    def _read_cached(self, questions: Sequence[str]) -> dict[str, str]:
        replies = {question: self.cache.get(self._hash(question)) for question in questions}
        return {question: reply for question, reply in replies.items() if reply is not None}

    def _hash(self, question: str) -> str:
        return hashlib.sha256(json.dumps([self._url, self.model, question]).encode()).hexdigest()


class _Throttle:
    """Limits concurrent requests. A rate limit halves the limit, and successful requests slowly raise it again."""

    def __init__(self, maximum: int) -> None:
        self.maximum = maximum
        self.cancelled = threading.Event()
        self._limit = float(maximum)
        self._running = 0
        self._paused_until = 0.0
        self._condition = threading.Condition()

    @contextmanager
    def slot(self) -> Iterator[None]:
        with self._condition:
            self._condition.wait_for(lambda: self._running < int(self._limit))
            self._running += 1
        increase = 0.0
        try:
            if self.cancelled.is_set():
                raise CancelledError
            yield
            increase = 1 / self._limit
        finally:
            with self._condition:
                self._running -= 1
                self._limit = min(self.maximum, self._limit + increase)
                self._condition.notify_all()

    def back_off(self, seconds: float) -> None:
        with self._condition:
            if time.monotonic() >= self._paused_until:  # Requests that are refused together count once.
                self._limit = max(1.0, self._limit / 2)
                self._paused_until = time.monotonic() + seconds
                messages.log(f"the judge is rate-limited; retrying in {seconds:g} s with fewer concurrent requests")
        self.cancelled.wait(seconds)


def _build_content(question: str) -> str | list[dict[str, Any]]:
    """Return the content of a request, in which the markers of a prompt have become its images."""
    if not MARKER.search(question):
        return question
    return [
        {"type": "image_url", "image_url": {"url": to_data_url(part["digest"], SENT_SIZE)}}
        if "digest" in part
        else part
        for part in split_parts(question)
    ]


def _read_completion(body: dict[str, Any]) -> _Completion:
    choice = body["choices"][0]
    message = choice.get("message") or ({} if choice["finish_reason"] == "content_filter" else choice["message"])
    text = message.get("content") or ""
    if not isinstance(text, str):
        text = "".join(part["text"] for part in text if part["type"] == "text")
    usage = (body.get("usage") or {}).get("completion_tokens_details") or {}
    reasoning = message.get("reasoning_content") or message.get("reasoning") or usage.get("reasoning_tokens")
    return _Completion(text, choice.get("finish_reason"), bool(reasoning) or "<think>" in text)
