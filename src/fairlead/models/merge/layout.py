"""Describes the model that a merge writes, and computes each of its tensors from the base model and the adapters.

The model itself is on the meta device, so only one tensor is in memory at a time.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.errors import ModelError
from fairlead.models.architecture import get_classifier_class, get_language_model_class
from fairlead.models.heads import RewardHeads, build_label_config
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.reward_start import count_labels
from fairlead.models.loading.stored_weights import StoredWeights, Weights
from fairlead.models.loading.tensors import Tensors
from fairlead.models.lora.rounding import round_weights
from fairlead.models.merge.deltas import Delta
from fairlead.models.merge.source import MergeSource


@dataclass(frozen=True, slots=True)
class Layout:
    """The configuration and tensors of a merged model, and their sources."""

    config: Any
    architecture: str
    """The name of the transformers class."""
    shapes: dict[str, tuple[int, ...]]
    """The shape of every tensor, in module order. Tied tensors appear once."""
    integers: dict[str, int]
    """The size in bytes of each tensor that is not floating-point. These keep their dtype."""
    transposed: frozenset[str]
    """The tensors that are stored as [in, out]."""
    tied: dict[str, str]
    """If the base model ties its embedding and head, maps each of the two names to the other."""
    stored: StoredWeights
    """The files of the base model. The merged model uses the same keys."""
    deltas: tuple[Delta, ...]

    @classmethod
    def of(cls, source: MergeSource, config: Any, files: Tensors) -> Layout:
        """Plan a merge. ``config`` is the base model's, and is updated in place to describe the result.

        Raises ModelError if an adapter is unsupported or belongs to a different base model.
        """
        scores = source.scores
        for delta in source.deltas:
            if delta.unsupported:
                raise ModelError(f"{delta.folder} is an adapter {delta.unsupported}, which needs peft to merge")
        if hasattr(config, "quantization_config"):
            del config.quantization_config
        set_labels(config, source)
        model = build_meta_model(config, scores)
        embedding, head = _find_embedding_and_head(model)
        tied = {embedding: head, head: embedding} if head and head not in dict(model.named_parameters()) else {}
        text_config = config.get_text_config()
        for delta in source.deltas:
            shape = delta.shape(embedding)
            text_config.vocab_size = shape[0] if shape else text_config.vocab_size
        if tied and any(_unties_embeddings(delta, embedding, head) for delta in source.deltas):
            config.tie_word_embeddings = text_config.tie_word_embeddings = False
        model = build_meta_model(config, scores)
        tensors: dict[str, Tensor] = dict(model.named_parameters())
        tensors |= {name: tensor for name, tensor in model.state_dict().items() if name in dict(model.named_buffers())}
        tensor_names = {*tensors, *tied}
        for delta in source.deltas:
            if (unknown := sorted(set(delta.named) - tensor_names)) and delta.scores == scores:
                raise ModelError(
                    f"the adapter {delta.folder} belongs to a different base model: {source.base_name} has no "
                    f"{unknown[0]}",
                    hint="set base_model_name_or_path in adapter_config.json to the model it was trained on",
                )
        return cls(
            config,
            type(model).__name__,
            {name: tuple(tensor.shape) for name, tensor in tensors.items()},
            {name: tensor.nbytes for name, tensor in tensors.items() if not tensor.is_floating_point()},
            frozenset(
                f"{name}.weight"
                for name, module in model.named_modules()
                if isinstance(module, nn.Embedding) or type(module).__name__ == "Conv1D"
            ),
            tied,
            StoredWeights(files, model),
            source.deltas,
        )

    def sizes(self, dtype: torch.dtype) -> dict[str, int]:
        """Return the size in bytes of each tensor when it is written in ``dtype``."""
        return {
            name: self.integers.get(name, dtype.itemsize * torch.Size(shape).numel())
            for name, shape in self.shapes.items()
        }

    def make(self, name: str, weights: Weights, base: Path, device: str, dtype: torch.dtype) -> Tensor:
        """Compute one merged tensor for saving in ``dtype``. Raises ModelError if it is missing or has the wrong
        shape.
        """
        tied_name = self.tied.get(name)
        key = next((key for key in (name, tied_name) if key in weights), None)
        tensor = stored = None if key is None else weights.read(key)
        for delta in self.deltas:
            tensor = delta.apply(name, tensor, tied_name, transposed=name in self.transposed, device=device)
        if tensor is None:
            description = "its score head" if name == "score.weight" else f"the tensor {name}"
            raise ModelError(f"{base} is missing {description}", hint="check that its weights match its config.json")
        if tuple(tensor.shape) != self.shapes[name]:
            raise ModelError(
                f"{name} has the shape {list(tensor.shape)}, but the model expects {list(self.shapes[name])}",
                hint=f"check that the weights of {base} match its config.json",
            )
        if tensor is not stored and stored is not None and _is_exact(stored, dtype):
            return round_weights(tensor.float(), dtype, name)
        return tensor


def set_labels(config: Any, source: MergeSource) -> None:
    """Give the configuration the labels of the reward adapter that is merged, if there is one."""
    if source.scores and source.deltas and (num_labels := count_labels(str(source.folder))):
        config.num_labels = num_labels
        meta = read_meta(source.folder)
        if num_labels == 1 or "heads" in meta:
            config.update(build_label_config(RewardHeads.read(meta, num_labels, source.folder)))


def build_meta_model(config: Any, scores: bool) -> Any:
    """Build the language model, or the sequence classifier if ``scores`` is set, on the meta device."""
    try:
        with torch.device("meta"):
            return (get_classifier_class if scores else get_language_model_class)(config).from_config(config)
    except ValueError as error:
        raise ModelError(f"transformers cannot build this {config.model_type} model: {error}") from error


def _find_embedding_and_head(model: Any) -> tuple[str, str]:
    """Return the names of the embedding and head weights. The second is empty if the model has no head."""
    modules = (model.get_input_embeddings(), model.get_output_embeddings())
    names = {module: f"{name}.weight" for name, module in model.named_modules() if module in modules}
    return names[modules[0]], names.get(modules[1], "")


def _is_exact(tensor: Tensor, dtype: torch.dtype) -> bool:
    """Return whether ``dtype`` represents the tensor exactly."""
    return torch.equal(tensor.to(dtype).to(tensor.dtype), tensor)


def _unties_embeddings(delta: Delta, embedding: str, head: str) -> bool:
    """Return whether an adapter makes a tied embedding and head differ, through LoRA weights or full training."""
    if {f"{module}.weight" for module in delta.modules} & {embedding, head}:
        return True
    keys = [delta.trained.get(name) or delta.replaced.get(name) for name in (embedding, head)]
    if keys[0] is None or keys[1] is None:
        return bool({embedding, head} & delta.trained.keys())
    return not torch.equal(*(delta.tensors.read(key) for key in keys if key))
