"""Holds the networks of a run's roles, lists their parameters, and switches between the roles."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, cast

import torch
from torch import Tensor, nn

from fairlead.config import AdapterSection
from fairlead.errors import FairleadError, ModelError, describe_error
from fairlead.models import patches
from fairlead.models.architecture import get_router_loss_coef, is_encoder
from fairlead.models.fast import experts, lora_layers, tiles
from fairlead.models.fast.fast_paths import COMPILED_LAYERS, JOINED_PROJECTIONS
from fairlead.models.heads import RewardHeads, ScalarHead
from fairlead.models.loading.load import Base
from fairlead.models.loading.quantised_linear import QuantisedLinear
from fairlead.models.loading.quantize import multiplies_in_float32
from fairlead.models.lora.adapters import activate, get_adapter_parameters
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.lora.targets import exclude_expert_names, find_target_parameters
from fairlead.models.offload import collect_weight_shapes
from fairlead.models.patches import Patch
from fairlead.models.recovery import BatchLimits
from fairlead.models.roles import role_layout, role_notes
from fairlead.models.roles.role_layout import RoleLayout, ValueTrunk
from fairlead.models.roles.shards import Shards
from fairlead.ops.matmul_precision import get_matmul_precision
from fairlead.types import ReferenceUse
from fairlead.utils import devices

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from fairlead.models.architecture import Network
    from fairlead.models.fast.layer_stack import LayerStack
    from fairlead.models.fast.pass_graphs import PassGraphs


SUSPECT_PATHS = (COMPILED_LAYERS, "compiled_attention", JOINED_PROJECTIONS, "kernels")
"""The fast paths that are given up one by one if a pass fails, the likeliest cause first."""


class RoleNetworks(nn.Module):
    """The networks, adapters and heads of a run, which are selected by role.

    Args:
        base: the loaded model, with the adapter to continue if it was saved as one.
        roles: any of policy, reference, reward and value. The policy is trained or, if there is none, the reward.
        adapter, num_layers_unfrozen, value_trunk, num_value_layers, value_start, value_weights, reward, separate,
            reference, zero_score_head: see `RoleLayout`. Passing ``reward`` adds that role.
        reward_heads: the heads of a multi-head reward model that is trained. A saved one records its own.
        frozen: the models are only used for inference, so they need no trainable parameter.
        compared: the outputs of the roles are compared with one another, so all dropout is disabled.

    Raises:
        ModelError: if the options are incompatible, or if no parameter is trainable.
    """

    def __init__(
        self,
        base: Base,
        roles: Iterable[str],
        *,
        adapter: AdapterSection | None = None,
        num_layers_unfrozen: int | None = None,
        value_trunk: ValueTrunk = "shared",
        num_value_layers: int = 1,
        value_start: Literal["policy", "reward"] = "policy",
        value_weights: role_layout.RewardWeights | None = None,
        reward: StartAdapter | None = None,
        separate: bool = False,
        reference: ReferenceUse = "live",
        reward_heads: RewardHeads | None = None,
        zero_score_head: bool = False,
        compared: bool = True,
        gradient_checkpointing: bool = False,
        offload_activations: bool = False,
        seed: int = 0,
        frozen: bool = False,
        autocast: torch.dtype | None = None,
    ) -> None:
        super().__init__()
        roles = tuple(roles)
        if autocast == torch.float16 and not base.fast_paths.allows("float16"):
            autocast = None
        if (
            adapter is not None
            and base.start is not None
            and not find_target_parameters(base.model, base.start.settings)
        ):
            adapter = exclude_expert_names(base.model, adapter)
        layout = RoleLayout(
            adapter,
            num_layers_unfrozen,
            value_trunk,
            num_value_layers,
            value_start,
            value_weights,
            reward,
            separate,
            reference,
            zero_score_head,
        )
        layout.refuse(roles)
        self.main = "policy" if "policy" in roles else "reward"
        """The role that is trained and saved."""
        self.roles = roles if reward is None else (*roles, "reward")
        self.tokenizer = base.tokenizer
        self.forest = base.forest
        self.is_for_inference = frozen
        self.origin = base.origin
        self.fast_paths = base.fast_paths
        self.is_encoder = is_encoder(base.model.config)
        self.batch_limits = BatchLimits(self.fall_back)
        self._suspect_paths = list(SUSPECT_PATHS)
        self.stacks: dict[Network, LayerStack] = {}
        self.graphs: dict[Network, PassGraphs] = {}
        self.compiles_head = False
        """These three are the fast paths that `install_pass_paths` has checked."""
        self.router_loss_coef = get_router_loss_coef(base.model.config)
        self.quantize = base.quantize
        self.offloads_activations = offload_activations
        self.gathered_weights: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext
        """Lets each rank call a sharded model on its own. Everything except a pass with gradients needs it."""
        self.shards = Shards()
        self.embedding_noise = 0.0
        """NEFTune's alpha, which scales the noise that is added to the embeddings during training."""
        self.shared_reward = reward
        self._value_trunk = value_trunk
        self.backend = replace(base.backend, autocast=autocast)
        self._role = ""
        self.place = base.place
        dtype = torch.promote_types(self.backend.dtype, torch.float32)
        self.heads, self.reward_heads = role_layout.build_heads(base, self.roles, layout, reward_heads, dtype, seed)
        networks = role_layout.build(base, roles, self.main, layout, dtype=dtype, seed=seed)
        self.network = networks.main
        self.reference = networks.reference
        self.value = networks.value
        if networks.value_score is not None:
            cast(ScalarHead, self.heads["value"]).start_as(networks.value_score)
        self.continues_adapter = adapter is not None and base.start is not None
        """Whether training continues a saved adapter, which is not merged into the base model."""
        self.is_peft = bool(networks.adapters)
        self.notes = role_notes.describe(networks, base, layout, roles)
        """A description of each role, for the manifest."""
        self._by_role = {role: self._locate_role(role, networks) for role in self.roles}
        self._prepare_layers(disables_dropout=compared)
        self.uses_tiles = False
        self.uses_checkpointing = False
        if gradient_checkpointing:
            self.enable_checkpointing()
        self._is_own_reference = "reference" in roles and not (self.is_peft or self.reference)
        self._has_moving_reference = "reference" in roles and reference == "moving"
        self.exchanged()
        if roles and not self.trainable and not frozen:
            raise ModelError(
                "no parameter is trainable", hint="check model.adapter, and that your model is not completely frozen"
            )
        self.train()

    def _prepare_layers(self, *, disables_dropout: bool) -> None:
        """Remove needless dropout and casts, and install the fast paths of adapters and experts."""
        if disables_dropout:
            role_layout.disable_dropout(self)
        if self.backend.autocast is not None:
            role_layout.disable_input_casting(self)

        if self.is_peft:
            lora_layers.install(self, self.fast_paths, self.backend.autocast)
        needs_casts = self.backend.autocast is not None and self.backend.dtype == torch.float32
        experts.install(self, self.fast_paths, self.device, needs_casts=needs_casts)

    @property
    def can_start_checkpointing(self) -> bool:
        return not self.uses_checkpointing and self.causal.supports_gradient_checkpointing

    @property
    def can_start_offloading(self) -> bool:
        return not self.offloads_activations and devices.has_own_memory(self.device)

    def can_start_tiling(self, num_tokens: int) -> bool:
        return not self.uses_tiles and num_tokens > tiles.TILE_TOKENS and self.fast_paths.allows(tiles.PATH)

    def enable_tiling(self) -> None:
        self.uses_tiles = True
        tiles.install(self, self.fast_paths)

    def disable_tiling(self) -> None:
        self.uses_tiles = False
        patches.remove(self, Patch.TILES)

    def enable_offloading(self) -> None:
        self.offloads_activations = True
        self._shapes = collect_weight_shapes(self.parameters())

    def enable_checkpointing(self) -> None:
        if not self.uses_checkpointing:
            self.uses_checkpointing = True
            for network in {id(network): network for network, _ in self._by_role.values()}.values():
                role_layout.recompute_activations(network)

    def _pair_with_policy(self) -> dict[str, tuple[nn.Parameter, nn.Parameter]]:
        role_network, adapter = self._by_role["reference"]
        network = self.network if adapter is not None else self.reference or role_network
        reference_parameters = dict(network.named_parameters())
        pairs: dict[str, tuple[nn.Parameter, nn.Parameter]] = {}
        for name, parameter in self.network.named_parameters():
            if parameter.requires_grad:
                reference_name = name.replace(f".{self.main}.", ".reference.") if self.is_peft else name
                pairs[name] = (reference_parameters[reference_name], parameter)
        return pairs

    @torch.no_grad()
    def move_reference(self, mix: float) -> None:
        """Update the reference to (1 - mix) * reference + mix * policy."""
        for reference, policy in self.moving.values():
            reference.lerp_(policy.to(reference.dtype), mix)

    def state(self) -> dict[str, nn.Parameter]:
        """Return every parameter that changes during a run: the trainable ones and those of a moving reference."""
        return self.trainable | {f"reference: {name}": parameter for name, (parameter, _) in self.moving.items()}

    def _locate_role(self, role: str, networks: role_layout.Networks) -> tuple[Network, str | None]:
        """Return the language model of a role and the name of its adapter."""
        separate = {"reference": networks.reference, "value": networks.value}.get(role)
        if separate is not None:
            return role_layout.unwrap_peft(separate), None
        network = role_layout.unwrap_peft(networks.main)
        if role in networks.adapters:
            return network, role
        if role == "reference" or not networks.adapters:
            return network, None
        return network, self.main

    # --- properties and parameters ---

    @property
    def causal(self) -> PreTrainedModel:
        """The causal language model without its peft wrapper."""
        return role_layout.unwrap_peft(self.network)

    @property
    def value_shares_trunk(self) -> bool:
        """Whether the value head reads the policy's hidden states, so that one forward pass serves both."""
        return self._value_trunk in ("shared", "detached")

    @property
    def device(self) -> torch.device:
        return self.shards.device or next(self.network.parameters()).device

    @property
    def multiplies_in(self) -> torch.dtype | None:
        """The autocast dtype of the backbone, or None if it computes in the dtype of its weights."""
        return self.backend.autocast

    @property
    def full_precision(self) -> bool:
        """Whether the outputs are independent of the batch layout, up to fp32 rounding."""
        if self.quantize is not None and not multiplies_in_float32(self.causal):
            return False
        is_exact = self.backend.autocast is None and get_matmul_precision() == "highest"
        return is_exact and self.causal.dtype in (torch.float32, torch.float64)

    def embeddings(self) -> set[nn.Parameter]:
        """Return the parameters of the token and position embeddings, which may include a tied output head."""
        return {p for module in self.modules() if isinstance(module, nn.Embedding) for p in module.parameters()}

    def output_heads(self) -> set[nn.Parameter]:
        """Return the parameters of the language model head and of the reward and value heads."""
        heads = [*self.heads.values(), self.causal.get_output_embeddings()]
        return {p for head in heads if head is not None for p in head.parameters()}

    def parameter_counts(self) -> dict[str, Any]:
        """Count all parameters and the trainable ones. Both counts include the heads, which are also listed."""
        networks = [self.heads, self.network, *([] if self.value is None else [self.value])]
        return {
            "total": sum({id(p): n for network in networks for p, n in count_weights(network)}.values()),
            "trainable": sum(p.numel() for p in self.trainable.values()),
            "heads": {role: sum(p.numel() for p in head.parameters()) for role, head in self.heads.items()},
        }

    def count_copy_bytes(self) -> int:
        """Return the size of an unquantised copy of the main network in the dtype that it multiplies in."""
        counts = dict(count_weights(self.causal))
        return sum(counts.values()) * (self.multiplies_in or self.causal.dtype).itemsize

    def list_replicated(self) -> set[nn.Parameter]:
        """Return the parameters that every rank keeps whole in a sharded run: all adapters, and the heads with them."""
        if not self.is_peft:
            return set()
        parameters = {*self.trainable.values(), *self.heads.parameters()}
        for network in (self.network, self.reference, self.value):
            for name in getattr(network, "peft_config", ()):
                parameters.update(get_adapter_parameters(network, name).values())
        return parameters

    def reference_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the named tensors of the reference: the base weights, and its adapter if it has one."""
        network, adapter = self._by_role["reference"]
        names = get_adapter_parameters(self.network, adapter) if adapter is not None else {}
        for name, tensor in network.state_dict().items():
            if not (".lora_" in name or ".modules_to_save." in name):
                yield name, tensor
        yield from names.items()

    # --- switching roles ---

    @contextlib.contextmanager
    def use(self, role: str) -> Iterator[None]:
        """Activate the adapter of ``role`` without changing which parameters are trainable.

        Run both the forward and the backward pass inside this context.
        """
        if role not in self.roles:
            raise ModelError(f"this run has no role {role!r}; it has {', '.join(self.roles)}")
        if role == "reference" and self._is_own_reference and self._initial_writes != self._count_writes():
            raise ModelError(
                "the policy has been updated, so it can no longer serve as its own reference",
                hint='set Algorithm.reference to "live" to keep a frozen copy',
            )
        previous_role = self._role
        self._role = role
        self._activate(role)
        try:
            yield
        finally:
            self._role = previous_role
            if previous_role:
                self._activate(previous_role)

    @contextlib.contextmanager
    def use_base(self) -> Iterator[None]:
        """Make the main role run without its adapter."""
        network, adapter = self._by_role[self.main]
        self._by_role[self.main] = network, None
        try:
            with self.use(self.main):
                yield
        finally:
            self._by_role[self.main] = network, adapter
            self._activate(self._role or self.main)

    def forget_parameters(self) -> None:
        """Drop the cached parameter lists until `exchanged`, because they would keep replaced weights in memory."""
        self.trainable = {}
        self._requires_grad = []
        self.moving = {}

    def exchanged(self) -> None:
        """Refresh the cached parameter lists. Call this after parameters have been replaced, as FSDP does."""
        self.trainable = {name: p for name, p in self.named_parameters() if p.requires_grad}
        self._requires_grad = [(p, p.requires_grad) for p in self.network.parameters()] if self.is_peft else []
        self._shapes = collect_weight_shapes(self.parameters()) if self.offloads_activations else set[tuple[int, ...]]()
        self._initial_writes = self._count_writes()
        self.moving = self._pair_with_policy() if self._has_moving_reference else {}
        """For a moving reference, pairs each of its parameters with the policy's, by name."""

    def set_requires_grad(self, parameter: nn.Parameter, is_trained: bool) -> None:
        """Pause or continue the training of one of the `trainable` parameters, which stays in the checkpoints."""
        parameter.requires_grad_(is_trained and any(each is parameter for each in self.trainable.values()))
        self._requires_grad = [(each, each.requires_grad) for each, _ in self._requires_grad]

    def _count_writes(self) -> int:
        """Return a counter that increases whenever a trainable parameter is modified in place."""
        return sum(parameter._version for parameter in self.trainable.values())

    def _activate(self, role: str) -> None:
        network, adapter = self._by_role[role]
        if self.is_peft and network is self.causal:
            self._switch_adapter(adapter)

    def _switch_adapter(self, adapter: str | None) -> None:
        activate(self.network, adapter)
        for parameter, is_trained in self._requires_grad:
            parameter.requires_grad_(is_trained)

    def active_network(self) -> Network:
        """Return the language model of the active role, with its adapter enabled. Samplers decode with it."""
        return self._by_role[self._role][0] if self._role else self.causal

    @property
    def active_adapter(self) -> str | None:
        """The name of the adapter with which `active_network` computes."""
        network, adapter = self._by_role[self._role or self.main]
        # A separate network has at most one adapter, which is named after its role.
        return adapter if network is self.causal else self._role

    def fall_back(self, error: Exception) -> bool:
        """After a failed pass, disable the next GPU kernel that may have caused it. Return whether to try again."""
        uses_kernels = devices.has_cuda_kernels(self.device) or self.backend.compiles
        if isinstance(error, FairleadError) or devices.is_out_of_memory(error) or not uses_kernels:
            return False
        # Attention may have disabled itself in the middle of the pass, which must then be repeated too.
        decisions = self.fast_paths.as_dict().items()
        active = {name for name, path in decisions if path["used"] or name == "compiled_attention"}
        name = next(filter(active.__contains__, self._suspect_paths), None)
        if name is None:
            return False

        self._suspect_paths.remove(name)
        self.fast_paths.disable(name, describe_error(error))
        if name != "compiled_attention":
            self.stacks = {}
            self.compiles_head = False
            for graphs in self.graphs.values():
                graphs.release()
        if name == "kernels":
            patches.remove(self, Patch.KERNEL)
        return True


def count_weights(network: nn.Module) -> Iterator[tuple[nn.Parameter, int]]:
    """Yield each parameter and its number of weights. A 4-bit parameter stores two weights per byte."""
    for module in network.modules():
        for parameter in module.parameters(recurse=False):
            if isinstance(module, QuantisedLinear) and parameter is not module.bias:
                yield parameter, module.in_features * module.out_features if parameter is module.weight else 0
            elif type(parameter).__name__ == "Params4bit":
                linear = cast(Any, module)
                yield parameter, linear.in_features * linear.out_features
            else:
                yield parameter, parameter.numel()
