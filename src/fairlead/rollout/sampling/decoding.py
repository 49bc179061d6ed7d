"""Prepares a network for decoding, with each fast path that passes its check, and opens its decoders."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from fairlead.models import patches
from fairlead.models.architecture import get_lm_head
from fairlead.models.fast import recurrent
from fairlead.models.fast.fast_paths import COMPILED_LAYERS, MERGED_WEIGHTS, MismatchError, make_probe_ids
from fairlead.models.fast.layer_check import MAX_KINDS
from fairlead.models.fast.lora_layers import hold_dora_scales
from fairlead.models.lm_head import use_sampling_head
from fairlead.models.roles import Models
from fairlead.models.roles.shards import GATHERED_SAMPLING
from fairlead.ops.compilation import count_graphs
from fairlead.rollout.sampling import checks, cpu, cuda_graphs, linears, products
from fairlead.rollout.sampling.layers import DecodingLayer, GroupPlan, plan_groups, select_kinds
from fairlead.rollout.sampling.linears import Matmul
from fairlead.rollout.sampling.model_decoder import BatchReader, ModelDecoder, ReaderClass, RowReader, UncachedReader
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.rollout.sampling.static_memory import StaticMemory
from fairlead.utils import devices

CONTINUOUS = "continuous_batching"
JOINED = "joined_decoding"
COMPILED = "compiled_decoding"
FLASH = "flash_decoding"
KEPT_CACHE = "kept_cache"

Plans = Mapping[nn.Module, tuple[GroupPlan, ...]]


@dataclass(slots=True)
class _Kept:
    """What a loaded model keeps from one round of sampling to the next."""

    memory: StaticMemory
    cpu_matmuls: cpu.CpuMatmuls = field(default_factory=cpu.CpuMatmuls)
    plans: dict[nn.Module, Plans] = field(default_factory=dict[nn.Module, Plans])


_KEPT: WeakKeyDictionary[Models, _Kept] = WeakKeyDictionary()


def release_sampling_memory(models: Models) -> None:
    """Drop the copies of weights that speed up sampling, for models that will not sample again."""
    _KEPT.pop(models, None)


@contextmanager
def decoding(models: Models, role: str, *, is_lasting: bool = False) -> Iterator[Decoding]:
    """Prepare the network of a role for decoding, and restore it afterwards. Its weights must not change meanwhile.

    A block that ``is_lasting``, as in a chat or a server, may take longer to prepare.
    """
    if models.fast_paths.allows(GATHERED_SAMPLING):
        models.shards.hold_all_layers()

    # Only the decoder layers compute under autocast. Its cache would hold a second copy of the weights, and a graph
    # would go on reading that copy after the next update.
    no_autocast = torch.autocast(models.device.type, enabled=False, cache_enabled=False)
    with models.use(role), no_autocast, ExitStack() as stack:
        network = models.active_network()
        stack.callback(network.train, network.training)
        stack.enter_context(hold_dora_scales(network.eval()))
        with torch.no_grad():
            prepared = Decoding(models, network, stack, is_lasting=is_lasting)
        yield prepared


class Decoding:
    """A network that is ready to decode. ``stack`` undoes its changes."""

    def __init__(self, models: Models, network: Any, stack: ExitStack, *, is_lasting: bool) -> None:
        self._models = models
        self._is_lasting = is_lasting
        self.network = network
        self._paths = models.fast_paths
        self._probe = checks.DecoderProbe(models, network)
        self._kept = _KEPT.setdefault(models, _Kept(StaticMemory(self._paths, models.device)))
        if models.shards.is_sharded:  # Copies that outlive the block would keep gathered weights in memory.
            stack.callback(self._forget_copies)
        stack.enter_context(self._kept.memory.use(network))

        is_packed = models.forest and self._paths.allows("chunked_head")
        self.is_continuous = is_packed and self._paths.check(CONTINUOUS, self._check_slots)
        """Whether rows can join a batch, because the network has a `SlotDecoder`."""
        if not self.is_continuous:
            stack.enter_context(models.plain_attention())
        self._reader = BatchReader if self.is_continuous else self._choose_reader()
        self._uses_flash = self.is_continuous and self._allows_flash()

        if self._paths.allows("chunked_head") and models.backend.compute_dtype.itemsize < 4:
            stack.enter_context(use_sampling_head(network, self._cast_weight))
        # The matmuls keep references to their weights.
        if models.shards.has_all_layers and self._reader is not UncachedReader:
            self._install_layers(stack)

    def open_decoder(self, num_slots: int, capacity: int, *, has_own_cache: bool = False) -> SlotDecoder | ModelDecoder:
        """Return the fastest decoder. Of those without their own cache, only one may be in use at a time."""
        if not self.is_continuous:
            return self.open_model_decoder()
        uses_graphs = self._allows_graphs()
        memory = self._kept.memory if uses_graphs and not has_own_cache else None
        return self._open_slots(num_slots, capacity, uses_graphs=uses_graphs, memory=memory)

    def open_model_decoder(self) -> ModelDecoder:
        return ModelDecoder(self._models, self.network, self._reader)

    def keeps_cache(self) -> bool:
        """Return whether a `SlotDecoder` keeps the cache of an episode between its turns."""
        if recurrent.is_hybrid(self.network):
            self._paths.disable(KEPT_CACHE, "a recurrent state cannot return to an earlier token", quiet=True)
        return self._paths.check(KEPT_CACHE, partial(checks.check_kept_cache, self._models, self.network))

    def _open_slots(self, num_slots: int, capacity: int, **options: Any) -> SlotDecoder:
        return SlotDecoder(self._models, self.network, num_slots, capacity, uses_flash=self._uses_flash, **options)

    def _forget_copies(self) -> None:
        self._kept.cpu_matmuls = cpu.CpuMatmuls()

    # --- Decoders ---

    def _check_slots(self) -> None:
        self._probe.check(SlotDecoder(self._models, self.network, 2, 8))

    def _choose_reader(self) -> ReaderClass:
        for name, reader in (("batched_cache", BatchReader), ("cache", RowReader)):
            if self._paths.check(name, partial(self._probe.check, ModelDecoder(self._models, self.network, reader))):
                return reader
        return UncachedReader

    def _allows_flash(self) -> bool:
        device = self._models.device
        if not devices.has_cuda_kernels(device) or self._models.backend.attention not in ("auto", "flash"):
            return False

        def check() -> None:
            decoder = SlotDecoder(self._models, self.network, 1, 2)
            decoder.start(deque([Request(0, tuple(make_probe_ids(self.network, 1).tolist()))]))
            if decoder.cache.suits_flash and not devices.has_only_fast_fp16(device):
                checks.check_flash(decoder.cache)
            else:
                self._paths.disable(FLASH, "the kernel does not support this model, dtype or GPU", quiet=True)

        return self._paths.check(FLASH, check)

    def _allows_graphs(self) -> bool:
        backend = self._models.backend
        if backend.captures_graphs and not cuda_graphs.can_capture(self.network, backend):
            self._paths.disable(cuda_graphs.PATH, "the model is sharded or has hooks, which a replay would skip")
        probe = partial(checks.check_graphs, self.network, self._open_slots)
        return backend.captures_graphs and self._paths.check(cuda_graphs.PATH, probe)

    # --- Layers ---

    def _install_layers(self, stack: ExitStack) -> None:
        if not self._paths.check(JOINED, lambda: self._check_layers(select_kinds(self._plans), compiles=False)):
            return
        may_compile = self.is_continuous and self._models.backend.compiles and self._paths.allows(COMPILED_LAYERS)
        compiles = may_compile and self._paths.check(COMPILED, partial(self._check_layers, self._plans, compiles=True))
        stack.enter_context(self._use_layers(self._plans, compiles=compiles))

        head = get_lm_head(self.network)
        is_plain = self._paths.allows("chunked_head") and linears.is_supported(head)
        if is_plain and self._is_on_cpu(head.weight.dtype) and cpu.can_copy(self.network):
            forward = partial(_apply_head, self._prepare_matmul([head], torch.float32), head.forward)
            stack.enter_context(patches.replace_forwards({head: forward}))

    def _check_layers(self, plans: Plans, *, compiles: bool) -> None:
        _ = self._probe.expected  # It has to come from the model's own layers.
        num_graphs = count_graphs() if compiles else 0
        with self._use_layers(plans, compiles=compiles):
            self._probe.check(self._open_slots(2, 8) if self.is_continuous else self.open_model_decoder())
        if compiles and count_graphs() - num_graphs > MAX_KINDS:
            raise MismatchError("its layers differ too much to share their compiled graphs")

    @property
    def _plans(self) -> Plans:
        if self.network not in self._kept.plans:
            self._kept.plans[self.network] = plan_groups(self._models, self.network)
        return self._kept.plans[self.network]

    def _use_layers(self, plans: Plans, *, compiles: bool) -> AbstractContextManager[None]:
        build = partial(DecodingLayer, prepare=self._prepare_matmul, compiles=compiles)
        return patches.replace_forwards({layer: build(layer, groups) for layer, groups in plans.items()})

    def _prepare_matmul(self, members: Sequence[Any], dtype: torch.dtype) -> Matmul:
        if not self._is_on_cpu(dtype):
            return products.build_matmul(members, dtype, self._kept.memory, may_merge=self._may_merge)

        # The layout of a copy depends on the number of rows, and the prompts need their memory first.
        matmul: Matmul | None = None

        def multiply(rows: Tensor) -> Tensor:
            nonlocal matmul
            if matmul is None:
                options = {"may_copy": self._may_copy, "is_lasting": self._is_lasting}
                matmul = self._kept.cpu_matmuls.build(members, len(rows), **options)
            return matmul(rows)

        return multiply

    def _is_on_cpu(self, dtype: torch.dtype) -> bool:
        """Return whether matmuls in this dtype are those of `cpu`."""
        return dtype == torch.float32 and not self._models.backend.merges_for_decoding

    @cached_property
    def _may_copy(self) -> bool:
        return cpu.can_copy(self.network)

    @cached_property
    def _may_merge(self) -> bool:
        """The plan of a run includes the copy. Free memory decides only if another process has taken the device."""
        models = self._models
        memory = self._kept.memory
        if not models.backend.merges_for_decoding or models.shards.is_sharded or memory.is_short:
            return False
        free, total = devices.read_memory(models.device)
        if not 0 < products.count_merged_bytes(models, total) < free + memory.copied_bytes:
            return False
        self._paths.enable(MERGED_WEIGHTS)
        return self._paths.allows(MERGED_WEIGHTS)

    def _cast_weight(self, weight: Tensor) -> Tensor:
        dtype = self._models.backend.compute_dtype
        if weight.dtype == dtype:
            return weight.detach()
        return self._kept.memory.store(weight, weight.detach().to(dtype))


def _apply_head(matmul: Matmul, own_forward: Matmul, states: Tensor) -> Tensor:
    if states.ndim > 2 and states.shape[-2] > 1:  # These are whole texts.
        return own_forward(states)
    return matmul(states.flatten(0, -2)).unflatten(0, states.shape[:-1])
