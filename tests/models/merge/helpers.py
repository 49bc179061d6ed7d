"""Helpers that save tiny random base models and adapters with transformers and peft, and compute their outputs."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from tests.tiny import build_tiny_base, build_tiny_tokenizer

TEXTS = ["why does the lamp flicker?", "Answer: the fuse is loose, or the bulb is old.", "7 * 6 = 42\n\nso it is"]
EMBEDDING = {"llama": "embed_tokens", "gpt2": "wte"}


def save_base(folder: Path, architecture: str = "llama", *, seed: int = 0, **options: Any) -> Path:
    """Save a sharded base model and its tokenizer. The model is wide enough for bitsandbytes."""
    dtype = options.pop("dtype", torch.float32)
    sizes = {"hidden_size": 64, "tie_embeddings": False} | options
    model = build_tiny_base(architecture, dtype, seed, **sizes).model
    model.config._attn_implementation = "sdpa"
    model.save_pretrained(folder, max_shard_size="100KB")
    build_tiny_tokenizer().save_pretrained(folder)
    assert len(list(folder.glob("model-*.safetensors"))) > 1
    return folder


def save_adapter(base_path: Path, folder: Path, *, task: str = "CAUSAL_LM", seed: int = 1, **settings: Any) -> Path:
    """Save a random adapter whose configuration names the model in ``base_path`` as its base."""
    model = load_plain(base_path, scores=task == "SEQ_CLS")
    is_transposed = model.config.model_type == "gpt2"
    defaults: dict[str, Any] = {
        "r": 4,
        "lora_alpha": 6,
        "target_modules": "all-linear",
        "fan_in_fan_out": is_transposed,
    }
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.manual_seed(seed)
        wrapped: Any = get_peft_model(model, LoraConfig(task_type=task, **(defaults | settings)))
        randomize_adapter(wrapped, seed)
        wrapped.peft_config["default"].base_model_name_or_path = str(base_path)
        wrapped.save_pretrained(folder)
    return folder


def randomize_adapter(wrapped: Any, seed: int = 1) -> None:
    """Add noise to the LoRA weights, the DoRA magnitudes and the modules that are trained in full."""
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad():
        for name, parameter in wrapped.named_parameters():
            noise = torch.randn(parameter.shape, generator=generator) * 0.1
            if "magnitude" in name:
                parameter *= 1 + noise
            elif "lora_" in name or "modules_to_save" in name:
                parameter += noise


def load_plain(folder: Path, *, scores: bool = False, **options: Any) -> Any:
    """Load a model with transformers only."""
    if scores:
        return AutoModelForSequenceClassification.from_pretrained(folder, num_labels=1, pad_token_id=0, **options)
    return AutoModelForCausalLM.from_pretrained(folder, **options)


def load_with_peft(base_model: Path | Any, adapter: Path, *, scores: bool = False) -> Any:
    """Load an adapter onto a base model with peft only."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = load_plain(base_model, scores=scores) if isinstance(base_model, Path) else base_model
        return PeftModel.from_pretrained(model, adapter).eval()


@torch.no_grad()
def compute_outputs(model: Any, *, scores: bool = False) -> Tensor:
    """Return the token log-probabilities of TEXTS, or their scores if ``scores`` is set."""
    outputs: list[Tensor] = []
    for text in TEXTS:
        ids = build_tiny_tokenizer()(text, return_tensors="pt")["input_ids"].to(model.device)
        logits = model.eval()(ids).logits.float()
        if scores:
            outputs.append(logits[:, 0])
        else:
            outputs.append(logits.log_softmax(-1)[0, :-1].gather(1, ids[0, 1:, None])[:, 0])
    return torch.cat(outputs).cpu()


def merge_with_peft(base_path: Path, adapter: Path, *, scores: bool = False) -> dict[str, Tensor]:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return load_with_peft(base_path, adapter, scores=scores).merge_and_unload().state_dict()
