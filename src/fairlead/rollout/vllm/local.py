"""Samples with vLLM on the training device. This was tested with the CPU build of vLLM 0.32, but not on a GPU.

vLLM has a copy of the policy with the adapters merged in, which is updated whenever the weights have changed. Its
log-probabilities differ slightly from the trainer's. Each response has its own request and seed, and vLLM's prefix
cache computes each prompt once. On a GPU, vLLM sleeps whenever it does not sample, and gives back its memory.
"""

from __future__ import annotations

import gc
import math
import os
import random
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from weakref import WeakKeyDictionary

import numpy
import torch

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, describe_error
from fairlead.models.architecture import get_max_positions
from fairlead.models.roles import Models
from fairlead.ops.matmul_precision import keep_matmul_precision
from fairlead.ops.sampling import stream_key
from fairlead.rollout.sampling.controls import add_masks
from fairlead.rollout.sampling.loop import Turns
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.responses import (
    SampledTokens,
    add_model_end_tokens,
    build_rollout,
    is_truncated,
    sample_length_limits,
    truncate_at_stop,
)
from fairlead.rollout.settings import choose_vllm_share
from fairlead.rollout.vllm.weights import iter_policy_weights, save_config
from fairlead.types import Prompt, Rollout, Sampling
from fairlead.utils import devices

BLOCK = 128
"""The largest number of tokens in a block of vLLM's cache."""
MAX_TEMPERATURE = 2.0
"""The highest temperature that vLLM supports."""
SLEEP = "vllm_sleep"


def list_parameters(
    renderer: Renderer, sampling: Sampling, key: tuple[int | str, ...], first: int, count: int
) -> list[dict[str, Any]]:
    """Return the parameters of ``count`` responses from number ``first`` on. vLLM's Python and HTTP APIs share them."""
    items = torch.arange(first, first + count)
    limits = sample_length_limits(stream_key(*key), items, sampling).tolist()
    return [
        {
            "temperature": sampling.temperature,
            "top_k": sampling.top_k,
            "top_p": sampling.top_p,
            "max_tokens": limit,
            "min_tokens": min(sampling.min_new_tokens, limit),
            "seed": stream_key(*key, "vllm", item) % 2**31,
            "stop": list(sampling.stop),
            "stop_token_ids": list(renderer.ends),
            "ignore_eos": True,
            "skip_special_tokens": False,  # A stop string may be a special token.
        }
        for item, limit in zip(items.tolist(), limits, strict=True)
    ]


def build_turn_parameters(
    renderer: Renderer, sampling: Sampling, key: tuple[int | str, ...], turn: Request
) -> dict[str, Any]:
    """Return the parameters of one turn of an episode, which may use the tokens that the episode has left."""
    (episode,) = list_parameters(renderer, turn.adapt(sampling), key, turn.keyed_item, 1)
    room = turn.limit or episode["max_tokens"] - turn.used
    if turn.grammar is not None:
        episode["structured_outputs"] = {"grammar": turn.grammar.source}
    return episode | {
        "max_tokens": room,
        "min_tokens": min(turn.adapt(sampling).min_new_tokens, room),
        "seed": stream_key(episode["seed"], turn.used) % 2**31,  # Each turn needs its own random numbers.
    }


class VllmSampler:
    """Samples from the policy, up to ``rows`` responses at a time. Samplers of the same models share one engine.

    Raises ConfigError if vLLM cannot apply the adapter.
    """

    def __init__(
        self, models: Models, renderer: Renderer, *, rows: int = 64, memory_share: float | None = None
    ) -> None:
        if models.is_peft and any(
            getattr(config, "target_parameters", None) for config in models.network.peft_config.values()
        ):
            raise ConfigError("engine=vllm does not support model.adapter.target_parameters", hint="set engine=native")
        self._models = models
        self.renderer = add_model_end_tokens(models, renderer)
        self.rows = rows
        self._memory_share = memory_share

    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        sampling: Sampling,
        key: tuple[int | str, ...],
        first_item: int = 0,
        num_samples: int = 1,
    ) -> list[Rollout]:
        if sampling.temperature > MAX_TEMPERATURE:
            raise ConfigError(
                f"engine=vllm supports temperatures up to {MAX_TEMPERATURE:g}, got {sampling.temperature:g}",
                "set engine=native",
            )
        ids = self.renderer.prompt_ids(prompts)
        parameters = list_parameters(self.renderer, sampling, key, first_item * num_samples, len(ids) * num_samples)
        owners = [i for i in range(len(prompts)) for _ in range(num_samples)]

        engine = self._engine(sampling, self._length(sampling))
        requests = [self._build_request(ids[i], each, sampling) for i, each in zip(owners, parameters, strict=True)]
        with engine.wake(self._models):
            outputs = engine.ask([prompt for prompt, _ in requests], [options for _, options in requests])
        responses = [self._response(output.outputs[0], sampling) for output in outputs]
        return [
            build_rollout(self.renderer, sampling, prompts[i], ids[i], response)
            for i, response in zip(owners, responses, strict=True)
        ]

    def sample_turns(self, turns: Turns, *, sampling: Sampling, key: tuple[int | str, ...]) -> None:
        """Give vLLM each turn as soon as it opens, until all episodes are over."""
        engine = self._engine(sampling, max(self._length(sampling), self.renderer.max_length))
        running: set[int] = set()
        with engine.wake(self._models):
            try:
                while turns.collect(block=not turns.open, is_patient=False) or turns.open:
                    for item in sorted(turns.open.keys() - running):
                        parameters = build_turn_parameters(self.renderer, sampling, key, turns.open[item])
                        engine.add(item, *self._build_request(turns.open[item].prompt, parameters, sampling))
                        running.add(item)
                    for item, output in engine.step().items():
                        running.remove(item)
                        turn = turns.open[item]
                        turns.submit(item, add_masks(self._response(output, turn.adapt(sampling)), turn.grammar))
            finally:
                engine.abort(running)

    def _build_request(self, ids: Sequence[int], parameters: dict[str, Any], sampling: Sampling) -> tuple[Any, Any]:
        from vllm import SamplingParams, TokensPrompt  # pyright: ignore
        from vllm.sampling_params import StructuredOutputsParams  # pyright: ignore

        if structure := parameters.get("structured_outputs"):
            parameters = parameters | {"structured_outputs": StructuredOutputsParams(**structure)}
        logprobs = sampling.top_k if self._cuts_by_logprobs(sampling) else 0
        return TokensPrompt(prompt_token_ids=list(ids)), SamplingParams(**parameters, logprobs=logprobs)

    def _engine(self, sampling: Sampling, length: int) -> _Engine:
        engine = _ENGINES.pop(self._models, None)
        has_masks = is_truncated(sampling) and not self._cuts_by_logprobs(sampling)
        if engine is None or engine.has_masks != has_masks or engine.rows < self.rows or engine.length < length:
            if engine is not None:
                engine.close()
            engine = self._start_engine(length, has_masks=has_masks)
        _ENGINES[self._models] = engine
        return engine

    def _start_engine(self, length: int, *, has_masks: bool) -> _Engine:
        """Start an engine that can sleep if the device allows that, and otherwise one that keeps its memory."""
        start = partial(_Engine, self._models, self.rows, length, has_masks=has_masks, memory_share=self._memory_share)
        paths = self._models.fast_paths
        devices.release_memory()  # vLLM counts what torch keeps for reuse as occupied.
        if devices.has_own_memory(self._models.device) and paths.allows(SLEEP):
            try:
                engine = start(sleeps=True)
            except Exception as error:  # Its allocator needs a recent driver, and serves one engine per process.
                paths.disable(SLEEP, describe_error(error))
            else:
                paths.enable(SLEEP)
                return engine
            devices.release_memory()
        return start()

    def _length(self, sampling: Sampling) -> int:
        max_positions = get_max_positions(self._models.causal.config)
        length = self.renderer.max_prompt_length + sampling.max_new_tokens
        return length if max_positions is None else min(length, max_positions)

    def _cuts_by_logprobs(self, sampling: Sampling) -> bool:
        """Return whether the candidate tokens must be read from the log-probabilities, as on CPUs, where vLLM
        returns no sampling mask.
        """
        return is_truncated(sampling) and devices.is_cpu(self._models.device)

    def _response(self, output: Any, sampling: Sampling) -> SampledTokens:
        response = truncate_at_stop(self.renderer, sampling, list(output.token_ids), sampling.max_new_tokens)
        step_logprobs = output.logprobs[: len(response.ids)]
        response.logprobs = [
            candidates[token].logprob for token, candidates in zip(response.ids, step_logprobs, strict=True)
        ]
        if self._cuts_by_logprobs(sampling):
            response.kept = [
                tuple(sorted(t for t, candidate in candidates.items() if candidate.logprob > -math.inf))
                for candidates in step_logprobs
            ]
        elif is_truncated(sampling):
            response.kept = [tuple(kept) for kept in output.sampling_mask.token_ids[: len(response.ids)]]
        return response


class _Engine:
    """A vLLM instance in this process.

    Running in the same process lets it share the training device and receive weights without a copy on disk, and
    signals reach only the trainer.
    """

    def __init__(
        self,
        models: Models,
        rows: int,
        length: int,
        *,
        has_masks: bool,
        memory_share: float | None = None,
        sleeps: bool = False,
    ) -> None:
        from vllm import LLM  # pyright: ignore

        self.rows = rows
        self.length = length
        self.has_masks = has_masks
        self.sleeps = sleeps
        dtype = models.multiplies_in or models.causal.dtype
        device = models.device
        options: dict[str, Any] = {}
        if devices.is_cpu(device):
            options["kv_cache_memory_bytes"] = _cache_size(models.causal.config, rows, length, dtype)
        share = choose_vllm_share(memory_share, models.count_copy_bytes(), devices.read_memory(device)[1])
        is_rank = int(os.environ.get("WORLD_SIZE", "1")) > 1
        if is_rank:  # Each rank has its own engine on its own device.
            options["distributed_executor_backend"] = "external_launcher"
        elif device.index is not None:
            options["device_ids"] = [device.index]
        self._restore_memory_cap = devices.save_memory_cap(device)
        with TemporaryDirectory(prefix="fairlead-vllm-") as folder, _preserve_process_state():
            save_config(models, Path(folder))
            self._llm = LLM(
                model=folder,
                load_format="dummy",
                dtype=str(dtype).removeprefix("torch."),
                max_model_len=length,
                max_num_seqs=rows,
                gpu_memory_utilization=share,
                enable_prefix_caching=True,
                enable_sleep_mode=sleeps,
                logprobs_mode="processed_logprobs",
                return_sampling_mask=has_masks,
                structured_outputs_config={"backend": "guidance"},
                max_logprobs=choose_max_logprobs(device),
                **options,
            )
        if is_rank:
            self._llm.llm_engine.engine_core._finalizer.detach()  # It would destroy the trainer's process group.
        self._loaded: int | None = None
        self._is_asleep = False

    def close(self) -> None:
        """Free the weights and the cache. vLLM's registries would keep them after the engine is dropped."""
        from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO  # pyright: ignore

        def forget_layers(model: torch.nn.Module) -> None:
            for layer in model.modules():
                LAYERWISE_INFO.pop(layer, None)

        with _preserve_process_state():
            if self._is_asleep:  # Its allocator frees only memory that is mapped.
                devices.release_memory()
                self._llm.wake_up()
            self._llm.apply_model(forget_layers)
            del self._llm
            gc.unfreeze()  # vLLM hides everything that it has built from the collector.
            gc.collect()
        self._restore_memory_cap()  # vLLM keeps torch out of its cache, and a rank's engine never shuts down.
        devices.release_memory()

    @contextmanager
    def wake(self, models: Models) -> Iterator[None]:
        """Give vLLM its memory and the present weights for the block. If it `sleeps`, it discards both afterwards."""
        try:
            with _preserve_process_state():
                self._prepare(models)
            yield
        finally:
            if self.sleeps:
                with _preserve_process_state():
                    self._llm.sleep(level=2)
                self._is_asleep = True
                self._loaded = None

    def _prepare(self, models: Models) -> None:
        if self._is_asleep:
            devices.release_memory()
            self._llm.wake_up(tags=["weights"])

        if self._loaded != _get_weights_version(models):
            models.shards.hold_all_layers()
            weights = iter_policy_weights(models)
            self._llm.collective_rpc("reload_weights", kwargs={"weights_iterator": weights})
            self._llm.reset_prefix_cache()
            self._loaded = _get_weights_version(models)

        if self._is_asleep:  # The cache comes last, because merging the adapters needs some of its memory.
            devices.release_memory()
            self._llm.wake_up(tags=["kv_cache"])
            self._is_asleep = False

    def ask(self, prompts: Sequence[Any], parameters: Sequence[Any]) -> Sequence[Any]:
        with _preserve_process_state():
            return self._llm.generate(list(prompts), list(parameters), use_tqdm=False)

    def add(self, item: int, prompt: Any, parameters: Any) -> None:
        from vllm.sampling_params import RequestOutputKind  # pyright: ignore

        parameters.output_kind = RequestOutputKind.FINAL_ONLY
        self._llm.llm_engine.add_request(str(item), prompt, parameters)

    def step(self) -> dict[int, Any]:
        """Advance the requests of `add`, and return the completions that have finished, by item."""
        engine = self._llm.llm_engine
        if not engine.has_unfinished_requests():
            return {}
        with _preserve_process_state():
            return {int(output.request_id): output.outputs[0] for output in engine.step() if output.finished}

    def abort(self, items: Collection[int]) -> None:
        if items:
            self._llm.llm_engine.abort_request(list(map(str, items)))


_ENGINES: WeakKeyDictionary[Models, _Engine] = WeakKeyDictionary()


def close_engine(models: Models) -> None:
    """Free the engine of a finished run, if it has one."""
    if (engine := _ENGINES.pop(models, None)) is not None:
        engine.close()


@contextmanager
def _preserve_process_state() -> Iterator[None]:
    """Restore the process state that vLLM changes: random generators, threads, CPU affinity and matmul precision."""
    threads = torch.get_num_threads()
    set_threads = torch.set_num_threads
    python_state = random.getstate()
    numpy_state = numpy.random.get_state()
    allowed = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    os.environ["VLLM_MAX_STOP_STRINGS"] = str(2**31)  # Its default of four protects public servers.
    os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
    try:
        with torch.random.fork_rng(), keep_matmul_precision():
            yield
    finally:
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)
        torch.set_num_threads = set_threads
        if allowed is not None:
            os.sched_setaffinity(0, allowed)
        torch.set_num_threads(threads)


def choose_max_logprobs(device: torch.device) -> int:
    """Only a CPU needs other tokens' log-probabilities. On a GPU, vLLM takes the memory for them from its cache."""
    return -1 if devices.is_cpu(device) else 0


def _cache_size(config: Any, rows: int, length: int, dtype: torch.dtype) -> int:
    """Return the bytes needed for the keys and values of ``rows`` texts, in whole blocks and with a few spare ones."""
    text = config.get_text_config()
    heads = getattr(text, "num_key_value_heads", None) or text.num_attention_heads
    size = getattr(text, "head_dim", None) or text.hidden_size // text.num_attention_heads
    token = 2 * text.num_hidden_layers * heads * size * dtype.itemsize
    return token * BLOCK * (rows * -(-length // BLOCK) + 4)


def _get_weights_version(models: Models) -> int:
    """Return a number that grows whenever a trainable weight is modified."""
    return sum(parameter._version for parameter in models.trainable.values())
