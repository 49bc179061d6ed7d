"""Estimates the memory of one forward and backward pass by running it on the meta device.

No values are computed, but every tensor that an operation returns is tracked for as long as it is alive. Architectures,
adapters and gradient checkpointing therefore need no formulas of their own. Attention is treated as a fused kernel that
stores no scores, on every device. Only the first few of a group of identical layers are traced, and each further layer
is assumed to add as much memory as the last of them.
"""

from __future__ import annotations

import itertools
import weakref
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple, dataclass, replace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.models.architecture import get_lm_head
from fairlead.models.fast.recurrent import is_hybrid
from fairlead.models.lm_head import head_logprobs, last_logits
from fairlead.models.lora.targets import find_decoder_layers
from fairlead.models.patches import replace_forwards
from fairlead.models.roles import Models
from fairlead.ops.attention import build_prompt_mask
from fairlead.ops.logprobs import rows_per_chunk
from fairlead.rollout.sampling.requests import Request
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.run.memory.meta_cache import call_operator
from fairlead.types import Pass, TokenBatch
from fairlead.utils.devices import CPU

CHUNKS = 8
"""The number of logit chunks to trace. The first chunks are kept for the backward pass, and the rest are identical."""
_OUTPUTS_FROM_LOGITS = frozenset({"logprobs", "entropy", "divergence"})


@dataclass(frozen=True, slots=True)
class Peaks:
    """The components of the peak working memory in bytes. Their sum is the peak, excluding gradients."""

    kept: int
    """The activations that are saved for the backward pass, measured after the backbone's forward pass."""
    head: int
    """The additional memory for computing log-probabilities: a chunk of logits and its intermediate results."""
    temporaries: int
    """The additional memory at the peak of the backward pass."""
    offloaded: int = 0
    """The activations in pinned host memory. They are not part of the device's peak."""


def training_peaks(models: Models, each: Pass, batch: TokenBatch, *, on_gpu: bool = False) -> Peaks:
    """Return the peak memory of one pass. ``batch`` must be on the CPU, and ``models`` on the meta device."""
    with models.use(each.role):
        network = models.active_network()
        groups = _group_identical_layers(network)
        # With offloading, a layer between two others has the highest peak, because the next input is prefetched.
        counts = [min(3 if models.offloads_activations else 2, len(group)) for group in groups]
        with _skip_layers(network, groups, counts):
            baseline = astuple(_trace_pass(models, each, batch))

        peaks = np.array(baseline)
        for index, group in enumerate(groups):
            num_remaining = len(group) - counts[index]
            if not num_remaining:
                continue

            # Tracing one more layer of the group shows how much each of its remaining layers adds.
            extended_counts = list(counts)
            extended_counts[index] += 1
            with _skip_layers(network, groups, extended_counts):
                per_layer = np.array(astuple(_trace_pass(models, each, batch))) - baseline
            # With few layers, the embedding gradient can dominate, so temporaries may appear to decrease.
            peaks += num_remaining * np.maximum(per_layer, 0)

    kept, head, temporaries, offloaded = peaks.tolist()
    if on_gpu and each.needs & _OUTPUTS_FROM_LOGITS:
        head += _count_gpu_chunk_bytes(models, batch)
    return Peaks(kept, head, temporaries, offloaded)


def _count_gpu_chunk_bytes(models: Models, batch: TokenBatch) -> int:
    """Return the bytes of one chunk of logits on a GPU, in both 16 bits and fp32.

    This is added separately because the meta device uses the CPU's chunk size.
    """
    vocab_size = get_lm_head(models.causal).weight.shape[0]
    rows = min(rows_per_chunk(vocab_size, on_gpu=True), int(batch.loss_mask.sum()))
    bytes_per_logit = torch.bfloat16.itemsize + torch.float32.itemsize
    return bytes_per_logit * vocab_size * rows


def _trace_pass(models: Models, forward_pass: Pass, batch: TokenBatch) -> Peaks:
    """Trace one forward and backward pass through the layers that the network currently has."""
    hooks = [p.register_post_accumulate_grad_hook(_drop_gradient) for p in models.trainable.values()]
    try:
        with (
            models.use(forward_pass.role),
            _use_meta_device(),
            _FusedAttentionMode() as fused,
            _MemoryTracker(models) as tracker,
        ):
            network = models.active_network()
            with models.offload_activations():
                hidden = models.run_backbone(network, _move_to_meta(models, batch))
            kept = tracker.now

            tracker.peak = kept
            loss = _compute_dummy_loss(models, network, hidden, forward_pass, batch)
            forward_peak = tracker.peak

            fused.backward(loss)
    finally:
        for hook in hooks:
            hook.remove()
    return Peaks(kept=kept, head=forward_peak - kept, temporaries=tracker.peak - forward_peak, offloaded=tracker.pinned)


@contextmanager
def _use_meta_device() -> Iterator[None]:
    """Create tensors on the meta device, and redirect autocast from that device to the CPU.

    peft switches off autocast on the device of adapted experts, but torch does not accept the meta device there.
    """

    class Autocast(torch.autocast):
        def __init__(self, device_type: str, *args: Any, **kwargs: Any) -> None:
            super().__init__("cpu" if device_type == "meta" else device_type, *args, **kwargs)

    with torch.device("meta"), patch.object(torch, "autocast", Autocast):
        yield


def _group_identical_layers(network: Any) -> list[list[nn.Module]]:
    """Group the layers that have the same parameters and the same flags, such as whether they share their keys."""
    groups: dict[str, list[nn.Module]] = {}
    follows_trained = False  # A frozen layer keeps activations only if a gradient has to pass through it.
    for layer in _get_layers(network):
        weights = [(name, each.shape, each.requires_grad) for name, each in layer.named_parameters()]
        flags: list[tuple[str, bool]] = []
        for module in layer.modules():
            flags += [(name, value) for name, value in vars(module).items() if isinstance(value, bool)]
        follows_trained |= any(is_trained for *_, is_trained in weights)

        signature = repr((weights, flags, follows_trained))
        groups.setdefault(signature, []).append(layer)
    return list(groups.values())


def _get_layers(network: Any) -> nn.ModuleList:
    return network.get_submodule(find_decoder_layers(network)[0])


@contextmanager
def _skip_layers(network: Any, groups: Sequence[Sequence[nn.Module]], counts: Sequence[int]) -> Iterator[None]:
    """Compute only ``counts`` layers of each group, among them its first and its last.

    The others repeat the preceding output. They stay in place, because hybrid models choose masks by a layer's index.
    """
    skipped: set[nn.Module] = set()
    for group, count in zip(groups, counts, strict=True):
        num_leading = max(1, count - 1)
        skipped.update(group[num_leading:-1])

    pending_outputs: list[Any] = []
    with ExitStack() as stack:
        for layer, following in itertools.pairwise(_get_layers(network)):
            if layer in skipped:
                stack.enter_context(replace_forwards({layer: lambda *_, **__: pending_outputs.pop()}))
            if following in skipped:
                stack.enter_context(layer.register_forward_hook(lambda _, __, output: pending_outputs.append(output)))
        yield


def _move_to_meta(models: Models, batch: TokenBatch) -> TokenBatch:
    """Move the batch to the meta device, except for the tensors whose values packed attention reads."""
    cpu_tensors = {"previous": batch.previous, "subtree_end": batch.subtree_end}
    if not models.forest or models.backend.attention == "eager":  # These paths build dense masks and read no values.
        cpu_tensors = {}
    return replace(batch.to(torch.device("meta")), **cpu_tensors)


def decoding_peak(models: Models, rows: int, length: int) -> int:
    """Return the peak bytes of the prefill of ``rows`` prompts of ``length`` tokens, excluding the KV cache.

    No activations are kept between layers, so it is enough to trace two layers of each group.
    """
    with (
        torch.no_grad(),
        models.use("policy"),
        _use_meta_device(),
        _FusedAttentionMode(),
        _MemoryTracker(models) as tracker,
    ):
        network = models.active_network()
        groups = _group_identical_layers(network)
        ids = torch.zeros(rows, length, dtype=torch.long)
        if models.forest:
            attention_mask = build_prompt_mask(rows, length, ids.device).contiguous()
        else:
            attention_mask = torch.ones_like(ids)

        with _skip_layers(network, groups, [2] * len(groups)):
            hidden = network.get_decoder()(
                input_ids=ids, position_ids=torch.zeros_like(ids), attention_mask=attention_mask, use_cache=False
            ).last_hidden_state
        last_logits(network, hidden[:, -1]).softmax(-1)
    return tracker.peak


def count_state_bytes(models: Models) -> int:
    """Return the size of one row's states in the recurrent layers of a hybrid model."""
    with torch.no_grad(), models.use("policy"), _use_meta_device(), _FusedAttentionMode():
        network = models.active_network()
        if not (models.forest and is_hybrid(network)):
            return 0
        decoder = SlotDecoder(models, network, 2, 2)
        decoder.start(deque([Request(0, (0, 0))]))
        return decoder.cache.state_bytes // decoder.cache.num_slots


def _compute_dummy_loss(models: Models, network: Any, hidden: Tensor, forward_pass: Pass, batch: TokenBatch) -> Tensor:
    """Return a dummy loss that sums every output that the pass needs, per token or per sequence."""
    if models.is_encoder:  # An encoder's head reads only one token per row.
        return hidden.sum()

    flat = hidden.flatten(0, 1)
    summands = list[Tensor]()

    # Only the shapes matter on the meta device, so all indices and targets are zero.
    counted = flat
    if forward_pass.needs - {"scores"}:
        num_loss_tokens = int(batch.loss_mask.sum())
        counted = flat[torch.zeros(num_loss_tokens, dtype=torch.long)]

    if forward_pass.needs & _OUTPUTS_FROM_LOGITS:
        vocab_size = network.get_output_embeddings().weight.shape[0]
        traced = counted[: CHUNKS * rows_per_chunk(vocab_size)]
        targets = torch.zeros(traced.shape[0], dtype=torch.long)
        logprobs, entropy = head_logprobs(network, traced, targets, with_entropy="entropy" in forward_pass.needs)
        summands += [logprobs.sum(), entropy.sum()]
    if "values" in forward_pass.needs:
        summands.append(models.heads["value"](counted).sum())
    if "scores" in forward_pass.needs:
        summands.append(models.heads["reward"](flat[torch.zeros(batch.num_sequences, dtype=torch.long)]).sum())
    return torch.stack([summand.float() for summand in summands]).sum()


def _drop_gradient(parameter: Tensor) -> None:
    """Free a gradient immediately. Gradients are counted exactly in `sizes`."""
    parameter.grad = None


class _FusedAttentionMode(TorchFunctionMode):
    """Runs scaled dot-product attention as one fused operation, which torch would decompose on the meta device."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is not F.scaled_dot_product_attention:
            return func(*args, **kwargs)

        query, key, value = args[:3]
        if kwargs.get("enable_gqa"):
            groups = query.shape[1] // key.shape[1]
            key = key.repeat_interleave(groups, 1)
            value = value.repeat_interleave(groups, 1)

        flash = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
        width = value.shape[-1]
        if width < query.shape[-1]:  # Latent attention has narrower values, which this kernel does not support.
            value = F.pad(value, (0, query.shape[-1] - width))
        output = flash(query, key, value, 0.0, kwargs.get("is_causal", False), scale=kwargs.get("scale"))[0]
        return output if output.shape[-1] == width else output[..., :width]

    def backward(self, loss: Tensor) -> None:
        """Run the backward pass with this mode active.

        ``loss.backward()`` would disable the mode, and attention in checkpointed layers would then be decomposed.
        """
        from torch.autograd.graph import _engine_run_backward

        _engine_run_backward(
            (loss,), (torch.ones_like(loss),), False, False, (), allow_unreachable=True, accumulate_grad=True
        )


class _MemoryTracker(TorchDispatchMode):
    """Tracks the storage of every tensor that an operation returns, except the models' parameters and buffers."""

    def __init__(self, models: Models) -> None:
        super().__init__()
        self.now = 0
        self.peak = 0
        self.pinned = 0
        """The bytes that offloading has taken. torch rounds each pinned buffer up to a power of two."""
        self._tracked: dict[int, Any] = {}
        # Keep references to these storages, so that their ids cannot be reused.
        self._model_storages = list(_get_storages([*models.parameters(), *models.buffers()]))
        self._tracked.update((id(storage), storage) for storage in self._model_storages)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._local_scalar_dense.default and args[0].is_meta and args[0].dtype == torch.bool:
            return False  # Models ask whether they may take a shortcut, such as leaving out a mask without padding.

        if func is torch.ops.aten.empty_like.default and args[0].is_meta and (kwargs or {}).get("device") == CPU:
            self.pinned += 1 << (args[0].nbytes - 1).bit_length()
            return torch.empty((), dtype=args[0].dtype, device=CPU).expand(args[0].shape)

        if func is torch.ops.aten._grouped_mm.default:  # Its meta kernel, which experts use, accepts only bfloat16.
            left, right, *others = args
            result = func(left.bfloat16(), right.bfloat16(), *others, **(kwargs or {})).to(left.dtype)
        else:
            result = call_operator(func, args, kwargs or {})

        for output in result if isinstance(result, list | tuple) else [result]:
            if isinstance(output, Tensor):
                self._track(output)
        return result

    def _track(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        key = id(storage)
        size = storage.nbytes()
        if key in self._tracked:
            return

        def release(_: Any) -> None:
            self._tracked.pop(key, None)
            self.now -= size

        self._tracked[key] = weakref.ref(storage, release)
        self.now += size
        self.peak = max(self.peak, self.now)


def _get_storages(tensors: Iterable[Tensor]) -> Iterable[Any]:
    return (tensor.untyped_storage() for tensor in tensors)
