"""Lets the ranks of a sharded run make passes without gradients independently of each other.

FSDP needs every rank to call the same layers in the same order. That does not hold in evaluation and sampling: ranks
have different numbers of rows, their responses end at different times, and one may repeat a pass after running out of
memory. So a rank requests each layer when it reaches it, and ranks that wait in any exchange of `Ranks` answer such
requests. A device has one whole layer at a time, and the weights outside the layers.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from fairlead.models.lora.targets import find_decoder_layers, is_multiplied
from fairlead.models.roles import Models
from fairlead.models.roles.shards import Shards
from fairlead.training.sharded_tensors import gather_whole
from fairlead.types import Ranks

ALL_LAYERS = -1


class _Request(NamedTuple):
    layer: int
    is_exact: bool
    """Whether the weights keep their stored dtype. Otherwise linear layers come in the dtype that they multiply in."""


@dataclass(frozen=True, slots=True)
class _Slot:
    """A place in a module that has a sharded parameter."""

    module: nn.Module
    name: str
    sharded: Tensor

    def fill(self, tensor: Any) -> None:
        self.module._parameters[self.name] = tensor


def list_layers(models: Models) -> list[nn.Module]:
    """Return the decoder layers of all networks. Each is sharded and gathered as a unit."""
    layers: list[nn.Module] = []
    for network in (models.network, models.reference, models.value):
        if network is not None:
            layers += network.get_submodule(find_decoder_layers(network)[0]).children()
    return list(dict.fromkeys(layers))


class GatheredWeights(Shards):
    """Calling this gives the re-entrant context `Models.gathered_weights`. All ranks must enter the outermost one."""

    is_sharded = True

    def __init__(self, models: Models, ranks: Ranks | None = None, device: torch.device | None = None) -> None:
        self.device = device
        self._models = models
        self._ranks = ranks or Ranks()
        self._layers = list_layers(models)
        self._slots: list[list[_Slot]] = []
        """The sharded parameters of each layer. It is empty outside the context."""
        self._hooks = ExitStack()
        self._holds_all = False
        self._latest_layer = 0
        self._own_request: _Request | None = None

    @contextmanager
    def __call__(self) -> Generator[None]:
        if self._slots:
            yield
            return

        in_layers = {module for layer in self._layers for module in layer.modules()}
        outside = _list_slots(module for module in self._models.modules() if module not in in_layers)
        self._slots = [_list_slots(layer.modules()) for layer in self._layers]
        try:
            with _without_fsdp_hooks(self._models), self._hooks:
                _fill(outside, self._gather(outside, is_exact=True))
                for index, layer in enumerate(self._layers):
                    self._hooks.enter_context(layer.register_forward_pre_hook(partial(self._before_layer, index)))
                    after = partial(self._after_layer, index)
                    self._hooks.enter_context(layer.register_forward_hook(after, always_call=True))

                # The exchange at the end of `shared_errors` is where a rank that has finished answers the others.
                with self._ranks.answer_requests(self._answer), self._ranks.shared_errors():
                    yield
        finally:
            for slots in (outside, *self._slots):
                _release(slots)
            self._slots = []
            self._holds_all = False

    @property
    def has_all_layers(self) -> bool:
        return self._holds_all

    def hold_all_layers(self) -> None:
        if not self._holds_all:
            self._request(_Request(ALL_LAYERS, is_exact=False))

    @contextmanager
    def map_layers_from_disk(self, folder: Path) -> Generator[None]:
        reference = set(self._models.reference.modules()) if self._models.reference else set[nn.Module]()
        with TemporaryDirectory(prefix=".writing-layers", dir=folder) as temporary, ExitStack() as stack:
            for index, slots in enumerate(self._slots):
                if self._layers[index] in reference:
                    continue
                stack.callback(_fill, slots, _read(slots))
                self._request(_Request(index, is_exact=True))

                path = Path(temporary, f"{index}.safetensors")
                save_file({str(number): weight.detach().cpu() for number, weight in enumerate(_read(slots))}, path)
                mapped = load_file(path)
                _fill(slots, [nn.Parameter(mapped[str(number)], requires_grad=False) for number in range(len(slots))])

            with self._ranks.announce_busy():  # Writing 70B weights can take longer than `train.timeout`.
                yield

    def _before_layer(self, index: int, *_: object) -> None:
        self._request(_Request(index, is_exact=False))

    def _after_layer(self, index: int, *_: object) -> None:
        if not self._holds_all:
            _release(self._slots[index])

    def _request(self, request: _Request) -> None:
        """Take part in exchanges until one of them has given this rank what it asks for."""
        self._own_request = request
        while self._own_request is not None:
            self._ranks.send_request(request)

    def _answer(self, received: Sequence[Any]) -> None:
        """Gather what one of the requests asks for. Every rank receives the same requests, and chooses the same one."""
        requests = [_Request(*fields) for fields in received]
        if any(request.layer == ALL_LAYERS for request in requests):
            self._gather_all_layers()
            return

        # Continuing with the next layer makes ranks that are out of step meet again at the start of a pass.
        chosen = min(requests, key=lambda request: (request.layer - self._latest_layer - 1) % len(self._layers))
        self._latest_layer = chosen.layer
        weights = self._gather(self._slots[chosen.layer], is_exact=chosen.is_exact)
        if chosen == self._own_request:
            _fill(self._slots[chosen.layer], weights)
            self._own_request = None

    def _gather_all_layers(self) -> None:
        """Every rank keeps the layers, because one that asked later would have to wait until the others are done."""
        for slots in self._slots:
            _fill(slots, self._gather(slots, is_exact=False))
        self._holds_all = True
        self._hooks.close()
        if self._own_request is not None and not self._own_request.is_exact:
            self._own_request = None

    def _gather(self, slots: Sequence[_Slot], *, is_exact: bool) -> list[Tensor]:
        by_id = {id(slot.sharded): slot for slot in slots}  # Tied weights are gathered only once.
        tensors = [slot.sharded for slot in by_id.values()]
        dtypes = [slot.sharded.dtype if is_exact else self._get_compute_dtype(slot) for slot in by_id.values()]

        gathered: dict[int, Tensor] = {}
        with torch.no_grad():
            for tensor, whole in zip(tensors, gather_whole(tensors, dtypes, self._models.device), strict=True):
                # Autocast caches its casts only for tensors that require gradients. It must not keep those of layers.
                gathered[id(tensor)] = nn.Parameter(whole, is_exact and tensor.requires_grad)
        return [gathered[id(slot.sharded)] for slot in slots]

    def _get_compute_dtype(self, slot: _Slot) -> torch.dtype:
        stored = slot.sharded.dtype
        if is_multiplied(slot.module) and stored == torch.float32:
            return self._models.multiplies_in or stored
        return stored


def _list_slots(modules: Iterable[nn.Module]) -> list[_Slot]:
    return [
        _Slot(module, name, parameter)
        for module in modules
        for name, parameter in module._parameters.items()
        if isinstance(parameter, DTensor)
    ]


def _read(slots: Sequence[_Slot]) -> list[Tensor]:
    return [getattr(slot.module, slot.name) for slot in slots]


def _fill(slots: Sequence[_Slot], weights: Sequence[Tensor]) -> None:
    for slot, weight in zip(slots, weights, strict=True):
        slot.fill(weight)


def _release(slots: Sequence[_Slot]) -> None:
    for slot in slots:
        slot.fill(slot.sharded)


@contextmanager
def _without_fsdp_hooks(models: Models) -> Generator[None]:
    """Remove FSDP's forward hooks within the block. Other hooks stay, such as those that cast a norm's inputs."""
    removed: list[tuple[Any, int, Any, bool]] = []
    for module in models.modules():
        for hooks, is_last in ((module._forward_pre_hooks, False), (module._forward_hooks, True)):
            for key, hook in list(hooks.items()):
                if getattr(hook, "__module__", "").startswith("torch.distributed.fsdp"):
                    removed.append((hooks, key, hooks.pop(key), is_last))
    try:
        yield
    finally:
        for hooks, key, hook, is_last in removed:
            hooks[key] = hook
            hooks.move_to_end(key, last=is_last)
