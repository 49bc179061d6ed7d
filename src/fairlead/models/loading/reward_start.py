"""Loads the starting point of a reward model: an encoder, or the score head of an existing reward model."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import ModelError
from fairlead.models.architecture import count_usable_positions, get_classifier_class, is_classifier
from fairlead.models.heads import RewardHeads, build_label_config
from fairlead.models.loading.folders import is_adapter, list_chain
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.pretrained import read_config, read_model
from fairlead.models.loading.weights_hash import find_weights_folder
from fairlead.models.lora.rounding import merge_saved_adapter
from fairlead.models.lora.saved import read_adapter_score, read_adapter_weights
from fairlead.utils.messages import WarningText

OUTPUT_LAYERS = ("score.weight", "classifier.weight", "classifier.out_proj.weight")
"""The names that transformers' sequence classifiers give to their last layer."""


def load_encoder(
    origin: str, heads: RewardHeads | None, dtype: torch.dtype, device: torch.device, seed: int = 0
) -> Any:
    """Load an encoder as a classifier with one label per head. Adapters are merged. ``seed`` initialises a new head."""
    *adapters, base = list_chain(origin)
    with torch.random.fork_rng([]):
        torch.default_generator.manual_seed(seed)
        cpu = torch.device("cpu")
        model = read_model(base, dtype, cpu, kind="sequence classifier", needs_head=False, **build_label_config(heads))
    for adapter in reversed(adapters):
        if count_labels(adapter) not in (0, model.config.num_labels):
            raise ModelError(
                f"{adapter} has {count_labels(adapter)} outputs, but {model.config.num_labels} are needed",
                hint=f"run `fairlead merge {adapter} --out DIR`, and start from DIR",
            )
        model = merge_saved_adapter(model, adapter)
    return model.to(device)


def limit_encoder_length(tokenizer: Any, config: Any) -> None:
    """Make `model_max_length` the number of tokens that the encoder can read. Many tokenizers do not state it."""
    with torch.device("meta"):
        limit = count_usable_positions(get_classifier_class(config).from_config(config))
    tokenizer.model_max_length = min(tokenizer.model_max_length, limit or tokenizer.model_max_length)


def count_labels(origin: str) -> int:
    """Return the number of outputs of a saved classifier or its adapter, or 0 for any other model."""
    if not is_adapter(origin):
        config = read_config(origin)
        return config.num_labels if is_classifier(config) else 0
    if json.loads((Path(origin) / "adapter_config.json").read_text("utf-8")).get("task_type") != "SEQ_CLS":
        return 0
    weights = read_adapter_weights(Path(origin))
    return next((len(weights[key]) for name in OUTPUT_LAYERS if (key := f"base_model.model.{name}") in weights), 0)


def describe_head(origin: str, heads: RewardHeads | None) -> tuple[bool, list[str]]:
    """Return whether the checkpoint has a score head that training can continue, and notes for the user."""
    saved = count_labels(origin)
    names = ["reward"] if heads is None else list(heads.names)
    if not saved:
        return False, []
    if saved != len(names):
        problem = f"the score head of {origin} has {saved} outputs and this run needs {len(names)}"
        return False, [WarningText(f"warning: {problem}, so a new one is trained")]
    saved_names = (read_meta(Path(origin)).get("heads") or {}).get("names", names)
    if saved_names != names:
        raise ModelError(
            f"the heads of {origin} are {', '.join(saved_names)}, but this run has {', '.join(names)}",
            hint="list the same reward.attributes in the same order, or start from the base model",
        )
    return True, [f"reward: training continues the score head of {origin}"]


def read_score(origin: str) -> Tensor:
    """Return the score head [K, H] of a decoder that was saved as a sequence classifier."""
    from fairlead.models.loading.tensors import Tensors

    if is_adapter(origin):
        return read_adapter_score(Path(origin))
    tensors = Tensors(find_weights_folder(origin) or Path(origin))
    if "score.weight" not in tensors.shapes:
        raise ModelError(
            f"the head of {origin} is not a linear layer named score, so training cannot continue it",
            hint="start from the language model that it was trained from",
        )
    return tensors.read("score.weight")
