"""The forward pass of a role.

Each pass runs the backbone, gathers the hidden state that precedes each target token, and applies the output head in
chunks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import torch
from torch import Tensor

from fairlead.images.markers import has_image_ids
from fairlead.models import patches
from fairlead.models.fast import attention
from fairlead.models.fast.attention import build_attention_arguments
from fairlead.models.fast.forest import Forest
from fairlead.models.fast.length_groups import compute_by_length
from fairlead.models.fast.varlen import Varlen
from fairlead.models.generic import classify, run_model
from fairlead.models.image_inputs import ImageInputs
from fairlead.models.lm_head import build_readout, unpack_support
from fairlead.models.offload import offload_except_shapes
from fairlead.models.patches import Patch
from fairlead.models.roles.networks import RoleNetworks
from fairlead.models.token_outputs import compute_from_hidden, compute_from_logits, compute_kl
from fairlead.ops.divergence import map_logits
from fairlead.ops.logprobs import Readout, full_kl
from fairlead.ops.masked import select_rows
from fairlead.types import DistillationBatch, Outputs, TokenBatch
from fairlead.utils import devices

if TYPE_CHECKING:
    from fairlead.models.architecture import Network


class LayerCache(Protocol):
    """Stores the output of the frozen lower layers, so that later passes over the same texts can skip them."""

    def fill(self, models: Models, batches: Iterable[TokenBatch], num_tokens: int) -> None: ...

    def skipping(self, network: Network, batch: TokenBatch) -> contextlib.AbstractContextManager[None]: ...


@dataclass(frozen=True, slots=True)
class _States:
    """The outputs of a network for one batch."""

    hidden: Tensor
    """The last hidden states [B, T, H]."""
    logits: Tensor | None = None
    """The model's own logits [B, T, V]. They are computed only if the head cannot be applied in chunks."""
    router_loss: Tensor | None = None

    def select(self, rows: Tensor, columns: Tensor) -> _States:
        """Return the hidden states [N, H] and logits [N, V] at N positions."""
        positions = rows * self.hidden.shape[1] + columns
        logits = None if self.logits is None else select_rows(self.logits.flatten(0, 1), positions)
        return _States(select_rows(self.hidden.flatten(0, 1), positions), logits)


class Models(RoleNetworks):
    """Computes the outputs of the active role. `RoleNetworks` describes the arguments."""

    frozen_layers: LayerCache | None = None
    images: ImageInputs | None = None

    def prepare_images(self, prompts: Iterable[Sequence[int]]) -> None:
        """Get ready to read images if a prompt has one. Call this before building batches, since it may end packing."""
        ids = None if self.images else next(filter(has_image_ids, prompts), None)
        if ids is None:
            return
        self.images = ImageInputs(self.causal, self.tokenizer, self.fast_paths, ids, self.backend.autocast)
        if self.forest and not self.fast_paths.allows("packing"):
            self.forest = False
            for network, _ in self._by_role.values():
                attention.install(network, "auto", self.device, packed=False)

    def build_token_inputs(
        self, network: Network, ids: Tensor, mask: Tensor | None = None, forest: Forest | None = None
    ) -> dict[str, Any]:
        """Return the arguments that give a network ``ids`` [B, T], with their images."""
        return {"input_ids": ids} if self.images is None else self.images.build(network, ids, mask, forest)

    def get_backbone(self, network: Network) -> Any:
        """Return the part of a network that turns the result of `build_token_inputs` into hidden states."""
        is_text_model = self.images is None or self.images.are_embeddings
        return network.get_decoder() if is_text_model else network.base_model

    def forward(
        self, batch: TokenBatch, needs: frozenset[str], temperature: float = 1.0, *, uniform: bool = False
    ) -> Outputs:
        """Compute the fields of `Outputs` that ``needs`` names, for the active role. For ``uniform``, see `Pass`."""
        network = self.active_network()
        offloading = self.offload_activations()
        if self.is_encoder:
            with offloading, self.autocast():
                (scores,) = self._compute_in_groups(
                    lambda part: [classify(network, self.tokenizer, part.input_ids, part.subtree_end > 0)], batch
                )
            return Outputs(**self._name_scores(scores.squeeze(1)))

        needs_tokens = bool(needs - {"scores"})
        rows, columns = _find_targets(batch)
        with offloading, self.autocast():
            states = self._run(network, batch, needs)

        outputs: dict[str, Tensor] = {}
        if states.router_loss is not None:
            outputs["router_loss"] = states.router_loss
        if needs_tokens:
            preceding = states.select(rows, batch.previous[rows, columns])
            targets = batch.input_ids[rows, columns]
            fields = self._compute_token_fields(batch, preceding, targets, needs, temperature, uniform=uniform)
            for name, values in fields.items():
                outputs[name] = _scatter(values, batch, rows, columns)
        if "scores" in needs:
            last_hidden = select_rows(states.hidden.flatten(0, 1), batch.sequence_ends)
            outputs |= self._name_scores(self.heads["reward"](last_hidden))
        return Outputs(**outputs)

    def _compute_token_fields(
        self,
        batch: TokenBatch,
        preceding: _States,
        targets: Tensor,
        needs: frozenset[str],
        temperature: float,
        *,
        uniform: bool,
    ) -> dict[str, Tensor]:
        """Return the outputs [N] for the target tokens [N], from the states that precede them."""
        network = self.active_network()
        if "divergence" in needs:
            # A rank without a batch of its own still has to take part in a sharded step.
            compare = batch.compare if isinstance(batch, DistillationBatch) else None
            source = self._build_source(network, preceding)
            fields = {"divergence": map_logits(source, compare or (lambda chunk, _: chunk.sum(1)))}
        elif preceding.logits is None:
            hidden = self._cast_for_head(preceding.hidden)
            fields = compute_from_hidden(
                network,
                hidden,
                targets,
                needs,
                temperature,
                batch.support,
                uniform=uniform,
                is_compiled=self.compiles_head,
            )
        else:
            fields = compute_from_logits(preceding.logits, targets, needs, temperature, batch.support)
        if "values" in needs:
            value_inputs = preceding.hidden.detach() if self._value_trunk == "detached" else preceding.hidden
            fields["values"] = self.heads["value"](value_inputs)
        return fields

    def _name_scores(self, scores: Tensor) -> dict[str, Tensor]:
        if self.reward_heads is None:
            return {"scores": scores}
        return {"head_scores": scores, "scores": self.reward_heads.combined(scores)}

    @torch.no_grad()
    def divergence(self, batch: TokenBatch, temperature: float = 1.0) -> Tensor:
        """Return the exact KL(policy || reference) of each token [B, T] in nats, with zeros outside the loss mask.

        If the batch has a support, both distributions are restricted to it.
        """
        outputs = list[Any]()
        for role in ("policy", "reference"):
            with self.use(role):
                outputs.append(self.read_out(batch))
        if isinstance(outputs[0], Readout):
            kl = full_kl(*outputs, temperature=temperature, support=unpack_support(batch.support))
        else:
            kl = compute_kl(*outputs, temperature=temperature, support=batch.support)
        rows, columns = _find_targets(batch)
        return _scatter(kl, batch, rows, columns)

    def read_out(self, batch: TokenBatch) -> Readout | Tensor:
        """Return the active role's logits [N, V] before the unmasked tokens, or the hidden states and head for them."""
        rows, columns = _find_targets(batch)
        network = self.active_network()
        with self.autocast():
            states = self._run(network, batch, frozenset({"logprobs"}))
        preceding = states.select(rows, batch.previous[rows, columns])
        return self._build_source(network, preceding)

    def _build_source(self, network: Network, states: _States) -> Readout | Tensor:
        if states.logits is not None:
            return states.logits
        return build_readout(network, self._cast_for_head(states.hidden))

    def autocast(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which the backbone computes in the same dtype as in training."""
        return (
            contextlib.nullcontext()
            if self.backend.autocast is None
            else torch.autocast(self.device.type, self.backend.autocast)
        )

    def offload_activations(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context in which saved activations move to host memory, if the run offloads them."""
        return offload_except_shapes(self._shapes) if self.offloads_activations else contextlib.nullcontext()

    def plain_attention(self) -> contextlib.AbstractContextManager[Any]:
        """Give the active network transformers' own attention, which its forward method and `generate` expect."""
        if not self.forest:
            return contextlib.nullcontext()
        return attention.use_plain_attention(self.active_network())

    def restore_attention(self) -> None:
        """Permanently restore transformers' attention and peft's layers, before the model is returned to the user."""
        devices.release_optional_memory()
        self.stacks = {}
        self.graphs = {}
        patches.remove(self.network, Patch.LORA, Patch.EXPERTS, Patch.TILES, Patch.SEQUENCES)
        if self.forest:
            attention.install(self.causal, "auto", self.device, packed=False)
            self.forest = False

    def _cast_for_head(self, hidden: Tensor) -> Tensor:
        """Cast the last hidden states to the autocast dtype, so that the head computes in it too."""
        return hidden if self.backend.autocast is None else hidden.to(self.backend.autocast)

    def _run(self, network: Network, batch: TokenBatch, needs: frozenset[str]) -> _States:
        """Run the backbone alone if that suffices, and the model's own forward method otherwise."""
        is_chunked = self.fast_paths.allows("chunked_head")
        needs_logits = not is_chunked and bool(needs - {"scores", "values"})
        needs_router_loss = bool(self.router_loss_coef) and torch.is_grad_enabled() and self._role == self.main

        def run_own_method(part: TokenBatch, **options: bool) -> Any:
            inputs = self.build_inputs(network, part) | options
            return run_model(network, last_logits_only=not needs_logits, output_hidden_states=True, **inputs)

        def compute_states(part: TokenBatch) -> list[Tensor]:
            if is_chunked:
                return [self.run_backbone(network, part)]
            output = run_own_method(part)
            return [output.hidden_states[-1], output.logits] if needs_logits else [output.hidden_states[-1]]

        if needs_router_loss:  # It is a function of all tokens together, so groups would change it.
            output = run_own_method(batch, output_router_logits=True)
            return _States(output.hidden_states[-1], output.logits if needs_logits else None, output.get("aux_loss"))
        return _States(*self._compute_in_groups(compute_states, batch))

    def _compute_in_groups(
        self, compute: Callable[[TokenBatch], Sequence[Tensor]], batch: TokenBatch
    ) -> Sequence[Tensor]:
        """Group padded rows by length, unless the weights are sharded: then all ranks must make equally many passes."""
        if self.forest or self.shards.is_sharded:
            return compute(batch)
        return compute_by_length(compute, batch)

    def build_inputs(self, network: Network, batch: TokenBatch) -> dict[str, Any]:
        """Return the arguments that give a network the tokens of a batch, and say what each attends to."""
        inputs: dict[str, Any]
        if self.forest:
            inputs = build_attention_arguments(batch, self.backend.attention, self.fast_paths)
        else:
            inputs = {"attention_mask": (batch.subtree_end > 0).long()}
        if self.training and self.embedding_noise:
            inputs["inputs_embeds"] = self._add_noise(network.get_input_embeddings()(batch.input_ids), batch)
        else:
            inputs |= self.build_token_inputs(network, batch.input_ids, inputs["attention_mask"], inputs.get("forest"))
        return inputs

    def run_backbone(self, network: Network, batch: TokenBatch) -> Tensor:
        """Return the last hidden states [B, T, H]."""
        if self._can_replay(network, batch):
            return self.graphs[network].run(partial(self._run_padded, network), batch, self.active_adapter)

        inputs = {"position_ids": batch.position_ids, **self.build_inputs(network, batch)}
        with self._use_stack(network), self._skip_frozen_layers(network, batch):
            return self.get_backbone(network)(use_cache=False, **inputs).last_hidden_state

    def _can_replay(self, network: Network, batch: TokenBatch) -> bool:
        """A graph holds the activations of a whole pass, and it reads nothing but the tokens of one row."""
        if network not in self.graphs or not self.fast_paths.allows(attention.PATH):
            return False
        saves_memory = self.uses_checkpointing or self.uses_tiles or self.offloads_activations
        has_other_inputs = self.images is not None or self.frozen_layers is not None or self.embedding_noise > 0
        num_rows, length = batch.input_ids.shape
        return not (saves_memory or has_other_inputs) and num_rows == 1 and length <= self.graphs[network].max_tokens

    def _run_padded(self, network: Network, input_ids: Tensor, position_ids: Tensor, plan: Varlen) -> Tensor:
        inputs = {"input_ids": input_ids, "position_ids": position_ids, **attention.pass_forest(plan)}
        with self._use_stack(network):
            return self.get_backbone(network)(use_cache=False, **inputs).last_hidden_state

    def _use_stack(self, network: Network) -> contextlib.AbstractContextManager[None]:
        # Tiles call the projections again in the backward pass, when their groups no longer have the factors.
        if network not in self.stacks or self.uses_tiles or torch.is_inference_mode_enabled():
            return contextlib.nullcontext()
        return self.stacks[network].use(self.active_adapter)

    def _skip_frozen_layers(self, network: Network, batch: TokenBatch) -> contextlib.AbstractContextManager[None]:
        if self.frozen_layers is None or self._role == "reward":
            return contextlib.nullcontext()
        return self.frozen_layers.skipping(network, batch)

    def _add_noise(self, embedded: Tensor, batch: TokenBatch) -> Tensor:
        """Add NEFTune's uniform noise, bounded by alpha / sqrt(sequence length * H), to the embeddings [B, T, H]."""
        sequence_ids = batch.sequence_ids.clamp(min=0)
        lengths = torch.bincount(batch.sequence_ids[batch.sequence_ids >= 0], minlength=batch.num_sequences)
        bound = self.embedding_noise / (lengths[sequence_ids] * embedded.shape[-1]).sqrt()
        return embedded + torch.empty_like(embedded).uniform_(-1, 1) * bound[..., None].to(embedded.dtype)


def _scatter(values: Tensor, batch: TokenBatch, rows: Tensor, columns: Tensor) -> Tensor:
    """Scatter the values of the target tokens into a [B, T] tensor of zeros."""
    return values.new_zeros(batch.input_ids.shape).index_put((rows, columns), values)


def _find_targets(batch: TokenBatch) -> list[Tensor]:
    """Return the rows and columns of the target tokens.

    They are computed from the host copy of the batch, which avoids a device synchronisation.
    """
    host = batch.host or batch
    rows, columns = host.loss_mask.nonzero(as_tuple=True)
    return [devices.send(indices, batch.input_ids.device) for indices in (rows, columns)]
