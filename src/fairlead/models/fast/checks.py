"""Installs the training fast paths on a loaded model, and keeps those that reproduce the model's own logits."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import ModelError, describe_error
from fairlead.models.architecture import get_router_loss_coef, is_encoder
from fairlead.models.backend import Backend
from fairlead.models.fast import attention, kernels, recurrent
from fairlead.models.fast.accuracy import Expected, computes_in_half, require_close
from fairlead.models.fast.device_checks import check_kernels, check_linear_kernel
from fairlead.models.fast.fast_paths import (
    FastPaths,
    find_failure,
    make_probe_ids,
    probe_mode,
)
from fairlead.models.fast.forest import Forest
from fairlead.models.fast.gpu_packages import route_by_device
from fairlead.models.fast.packing_check import check_packing
from fairlead.models.generic import compute_logits, widen
from fairlead.models.lm_head import check_logits, last_logits
from fairlead.models.loading.streaming import ShardTarget, stream_layers
from fairlead.ops import onednn_training
from fairlead.utils import devices

PATHS = ("chunked_head", "packing", "kernels")
ROWS = [[0, 1, 2, 3], [0, 1, 4, 5], [6, 7, 8, 9]]
"""Three texts, as indices into one packed row. The first two share a prompt of two tokens."""
PREVIOUS = [-1, 0, 1, 2, 1, 4, -1, 6, 7, 8]
SUBTREE_END = [6, 6, 4, 4, 6, 6, 10, 10, 10, 10]
POSITIONS = [0, 1, 2, 3, 2, 3, 0, 1, 2, 3]


def install_fast_paths(model: Any, paths: FastPaths, backend: Backend, place: ShardTarget | None = None) -> None:
    """Decide which of the `PATHS` a language model or sequence classifier uses.

    With ``place``, the weights are in host memory, and the checks stream them to that device. Raises ModelError if the
    model cannot be trained on text at all.
    """
    device = backend.device
    kernel = backend.kernels
    attention.require_device(backend.attention, device)
    kernels.require_available(kernel, device)
    route_by_device(model)
    _disable_unsupported(model, paths, kernel)
    if paths.allows("packing"):
        recurrent.install(model)
    if paths.allows("kernels") and (reason := find_failure(partial(_check_kernels, model, device))):
        paths.disable("kernels", reason)
    if not is_encoder(model.config) and not devices.is_meta(model.device):
        with probe_mode(model), stream_layers(model, place):
            _disable_failing(model, paths, kernel)
    for name in PATHS:
        paths.enable(name)
    attention.install(model, backend.attention, device, packed=paths.allows("packing"))
    for note in kernels.install(model, kernel if paths.allows("kernels") else "none", device):
        paths.notify(note)


def _check_kernels(model: Any, device: torch.device) -> None:
    """Check the kernels that depend on the hardware."""
    if devices.is_accelerator(device):
        check_kernels(model.config, device)
    elif devices.is_cpu(model.device) and onednn_training.is_faster():
        check_linear_kernel()


def _disable_unsupported(model: Any, paths: FastPaths, kernel: str) -> None:
    if is_encoder(model.config):
        for name in PATHS:
            paths.disable(name, "the model is an encoder", quiet=True)
    if kernel == "none":
        paths.disable("kernels", "model.kernels=none", quiet=True)
    if not attention.has_attention_interface(model):
        paths.disable("packing", "the model does not use transformers' attention interface")
    if devices.is_meta(model.device) and not attention.can_pack(model.config):  # A plan has no weights to check.
        paths.disable("packing", "the model has layers other than ordinary attention and recurrent ones")
    if get_router_loss_coef(model.config):
        paths.disable("packing", "the router loss needs a padding mask")


def _disable_failing(model: Any, paths: FastPaths, kernel: str) -> None:
    """Try all paths together, which costs three passes over a dozen tokens. If that fails, add them one at a time."""
    probe = _Probe(model, kernel)
    if paths.allows("packing") and (reason := find_failure(partial(check_packing, model, paths))):
        paths.disable("packing", reason)

    candidates = [name for name in PATHS if paths.allows(name)]
    if not find_failure(partial(probe.compare, candidates)):
        return

    accepted: list[str] = []
    for name in candidates:
        if name == "packing" and "chunked_head" not in accepted:
            paths.disable(name, "it needs chunked_head")
        elif paths.check(name, partial(probe.compare, [*accepted, name])):
            accepted.append(name)


class _Probe:
    """Compares the outputs at the last token of each of the `ROWS`: logits, or a classifier's hidden states."""

    def __init__(self, model: Any, kernel: str) -> None:
        self._model = model
        self._kernel = kernel
        self._has_logits = not hasattr(model, "score")
        self._ids = make_probe_ids(model, len(PREVIOUS))
        self._rows = self._ids[torch.tensor(ROWS, device=model.device)]
        name = model.name_or_path or model.config.model_type
        try:
            with self._select_attention(packed=False):
                expected = Expected.of(self._run_plain, is_half=computes_in_half(model))
        except Exception as error:
            if devices.is_out_of_memory(error):
                raise
            raise ModelError(
                f"{name} fails on plain text in transformers itself: {describe_error(error)}",
                hint="check that model(input_ids) works with your versions of transformers and torch",
            ) from error

        (outputs,) = expected.values
        (self._bound,) = expected.bounds
        self._expected = outputs[:, -1]
        looks_ahead = find_failure(lambda: require_close(outputs[0, :2], outputs[1, :2], self._bound))
        if self._has_logits and looks_ahead and outputs.isfinite().all():
            raise ModelError(
                f"{name} attends to later tokens, so it would see the tokens that it is trained to predict",
                hint="use a causal language model",
            )

    def compare(self, names: Collection[str]) -> None:
        """Raise unless the model gives the expected outputs with these fast paths."""
        model = self._model
        with kernels.use_kernels(model, self._kernel if "kernels" in names else "none"):
            with self._select_attention(packed="packing" in names):
                actual = self._run_decoder(names) if "chunked_head" in names else self._run_plain()[:, -1]
            require_close(actual, self._expected, self._bound)
        if "chunked_head" in names and self._has_logits:
            check_logits(model)

    def _select_attention(self, *, packed: bool) -> Any:
        if packed:
            return attention.use_implementation(self._model, attention.NAME)
        return attention.use_plain_attention(self._model)

    def _run_plain(self) -> Tensor:
        if self._has_logits:
            return compute_logits(self._model, self._rows)
        mask = torch.ones_like(self._rows)
        return widen(self._model.base_model(input_ids=self._rows, attention_mask=mask, use_cache=False)[0])

    def _run_decoder(self, names: Collection[str]) -> Tensor:
        as_tensor = partial(torch.tensor, device=self._ids.device)
        if "packing" in names:
            ids = self._ids[None]
            positions = as_tensor([POSITIONS])
            ends = as_tensor(ROWS)[:, -1]
            forest = Forest(as_tensor([PREVIOUS]), as_tensor([SUBTREE_END]), positions, "sdpa")
            inputs = attention.pass_forest(forest)
        else:
            ids = self._rows
            positions = as_tensor([[0, 1, 2, 3]] * len(ROWS))
            ends = as_tensor([3, 7, 11])
            inputs = {"attention_mask": torch.ones_like(ids)}
        output = self._model.get_decoder()(input_ids=ids, position_ids=positions, use_cache=False, **inputs)
        hidden = output.last_hidden_state.flatten(0, 1)[ends]
        return last_logits(self._model, hidden) if self._has_logits else widen(hidden)
