"""Stand-ins with which a CPU takes the passes of a GPU: torch's variable-length attention, and CUDA graphs."""

import contextlib
import functools
from unittest.mock import Mock

import torch
import torch.nn.attention.varlen
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from fairlead.models.backend import Backend
from fairlead.utils import devices


def _list_sequences(query_ends, key_ends, longest_query, longest_key, window_size):
    """Yield the queries, the keys and the mask of each sequence. Its last query is aligned with its last key."""
    assert query_ends.dtype == key_ends.dtype == torch.int32
    assert longest_query >= query_ends.diff().max() and longest_key >= key_ends.diff().max()
    before, after = window_size
    for index in range(len(query_ends) - 1):
        queries, keys = (slice(*ends[index : index + 2].tolist()) for ends in (query_ends, key_ends))
        positions = torch.arange(keys.stop - keys.start)
        ages = positions[len(positions) - (queries.stop - queries.start) :, None] - positions
        if len(ages):
            yield queries, keys, (ages >= -after) & ((ages <= before) | (before < 0))


def _compute_weights(query, key, mask, scale):
    key = key.repeat_interleave(query.shape[1] // key.shape[1], 1)
    scores = torch.einsum("qhd,khd->hqk", query.float(), key.float()) * scale
    return scores.masked_fill(~mask, -torch.inf).softmax(2), key.float()


@torch.autocast("cpu", enabled=False)
def _attend(query, key, value, query_ends, key_ends, max_q, max_k, is_causal, scale, window_size, *_, **__):
    output = torch.full_like(query, torch.nan)
    groups = query.shape[1] // key.shape[1]
    for queries, keys, mask in _list_sequences(query_ends, key_ends, max_q, max_k, window_size):
        weights, _ = _compute_weights(query[queries], key[keys], mask, scale or query.shape[2] ** -0.5)
        output[queries] = torch.einsum("hqk,khd->qhd", weights, value[keys].repeat_interleave(groups, 1).float())
    return output, torch.zeros(query.shape[1], len(query)), torch.zeros(2, dtype=torch.uint64)


@torch.autocast("cpu", enabled=False)
def _differentiate(gradient, query, key, value, _out, _lse, *layout):
    """Like the real kernel, this does not write the gradients of keys that belong to no sequence."""
    query_ends, key_ends, max_q, max_k, _, _, scale, window_size, *_ = layout
    scale = scale or query.shape[2] ** -0.5
    groups = query.shape[1] // key.shape[1]
    grad_query, grad_key, grad_value = (torch.full_like(each, torch.nan) for each in (query, key, value))
    for queries, keys, mask in _list_sequences(query_ends, key_ends, max_q, max_k, window_size):
        weights, repeated_key = _compute_weights(query[queries], key[keys], mask, scale)
        upstream = gradient[queries].float()
        grad_weights = torch.einsum("qhd,khd->hqk", upstream, value[keys].repeat_interleave(groups, 1).float())
        grad_scores = scale * weights * (grad_weights - (grad_weights * weights).sum(2, keepdim=True))
        grad_query[queries] = torch.einsum("hqk,khd->qhd", grad_scores, repeated_key)
        for result, pair in ((grad_key, (grad_scores, query[queries].float())), (grad_value, (weights, upstream))):
            result[keys] = torch.einsum("hqk,qhd->khd", *pair).unflatten(1, (-1, groups)).sum(2)
    return grad_query, grad_key, grad_value


def _attend_to_cache(query, key, value, query_ends, key_starts, max_q, max_k, *_, seqused_k, scale=None, **window):
    """Like the real kernel, this reads only the first ``seqused_k`` keys of each sequence."""
    assert max_q == 1 and max_k >= seqused_k.max() and (seqused_k <= key_starts.diff()).all()
    assert query.dtype == key.dtype and query.dtype.itemsize == 2 and seqused_k.is_contiguous()
    assert key_starts.dtype == seqused_k.dtype == torch.int32
    used = torch.cat([torch.arange(start, start + size) for start, size in zip(key_starts, seqused_k, strict=False)])
    key_ends = torch.nn.functional.pad(seqused_k.cumsum(0), (1, 0)).int()
    reach = (window.get("window_size_left", -1), 0)
    output, *others = _attend(query, key[used], value[used], query_ends, key_ends, 1, max_k, False, scale, reach)
    return output, *others, *others


@functools.cache
def register_varlen_kernels():
    torch.library.register_kernel("aten::_flash_attention_forward", "cpu", _attend_to_cache)
    torch.library.register_kernel("torch_attn::_varlen_attn", "cpu", _attend)
    torch.library.register_kernel("torch_attn::_varlen_attn_backward", "cpu", _differentiate)


class RecordedGraph(TorchDispatchMode):
    """Like a CUDA graph, this repeats operations on the tensors of the capture, and runs none of the Python code."""

    replays = 0
    captures = 0

    def __init__(self):
        super().__init__()
        self.operations = []
        self._overwritten = []
        RecordedGraph.captures += 1

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator in (torch.ops.aten._local_scalar_dense.default, torch.ops.aten.nonzero.default):
            raise RuntimeError("operation not permitted when stream is capturing")
        if args and operator._schema.arguments[0].is_write and isinstance(args[0], torch.Tensor):
            self._overwritten.append((_alias(args[0]), args[0].detach().clone()))
        result = operator(*args, **(kwargs or {}))
        if not operator.is_view:
            self.operations.append((operator, *tree_map_only(torch.Tensor, _alias, (args, kwargs or {}, result))))
        return result

    def __exit__(self, *error):
        """A real capture executes nothing."""
        super().__exit__(*error)
        while self._overwritten:
            tensor, values = self._overwritten.pop()
            tensor.copy_(values)

    def capture_begin(self, **_):
        self.__enter__()

    def capture_end(self):
        self.__exit__(None, None, None)

    @torch.no_grad()
    @torch.autocast("cpu", enabled=False)
    def replay(self):
        RecordedGraph.replays += 1
        for operator, args, kwargs, recorded in self.operations:
            for target, result in zip(tree_leaves(recorded), tree_leaves(operator(*args, **kwargs)), strict=True):
                if isinstance(target, torch.Tensor) and target.data_ptr() != result.data_ptr():
                    target.copy_(result)

    def pool(self):
        return None


def _alias(tensor):
    """A graph knows only addresses, and autograd does not notice what it writes."""
    return tensor.data


def imitate_graphs(monkeypatch):
    monkeypatch.setattr(Backend, "captures_graphs", True)
    monkeypatch.setattr(devices, "forbid_synchronisation", contextlib.nullcontext)
    monkeypatch.setattr(devices, "estimate_matmul_rate", lambda _: 1e15)
    monkeypatch.setattr(torch.cuda, "CUDAGraph", RecordedGraph)
    monkeypatch.setattr(torch.cuda, "graph", lambda graph, **_: graph)
    monkeypatch.setattr(torch.cuda, "Stream", Mock())
    monkeypatch.setattr(torch.cuda, "stream", contextlib.nullcontext)
    monkeypatch.setattr(RecordedGraph, "replays", 0)
    monkeypatch.setattr(RecordedGraph, "captures", 0)


def imitate_kernels(monkeypatch):
    """Let the CPU choose attention and linear layers as a GPU does. Layers that need flex attention use SDPA."""
    register_varlen_kernels()
    monkeypatch.setattr(devices, "has_cuda_kernels", lambda device: device == devices.CPU)
    monkeypatch.setattr(Backend, "merges_for_decoding", True)
    monkeypatch.setattr(devices, "estimate_bandwidth", lambda _: 1e12)
    monkeypatch.setattr("fairlead.models.fast.gpu_attention.has_flex", lambda _: False)
