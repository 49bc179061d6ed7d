"""Reads the folders in which peft or Fairlead has saved an adapter.

One that would not give peft's outputs is refused.
"""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor

from fairlead.config import AdapterSection
from fairlead.errors import ModelError
from fairlead.models.architecture import (
    count_fused_expert_parameters,
    get_language_model_class,
    get_text_prefix,
)
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.lora.plain_peft import hide_bitsandbytes, hide_spurious_warnings
from fairlead.models.lora.targets import (
    FUSED_PROJECTION,
    has_fused_patterns,
    split_fused_name,
)
from fairlead.utils import messages

SCORE = "base_model.model.score.weight"
"""The key under which peft saves the head of a sequence classifier in an adapter file."""
UNSUPPORTED_OPTIONS = (
    "rank_pattern",
    "alpha_pattern",
    "layer_replication",
    "trainable_token_indices",
    "lora_bias",
    "use_qalora",
    "use_bdlora",
    "alora_invocation_tokens",
    "arrow_config",
)
PLAIN_INITIALISATIONS = (True, False, "gaussian", "eva", "orthogonal")
"""The values of `init_lora_weights` that leave the base model alone. With others, such as PiSSA, peft changes it."""
ZERO_FACTORS = (".lora_B.", ".lora_embedding_A")
"""The parts of an adapter that start as zeros."""


@dataclass(frozen=True, slots=True)
class StartAdapter:
    """A saved adapter, which is either used frozen or used to initialise another one."""

    path: Path
    sha256: str
    settings: AdapterSection
    """Its settings. The targets are the full module names that occur in the file."""
    is_passed: bool = False
    """Whether it belongs to a model that was passed in Python. ``path`` is then temporary."""

    def describe(self) -> str:
        return "of the given model" if self.is_passed else str(self.path)

    @classmethod
    def read(cls, folder: Path) -> StartAdapter:
        """Describe a saved adapter. Raises ModelError if it is of a type that cannot be continued."""
        return cls(folder, weights_sha256(folder) or "", read_adapter_settings(folder))


def require_plain_lora(model: Any) -> None:
    """Raise ModelError unless a model has one adapter from peft, which `AdapterSection` can describe."""
    for each in model.peft_config.values():
        if each.is_prompt_learning:
            raise ModelError(f"the model has a {type(each).__name__}, which is not supported", hint="use a LoraConfig")
    if not hasattr(model, "unload"):  # An adapter from transformers' `add_adapter` cannot be removed completely.
        raise ModelError(
            "the model has an adapter from transformers' add_adapter, which is not supported",
            hint="pass the model without it and set model.adapter, or use peft.get_peft_model",
        )
    if len(model.peft_config) > 1:
        raise ModelError(
            f"the model has several adapters: {', '.join(model.peft_config)}",
            hint="remove the others with delete_adapter; Fairlead creates the reference itself",
        )
    if unsupported := _list_unsupported(model.active_peft_config.to_dict()):
        raise ModelError(
            f"the model's adapter uses {', '.join(unsupported)}, which is not supported",
            hint="use a LoraConfig without that; modules_to_save trains whole modules, such as the embeddings",
        )


def _list_unsupported(config: Mapping[str, Any]) -> list[str]:
    """Return the options of a peft configuration that `AdapterSection` cannot express."""
    if config.get("peft_type") != "LORA":
        return [str(config.get("peft_type"))]
    unsupported = [key for key in config if config[key] and key in UNSUPPORTED_OPTIONS]
    if has_fused_patterns(config):
        unsupported = [key for key in unsupported if key not in ("rank_pattern", "alpha_pattern")]
    if config.get("bias", "none") != "none":
        unsupported.append("bias")
    if config.get("use_rslora") and config.get("use_dora"):
        unsupported.append("use_rslora with use_dora")

    initialisation = config.get("init_lora_weights", True)
    if initialisation not in PLAIN_INITIALISATIONS:
        unsupported.append(f"init_lora_weights={initialisation}")
    return unsupported


def read_adapter_settings(folder: Path) -> AdapterSection:
    """Return the settings of an adapter saved by Fairlead or peft, with the targets that occur in its file."""
    config = _read_config(folder)
    weights = read_adapter_weights(folder)
    unsupported = _list_unsupported(config)
    if any(".lora_embedding_" in key for key in weights):
        unsupported.append("LoRA on the embeddings")
    if unsupported:
        raise ModelError(
            f"cannot continue the adapter {folder}, which uses {', '.join(unsupported)}",
            hint=f"merge it into its base model first: fairlead merge {folder} --out DIR",
        )
    parameters = tuple(sorted(config.get("target_parameters") or ()))
    names = list_adapted_modules(weights, parameters)
    if has_fused_patterns(config):
        names |= {part for name in parameters if name.endswith(FUSED_PROJECTION) for part in split_fused_name(name)}
        parameters = tuple(name for name in parameters if not name.endswith(FUSED_PROJECTION))
    # peft lists these heads whether or not the model has them.
    heads = {"score", "classifier", "pre_classifier"} if config.get("task_type") == "SEQ_CLS" else set[str]()
    if config.get("use_dora"):
        method = "dora"
    elif config.get("use_rslora"):
        method = "rslora"
    else:
        method = "lora"
    return AdapterSection(
        method=method,
        rank=config["r"],
        alpha=config["lora_alpha"],
        dropout=config.get("lora_dropout", 0.0),
        target_modules=tuple(sorted(names)),
        target_parameters=parameters,
        modules_to_save=tuple(name for name in config.get("modules_to_save") or () if name not in heads),
    )


def list_adapted_modules(keys: Iterable[str], parameters: Collection[str]) -> set[str]:
    """Return the full names of the modules in an adapter file, without those that wrap one of ``parameters``."""
    names = {key.split(".lora_")[0].removeprefix("base_model.model.") for key in keys if ".lora_" in key}
    return {name for name in names if not any(_owns(name, parameter) for parameter in parameters)}


def _owns(module: str, parameter: str) -> bool:
    """Return whether a module in an adapter file wraps one of the `target_parameters`. peft nests such wrappers."""
    owner = parameter.rpartition(".")[0] or "experts"
    return f".{module}".replace(".base_layer", "").endswith(f".{owner}")


@hide_bitsandbytes()
def read_adapter_weights(folder: Path) -> dict[str, Tensor]:
    """Return the tensors of a saved adapter. Raises ModelError if it cannot have any effect."""
    from peft.utils.save_and_load import load_peft_weights

    try:
        weights = cast(dict[str, Tensor], load_peft_weights(str(folder), device="cpu"))
    except (OSError, ValueError) as error:
        raise ModelError(
            f"cannot read the adapter weights in {folder}: {error}", hint="download or save the adapter again"
        ) from error

    if not weights:
        raise ModelError(
            f"the adapter {folder} has no tensors, so it would change nothing",
            hint="save it again; a sharded trainer has to gather the weights first",
        )
    if _read_config(folder).get("lora_alpha") == 0:
        raise ModelError(
            f"the adapter {folder} has lora_alpha=0, so it would change nothing",
            hint="set lora_alpha in its adapter_config.json to the value with which it was trained",
        )
    return weights


def _read_config(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "adapter_config.json").read_text("utf-8"))


def is_base_weight(key: str, modules_to_save: Iterable[str]) -> bool:
    """Return whether a tensor of an adapter's file replaces one of the base model, as peft may do for embeddings."""
    owner = key.rpartition(".")[0]
    return ".lora_" not in key and not any(f".{name}." in f"{owner}." for name in modules_to_save)


def has_base_weights(folder: Path) -> bool:
    modules_to_save = _read_config(folder).get("modules_to_save") or ()
    return any(is_base_weight(key, modules_to_save) for key in read_adapter_weights(folder))


def warn_if_untrained(folder: Path) -> None:
    """Report an adapter of another toolkit whose weights are those of its start. A run has its verdict for that."""
    if "role" in read_meta(folder) or _read_config(folder).get("init_lora_weights", True) not in PLAIN_INITIALISATIONS:
        return
    weights = read_adapter_weights(folder)
    factors = [weight for key, weight in weights.items() if any(part in key for part in ZERO_FACTORS)]
    if all(".lora_" in key for key in weights) and not any(weight.any() for weight in factors):
        messages.warn(f"warning: the adapter {folder} is untrained, so the model is the same as its base")


def load_saved_adapter(model: Any, folder: str | Path) -> Any:
    """Return `PeftModel.from_pretrained`, without adapters on experts for which the file has no weights.

    peft shortens `target_modules` to names such as `up_proj`. When it loads them again, it takes the name of a shared
    expert's layer for that of the fused experts too.
    """
    from peft import LoraConfig, PeftConfig, PeftModel

    config = PeftConfig.from_pretrained(str(folder))
    keys = read_adapter_weights(Path(folder)).keys()
    if isinstance(config, LoraConfig) and count_fused_expert_parameters(model):
        names = list_adapted_modules(keys, config.target_parameters or ())
        # A file from transformers 4 has a module for each expert, which peft must convert.
        if names <= dict(model.named_modules()).keys():
            config.target_modules = sorted(names)

    # By default, peft reads the file onto an accelerator, even if the model is on another device.
    with hide_spurious_warnings():
        warnings.filterwarnings("error", "Found missing adapter keys")
        try:
            return PeftModel.from_pretrained(model, folder, config=config, torch_device="cpu")
        except UserWarning as warning:  # peft would leave these parts untrained.
            missing = re.search(r"\['(.*?)'", str(warning))
            if missing is None or "missing adapter keys" not in str(warning):
                raise
            raise ModelError(
                f"the adapter {folder} has no weights for {missing[1]}. Its tensors are named like {next(iter(keys))}",
                hint="check its base model and target_modules, and remove any prefix such as torch.compile's _orig_mod",
            ) from None


def is_for_text_model(folder: Path, config: Any) -> bool:
    """Return whether an adapter of a multimodal checkpoint was trained on the text model without its wrapper."""
    if get_language_model_class(config) is get_language_model_class(config, text_only=True):
        return False
    with torch.device("meta"):
        prefix = get_text_prefix(get_language_model_class(config).from_config(config))
    return not any(key.startswith(f"base_model.model.{prefix}") for key in read_adapter_weights(folder))


def read_adapter_score(folder: Path) -> Tensor:
    """Return the score head [K, H] of a reward adapter. Raises ModelError if it has none."""
    score = read_adapter_weights(folder).get(SCORE)
    if score is None:
        raise ModelError(f"{folder} is missing its score head", hint="use a run of `fairlead train reward`")
    return score
