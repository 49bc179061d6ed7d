"""Describes the adapter of a peft model that the user passed, without changing that model."""

from __future__ import annotations

import re
import shutil
import weakref
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import torch
from torch import nn

from fairlead.config import AdapterSection
from fairlead.errors import ModelError
from fairlead.models.architecture import is_multimodal, list_classifier_modules, list_other_modalities
from fairlead.models.lora.adapters import get_adapter_parameters, save_adapter
from fairlead.models.lora.saved import StartAdapter, require_plain_lora

SCORE_WEIGHT = "score.weight"
"""The head of a decoder's sequence classifier."""


@dataclass(frozen=True, slots=True)
class GivenAdapter:
    settings: AdapterSection
    start: StartAdapter | None
    """A temporary copy of its weights, or None if the run initialises them itself."""
    frozen: frozenset[str]
    """The weights that must not be trained, named as by `list_adapter_weights`."""


def read_given_adapter(wrapper: Any, *, keeps_untrained: bool) -> GivenAdapter:
    """Describe an adapter. Unless it ``keeps_untrained`` weights, the run's seed decides those of a new adapter.

    Modules of the base model that the user unfroze become `modules_to_save`, because peft would not save them
    otherwise. Raises ModelError for an adapter or an unfrozen weight that cannot be trained.
    """
    require_plain_lora(wrapper)
    base = wrapper.get_base_model()
    unfrozen = _list_unfrozen_modules(base)
    folder = Path(mkdtemp())
    weakref.finalize(base, shutil.rmtree, folder, ignore_errors=True)
    save_adapter(wrapper, wrapper.active_adapter, folder)
    saved = StartAdapter.read(folder)

    heads = ["score"] if hasattr(base, "score") else list_classifier_modules(base)
    whole = [name for name in (*saved.settings.modules_to_save, *unfrozen) if name != "score"]
    settings = saved.settings.model_copy(update={"modules_to_save": tuple(whole)})
    start = replace(saved, settings=settings, is_passed=True) if keeps_untrained or is_trained(wrapper) else None

    weights = list_adapter_weights(wrapper, wrapper.active_adapter)
    if not any(each.requires_grad for each in wrapper.parameters()):  # peft loads an adapter for inference by default.
        return GivenAdapter(settings, start, frozenset())
    for name, weight in base.named_parameters():
        if name.rpartition(".")[0] in unfrozen or set(heads) & set(name.split(".")):
            weights.setdefault(name, weight)
    return GivenAdapter(settings, start, frozenset(name for name, each in weights.items() if not each.requires_grad))


def list_adapter_weights(wrapper: Any, adapter: str) -> dict[str, nn.Parameter]:
    """Return an adapter's parameters under names that do not depend on its own. Tied ones are listed twice."""
    own = set(get_adapter_parameters(wrapper, adapter).values())
    infix = re.compile(rf"(?:\.modules_to_save|(\.lora_\w+))\.{re.escape(adapter)}\b")
    parameters = wrapper.get_base_model().named_parameters(remove_duplicate=False)
    return {infix.sub(r"\1", name): parameter for name, parameter in parameters if parameter in own}


def is_trained(wrapper: Any) -> bool:
    """Return whether the active adapter changes the outputs of its base model."""
    for name, weight in list_adapter_weights(wrapper, wrapper.active_adapter).items():
        if ".lora_B." in name and weight.any():
            return True
    for module in wrapper.modules():
        if "modules_to_save" in module._modules and wrapper.active_adapter in module.modules_to_save:
            copies = module.modules_to_save[wrapper.active_adapter].parameters()
            if not all(map(torch.equal, copies, module.original_module.parameters())):
                return True
    return False


def _list_unfrozen_modules(base: Any) -> list[str]:
    ignored = {"modules_to_save", "original_module", *list_classifier_modules(base)}
    towers = list_other_modalities(base) if is_multimodal(base.config) else {}
    modules: dict[str, None] = {}
    for name, weight in base.named_parameters():
        if not weight.requires_grad or ".lora_" in name or ignored & set(name.split(".")):
            continue
        owner = name.rpartition(".")[0]
        if name in towers or owner.endswith(".base_layer") or list(base.get_submodule(owner).children()):
            raise ModelError(
                f"{name} has requires_grad=True, but it cannot be trained and saved with the adapter",
                hint="unfreeze only layers of the text model that have no adapter, such as embeddings and norms",
            )
        modules[owner] = None
    return list(modules)
