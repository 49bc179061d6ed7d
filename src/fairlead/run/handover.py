"""Turns the networks of a finished run into an ordinary transformers or peft model."""

from __future__ import annotations

import copy
import warnings
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.models.fast import kernels
from fairlead.models.lora.adapters import remove_adapters, save_adapter
from fairlead.models.lora.plain_peft import hide_bitsandbytes, hide_spurious_warnings
from fairlead.models.roles import Models
from fairlead.models.saving.reward_tokenizer import configure_for_classifier
from fairlead.models.saving.save import build_classifier, list_end_tokens, replace_template
from fairlead.rollout.engines.vllm import close_engine
from fairlead.run.data import PythonInputs
from fairlead.types import Text


def hand_over(stage: RunContext, inputs: PythonInputs) -> tuple[Any, Any]:
    """Return the trained model, ready for inference, and its tokenizer. The stage cannot be used afterwards.

    A model that the user passed shares the trained weights, and its `save_pretrained` writes them.
    """
    models = stage.models
    close_engine(models)
    models.restore_attention()
    if stage.ranks.is_sharded:
        return models.network.eval(), models.tokenizer
    kernels.uninstall(models)
    models.disable_checkpointing()
    score = models.heads["reward"].get_parameter("linear.weight") if models.main in models.heads else None
    model = _reload_adapter(models, score, inputs) if models.is_peft else _attach_head(models, score)
    models.causal.config.use_cache = True
    models.causal.eval()
    # Rows that the user rendered need the tokenizer as it was.
    tokenizer = models.tokenizer if inputs.splits or models.is_encoder else _match_tokenizer(stage, model)
    is_users = inputs.tokenizer is not None and models.main != "reward"
    return model.eval(), models.tokenizer if is_users else tokenizer


@torch.no_grad()
def _attach_head(models: Models, score: Tensor | None) -> Any:
    """Return the language model, or a sequence classifier with the head ``score``."""
    model = models.causal
    if score is None:
        return model
    if not hasattr(model, "score"):
        return build_classifier(models, score)
    model.score.weight.copy_(score).requires_grad_(True)
    return model


@hide_bitsandbytes()
def _reload_adapter(models: Models, score: Tensor | None, inputs: PythonInputs) -> Any:
    """Replace the adapters of all roles by the trained one, as peft loads it, under the name that the user chose."""
    from peft import PeftModel

    wrapper = inputs.peft_model
    name = "default" if wrapper is None else wrapper.active_adapter
    with TemporaryDirectory() as folder, hide_spurious_warnings():
        warnings.filterwarnings("ignore", module=r"peft\.")  # The run has reported on this adapter already.
        save_adapter(models.network, models.main, Path(folder), score=score)
        remove_adapters(models.network)
        model = PeftModel.from_pretrained(_attach_head(models, score), folder, name, is_trainable=True)
    if wrapper is not None:
        wrapper.__class__ = type(model)
        vars(wrapper).clear()
        vars(wrapper).update(vars(model))
        model = wrapper
    if inputs.model is not None:
        inputs.model.peft_config = model.peft_config
        inputs.model.save_pretrained = partial(_save_with_adapter, inputs.model, model)
    return model


def _save_with_adapter(base: Any, wrapper: Any, *args: Any, **kwargs: Any) -> Any:
    """While a model contains peft's layers, transformers would save its weights under names that it cannot load."""
    if any(hasattr(module, "base_layer") for module in base.modules()):
        return wrapper.save_pretrained(*args, **kwargs)
    return type(base).save_pretrained(base, *args, **kwargs)


def _match_tokenizer(stage: RunContext, model: Any) -> Any:
    """Return a tokenizer with the run's template, and give the model the end or padding tokens of the saved one."""
    models = stage.models
    renderer = stage.renderer
    template = None if isinstance(stage.records[0], Text) else renderer.chat_template
    tokenizer = replace_template(models.tokenizer, template)
    if models.main == "reward":
        tokenizer = copy.deepcopy(tokenizer)
        configure_for_classifier(tokenizer, renderer.eos)
        # A classifier skips trailing padding, so the end token at which it was trained must not be used for that.
        model.config.get_text_config().pad_token_id = tokenizer.pad_token_id
        models.tokenizer.pad_token = tokenizer.pad_token
    elif models.causal.generation_config is not None:
        models.causal.generation_config.eos_token_id = list_end_tokens(models, renderer.ends)
    return tokenizer
