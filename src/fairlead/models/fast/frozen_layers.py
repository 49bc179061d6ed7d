"""Caches the output of the frozen lower layers for the texts of one round.

If only the last layers are trained, the layers below them give the same output for the policy, the reference and the
value model, in every epoch. They are computed once, and later passes over the same texts start above them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.models.fast.accuracy import Expected, computes_in_half
from fairlead.models.fast.fast_paths import probe_mode
from fairlead.models.patches import replace_forwards
from fairlead.models.roles import Models
from fairlead.types import TokenBatch
from fairlead.utils.devices import is_out_of_memory

ROLES = ("policy", "reference", "value")
MAX_BYTES = 1 << 31
"""A round whose states need more host memory is not cached. The limit is fixed, so that a resumed run decides alike."""


class _OutputCapturedError(Exception):
    """Ends a forward pass after the last frozen layer."""


class FrozenLayerCache:
    """Stores the hidden state after the first ``depth`` layers for each token, identified by the text up to it."""

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self._nodes: dict[tuple[int, int], int] = {}
        """A trie that maps the node of a token's predecessor and the token's id to its row in `_states`."""
        self._states: Tensor | None = None
        self._returns_tuple = False

    def fill(self, models: Models, batches: Iterable[TokenBatch], num_tokens: int) -> None:
        """Replace the cache by the states of ``batches``, which have at most ``num_tokens`` tokens in total."""
        self._nodes = {}
        self._states = None
        if num_tokens * models.causal.config.get_text_config().hidden_size * 4 > MAX_BYTES:
            return
        if models.images is not None and not models.images.are_embeddings:  # Features may be added between layers.
            return
        nodes: dict[tuple[int, int], int] = {}
        states: Tensor | None = None
        for batch in batches:
            try:
                hidden = self._compute(models, batch).flatten(0, 1)
            except RuntimeError as error:
                if is_out_of_memory(error):  # The passes do without the cache, and can split their batches.
                    return
                raise
            states = hidden.new_empty(num_tokens, hidden.shape[1], device="cpu") if states is None else states
            first = len(nodes)
            places = list[int]()
            _find_nodes(batch, nodes, places)
            states[first : len(nodes)] = hidden[torch.tensor(places, dtype=torch.long, device=hidden.device)].cpu()
        self._nodes = nodes
        self._states = states

    @torch.no_grad()
    def _compute(self, models: Models, batch: TokenBatch) -> Tensor:
        outputs: list[Any] = []

        def capture(_module: nn.Module, _inputs: Any, output: Any) -> None:
            outputs.append(output)
            raise _OutputCapturedError

        hook = _get_layers(models.causal)[self.depth - 1].register_forward_hook(capture)
        with hook, suppress(_OutputCapturedError), models.use("policy"), models.autocast():
            models.run_backbone(models.causal, batch.to(models.device))
        self._returns_tuple = isinstance(outputs[0], tuple)
        return outputs[0][0] if self._returns_tuple else outputs[0]

    @contextmanager
    def skipping(self, network: Any, batch: TokenBatch) -> Iterator[None]:
        """Make the frozen layers return their cached output, if every token of the batch is in the cache."""
        nodes = None if self._states is None else _find_nodes(batch.host or batch, self._nodes)
        if self._states is None or nodes is None:
            yield
            return
        hidden = self._states[torch.tensor(nodes)].to(batch.input_ids.device)
        output = (hidden,) if self._returns_tuple else hidden
        with replace_forwards(dict.fromkeys(_get_layers(network)[: self.depth], lambda *_, **__: output)):
            yield


def _find_nodes(
    batch: TokenBatch, nodes: dict[tuple[int, int], int], new_places: list[int] | None = None
) -> list[list[int]] | None:
    """Return the trie node of each token [B, T], or None if one is missing. Padding gets node 0.

    With ``new_places``, missing tokens are added to the trie, and their flat indices are appended to that list.
    """
    columns = (batch.input_ids.tolist(), batch.previous.tolist(), batch.subtree_end.tolist())
    result: list[list[int]] = []
    for ids, predecessors, ends in zip(*columns, strict=True):
        row: list[int] = []
        for token, previous, end in zip(ids, predecessors, ends, strict=True):
            key = (row[previous] if previous >= 0 else -1, token)
            if end and key not in nodes:
                if new_places is None:
                    return None
                nodes[key] = len(nodes)
                new_places.append(len(result) * len(ids) + len(row))
            row.append(nodes[key] if end else 0)
        result.append(row)
    return result


def open_frozen_layer_cache(models: Models, probe: TokenBatch) -> FrozenLayerCache | None:
    """Return a cache if the roles share frozen layers and it gives the right outputs for the batch ``probe``."""
    if not models.forest or models.embedding_noise or not models.fast_paths.allows("chunked_head"):
        return None
    networks = {}
    for role in filter(models.roles.__contains__, ROLES):
        with models.use(role):
            networks[role] = models.active_network()
    try:
        depth = _count_shared_layers(list(networks.values()), set(map(id, models.state().values())))
    except StopIteration:  # The model's layers are not in one list.
        return None
    cache = FrozenLayerCache(depth)

    def check() -> None:
        batch = probe.to(models.device)
        is_half = models.multiplies_in is not None or computes_in_half(models.causal)
        with probe_mode(models):
            cache.fill(models, [probe], probe.input_ids.numel())
            for role, network in networks.items():
                with models.use(role), models.autocast():
                    expected = Expected.of(partial(models.run_backbone, network, batch), is_half=is_half)
                    with cache.skipping(network, batch):
                        expected.require(models.run_backbone(network, batch))

    return cache if cache.depth and models.fast_paths.check("frozen_layers", check) else None


def _count_shared_layers(networks: Sequence[Any], changing: Collection[int]) -> int:
    """Return how many of the lowest layers are the same frozen computation in every network.

    ``changing`` contains the ids of the parameters that training modifies.
    """

    def is_shared(modules: Sequence[nn.Module]) -> bool:
        parameters = [{id(parameter) for parameter in module.parameters()} for module in modules]
        has_adapter = any(f".{role}." in f".{name}" for name, _ in modules[0].named_parameters() for role in ROLES)
        return (
            not has_adapter and parameters[0].isdisjoint(changing) and parameters.count(parameters[0]) == len(modules)
        )

    if not all(map(is_shared, zip(*map(_list_input_modules, networks), strict=True))):
        return 0
    layers = list(zip(*map(_get_layers, networks), strict=True))
    return next((depth for depth, modules in enumerate(layers) if not is_shared(modules)), len(layers))


def _get_layers(network: Any) -> list[nn.Module]:
    return next(list(child) for child in network.get_decoder().children() if isinstance(child, nn.ModuleList))


def _list_input_modules(network: Any) -> list[nn.Module]:
    """Return the modules that run before the first layer, such as the embeddings."""
    decoder = network.get_decoder()
    called = list[nn.Module]()

    def stop(*_: Any) -> None:
        raise _OutputCapturedError

    with ExitStack() as stack, suppress(_OutputCapturedError), probe_mode(network):
        for child in decoder.children():
            stack.enter_context(child.register_forward_pre_hook(lambda module, _: called.append(module)))
        stack.enter_context(_get_layers(network)[0].register_forward_pre_hook(stop))
        decoder(input_ids=torch.zeros(1, 1, dtype=torch.long, device=network.device), use_cache=False)
    return called
