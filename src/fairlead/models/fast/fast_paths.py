"""Records which optimisations a model uses. Every decision to fall back to plain transformers goes through here."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, repeat
from typing import Any

import torch
from torch import Tensor

from fairlead.errors import describe_error
from fairlead.models.precision import use_matmul_precision
from fairlead.utils import messages
from fairlead.utils.devices import is_out_of_memory

COMPILED_LAYERS = "compiled_layers"
JOINED_PROJECTIONS = "joined_projections"
MERGED_WEIGHTS = "merged_weights"
FALLBACKS = {
    "chunked_head": "the model computes its own logits, which needs more memory",
    "packing": "rows are padded instead of packed",
    "sequence_boundaries": "recurrent layers read padded rows",
    "kernels": "the model's own norms, MLPs and rotary embeddings are used",
    "routed_experts": "the experts use the code of transformers and peft, with which sampling is slow",
    "single_rounding": "LoRA uses peft's layers, which are slower, and in which 16 bits round away small updates",
    "tiles": "MLPs and norms compute all tokens at once, which needs more memory",
    "compiled_attention": "attention uses SDPA",
    COMPILED_LAYERS: "the layers are not compiled, which is slower",
    JOINED_PROJECTIONS: "each linear layer and adapter has matmuls of its own, which is slower",
    "pass_graphs": "training launches its kernels one by one",
    "float16": "the model runs in float32, which is slower and needs more memory",
    "frozen_layers": "the frozen layers are computed again in every pass",
    "joined_decoding": "sampling uses the model's own linear layers, which is slower",
    MERGED_WEIGHTS: "sampling applies the adapters with matmuls of their own",
    "compiled_decoding": "sampling does not compile the layers, which is slower",
    "flash_decoding": "sampling reads the keys of each row as far as the longest one",
    "continuous_batching": "responses are sampled in fixed batches",
    "kept_cache": "each turn of an episode reads the earlier turns again",
    "gathered_sampling": "each token of a sharded model gathers every layer again, which is slow",
    "vllm_sleep": "vLLM keeps its memory during training steps",
    "cuda_graphs": "sampling launches its kernels one by one",
    "batched_cache": "responses are sampled one at a time",
    "cache": "sampling reads the whole text again for each token, which is slow",
    "image_embeddings": "the whole model reads the features of images",
    "image_features": "the vision tower runs again in every pass",
    "streaming_merge": "peft merges the whole model in memory",
    "memory_trace": "the memory forecast is a rough estimate",
}
"""The name of each fast path, and the notice that describes its fallback."""

TOLERANCE = 2e-4
"""The relative error of logits that rounding can explain in float32."""


class MismatchError(Exception):
    """The result of a fast path differs from that of the plain model."""


class FastPaths:
    """The fast-path decisions for one loaded model.

    Args:
        recorded: the `as_dict` from the manifest of a resumed run. Disabled paths stay disabled, so that results
        remain bit-exact.
    """

    def __init__(self, recorded: Mapping[str, Mapping[str, Any]] | None = None) -> None:
        # A path that was used is checked again. Compilation is also a choice, which the run has already made.
        self._reasons: dict[str, str | None] = {
            name: path["reason"]
            for name, path in (recorded or {}).items()
            if not path["used"] or name == COMPILED_LAYERS
        }
        self.notify: Callable[[str], None] = messages.warn
        """Receives one notice for each fallback."""
        self.verified: dict[Hashable, Any] = {}
        """The variants of compiled attention that passed their check, each with its kernel options."""

    def allows(self, name: str) -> bool:
        return self._reasons.get(name) is None

    def uses(self, name: str) -> bool:
        """Return whether a path has passed its check, and has not failed since."""
        return name in self._reasons and self.allows(name)

    def enable(self, name: str) -> None:
        """Record that a path is used, unless it was disabled."""
        self._reasons.setdefault(name, None)

    def disable(self, name: str, reason: str, *, quiet: bool = False) -> None:
        if self.allows(name):
            self._reasons[name] = reason
            if not quiet:
                self.notify(f"{FALLBACKS[name]} ({name}: {reason})")

    def check(self, name: str, probe: Callable[[], object], *, is_repeated: bool = False) -> bool:
        """Return whether a path is used. The first call runs ``probe``, and any exception disables the path.

        If the probe ``is_repeated``, every call runs it until the path is disabled.
        """
        if name not in self._reasons or (is_repeated and self.allows(name)):
            if reason := find_failure(probe):
                self.disable(name, reason)
            self.enable(name)
        return self.allows(name)

    def as_dict(self) -> dict[str, dict[str, Any]]:
        return {name: {"used": reason is None, "reason": reason} for name, reason in sorted(self._reasons.items())}


def find_failure(probe: Callable[[], object]) -> str | None:
    """Run ``probe``, and return why it failed, or None if it passed."""
    try:
        probe()
    except MismatchError as error:
        return str(error)
    except Exception as error:  # An unknown architecture or device can fail in any way.
        if is_out_of_memory(error):  # This is not a fault of the fast path.
            raise
        return describe_error(error)
    return None


def require_same_gradients(fast: Callable[..., Tensor], plain: Callable[..., Tensor], inputs: Sequence[Tensor]) -> None:
    """Raise MismatchError unless the output and gradients of ``fast`` match those of ``plain`` in float32."""
    results: list[list[Tensor]] = []
    # The hooks hide these tensors from gradient checkpointing, in case this runs inside a checkpointed layer.
    hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor)
    with (
        torch.enable_grad(),
        hooks,
        torch.autocast(inputs[0].device.type, enabled=False),
        use_matmul_precision("highest"),
    ):
        for function, dtype in ((fast, inputs[0].dtype), (plain, torch.float32)):
            leaves = [tensor.to(dtype, copy=True).requires_grad_() for tensor in inputs]
            output = function(*(leaf.clone() for leaf in leaves))  # Some kernels overwrite their inputs.
            direction = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)).to(output)
            results.append([output.detach().clone(), *torch.autograd.grad(output, leaves, direction)])
    for name, (actual, expected) in zip(
        chain(["output"], repeat("gradient")), zip(*results, strict=True), strict=False
    ):
        error = float((actual.float() - expected).norm() / expected.norm())
        if not error <= max(1e-3, 4 * torch.finfo(inputs[0].dtype).eps):
            raise MismatchError(f"its {name} differs from plain torch by a relative error of {error:.1g}")


@contextmanager
def probe_mode(model: Any) -> Iterator[None]:
    """Disable gradients, dropout and reduced matmul precision, and restore the random state on exit."""
    was_training = model.training
    try:
        with torch.no_grad(), torch.random.fork_rng([]), use_matmul_precision("highest"):
            model.eval()
            yield
    finally:
        model.train(was_training)


def make_probe_ids(model: Any, count: int) -> Tensor:
    """Return ``count`` token ids. They avoid both ends of the vocabulary, which contain the special tokens."""
    size = model.get_input_embeddings().weight.shape[0]
    return ((size // 8 + 7 * torch.arange(count)) % size).to(model.device)
