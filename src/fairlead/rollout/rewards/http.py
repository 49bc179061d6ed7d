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

_MAX_EXCERPT_BYTES = 200


class HttpScorer:
    """A client for a scoring server.

    The constructor raises ConfigError if a header uses an unset environment variable.
    """

    def __init__(self, source: UrlSource) -> None:
        self._source = source
        self._prefetched: defaultdict[bytes, deque[Any]] = defaultdict(deque)
        """Maps the request body of a single sample to its prefetched scores. Identical samples share a queue."""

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
        """Return one score per sample, requesting only those that were not prefetched."""
        num_samples = len(asked.outputs)
        scores = self._take_prefetched(asked)

        remaining = [index for index in range(num_samples) if index not in scores]
        new_scores = self._score_all(asked.select(remaining))
        scores.update(zip(remaining, new_scores, strict=True))
        return [scores[index] for index in range(num_samples)]

    def prefetch(self, asked: RewardInputs) -> None:
        """Score samples now, and keep the scores for the next call."""
        for sample, score in zip(asked.parts(1), self._score_all(asked), strict=True):
            self._prefetched[self._encode(sample)].append(score)

    def _take_prefetched(self, inputs: RewardInputs) -> dict[int, Any]:
        """Return the prefetched scores by the index of their sample, and discard those of any other samples."""
        prefetched = self._prefetched
        self._prefetched = defaultdict(deque)
        if not prefetched:
            return {}

        scores: dict[int, Any] = {}
        for index, sample in enumerate(inputs.parts(1)):
            queue = prefetched[self._encode(sample)]
            if queue:
                scores[index] = queue.popleft()
        return scores

    def _score_all(self, inputs: RewardInputs) -> list[Any]:
        scores: list[Any] = []
        for batch in inputs.parts(self._source.batch_size):
            scores += self._score_batch(batch)
        return scores

    def _encode(self, batch: RewardInputs) -> bytes:
        """Return the body of the request for a batch."""
        if self._source.protocol == "openrlhf":
            no_labels = [""] * len(batch.outputs)
            labels = batch.columns.get("label", batch.columns.get("answer", no_labels))
            request = {"query": batch.samples, "prompts": batch.prompts, "labels": labels}
        else:
            request = batch.texts()

        images = [list_thumbnails(prompt, SENT_SIZE) for prompt in batch.prompts]
        if any(images):
            request = request | {"images": images}
        return json.dumps(request, default=str).encode()

    def _score_batch(self, batch: RewardInputs) -> list[Any]:
        body = self._post(self._encode(batch))
        try:
            response: Any = json.loads(body)
        except ValueError as error:
            raise self._build_error(f"returned invalid JSON ({error})", body) from error

        key = "rewards" if self._source.protocol == "openrlhf" else "scores"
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

        message = f"the reward {url} {problem}"
        if body is not None:
            excerpt = body[:_MAX_EXCERPT_BYTES].decode("utf-8", "replace")
            message += f": {excerpt!r}"
        return TrainingError(message, hint)
