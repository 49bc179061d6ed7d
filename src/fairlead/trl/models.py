"""Loads a trainer's model, tokenizer and reward models as TRL does."""

from __future__ import annotations

import copy
import importlib
import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoTokenizer, BitsAndBytesConfig

from fairlead.errors import ConfigError, MemoryLimitError, describe_error
from fairlead.images.processor import unwrap_processor
from fairlead.models.architecture import get_classifier_class, get_language_model_class
from fairlead.models.loading import fp8
from fairlead.models.loading.quantize import get_stored_quantisation, keep_weight_layout, quantise_on
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.rollout.rewards.signatures import find_convention, get_parameters, has_var_keyword
from fairlead.training.launch import find_quantisation_obstacle
from fairlead.trl.chat_formats import clone_chat_template
from fairlead.trl.launch import convert_sharding, keep_loading_plain
from fairlead.types import Rollout
from fairlead.utils import devices


def convert_loading_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the arguments of `from_pretrained` that transformers 5 has renamed or removed."""
    renamed = {"torch_dtype": "dtype", "use_auth_token": "token"}
    converted = {renamed.get(name, name): value for name, value in options.items()}
    if converted.pop("use_flash_attention_2", False):
        converted["attn_implementation"] = "flash_attention_2"
    names = [name for name in converted if name.startswith(("load_in_", "bnb_4bit_", "llm_int8_"))]
    quantisation = {name: converted.pop(name) for name in names}
    is_quantised = quantisation.get("load_in_4bit") or quantisation.get("load_in_8bit")
    if is_quantised and converted.get("quantization_config") is None:
        converted["quantization_config"] = BitsAndBytesConfig(**quantisation)
    return converted


@dataclass(frozen=True)
class _OlderLoader:
    """A library's class for loading models, which also accepts `load_in_4bit` and the other removed arguments."""

    library: str
    name: str

    def from_pretrained(self, *args: Any, **options: Any) -> Any:
        loader = getattr(importlib.import_module(self.library), self.name)
        options.pop("trust_remote_code", None)  # Scripts set it for many models that transformers has built in.
        try:
            return loader.from_pretrained(*args, trust_remote_code=False, **convert_loading_options(options))
        except ValueError as error:
            if "trust_remote_code" not in str(error):
                raise
            raise ConfigError(
                "the model needs trust_remote_code, but Fairlead never runs code from a model's repository",
                hint=f"import {self.name} from {self.library}",
            ) from error


AutoModelForCausalLM = _OlderLoader("transformers", "AutoModelForCausalLM")
AutoPeftModelForCausalLM = _OlderLoader("peft", "AutoPeftModelForCausalLM")


def create_reference_model(model: Any) -> Any:
    """Return a frozen copy of a model. The trainers need none, because their reference is the starting model."""
    return copy.deepcopy(model).requires_grad_(False).eval()


def load_model(
    model: Any, args: Any, *, is_reward: bool, quantization_config: Any = None, on_device: bool = True
) -> Any:
    """Load a model from its path or Hub ID. An adapter is loaded with its base, so that training continues it."""
    if not isinstance(model, str | os.PathLike):
        if quantization_config is not None:
            raise ConfigError("quantization_config cannot be applied to a loaded model", hint="pass the model's name")
        if isinstance(model, torch.nn.Module):
            keep_weight_layout(model)
        return model
    options: dict[str, Any] = {"dtype": torch.float32}
    keep_loading_plain()
    settings = convert_sharding(args, has_adapter=True) | (args.fairlead_settings or {})
    is_sharded = settings.get("train.shard", "none") != "none"
    name = "cpu" if args.use_cpu else (args.fairlead_settings or {}).get("model.device", "auto")
    if on_device and not is_sharded and devices.has_own_memory(device := devices.pick_device(name)):
        options["device_map"] = {"": device}  # Otherwise the whole model would pass through the host's memory.
    options |= convert_loading_options(args.model_init_kwargs or {})
    options.pop("trust_remote_code", None)  # Scripts set it for many models that transformers has built in.
    if quantization_config is not None:
        options["quantization_config"] = quantization_config
    quantising: AbstractContextManager[None] = nullcontext()
    if is_sharded and args.world_size > 1 and options.get("quantization_config") is not None:
        if obstacle := find_quantisation_obstacle():
            raise obstacle
        options["device_map"] = {"": "cpu"}  # bitsandbytes would put the whole model on the GPU.
        quantising = quantise_on(devices.pick_device(name))
    if is_reward:
        options["num_labels"] = 1
    try:
        with quantising:
            return _read_model(os.fspath(model), options, is_reward=is_reward)
    except ValueError as error:
        if "trust_remote_code" not in str(error):
            raise
        raise ConfigError(
            f"{model} needs trust_remote_code, but Fairlead never runs code from a model's repository",
            hint="load the model yourself and pass it as model=",
        ) from error
    except RuntimeError as error:
        if not devices.is_out_of_memory(error):
            raise
        raise MemoryLimitError(
            f"out of memory while loading {model} in {options['dtype']}: {describe_error(error)}",
            hint='as in TRL, the default is float32; with a peft_config, set model_init_kwargs={"dtype": "auto"}, or '
            "pass quantization_config=BitsAndBytesConfig(load_in_4bit=True)",
        ) from error


def _read_model(model: str, options: dict[str, Any], *, is_reward: bool) -> Any:
    from peft import AutoPeftModelForCausalLM, AutoPeftModelForSequenceClassification

    if (Path(model) / "adapter_config.json").is_file():
        peft_class = AutoPeftModelForSequenceClassification if is_reward else AutoPeftModelForCausalLM
        return peft_class.from_pretrained(model, is_trainable=True, trust_remote_code=False, **options)
    location = {name: options[name] for name in ("revision", "token", "subfolder", "cache_dir") if name in options}
    config = AutoConfig.from_pretrained(model, trust_remote_code=False, **location)
    model_class = get_classifier_class(config) if is_reward else get_language_model_class(config)
    stored = get_stored_quantisation(config)
    if stored is None or not fp8.is_fp8(stored) or "subfolder" in location:
        return model_class.from_pretrained(model, trust_remote_code=False, **options)
    dtype: Any = config.dtype if options["dtype"] in ("auto", None) else options["dtype"]
    dtype = getattr(torch, dtype) if isinstance(dtype, str) else dtype or torch.float32
    is_quantised = getattr(options.get("quantization_config"), "quant_method", None) == "bitsandbytes"
    source, further = fp8.prepare_loading(model, stored, dtype, is_quantised_again=is_quantised, **location)
    loaded = model_class.from_pretrained(source, trust_remote_code=False, **options | further)
    fp8.finish_loading(loaded, model, dtype if source == model else None)
    return loaded


def load_tokenizer(tokenizer: Any, origin: Any, args: Any, model: Any = None) -> Any:
    """Return the tokenizer with the configuration's tokens and template. ``origin`` is the model or its path.

    ``model`` gets the embeddings that a cloned template needs, and the same end and padding tokens.
    """
    if tokenizer is None:
        options = convert_loading_options(args.model_init_kwargs or {})
        location = {name: options[name] for name in ("revision", "token", "cache_dir") if name in options}
        name = getattr(origin, "name_or_path", origin)
        tokenizer = AutoTokenizer.from_pretrained(name, trust_remote_code=False, **location)
    tokenizer = unwrap_processor(tokenizer)
    if path := getattr(args, "chat_template_path", None):
        if os.path.isfile(path):
            tokenizer.chat_template = Path(path).read_text("utf-8")
        elif path.endswith((".jinja", ".j2")):
            raise ConfigError(f"chat_template_path={path!r} does not exist", hint="give a file or a tokenizer")
        else:
            clone_chat_template(model, tokenizer, path)
    for name in ("eos_token", "pad_token"):
        if (token := getattr(args, name, None)) is not None:
            if token not in tokenizer.get_vocab():
                raise ConfigError(
                    f"{name}={token!r} is not in the vocabulary", hint="use one of the tokenizer's tokens"
                )
            setattr(tokenizer, name, token)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    if model is not None:
        _align_tokens(model, tokenizer, has_new_end=bool(getattr(args, "eos_token", None)))
    return tokenizer


def _align_tokens(model: Any, tokenizer: Any, *, has_new_end: bool) -> None:
    config = model.config.get_text_config()
    if has_new_end:
        config.eos_token_id = tokenizer.eos_token_id
    if not model.can_generate():
        config.pad_token_id = tokenizer.pad_token_id
        return
    generation = model.generation_config
    generation.pad_token_id = tokenizer.pad_token_id
    ends = generation.eos_token_id if isinstance(generation.eos_token_id, list) else [generation.eos_token_id]
    if tokenizer.eos_token_id not in (None, *ends):
        generation.eos_token_id = [tokenizer.eos_token_id, *(each for each in ends if each is not None)]


def require_same_weights(model: Any, reference: Any) -> None:
    """Raise ConfigError unless a `ref_model` is a copy of the starting model."""
    ours, theirs = (
        [weight for name, weight in each.named_parameters() if ".lora_A." not in name and weight.any()]
        for each in (model, reference)
    )
    if len(ours) != len(theirs) or not all(map(_is_same_weight, ours, theirs)):
        raise ConfigError(
            "ref_model has other weights than model, but the reference is always the starting model",
            hint="remove ref_model",
        )


def _is_same_weight(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Compare in the narrower dtype, because a reference is often loaded in half precision."""
    dtype = min(first.dtype, second.dtype, key=lambda each: each.itemsize)
    return torch.equal(first.data.to("cpu", dtype), second.data.to("cpu", dtype))


class ClassifierReward(LoadedReward):
    """A reward model that reads a string prompt and its completion as one text, without a template."""

    @property
    def tokenizer(self) -> Any:
        return self._tokenizer

    def _encode(self, rollout: Rollout) -> dict[str, list[int]]:
        prompt = rollout.prompt.prompt
        if not isinstance(prompt, str):
            return super()._encode(rollout)
        renderer = self.policy_renderer
        completion = rollout.text if renderer is None else renderer.text(rollout.response_ids)
        return {
            "input_ids": self._tokenizer(prompt + completion, add_special_tokens=False).input_ids[-self._max_length :]
        }


def combine_rewards(
    functions: Any, tokenizers: Any, args: Any, log_metric: Callable[[str, float], None] | None = None
) -> list[dict[str, Any]]:
    """Return `reward_funcs` with their weights, as the argument `reward` of `fairlead.train`."""
    if functions is None:
        functions = []
    elif not isinstance(functions, list | tuple):
        functions = [functions]
    tokenizers = tokenizers if isinstance(tokenizers, list | tuple) else [tokenizers] * len(functions)
    weights = args.reward_weights or [1.0] * len(functions)
    for name, values in (("reward_weights", weights), ("reward_processing_classes", tokenizers)):
        if len(values) != len(functions):
            raise ConfigError(
                f"{name} has {len(values)} entries, but reward_funcs has {len(functions)}", hint="give one for each"
            )
    rewards: list[dict[str, Any]] = []
    for source, tokenizer, weight in zip(functions, tokenizers, weights, strict=True):
        function = load_model(source, args, is_reward=True)
        reward: dict[str, Any] = {"function": function, "weight": weight}
        if hasattr(function, "can_generate"):
            reward["function"] = ClassifierReward(function.to(args.device), load_tokenizer(tokenizer, source, args))
        elif log_metric is not None and find_convention(function) == "trl":
            parameters = get_parameters(function) or {}
            if "log_metric" in parameters or has_var_keyword(parameters):
                reward["arguments"] = {"log_metric": log_metric}
        rewards.append(reward)
    return rewards
