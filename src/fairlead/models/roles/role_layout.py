"""Builds the networks for each role, which either share the policy's weights or copy some or all of them."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import torch
from torch import Tensor, nn

from fairlead.config import AdapterSection
from fairlead.errors import ConfigError, ModelError
from fairlead.models.architecture import (
    freeze_other_modalities,
    get_lm_head,
    is_encoder,
    is_multimodal,
    list_classifier_modules,
)
from fairlead.models.heads import RewardHeads, ScalarHead, get_hidden_size
from fairlead.models.loading.load import Base
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.pretrained import read_model
from fairlead.models.loading.quantize import choose_compute_dtype
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.lora.adapters import Adapter, add_adapters, find_modules_to_save, find_target_modules, is_tied
from fairlead.models.lora.saved import StartAdapter, read_adapter_score
from fairlead.models.lora.targets import find_decoder_layers, find_target_parameters
from fairlead.types import ReferenceUse
from fairlead.utils import devices

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from fairlead.models.architecture import Network

ValueTrunk = Literal["shared", "detached", "adapter", "layers", "model"]


@dataclass(frozen=True, slots=True)
class RewardWeights:
    """A reward model that was saved with its full weights."""

    folder: Path
    slope: float = 1.0
    """The slope at zero of the transform that is applied to its score, for example 1/4 for a sigmoid."""


@dataclass(frozen=True, slots=True)
class RoleLayout:
    """Describes how the roles of a run share weights.

    In full fine-tuning, the reference is a frozen copy of the trainable weights. No copy is made if the reference is
    only used before the first step. With adapters, the reference is the frozen adapter that the policy started from,
    or the base model with adapters disabled. A moving reference has its own adapter, initialised from the policy's.
    With ``separate``, the reference is always a complete copy.
    """

    adapter: AdapterSection | None = None
    """The adapter settings, or None for full fine-tuning."""
    num_layers_unfrozen: int | None = None
    """Without ``adapter``, only this many of the last layers are trained."""
    value_trunk: ValueTrunk = "shared"
    """The backbone that the value head reads.

    - shared: the policy's, which also receives gradients from the value loss.
    - detached: the policy's, without those gradients.
    - adapter: a separate adapter on the same base model.
    - layers: separate copies of the last ``num_value_layers``, on top of the policy's other layers.
    - model: a separate model.
    """
    num_value_layers: int = 1
    value_start: Literal["policy", "reward"] = "policy"
    """Initialise the value from the policy with a zero head, or from the reward model including its head."""
    value_weights: RewardWeights | None = None
    """The reward model that initialises the value, if ``value_trunk`` is "model" and ``value_start`` is "reward"."""
    reward: StartAdapter | None = None
    """A saved reward adapter and its head, which are added as the frozen role "reward"."""
    separate: bool = False
    """Whether the reference is a complete copy, even if disabling an adapter would suffice."""
    reference: ReferenceUse = "live"
    zero_score_head: bool = False
    """Whether a new score head starts at zero instead of at random."""

    def refuse(self, roles: Iterable[str]) -> None:
        """Raise ModelError if the options are incompatible with each other or with ``roles``."""
        is_full = self.adapter is None
        roles = tuple(roles)
        if "value" in roles and is_full and self.value_trunk == "adapter":
            raise ModelError(
                "ppo.value.backbone=adapter needs model.adapter",
                hint="set model.adapter=lora, or choose a different backbone",
            )
        if "value" in roles and not is_full and self.value_trunk == "layers":
            raise ModelError(
                "ppo.value.backbone=layers needs full fine-tuning, but model.adapter is set",
                hint="set ppo.value.backbone=adapter, or remove model.adapter",
            )
        if self.reward is not None and is_full and roles:
            raise ModelError(
                "a LoRA reward cannot share a base model whose weights are trained",
                hint="set model.adapter=lora or model.roles=separate",
            )
        if self.value_start == "reward" and self.value_weights is None:
            if self.reward is None or self.value_trunk not in ("adapter", "model"):
                raise ModelError(
                    "ppo.value.init_from=reward needs a reward that shares the policy's base model, "
                    "and ppo.value.backbone=adapter or model",
                    hint="change those settings, or set ppo.value.init_from=policy",
                )
        elif self.value_start == "reward" and self.value_trunk != "model":
            raise ModelError(
                "initialising the value from a fully fine-tuned reward model needs a separate value model",
                hint="set ppo.value.backbone=model",
            )


@dataclass(slots=True)
class Networks:
    """The result of `build`. Each adapter is named after its role."""

    main: Network
    reference: Network | None
    """The separate reference network, or None if the reference uses ``main``."""
    value: Network | None
    """The separate value network, or None if the value uses ``main``."""
    adapters: dict[str, Adapter]
    """The adapters on ``main``, by name."""
    value_score: Tensor | None = None
    """The initial weights [1, H] of the value head, if they come from a fully fine-tuned reward model."""


def build(
    base: Base, roles: tuple[str, ...], main: str, forms: RoleLayout, *, dtype: torch.dtype, seed: int
) -> Networks:
    """Build the networks of a run. ``main`` is the role that is trained, and ``dtype`` is that of the adapters."""
    networks = Networks(main=base.model, reference=None, value=None, adapters={})
    if forms.adapter is not None:
        networks.adapters[main] = Adapter(forms.adapter, _get_start_adapter(base, forms.adapter))
    main_adapter = networks.adapters.get(main)
    if forms.reward is not None:
        networks.adapters["reward"] = Adapter(forms.reward.settings, forms.reward, trained=False)
    if not networks.adapters:
        _freeze_untrained(base.model, forms.num_layers_unfrozen, has_logprobs="policy" in roles)

    # Copies are made before the adapters are added to the main network.
    if "reference" in roles:
        _add_reference(networks, base, forms, main_adapter, dtype)
    if "value" in roles and forms.value_trunk in ("adapter", "layers", "model"):
        _add_value(networks, base, forms, main_adapter, dtype, seed)
    if networks.adapters:
        networks.main = _call_with_seed(seed, lambda: _add_adapters(base.model, networks.adapters, dtype, base))
    return networks


def _add_adapters(model: Any, adapters: Mapping[str, Adapter], dtype: torch.dtype, base: Base) -> Network:
    if base.place is None:
        return add_adapters(model, adapters, dtype)

    # peft rounds a new adapter to the dtype of its base layer. Weights that will be sharded still have the dtype of
    # their file, so placeholders without memory show peft the dtype that they have in an unsharded run.
    layer_dtype = base.place.dtype
    if base.quantize is not None:
        is_4bit = base.quantize.bits == 4
        layer_dtype = choose_compute_dtype(base.quantize, base.place.device, layer_dtype) if is_4bit else dtype
    layers = model.get_submodule(find_decoder_layers(model)[0])
    copied = [name for adapter in adapters.values() for name in find_modules_to_save(model, adapter.settings)]
    matrices = set(layers.parameters()).difference(*(model.get_submodule(name).parameters() for name in copied))
    stored = {weight: weight.data for weight in matrices if weight.ndim > 1 and type(weight) is nn.Parameter}
    try:
        for weight in stored:
            weight.data = weight.new_zeros((), dtype=layer_dtype).expand(weight.shape)
        return add_adapters(model, adapters, dtype, base_dtype=base.place.dtype)
    finally:
        for weight, data in stored.items():
            weight.data = data


def _add_reference(
    networks: Networks, base: Base, layout: RoleLayout, main_adapter: Adapter | None, dtype: torch.dtype
) -> None:
    """Give the reference a copy of the model or an adapter, unless the base model already serves as it."""
    frozen_adapter = None
    if main_adapter is not None and main_adapter.start is not None:
        frozen_adapter = replace(main_adapter, trained=False)

    if layout.separate or (main_adapter is None and layout.reference != "first"):
        shared = [] if layout.separate else [p for p in base.model.parameters() if not p.requires_grad]
        networks.reference = _copy(base.model, shared=shared, is_read_only=base.place is not None)
        networks.reference.requires_grad_(False)
        if frozen_adapter is not None:
            networks.reference = _add_adapters(networks.reference, {"reference": frozen_adapter}, dtype, base)
    elif frozen_adapter is not None:
        networks.adapters["reference"] = frozen_adapter
    elif layout.adapter is not None and layout.reference == "moving":
        networks.adapters["reference"] = Adapter(layout.adapter, trained=False)


def _add_value(
    networks: Networks, base: Base, layout: RoleLayout, main_adapter: Adapter | None, dtype: torch.dtype, seed: int
) -> None:
    """Give the value a backbone of its own: an adapter, or a copy of some or all layers."""
    adapter = main_adapter
    if layout.reward is not None and layout.value_start == "reward":
        adapter = replace(networks.adapters["reward"], trained=True)
    if layout.value_trunk == "adapter":
        assert adapter is not None
        networks.adapters["value"] = adapter
        return

    num_layers = layout.num_value_layers if layout.value_trunk == "layers" else None
    networks.value = _copy_for_value(base.model, num_layers, is_read_only=base.place is not None)
    if layout.value_weights is not None:
        networks.value_score = _load_reward_backbone(networks.value, layout.value_weights, base)
    if adapter is not None:
        networks.value = _call_with_seed(seed, lambda: _add_adapters(networks.value, {"value": adapter}, dtype, base))


def unwrap_peft(network: Network) -> PreTrainedModel:
    """Return the causal language model without its peft wrapper."""
    # Only the wrapper has this method. An isinstance check would import peft, which takes seconds.
    get_base_model = getattr(network, "get_base_model", None)
    return get_base_model() if get_base_model else cast("PreTrainedModel", network)


def _get_start_adapter(base: Base, section: AdapterSection) -> StartAdapter | None:
    """Return the saved adapter to continue, if any. Raises ConfigError if ``section`` does not match it."""
    if base.start is None:
        return None
    saved, requested = (_resolve_settings(base.model, settings) for settings in (base.start.settings, section))
    conflicts = [f"its {key} is {saved[key]}, not {requested[key]}" for key in saved if saved[key] != requested[key]]
    if conflicts:
        raise ConfigError(
            f"model.adapter does not match the saved adapter {base.start.path}: {'; '.join(conflicts)}",
            hint="remove the model.adapter settings to continue the adapter unchanged, "
            "or run `fairlead merge RUN --out DIR` and start from DIR",
        )
    return base.start


def _resolve_settings(model: PreTrainedModel, section: AdapterSection) -> Mapping[str, Any]:
    """Return the settings that must match for a saved adapter to be continued."""
    settings = {"method": section.method, "rank": section.rank, "alpha": section.alpha}
    for key, names in (
        ("target_modules", find_target_modules(model, section)),
        ("target_parameters", find_target_parameters(model, section)),
        ("modules_to_save", find_modules_to_save(model, section)),
    ):
        settings[key] = ModuleNames(names)
    return settings


class ModuleNames(frozenset[str]):
    """A set of module names, which prints as their number and their last components."""

    def __str__(self) -> str:
        return f"{len(self)} modules ({', '.join(sorted({name.rpartition('.')[2] for name in self}))})"


def _freeze_untrained(model: PreTrainedModel, num_layers: int | None, *, has_logprobs: bool) -> None:
    """Freeze all but the last ``num_layers`` layers or, without that limit, only the parts that are unused."""
    if is_multimodal(model.config):
        freeze_other_modalities(model)
    if num_layers is not None:
        model.requires_grad_(False)
        for name in list_classifier_modules(model):
            getattr(model if hasattr(model, name) else model.base_model, name).requires_grad_(True)
        for parameter in _list_last_layer_parameters(model, num_layers, "model.num_layers_unfrozen"):
            parameter.requires_grad_(True)
    elif not has_logprobs and model.get_output_embeddings() is not None and not is_tied(model):
        get_lm_head(model).requires_grad_(False)


def _list_last_layer_parameters(model: PreTrainedModel, num_layers: int, setting: str) -> list[nn.Parameter]:
    list_name, total = find_decoder_layers(model)
    if num_layers > total:
        raise ModelError(f"{setting}={num_layers}, but the model has {total} layers", hint=f"set it to {total} or less")
    layers = cast(nn.ModuleList, model.get_submodule(list_name))
    return list(layers[total - num_layers :].parameters())


def _copy_for_value(model: PreTrainedModel, num_layers: int | None, *, is_read_only: bool) -> PreTrainedModel:
    """Copy the model's last ``num_layers`` layers, or all of it, for the value. The unused output head stays shared."""
    if num_layers is None:
        head = get_lm_head(model)
        shared = () if is_tied(model) else head.parameters()
        return _copy(model, shared=shared, is_read_only=is_read_only)
    copied_ids = {id(p) for p in _list_last_layer_parameters(model, num_layers, "ppo.value.num_layers")}
    fixed = [p for p in model.parameters() if id(p) not in copied_ids]
    network = _copy(model, shared=fixed, is_read_only=is_read_only)
    for parameter in _list_last_layer_parameters(network, num_layers, ""):
        parameter.requires_grad_(True)
    return network


@torch.no_grad()
def _load_reward_backbone(network: Network, start: RewardWeights, base: Base) -> Tensor | None:
    """Load the backbone of a saved reward model into ``network``, and return its head [1, H] times its slope.

    Several heads are averaged. Returns None on the meta device, which is used for planning. Raises ModelError if the
    reward model has a different architecture or tokenizer.
    """
    folder = start.folder
    hint = "set ppo.value.init_from=policy, or train the reward model from the policy's model"
    if devices.is_meta(base.model.device):
        return None
    if load_tokenizer(str(folder)).get_vocab() != base.tokenizer.get_vocab():
        raise ModelError(
            f"cannot initialise the value from the reward model {folder}: its tokenizer differs from the policy's",
            hint,
        )
    dtype = network.dtype if base.place is None else base.place.dtype
    reward = read_model(str(folder), dtype, base.model.device, kind="sequence classifier")
    try:
        network.base_model.load_state_dict(reward.base_model.state_dict(), assign=base.place is not None)
        network.tie_weights()
    except RuntimeError as error:
        raise ModelError(
            f"cannot initialise the value from the reward model {folder}, whose architecture differs from the "
            f"policy's: {str(error).splitlines()[-1]}",
            hint,
        ) from error
    score = reward.score.weight
    heads = RewardHeads.read(read_meta(folder), len(score), folder)
    return start.slope * (score if heads is None else heads.mean(score.T)[None])


def _copy(model: PreTrainedModel, *, shared: Iterable[nn.Parameter], is_read_only: bool) -> PreTrainedModel:
    """Return a deep copy that reuses the ``shared`` parameters. With ``is_read_only``, the others share storage too."""
    memo = {id(p): nn.Parameter(p.detach(), p.requires_grad) for p in model.parameters()} if is_read_only else {}
    return copy.deepcopy(model, memo | {id(parameter): parameter for parameter in shared})


def _call_with_seed[T](seed: int, make: Callable[[], T]) -> T:
    state = torch.random.get_rng_state()
    torch.manual_seed(seed)
    try:
        return make()
    finally:
        torch.random.set_rng_state(state)


def build_heads(
    base: Base, roles: Sequence[str], form: RoleLayout, several: RewardHeads | None, dtype: torch.dtype, seed: int
) -> tuple[nn.ModuleDict, RewardHeads | None]:
    """Return the scalar heads by role, and the reward's `RewardHeads`. A shared reward's head is loaded and frozen."""
    model = base.model
    if is_encoder(model.config):  # It contains its own head.
        return nn.ModuleDict(), several
    width = get_hidden_size(model)
    score = None
    if form.reward is not None:
        score = read_adapter_score(form.reward.path)
        several = RewardHeads.read(read_meta(form.reward.path), len(score), form.reward.path)
    outputs = {"value": 1, "reward": 1 if several is None else len(several.names)}
    heads = {
        role: ScalarHead(width, role=role, seed=seed, dtype=dtype, outputs=outputs[role]).to(model.device)
        for role in roles
        if role in outputs
    }
    if score is not None:
        heads["reward"].start_as(score)
        heads["reward"].requires_grad_(False)
        if form.value_start == "reward" and form.value_weights is None:
            heads["value"].start_as(score if several is None else several.mean(score.T)[None])
    if "reward" in heads and "policy" not in roles:  # The reward model is the one that is trained.
        if base.score is not None:
            heads["reward"].start_as(base.score)
        elif form.zero_score_head:
            nn.init.zeros_(heads["reward"].linear.weight)
    return nn.ModuleDict(heads), several


def recompute_activations(model: Network) -> None:
    """Enable non-reentrant gradient checkpointing. transformers 5.20 renamed the method that does this."""
    enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable
    enable({"use_reentrant": False})


def stop_recomputing(model: PreTrainedModel) -> None:
    (getattr(model, "activation_checkpointing_disable", None) or model.gradient_checkpointing_disable)()


def disable_input_casting(module: nn.Module) -> None:
    """Stop peft's layers from upcasting their inputs, since autocast would only cast them down again."""
    for child in module.modules():
        if hasattr(child, "cast_input_dtype_enabled"):
            cast(Any, child).cast_input_dtype_enabled = False


def disable_dropout(module: nn.Module) -> None:
    for child in module.modules():
        if isinstance(child, nn.Dropout):
            child.p = 0.0
        for name in ("attention_dropout", "dropout", "activation_dropout", "resid_pdrop", "attn_pdrop"):
            if isinstance(getattr(child, name, None), float):
                setattr(cast(Any, child), name, 0.0)
