"""Loads a trainer's model, tokenizer and reward models as TRL does."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoTokenizer

from fairlead import devices
from fairlead.errors import ConfigError, MemoryLimitError, describe_error
from fairlead.images.processor import unwrap_processor
from fairlead.models.architecture import get_classifier_class, get_language_model_class
from fairlead.models.loading import fp8
from fairlead.models.loading.quantize import get_stored_quantisation
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.types import Rollout


def load_model(
    model: Any, args: Any, *, is_reward: bool, quantization_config: Any = None, on_device: bool = True
) -> Any:
    """Load a model from its path or Hub ID. An adapter is loaded with its base, so that training continues it."""
    if not isinstance(model, str | os.PathLike):
        if quantization_config is not None:
            raise ConfigError("quantization_config cannot be applied to a loaded model", hint="pass the model's name")
        return model
    options: dict[str, Any] = {"dtype": torch.float32}
    is_sharded = args.fsdp or (args.fairlead_settings or {}).get("train.shard") == "full"
    name = "cpu" if args.use_cpu else (args.fairlead_settings or {}).get("model.device", "auto")
    if on_device and not is_sharded and devices.has_own_memory(device := devices.pick_device(name)):
        options["device_map"] = {"": device}  # Otherwise the whole model would pass through the host's memory.
    options |= args.model_init_kwargs or {}
    if options.pop("trust_remote_code", False):
        raise ConfigError(
            "model_init_kwargs has trust_remote_code=True, but Fairlead never runs code from a model's repository",
            hint="remove it, or load the model yourself and pass it as model=",
        )
    if quantization_config is not None:
        options["quantization_config"] = quantization_config
    if is_reward:
        options["num_labels"] = 1
    try:
        return _read_model(os.fspath(model), options, is_reward=is_reward)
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
    fp8.finish_loading(loaded, model)
    return loaded


def load_tokenizer(tokenizer: Any, origin: Any, args: Any) -> Any:
    """Return the tokenizer with the configuration's tokens and template. ``origin`` is the model or its path."""
    if tokenizer is None:
        tokenizer = AutoTokenizer.from_pretrained(getattr(origin, "name_or_path", origin), trust_remote_code=False)
    tokenizer = unwrap_processor(tokenizer)
    if path := getattr(args, "chat_template_path", None):
        if not os.path.isfile(path):
            raise ConfigError(
                f"chat_template_path={path!r} is not a file, and another tokenizer's template cannot be cloned",
                hint="give a .jinja file, or add the template and its tokens to the tokenizer and the model yourself",
            )
        tokenizer.chat_template = Path(path).read_text("utf-8")
    for name in ("eos_token", "pad_token"):
        if (token := getattr(args, name, None)) is not None:
            if token not in tokenizer.get_vocab():
                raise ConfigError(
                    f"{name}={token!r} is not in the vocabulary", hint="use one of the tokenizer's tokens"
                )
            setattr(tokenizer, name, token)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return tokenizer


def require_same_weights(model: Any, reference: Any) -> None:
    """Raise ConfigError unless a `ref_model` is a copy of the starting model."""
    ours, theirs = (
        [weight for name, weight in each.named_parameters() if ".lora_A." not in name and weight.any()]
        for each in (model, reference)
    )
    if len(ours) != len(theirs) or not all(torch.equal(a.cpu(), b.cpu()) for a, b in zip(ours, theirs, strict=True)):
        raise ConfigError(
            "ref_model has other weights than model, but the reference is always the starting model",
            hint="remove ref_model",
        )


class ClassifierReward(LoadedReward):
    """A reward model that reads a string prompt and its completion as one text, without a template."""

    def _encode(self, rollout: Rollout) -> dict[str, list[int]]:
        prompt = rollout.prompt.prompt
        if not isinstance(prompt, str):
            return super()._encode(rollout)
        renderer = self.policy_renderer
        completion = rollout.text if renderer is None else renderer.text(rollout.response_ids)
        return {
            "input_ids": self._tokenizer(prompt + completion, add_special_tokens=False).input_ids[-self._max_length :]
        }


def combine_rewards(functions: Any, tokenizers: Any, args: Any) -> list[dict[str, Any]]:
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
        if hasattr(function, "can_generate"):
            function = ClassifierReward(function.to(args.device), load_tokenizer(tokenizer, source, args))
        rewards.append({"function": function, "weight": weight})
    return rewards
