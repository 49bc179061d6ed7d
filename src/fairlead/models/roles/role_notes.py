"""Describes the roles of a run, for the console and the manifest."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from fairlead.models.architecture import count_fused_expert_parameters, get_router_loss_coef, is_multimodal
from fairlead.models.loading.load import Base
from fairlead.models.loading.location import read_meta
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.roles.role_layout import ModuleNames, Networks, RoleLayout
from fairlead.utils.messages import DetailText

_OTHER_BASE = "its base model was"


def describe(networks: Networks, base: Base, forms: RoleLayout, roles: Iterable[str]) -> tuple[str, ...]:
    """Return one line about each role."""
    name = base.model.name_or_path or base.model.config.model_type
    notes: list[str] = []
    start = base.start if forms.adapter is not None else None
    if start is not None:
        notes.append(f"policy: continues the adapter {start.describe()} on its base model {name}, without merging")
    if "reference" in roles:
        description = _describe_reference(networks, base, forms, name)
        if forms.reference == "moving":
            description += "; it follows the policy"
        notes.append(f"reference: {description}")
    if forms.value_weights is not None:
        notes.append(f"value: a separate model, initialised from the reward model {forms.value_weights.folder}")
    if forms.reward is not None:
        notes.append(f"reward: on the policy's base, {_describe_frozen(forms.reward, base)}")
    # The roles are routine, unless an adapter is used on other weights than it was trained on.
    notes = [note if _OTHER_BASE in note else DetailText(note) for note in notes]
    return (*notes, *_describe_architecture(base, forms))


def _describe_reference(networks: Networks, base: Base, layout: RoleLayout, model_name: str) -> str:
    is_copy = networks.reference is not None
    if layout.adapter is not None:
        if base.start is None:
            return f"a copy of {model_name}" if is_copy else f"{model_name} with adapters disabled"
        adapter = _describe_frozen(base.start, base)
        return f"a copy of {model_name} with {adapter}" if is_copy else adapter
    if not is_copy:
        return "log-probabilities of the initial model, computed before the first step"
    if layout.num_layers_unfrozen and not layout.separate:
        layers = "layer" if layout.num_layers_unfrozen == 1 else f"{layout.num_layers_unfrozen} layers"
        return f"a frozen copy of the last {layers}; the other layers are shared"
    return "a frozen copy of all weights"


def _describe_frozen(saved: StartAdapter, base: Base) -> str:
    trained_with = read_meta(saved.path).get("base", {}).get("quantize")
    loaded_with = base.quantize and base.quantize.model_dump()
    description = f"the frozen adapter {saved.describe()}, sha256 {saved.sha256}"
    if trained_with == loaded_with:
        return description
    before, now = (f"in {config['bits']} bits" if config else "unquantised" for config in (trained_with, loaded_with))
    return f"{description}; {_OTHER_BASE} {before} in training and is {now} now"


def _describe_architecture(base: Base, layout: RoleLayout) -> Iterator[str]:
    config = base.model.config
    if is_multimodal(config):
        yield f"{config.model_type} is multimodal: only its text model is trained, and the other parts stay unchanged"
    if not (num_expert_parameters := count_fused_expert_parameters(base.model)):
        return
    if any(hasattr(module, "parameter_name") for module in base.model.modules()):
        yield f"each expert has its own adapter{', and the experts are not quantised' if base.quantize else ''}"
    elif layout.adapter is not None:
        adapted = ModuleNames(name for name, module in base.model.named_modules() if hasattr(module, "lora_A"))
        yield (
            f"the experts ({num_expert_parameters:,} parameters) are stored as fused tensors, so they get no adapters"
            f"{' and are not quantised' if base.quantize else ''}; adapted: {adapted} "
            "(model.adapter.target_parameters=experts adapts the experts too)"
        )
    if coef := get_router_loss_coef(config):
        yield f"the router's load-balancing loss is added with the weight {coef:g}, as config.json specifies"
    elif layout.adapter is None:
        yield "the router's load-balancing loss is off; set output_router_logits in config.json to enable it"
