"""Reads the weights of a base model one tensor at a time, either as stored or dequantised from bitsandbytes."""

from __future__ import annotations

from typing import Any, Protocol

from torch import Tensor

from fairlead.models.loading.quantize import CLASSES
from fairlead.models.loading.tensors import Tensors


class Weights(Protocol):
    """The tensors of a base model, by their names in the model."""

    def __contains__(self, name: object, /) -> bool: ...
    def read(self, name: str) -> Tensor: ...


class StoredWeights:
    """The weights in a checkpoint. Its keys may differ from the model's, for example by lacking the base model
    prefix.
    """

    def __init__(self, tensors: Tensors, model: Any) -> None:
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

        rules = get_model_conversion_mapping(model)
        renamings = [rule for rule in rules if isinstance(rule, WeightRenaming)]
        converters = [rule for rule in rules if isinstance(rule, WeightConverter)]
        state = model.state_dict()
        self._tensors = tensors
        self.files: dict[str, str] = {}
        """Maps names in the model to keys in the files. Tensors that are fused or split on loading have no entry."""
        self.fused: dict[str, list[str]] = {}
        """Maps the names of the other tensors to the keys that they are made from."""
        for key in tensors.shapes:
            name, stacked = rename_source_key(key, renamings, converters, model.base_model_prefix, state)
            if stacked is None:
                self.files[name if name in state or key not in state else key] = key
            else:
                self.fused.setdefault(name, []).append(key)
        self.is_converted = len(self.files) < len(tensors.shapes)

    def __contains__(self, name: object) -> bool:
        return name in self.files

    def read(self, name: str) -> Tensor:
        return self._tensors.read(self.files[name])


class DequantisedWeights:
    """The weights of a bitsandbytes model, dequantised to the values that its layers compute with."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._names = {*model.state_dict()}

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def read(self, name: str) -> Tensor:
        from transformers.integrations.bitsandbytes import dequantize_bnb_weight
        from transformers.pytorch_utils import Conv1D

        module_name, _, attribute = name.rpartition(".")
        module: Any = self._model.get_submodule(module_name)
        tensor: Tensor = getattr(module, attribute)
        if attribute != "weight" or type(module).__name__ not in CLASSES:
            return tensor.detach()
        tensor = dequantize_bnb_weight(module.weight, getattr(module, "state", None)).detach()
        return tensor.T if getattr(module, "source_cls", None) is Conv1D else tensor
