"""Samples with vLLM on the training device. This was tested with the CPU build of vLLM 0.32, but not on a GPU.

vLLM has a copy of the policy with the adapters merged in, which is updated whenever the weights have changed. Its
log-probabilities differ slightly from the trainer's. Each response has its own request and seed, and vLLM's prefix
cache computes each prompt once.
"""

from __future__ import annotations

import copy
import gc
import importlib.util
import math
import os
import random
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast
from weakref import WeakKeyDictionary

import numpy
import torch
from torch import Tensor

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.models.architecture import get_lm_head, get_max_positions
from fairlead.models.lora.rounding import round_weights
from fairlead.models.roles import Models
from fairlead.ops.sampling import stream_key
from fairlead.rollout.engines.logits import (
    SampledTokens,
    add_model_end_tokens,
    build_rollout,
    is_truncated,
    sample_length_limits,
    truncate_at_stop,
)
from fairlead.rollout.settings import choose_vllm_share
from fairlead.types import Prompt, Rollout, Sampling
from fairlead.utils import devices

BLOCK = 128
"""The largest number of tokens in a block of vLLM's cache."""
MAX_TEMPERATURE = 2.0
"""The highest temperature that vLLM supports."""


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


class VllmSampler:
    """Samples from the policy, up to ``rows`` responses at a time. Samplers of the same models share one engine.

    Raises ConfigError if vLLM is not installed or the base model is quantised.
    """

    def __init__(
        self, models: Models, renderer: Renderer, *, rows: int = 64, memory_share: float | None = None
    ) -> None:
        if importlib.util.find_spec("vllm") is None:
            raise ConfigError("engine=vllm: vLLM is not installed", hint="pip install vllm, or set engine=native")
        if models.quantize is not None:
            raise ConfigError("engine=vllm does not support a quantised base model", hint="set engine=native")
        if models.is_peft and any(
            getattr(config, "target_parameters", None) for config in models.network.peft_config.values()
        ):
            raise ConfigError("engine=vllm does not support model.adapter.target_parameters", hint="set engine=native")
        self._models = models
        self._renderer = add_model_end_tokens(models, renderer)
        self._rows = rows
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
        from vllm import SamplingParams, TokensPrompt  # pyright: ignore

        if sampling.temperature > MAX_TEMPERATURE:
            raise ConfigError(
                f"engine=vllm supports temperatures up to {MAX_TEMPERATURE:g}, got {sampling.temperature:g}",
                "set engine=native",
            )
        ids = self._renderer.prompt_ids(prompts)
        logprobs = sampling.top_k if self._cuts_by_logprobs(sampling) else 0
        parameters = [
            SamplingParams(**each, logprobs=logprobs)
            for each in list_parameters(self._renderer, sampling, key, first_item * num_samples, len(ids) * num_samples)
        ]
        owners = [i for i in range(len(prompts)) for _ in range(num_samples)]
        requests = [TokensPrompt(prompt_token_ids=list(ids[i])) for i in owners]
        outputs = self._engine(sampling).ask(self._models, requests, parameters)
        return [
            build_rollout(self._renderer, sampling, prompts[i], ids[i], self._response(output.outputs[0], sampling))
            for i, output in zip(owners, outputs, strict=True)
        ]

    def _engine(self, sampling: Sampling) -> _Engine:
        engine = _ENGINES.pop(self._models, None)
        length = self._length(sampling)
        has_masks = is_truncated(sampling) and not self._cuts_by_logprobs(sampling)
        if engine is None or engine.has_masks != has_masks or engine.rows < self._rows or engine.length < length:
            if engine is not None:
                engine.close()
            engine = _Engine(self._models, self._rows, length, has_masks=has_masks, memory_share=self._memory_share)
        _ENGINES[self._models] = engine
        return engine

    def _length(self, sampling: Sampling) -> int:
        max_positions = get_max_positions(self._models.causal.config)
        length = self._renderer.max_prompt_length + sampling.max_new_tokens
        return length if max_positions is None else min(length, max_positions)

    def _cuts_by_logprobs(self, sampling: Sampling) -> bool:
        """Return whether the candidate tokens must be read from the log-probabilities, as on CPUs, where vLLM
        returns no sampling mask.
        """
        return is_truncated(sampling) and self._models.device.type == "cpu"

    def _response(self, output: Any, sampling: Sampling) -> SampledTokens:
        response = truncate_at_stop(self._renderer, sampling, list(output.token_ids), sampling.max_new_tokens)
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
        self, models: Models, rows: int, length: int, *, has_masks: bool, memory_share: float | None = None
    ) -> None:
        from vllm import LLM  # pyright: ignore

        self.rows = rows
        self.length = length
        self.has_masks = has_masks
        dtype = models._autocast or models.causal.dtype
        device = models.device
        options: dict[str, Any] = {}
        if device.type == "cpu":
            options["kv_cache_memory_bytes"] = _cache_size(models.causal.config, rows, length, dtype)
        weight_bytes = sum(weight.numel() for weight in models.causal.parameters()) * dtype.itemsize
        share = choose_vllm_share(memory_share, weight_bytes, devices.read_memory(device)[1])
        is_rank = int(os.environ.get("WORLD_SIZE", "1")) > 1
        if is_rank:  # Each rank has its own engine on its own device.
            options["distributed_executor_backend"] = "external_launcher"
        elif device.index is not None:
            options["device_ids"] = [device.index]
        with TemporaryDirectory(prefix="fairlead-vllm-") as folder, _preserve_process_state():
            _save_config(models, Path(folder))
            self._llm = LLM(
                model=folder,
                load_format="dummy",
                dtype=str(dtype).removeprefix("torch."),
                max_model_len=length,
                max_num_seqs=rows,
                gpu_memory_utilization=share,
                enable_prefix_caching=True,
                logprobs_mode="processed_logprobs",
                return_sampling_mask=has_masks,
                max_logprobs=choose_max_logprobs(device),
                **options,
            )
        if is_rank:
            self._llm.llm_engine.engine_core._finalizer.detach()  # It would destroy the trainer's process group.
        self._loaded: int | None = None

    def close(self) -> None:
        """Free the weights and the cache. vLLM's registries would keep them after the engine is dropped."""
        from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO  # pyright: ignore

        def forget_layers(model: torch.nn.Module) -> None:
            for layer in model.modules():
                LAYERWISE_INFO.pop(layer, None)

        with _preserve_process_state():
            self._llm.apply_model(forget_layers)
            del self._llm
            gc.unfreeze()  # vLLM hides everything that it has built from the collector.
            gc.collect()
        devices.release_memory()

    def ask(self, models: Models, prompts: Sequence[Any], parameters: Sequence[Any]) -> Sequence[Any]:
        with _preserve_process_state():
            if self._loaded != _get_weights_version(models):
                models.shards.hold_all_layers()
                weights = iter_policy_weights(models)
                self._llm.collective_rpc("reload_weights", kwargs={"weights_iterator": weights})
                self._llm.reset_prefix_cache()
                self._loaded = _get_weights_version(models)
            return self._llm.generate(list(prompts), list(parameters), use_tqdm=False)


_ENGINES: WeakKeyDictionary[Models, _Engine] = WeakKeyDictionary()


def close_engine(models: Models) -> None:
    """Free the engine of a finished run, if it has one."""
    if (engine := _ENGINES.pop(models, None)) is not None:
        engine.close()


@contextmanager
def _preserve_process_state() -> Iterator[None]:
    """Restore the process state that vLLM changes: random generators, the thread count and the CPU affinity."""
    threads = torch.get_num_threads()
    set_threads = torch.set_num_threads
    python_state = random.getstate()
    numpy_state = numpy.random.get_state()
    allowed = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
    try:
        with torch.random.fork_rng():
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
    return -1 if device.type == "cpu" else 0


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


def _save_config(models: Models, folder: Path) -> None:
    """Save the configuration and the tokenizer, without weights."""
    config = copy.deepcopy(models.causal.config)
    config.architectures = [type(models.causal).__name__]
    if _needs_separate_head(models):
        config.tie_word_embeddings = config.get_text_config().tie_word_embeddings = False
    config.save_pretrained(folder)
    models.tokenizer.save_pretrained(folder)


def _needs_separate_head(models: Models) -> bool:
    """Return whether vLLM needs the output head separately from the embeddings.

    It does if the head has an adapter, and on CPUs, where vLLM packs a tied head only once.
    """
    with models.use("policy"):
        return hasattr(models.active_network().get_output_embeddings(), "lora_A") or models.device.type == "cpu"


def merge_policy_weights(models: Models) -> dict[str, Tensor]:
    return dict(iter_policy_weights(models))


@torch.no_grad()
def iter_policy_weights(models: Models) -> Iterator[tuple[str, Tensor]]:
    """Yield the policy's weights with the adapters merged in, under the names used in published checkpoints.

    They are merged one decoder layer at a time, so that no further copy of the model is in memory.
    """
    from transformers.core_model_loading import revert_weight_conversion

    with models.use("policy"):
        network = models.active_network()
        modules = dict(network.named_modules())
        head = network.get_output_embeddings()
        adapted = [
            name for name, each in modules.items() if hasattr(each, "modules_to_save") or hasattr(each, "lora_A")
        ]
        prefixes = tuple(f"{name}." for name in adapted)
        plain = {key: value for key, value in network.state_dict().items() if not key.startswith(prefixes)}
        is_tied = (
            not _needs_separate_head(models) and get_lm_head(network).weight is network.get_input_embeddings().weight
        )
        tied_key = next(f"{name}.weight" for name, module in modules.items() if module is head) if is_tied else None
        for layer in dict.fromkeys(map(_get_layer_name, [*plain, *adapted])):
            weights = {key: value for key, value in plain.items() if _get_layer_name(key) == layer}
            for name in (name for name in adapted if _get_layer_name(name) == layer):
                weights |= {f"{name}.{key}": value for key, value in _merge_layer(name, modules[name]).items()}
            weights.pop(tied_key or "", None)
            yield from revert_weight_conversion(cast(Any, network), weights).items()


def _get_layer_name(name: str) -> str:
    """Return the part of a name up to its first index, or an empty string outside the decoder layers."""
    return match[0] if (match := re.match(r".*?\.\d+\.", name)) else ""


def save_merged(models: Models, folder: Path) -> None:
    """Save the policy with its adapters merged in, and its tokenizer, in transformers' format."""
    from safetensors.torch import save_file

    _save_config(models, folder)
    weights: dict[str, Tensor] = {}
    for name, weight in iter_policy_weights(models):
        dtype = models.multiplies_in if weight.is_floating_point() and weight.ndim > 1 else None
        weights[name] = weight.detach().to("cpu", dtype or weight.dtype, copy=True)
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})


def _merge_layer(name: str, module: Any) -> dict[str, Tensor]:
    """Return the state dict of a plain layer that is equivalent to a peft wrapper with its active adapters."""
    if hasattr(module, "modules_to_save"):
        return module.modules_to_save[module.active_adapters[0]].state_dict()
    state = module.base_layer.state_dict()
    weight = state["weight"].float()
    for adapter in module.active_adapters:
        if adapter in module.lora_variant:
            weight = module.lora_variant[adapter].merge_safe(module, adapter, weight)
        elif adapter in module.lora_A:
            weight = weight + module.get_delta_weight(adapter).to(weight.device)
    return state | {"weight": round_weights(weight, state["weight"].dtype, name)}
