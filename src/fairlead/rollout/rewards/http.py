"""A reward that posts batches of texts to an HTTP server as JSON and receives their scores."""

from __future__ import annotations

import json
import os
from collections import defaultdict, deque
from string import Template
from typing import Any

from fairlead.errors import ConfigError, TrainingError
from fairlead.images.store import SENT_SIZE, list_thumbnails
from fairlead.rollout.rewards.functions import RewardInputs
from fairlead.rollout.rewards.settings import UrlSource
from fairlead.utils.web import WebError, send_request


class HttpScorer:
    """A client for a scoring server.

    The constructor raises ConfigError if a header uses an unset environment variable.
    """

    def __init__(self, source: UrlSource) -> None:
        self._source = source
        self._early: defaultdict[bytes, deque[Any]] = defaultdict(deque)
        """The prefetched scores, by the request for each single sample."""
        self._headers = {"Content-Type": "application/json"}
        for name, value in source.headers.items():
            try:
                self._headers[name] = Template(value).substitute(os.environ)
            except (KeyError, ValueError) as error:
                raise ConfigError(
                    f"cannot expand the header {name} of the reward {source.url}: {error}",
                    hint="set the environment variable that it refers to, or write $$ for a literal dollar sign",
                ) from error

    def __call__(self, asked: RewardInputs) -> list[Any]:
        early = self._early
        self._early = defaultdict(deque)
        keys = [self._encode(sample) for sample in asked.parts(1)] if early else [b""] * len(asked.outputs)
        scores = {index: early[key].popleft() for index, key in enumerate(keys) if early[key]}
        remaining = [index for index in range(len(keys)) if index not in scores]
        scores |= dict(zip(remaining, self._score_all(asked.select(remaining)), strict=True))
        return [scores[index] for index in range(len(keys))]

    def prefetch(self, asked: RewardInputs) -> None:
        """Score samples now, and keep the scores for the next call."""
        for sample, score in zip(asked.parts(1), self._score_all(asked), strict=True):
            self._early[self._encode(sample)].append(score)

    def _score_all(self, asked: RewardInputs) -> list[Any]:
        return [score for batch in asked.parts(self._source.batch_size) for score in self._score(batch)]

    def _encode(self, batch: RewardInputs) -> bytes:
        """Return the body of the request for a batch."""
        labels = next((batch.columns[name] for name in ("label", "answer") if name in batch.columns), batch.outputs)
        is_openrlhf = self._source.protocol == "openrlhf"
        request = {"query": batch.samples, "prompts": batch.prompts, "labels": labels} if is_openrlhf else batch.texts()
        images = [list_thumbnails(prompt, SENT_SIZE) for prompt in batch.prompts]
        if any(images):
            request = request | {"images": images}
        return json.dumps(request, default=str).encode()

    def _score(self, batch: RewardInputs) -> list[Any]:
        body = self._post(self._encode(batch))
        key = "rewards" if self._source.protocol == "openrlhf" else "scores"
        try:
            response: Any = json.loads(body)
        except ValueError as error:
            raise self._build_error(f"returned invalid JSON ({error})", body) from error
        scores = response.get(key) if isinstance(response, dict) else None
        if not isinstance(scores, list):
            raise self._build_error(f"returned no list `{key}`", body)
        if len(scores) != len(batch.outputs):
            raise self._build_error(f"returned {len(scores)} scores for {len(batch.outputs)} samples", body)
        return scores

    def _post(self, content: bytes) -> bytes:
        """Return the response body. Raises TrainingError if the last retry fails."""
        source = self._source
        try:
            return send_request(
                source.url,
                content,
                self._headers,
                timeout=source.timeout,
                retries=source.retries,
                backoff=source.backoff,
            )
        except WebError as error:
            raise self._build_error(f"{error.what}{error.begin}") from error

    def _build_error(self, problem: str, body: bytes | None = None) -> TrainingError:
        url = self._source.url
        hint = "check the server's log, then run the same command to resume"
        if url.rstrip("/").endswith(("/v1", "/chat/completions")):
            hint += f'. If this is a language model, use it as a judge: {{judge: "{url}", rubric: "..."}}'
        excerpt = "" if body is None else f": {body[:200].decode('utf-8', 'replace')!r}"
        return TrainingError(f"the reward {url} {problem}{excerpt}", hint)
