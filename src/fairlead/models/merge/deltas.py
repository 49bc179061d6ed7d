"""Applies a saved peft adapter to the tensors of its base model, one at a time and in fp32, without loading a model.

It supports LoRA, rsLoRA, DoRA and `modules_to_save`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import ModelError
from fairlead.models.loading.tensors import Tensors

PREFIX = "base_model.model."
_LORA_KEY = re.compile(
    r"(?P<module>.+)\.(?P<part>lora_A\.weight|lora_B\.weight|lora_embedding_A|lora_embedding_B"
    r"|lora_magnitude_vector(?:\.weight)?)"
)
_OTHER_ADAPTER_KEY = re.compile(r"lora_|token_adapter|hada_|lokr_|ia3_|oft_|vera_")
_UNSUPPORTED_OPTIONS = ("layer_replication", "alora_invocation_tokens", "target_parameters", "trainable_token_indices",
            "megatron_config", "arrow_config")  # fmt: skip


@dataclass(frozen=True, slots=True)
class Delta:
    """A saved adapter, whose tensors are read on demand."""

    folder: Path
    settings: Mapping[str, Any]
    """The contents of adapter_config.json."""
    modules: Mapping[str, Mapping[str, str]]
    """For each adapted module, the file keys of its lora_A, lora_B and DoRA magnitude."""
    replaced: Mapping[str, str]
    """The file keys of tensors that replace those of the base, such as resized embeddings."""
    trained: Mapping[str, str]
    """The file keys of tensors in `modules_to_save`. Replacing one does not affect a tensor that is tied to it."""
    tensors: Tensors
    unsupported: str = ""
    """Describes a feature that only peft can merge."""

    @classmethod
    def read(cls, folder: Path) -> Delta:
        """Read an adapter's configuration and tensor names. Raises ModelError if some of its tensors are missing."""
        settings = read_settings(folder)
        peft_type = settings.get("peft_type")
        unsupported = [name for name in _UNSUPPORTED_OPTIONS if settings.get(name)]
        tensors = Tensors(folder, ("adapter_model",))
        if peft_type != "LORA" or unsupported:
            description = f"of the type {peft_type}" if peft_type != "LORA" else f"with {', '.join(unsupported)}"
            return cls(folder, settings, {}, {}, {}, tensors, description)
        modules: dict[str, dict[str, str]] = {}
        replaced: dict[str, str] = {}
        trained: dict[str, str] = {}
        modules_to_save = settings.get("modules_to_save") or ()
        for key in tensors.shapes:
            name = key.removeprefix(PREFIX)
            if match := _LORA_KEY.fullmatch(name):
                part = match["part"].removesuffix(".weight").replace("embedding_", "")
                modules.setdefault(match["module"], {})[part] = key
            elif _OTHER_ADAPTER_KEY.search(name):
                return cls(folder, settings, {}, {}, {}, tensors, f"with the tensor {key}")
            elif any(f".{name}".rpartition(".")[0].endswith(f".{module}") for module in modules_to_save):
                trained[name] = key
            else:
                replaced[name.replace(".base_layer.", ".")] = key
        for module, parts in modules.items():
            required = {"lora_A", "lora_B", *(["lora_magnitude_vector"] if settings.get("use_dora") else [])}
            if missing := sorted(required - parts.keys()):
                raise ModelError(
                    f"the adapter {folder} is incomplete: {module} is missing {', '.join(missing)}",
                    hint="download or save the adapter again",
                )
        return cls(folder, settings, modules, replaced, trained, tensors)

    @property
    def scores(self) -> bool:
        return self.settings.get("task_type") == "SEQ_CLS"

    @property
    def named(self) -> list[str]:
        """The names of all base tensors that the adapter changes."""
        return [*(f"{module}.weight" for module in self.modules), *self.replaced, *self.trained]

    def shape(self, name: str) -> tuple[int, ...] | None:
        """Return the shape of the tensor that replaces ``name``, or None if the adapter does not replace it."""
        key = self.trained.get(name) or self.replaced.get(name)
        return None if key is None else self.tensors.shapes[key]

    def apply(
        self, name: str, weight: Tensor | None, tied: str | None, *, transposed: bool, device: str
    ) -> Tensor | None:
        """Return ``weight`` with the adapter applied, or None if neither the base nor the adapter has this tensor.

        The formulas are peft's. LoRA is W + s B A, with s = alpha / r (Hu et al. 2021) or alpha / sqrt(r)
        (Kalajdzievski 2023). DoRA is m (W + s B A) / ||W + s B A||, with the norm taken over the inputs of each
        output (Liu et al. 2024, eq. 5).

        Args:
            tied: the other name of the tensor, if it is tied in the base model.
            transposed: whether the tensor is stored as [in, out], as in GPT-2's Conv1D and in embeddings.
            device: the device of the matmul and of its result. A tensor without LoRA weights is not moved.
        """
        key = self.trained.get(name) or self.replaced.get(name) or (self.replaced.get(tied) if tied else None)
        if key is not None:
            weight = self.tensors.read(key)
        parts = self.modules.get(name.removesuffix(".weight"))
        if weight is None or parts is None or not name.endswith(".weight"):
            return weight
        lora_a, lora_b = (self.tensors.read(parts[part]).to(device, torch.float32) for part in ("lora_A", "lora_B"))
        shape = weight.shape if weight.dim() == 2 else (0, 0)
        inputs, outputs = shape if transposed else reversed(shape)
        if (lora_a.shape[1], lora_b.shape[0]) != (inputs, outputs):
            raise ModelError(
                f"the adapter {self.folder} belongs to a different base model: its {name} maps {lora_a.shape[1]} to "
                f"{lora_b.shape[0]} features, but that of the base maps {inputs} to {outputs}",
                hint="set base_model_name_or_path in adapter_config.json to the model it was trained on",
            )
        scaling = self._get_scaling(name.removesuffix(".weight"), lora_a.shape[0])
        left, right = (lora_a.T, lora_b.T) if transposed else (lora_b, lora_a)
        merged = weight.to(device, torch.float32, copy=True).addmm_(left, right, alpha=scaling)
        if "lora_magnitude_vector" in parts:
            magnitude = self.tensors.read(parts["lora_magnitude_vector"]).to(device, torch.float32)
            input_dim = 0 if transposed else 1
            merged *= (magnitude / merged.norm(dim=input_dim)).unsqueeze(input_dim)
        return merged

    def _get_scaling(self, module: str, rank: int) -> float:
        alphas: Mapping[str, float] = self.settings.get("alpha_pattern") or {}
        alpha = next((a for key, a in alphas.items() if re.match(rf"(.*\.)?({key})$", module)), None)
        alpha = self.settings["lora_alpha"] if alpha is None else alpha
        return alpha / (math.sqrt(rank) if self.settings.get("use_rslora") else rank)


def read_settings(folder: Path) -> dict[str, Any]:
    """Return the contents of a folder's adapter_config.json. Raises ModelError if it is damaged."""
    path = folder / "adapter_config.json"
    try:
        return json.loads(path.read_text("utf-8"))
    except (OSError, ValueError) as error:
        raise ModelError(f"cannot read {path}: {error}", hint="download or save the adapter again") from error
