"""A client for one unmodified `vllm serve` process. It was checked against vLLM 0.32.

Every batch of samples is tied to known weights. An adapter is requested by a name that only those weights have. Full
weights get a label that is new for each load, and the label is read before and after the batch. After each load, the
server's log-probabilities of a short text are compared with the trainer's.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from statistics import fmean
from typing import Any
from urllib.parse import urlsplit

from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.vllm.snapshots import Snapshot
from fairlead.utils.web import TRANSIENT_STATUSES, OpenRequests, WebError, send_request

KEY_VARIABLE = "VLLM_API_KEY"
CONCURRENCY = 256
"""The number of requests that one process has open at a server. This is vLLM's default batch size."""
STATUS_TIMEOUT = 30.0
"""Seconds for a request that computes nothing. A hung server must be noticed before the other ranks stop waiting."""
LABEL_SECONDS = 5.0
"""Full weights are confirmed this often during a batch, so that a later failure does not void the earlier responses."""
MAX_STOPS = 4
"""A server refuses more stop strings by default. Responses are cut at the others after they have arrived."""
TOKEN_COUNTER = re.compile(r"^vllm:generation_tokens_total\S* (\S+)", re.MULTILINE)
NEUTRAL_PARAMETERS = {"min_p": 0.0, "repetition_penalty": 1.0, "frequency_penalty": 0.0, "presence_penalty": 0.0}
"""A server takes any parameter that is not sent from the model's generation config."""
Choice = dict[str, Any]
"""One completion of the OpenAI API, with vLLM's `token_ids`."""


class Unavailable(Exception):
    """A failure that another server, or a later attempt, may not have."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.finished: dict[int, Choice] = {}
        """The completions that arrived before it, by the index of their request."""


class Server:
    def __init__(self, url: str, timeout: float) -> None:
        if not re.match(r"https?://[^/?:]", url, re.I):
            raise ConfigError(f"a vLLM server must be a URL, got {url!r}", hint="for example, http://127.0.0.1:8000")
        self.url = url.rstrip("/").removesuffix("/v1")
        self._timeout = timeout
        self._checked = ""
        """The last label or adapter whose log-probabilities matched the trainer's."""
        self._processes_logprobs = False
        self._preparing = threading.Lock()

    def accepts_adapters(self) -> bool:
        return self._has_route("/v1/load_lora_adapter")

    def sample(
        self, snapshot: Snapshot, requests: Sequence[dict[str, Any]], *, needs_logprobs: bool = True
    ) -> list[Choice]:
        """Return the completion of each request, all from the weights of ``snapshot``.

        Raises Unavailable if the server is down, stops making progress or loses the weights, and TrainingError if it
        is not set up for this run.
        """
        with self._preparing:
            with snapshot.lock(self.url):
                label = self._find_label(snapshot) or self._load(snapshot)
            # The salt keeps the server from reusing keys and values that other weights computed.
            common = {
                "model": snapshot.name if snapshot.is_adapter else None,
                "cache_salt": label,
                **NEUTRAL_PARAMETERS,
            }
            if label != self._checked:
                self._check(snapshot, common, label)
        if needs_logprobs and not self._processes_logprobs and any(map(_changes_distribution, requests)):
            raise self._build_error(
                "returns log-probabilities from before the temperature, top-k, top-p and min_new_tokens",
                "start it with --logprobs-mode processed_logprobs",
            )

        arrived: dict[int, Choice] = {}
        confirmed: dict[int, Choice] = {}

        def confirm() -> None:
            self._require_label(snapshot, label)
            confirmed.update(arrived)

        try:
            self._complete_all([common | request for request in requests], arrived, confirm)
            confirm()
        except Unavailable as error:
            with suppress(Unavailable):
                confirm()
            error.finished = confirmed
            raise
        return [confirmed[index] for index in range(len(requests))]

    def _find_label(self, snapshot: Snapshot) -> str | None:
        """Return the label under which the server holds the snapshot, if it does."""
        if snapshot.is_adapter:
            return snapshot.name if snapshot.name in self._list_models() else None
        if not self._has_route("/weight_info"):
            raise self._build_error(
                "does not accept new weights",
                "start it with VLLM_SERVER_DEV_MODE=1 or, for a LoRA policy, with VLLM_ALLOW_RUNTIME_LORA_UPDATING=1 "
                "and --enable-lora",
            )
        label = str(self._call("/weight_info")["weight_version"])
        return label if label.startswith(f"{snapshot.name}-") else None

    def _require_label(self, snapshot: Snapshot, label: str) -> None:
        if not snapshot.is_adapter and self._find_label(snapshot) != label:
            raise Unavailable("restarted, or received other weights, while it was sampling")

    def _load(self, snapshot: Snapshot) -> str:
        path = str(snapshot.folder)
        self._checked = ""
        hint = f"it must be able to read {path}"
        if snapshot.is_adapter:
            for name in (name for name in self._list_models() if name.startswith(snapshot.prefix)):
                self._call("/v1/unload_lora_adapter", {"lora_name": name})
            hint += ", and needs --enable-lora and a --max-lora-rank of at least the adapter's rank"
            self._call("/v1/load_lora_adapter", {"lora_name": snapshot.name, "lora_path": path}, hint)
            return snapshot.name
        label = f"{snapshot.name}-{uuid.uuid4().hex[:8]}"
        self._call("/update_weight_version", {"new_version": "loading"})
        can_pause = self._has_route("/pause")  # Only a paused server can use its cache's memory for loading.
        try:
            if can_pause:
                self._call("/pause", {})
            self._call("/collective_rpc", {"method": "reload_weights", "kwargs": {"weights_path": path}}, hint)
        finally:
            if can_pause:
                self._call("/resume", {})
        self._call("/update_weight_version", {"new_version": label})
        return label

    def _check(self, snapshot: Snapshot, common: dict[str, Any], label: str) -> None:
        """Compare the server's log-probabilities with the trainer's, and find out whether it processes them."""
        request = {"prompt": snapshot.probe_ids, "max_tokens": 1, "temperature": 1.0, "top_k": 1, "top_p": 1.0}
        arrived: dict[int, Choice] = {}  # Even this request may have to wait behind those of other ranks.
        self._complete_all([common | request | {"logprobs": 0, "prompt_logprobs": 0}], arrived, lambda: None)
        choice = arrived[0]
        self._require_label(snapshot, label)
        rows = zip(snapshot.probe_ids[1:], choice["prompt_logprobs"][1:], snapshot.probe_logprobs, strict=True)
        difference = fmean(abs(candidates[str(token)]["logprob"] - expected) for token, candidates, expected in rows)
        if not difference <= snapshot.tolerance:
            hint = f"start it with the run's base model, {snapshot.base}"
            if snapshot.is_quantised:
                hint = (
                    f"if it runs {snapshot.base}, then the trainer's quantisation causes this gap: remove "
                    "model.quantize, set engine=native, or install vllm-bnb-plugin there and start it with "
                    "--quantization bitsandbytes"
                )
            raise self._build_error(
                f"does not compute the policy: its log-probabilities differ by {difference:.2f} nats per token",
                hint,
            )
        # With top_k=1, the processed probability of the sampled token is 1.
        self._processes_logprobs = choice["logprobs"]["token_logprobs"][0] > -1e-6
        self._checked = label

    def _complete_all(
        self, requests: Sequence[dict[str, Any]], arrived: dict[int, Choice], confirm: Callable[[], None]
    ) -> None:
        """Put each completion into ``arrived``. After a failure, no request is sent, but the open ones finish."""
        group = OpenRequests()
        failures: list[Unavailable] = []

        def complete(index: int) -> tuple[int, Choice | None]:
            try:
                return index, None if failures else self._complete(requests[index], group)
            except Unavailable as error:
                failures.append(error)
                return index, None

        confirmed_at = time.monotonic()
        with ThreadPool(min(CONCURRENCY, len(requests))) as pool:  # Its threads do not delay the process's exit.
            results = pool.imap_unordered(complete, range(len(requests)))
            try:
                for _ in requests:
                    index, choice = self._wait_for_next(results)
                    if choice is not None:
                        arrived[index] = choice
                    if time.monotonic() - confirmed_at > LABEL_SECONDS and not failures:
                        confirm()
                        confirmed_at = time.monotonic()
            except BaseException:
                failures.append(Unavailable("was given up"))
                group.abort()
                raise
        if failures:
            raise failures[0]

    def _wait_for_next(self, results: Any) -> tuple[int, Choice | None]:
        """Wait for as long as the server generates tokens. Its queue may be full of the requests of other ranks."""
        while True:
            with suppress(multiprocessing.TimeoutError):
                return results.next(self._timeout / 2)
            earlier = self._count_generated_tokens()
            with suppress(multiprocessing.TimeoutError):
                return results.next(self._timeout / 2)
            if earlier is None or self._count_generated_tokens() in (None, earlier):
                raise Unavailable(f"did not respond within {self._timeout:g} seconds")

    def _count_generated_tokens(self) -> float | None:
        """Return the server's own count, or None if it publishes no metrics."""
        with suppress(WebError, ValueError):
            if counts := TOKEN_COUNTER.findall(self._send("/metrics").decode()):
                return sum(map(float, counts))
        return None

    def _complete(self, request: dict[str, Any], group: OpenRequests | None = None) -> Choice:
        as_ids = {"return_token_ids": True, "return_tokens_as_token_ids": True}
        request = request | {"stop": request.get("stop", [])[:MAX_STOPS]}
        choice = self._call("/v1/completions", request | as_ids, group=group)["choices"][0]
        if choice["finish_reason"] not in ("stop", "length") or not choice["token_ids"]:
            raise Unavailable(f"ended a response with the reason {choice['finish_reason']!r}")
        if choice["finish_reason"] == "length" and len(choice["token_ids"]) < request.get("max_tokens", 0):
            raise self._build_error(
                f"cut a response off after {len(choice['token_ids'])} of {request['max_tokens']} tokens",
                "start it with a --max-model-len of at least data.max_length",
            )
        return choice

    def _list_models(self) -> list[str]:
        return [model["id"] for model in self._call("/v1/models")["data"]]

    def _has_route(self, route: str) -> bool:
        """Return whether the server has a route. One that only accepts POST answers 405."""
        try:
            self._send(route)
        except WebError as error:
            if error.status not in (404, 405):
                raise self._explain(error, route) from error
            return error.status == 405
        return True

    def _call(
        self, route: str, body: dict[str, Any] | None = None, hint: str | None = None, group: OpenRequests | None = None
    ) -> Any:
        """Return the parsed reply. With a ``hint``, a refusal is a mistake in the setup, and no reply is expected."""
        try:
            reply = self._send(route, body, group)
        except WebError as error:
            if hint is not None and error.status is not None:
                raise self._build_error(f"{error.what} for {route}{error.begin}", hint) from error
            raise self._explain(error, route) from error
        try:
            return None if body is not None and route != "/v1/completions" else json.loads(reply)
        except ValueError as error:
            raise self._build_error(f"did not answer {route} with JSON: {reply[:200]!r}", "check the URL") from error

    def _send(self, route: str, body: dict[str, Any] | None = None, group: OpenRequests | None = None) -> bytes:
        key = os.environ.get(KEY_VARIABLE)
        return send_request(
            self.url + route,
            None if body is None else json.dumps(body).encode(),
            {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {key}"} if key else {}),
            timeout=self._timeout if body else min(self._timeout, STATUS_TIMEOUT),
            on_this_machine=urlsplit(self.url).hostname in ("localhost", "127.0.0.1", "::1"),
            group=group,
        )

    def _explain(self, error: WebError, route: str) -> Exception:
        """Return the exception for a failed request. A server that has restarted answers 404 for the adapter."""
        problem = f"{error.what} for {route}{error.begin}"
        if error.status in (401, 403):
            return self._build_error(error.what, f"set the environment variable {KEY_VARIABLE} to its key")
        if error.status is None or error.status >= 500 or error.status in (404, *TRANSIENT_STATUSES):
            return Unavailable(problem)
        return self._build_error(problem, "it needs --max-model-len of data.max_length, and --max-logprobs of top_k")

    def _build_error(self, problem: str, hint: str) -> TrainingError:
        return TrainingError(f"the vLLM server {self.url} {problem}", hint)


def _changes_distribution(request: dict[str, Any]) -> bool:
    return request["temperature"] != 1.0 or request["top_p"] < 1.0 or bool(request["top_k"] or request["min_tokens"])
