"""Proves that a model computes in packed rows what it computes for each text alone.

Comparing logits is not enough. A short text never reaches a sliding window, and in 16 bits, rounding is larger than a
small leak. So the claim is split into three parts, none of which needs a long text or a wide tolerance:

1. Outside attention and `recurrent` layers, the result for a token depends only on that token and its position.
2. Each layer's mask is causal, with exactly the window that the layer passes to the attention function.
3. Packed attention has the outputs and gradients of the model's own attention function, in float32.

One forward pass, in which every token attends only to itself, tests the first part and records what the others need.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from fairlead.models.architecture import get_max_positions
from fairlead.models.fast import attention, recurrent
from fairlead.models.fast.accuracy import require_close
from fairlead.models.fast.fast_paths import (
    TOLERANCE,
    FastPaths,
    MismatchError,
    make_probe_ids,
    probe_mode,
    require_same_gradients,
)
from fairlead.models.fast.forest import Forest
from fairlead.utils import devices

NAME = "fairlead_probe"
POSITIONS = [0, 1, 2, 2, 3, 3, 4, 4, 5, 5, 6, 6, 7]
"""The probe's row, in which equal positions have equal tokens. Its length is unlike any other size in a model."""
TWINS = slice(2, 12)
"""The pairs of equal tokens. The embeddings of the other tokens are NaN, which spreads through a leak of any size."""
MAX_POSITIONS = 2**20
"""Masks are checked up to the model's context length, but no further than this."""
LARGE_SCORE = 200.0
"""Scores of this size exceed any soft cap."""
KNOWN_OPTIONS = frozenset({"dropout", "scaling", "sliding_window", "softcap", "s_aux", "is_causal", "position_ids"})
"""The arguments of an attention function that packed attention applies, or that a mask makes redundant."""


@dataclass(frozen=True, slots=True)
class _MaskRule:
    """The function with which transformers would fill a mask of any size."""

    function: Callable[..., Tensor]
    device: torch.device

    def evaluate(self, queries: Tensor, keys: Tensor) -> Tensor:
        """Return whether each of the positions ``queries`` [Q] sees each of ``keys`` [K], on the CPU."""
        first = torch.zeros(1, 1, dtype=torch.long, device=self.device)  # The index of the row and of the head.
        is_visible = self.function(first, first, queries[:, None].to(self.device), keys[None].to(self.device))
        return is_visible.expand(len(queries), len(keys)).cpu()


@dataclass(frozen=True, slots=True)
class _Call:
    """One call of the attention function."""

    module: nn.Module
    shapes: tuple[torch.Size, ...]
    """The shapes of the queries, keys and values."""
    mask: _MaskRule
    options: dict[str, Any]

    @property
    def window(self) -> int | None:
        return self.options.get("sliding_window")

    def describe(self) -> str:
        """Return a text that is the same for layers that differ only in their weights and their number."""
        settings = {**vars(self.module), **self.options, "layer_idx": None}
        scalars = {name: value for name, value in settings.items() if isinstance(value, int | float | str)}
        given_options = [name for name, value in self.options.items() if value is not None]
        return repr((type(self.module), self.shapes, id(self.mask), scalars, given_options))


def check_packing(model: Any, paths: FastPaths) -> None:
    """Raise MismatchError, with the reason, unless the model can read packed rows with shared prompts."""
    num_positions = min(get_max_positions(model.config) or MAX_POSITIONS, MAX_POSITIONS)
    with torch.inference_mode(False), probe_mode(model):
        calls = _record_calls(model, paths)
        for call in {call.describe(): call for call in calls}.values():
            _check_mask(call, num_positions)
            _check_function(call, model.device)


def require_causal_masks(model: Any, inputs: dict[str, Any]) -> None:
    """Raise MismatchError unless a multimodal model reads these inputs causally. Gemma 3 lets an image see itself."""

    def check_call(
        _: nn.Module, query: Tensor, _key: Tensor, value: Tensor, attention_mask: Any, **options: Any
    ) -> Any:
        positions = torch.arange(query.shape[2])
        expected = _build_causal_mask(positions, positions, options.get("sliding_window"))
        if not torch.equal(_read_rule(attention_mask).evaluate(positions, positions), expected):
            raise MismatchError("the model has its own attention for images")
        return _attend_to_self(query, value)

    with _replace_attention(model, check_call):
        model.base_model(**inputs, use_cache=False)


def _replace_attention(model: Any, function: Callable[..., Any]) -> AbstractContextManager[None]:
    """Make the text model call ``function``, with placeholders for its masks."""
    from transformers import AttentionInterface, AttentionMaskInterface

    AttentionInterface.register(NAME, function)
    AttentionMaskInterface.register(NAME, _create_placeholder)
    return attention.use_implementation(model, NAME)


# --- 1. Tokens interact only in attention ---


def _record_calls(model: Any, paths: FastPaths) -> list[_Call]:
    positions = torch.tensor([POSITIONS], device=model.device)
    ids = make_probe_ids(model, len(POSITIONS))[positions]
    recording = _Recording(paths)

    with (
        _replace_attention(model, _record_call),
        model.get_input_embeddings().register_forward_hook(_poison_neighbours),
        _RowIndexTracker(),
    ):
        output = model.get_decoder()(
            input_ids=ids,
            position_ids=positions,
            attention_mask=torch.ones_like(ids),
            use_cache=False,
            forest=recording,
        )

    _require_independent(output.last_hidden_state[0])
    if not recording.calls:
        raise MismatchError("the model does not use transformers' attention interface")
    return recording.calls


@dataclass(slots=True)
class _Recording:
    """Travels through the model in place of the `Forest`."""

    paths: FastPaths
    calls: list[_Call] = field(default_factory=list[_Call])

    def mix(self, mixer: recurrent.Mixer, hidden: Tensor) -> Tensor:
        """Give each token a row of its own. Only here does a streamed layer have its weights for a further check."""
        if devices.has_cuda_kernels(hidden.device):
            self.paths.check(recurrent.BOUNDARIES, partial(recurrent.check_boundaries, mixer, hidden))
        _require_independent(hidden[0])
        return mixer(hidden.transpose(0, 1)).transpose(0, 1)


def _poison_neighbours(_module: nn.Module, _inputs: Any, embeddings: Tensor) -> Tensor:
    poisoned = torch.full_like(embeddings, torch.nan)
    poisoned[:, TWINS] = embeddings[:, TWINS]
    return poisoned


def _create_placeholder(*, mask_function: Callable[..., Tensor], device: torch.device, **_: Any) -> Tensor:
    """Return a stand-in for a mask that carries the mask's rule. A tensor that a layer derives from it does not."""
    placeholder = torch.ones(1, 1, len(POSITIONS), len(POSITIONS), dtype=torch.bool, device=device)
    vars(placeholder)["rule"] = _MaskRule(mask_function, device)
    return placeholder


def _read_rule(attention_mask: Any) -> _MaskRule:
    # A slice of the placeholder, which some models take, is a view of it.
    rule = getattr(attention_mask, "rule", None) or getattr(getattr(attention_mask, "_base", None), "rule", None)
    if rule is None or not attention_mask.all():
        raise MismatchError("the model builds an attention mask of its own")
    return rule


def _record_call(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Any,
    forest: _Recording | None = None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Record a call of the attention function, and return each token's own value."""
    if forest is None:
        raise MismatchError("the layers do not pass their keyword arguments on to the attention function")

    rule = _read_rule(attention_mask)
    for states in (query, key, value):
        if (len(states), states.shape[2]) != (1, len(POSITIONS)):
            raise MismatchError("attention does not read exactly the tokens of the row")
        _require_independent(states[0].transpose(0, 1))

    forest.calls.append(_Call(module, (query.shape, key.shape, value.shape), rule, options))
    return _attend_to_self(query, value)


def _attend_to_self(query: Tensor, value: Tensor) -> tuple[Tensor, None]:
    return value.repeat_interleave(query.shape[1] // value.shape[1], 1).transpose(1, 2).contiguous(), None


def _require_independent(states: Tensor) -> None:
    """Raise unless the `TWINS` in ``states`` [T, ...] are unaffected by their neighbours and their place in the row."""
    twins = states[TWINS].flatten(1).float().cpu()
    if twins.isnan().any():
        raise MismatchError("tokens also interact outside attention")

    # Twins go through the same kernel calls, so they are rounded alike in any dtype. The edge of a kernel's tile may
    # separate some pairs, whereas a fault affects all of them.
    differences = (twins[0::2] - twins[1::2]).norm(dim=1)
    if (differences > TOLERANCE * twins[0::2].norm(dim=1)).all():
        raise MismatchError("the states of a token depend on its neighbours or on its place in the row")


class _RowIndexTracker(TorchDispatchMode):
    """Raises if a model numbers the tokens of the row, and computes with these numbers instead of `position_ids`.

    The twins would miss this if it takes effect only after thousands of tokens, like Llama 4's scaling of queries.
    Using the numbers to look up or reorder states, as mixtures of experts do, is harmless.
    """

    def __init__(self) -> None:
        super().__init__()
        self._derived: dict[int, Tensor] = {}
        """The numbers and what was computed from them, by id. The references keep the ids from being reused."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        is_numbering = name == "arange" and len(result) == len(POSITIONS)
        is_derived = bool(self._derived) and any(id(leaf) in self._derived for leaf in tree_leaves(args))
        is_lookup = name.startswith(("index", "gather", "scatter"))

        if isinstance(result, Tensor) and (is_numbering or (is_derived and not is_lookup)):
            if result.is_floating_point():
                raise MismatchError("the model counts the tokens of a row instead of reading their positions")
            self._derived[id(result)] = result
        return result


# --- 2. Masks are causal, with the stated window ---


def _check_mask(call: _Call, num_positions: int) -> None:
    """Compare whole rows of the mask, for queries from the start to the end of the model's context."""
    if call.options.get("is_causal", getattr(call.module, "is_causal", True)) is False:
        raise MismatchError("the model's attention is bidirectional")

    keys = torch.arange(num_positions)
    position = num_positions - 1
    while position > 0:
        queries = torch.tensor([position])
        if not torch.equal(call.mask.evaluate(queries, keys), _build_causal_mask(queries, keys, call.window)):
            window = "without a window" if call.window is None else f"with a window of {call.window:,}"
            raise MismatchError(f"at position {position:,}, the attention mask is not a causal one {window}")
        position //= 3


def _build_causal_mask(queries: Tensor, keys: Tensor, window: int | None) -> Tensor:
    ages = queries[:, None] - keys
    return ages >= 0 if window is None else (ages >= 0) & (ages < window)


# --- 3. The attention functions agree ---


def _check_function(call: _Call, device: torch.device) -> None:
    own_function = _find_own_function(call.module)
    own_parameters = inspect.signature(own_function).parameters
    for name, value in call.options.items():
        may_matter = isinstance(value, Tensor) or (name in own_parameters and bool(value))
        if may_matter and name not in KNOWN_OPTIONS:
            raise MismatchError(f"packed attention does not support the argument {name}")

    forest = _build_forest(call.window, device)
    positions = forest.position_ids[0]
    is_visible = forest.dense(None).cpu() & call.mask.evaluate(positions, positions)
    own_mask = torch.zeros(is_visible.shape).masked_fill(~is_visible, -torch.inf).to(device)

    def attend_packed(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return attention.forest_attention(call.module, query, key, value, None, forest=forest, **call.options)[0]

    def attend_plainly(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return own_function(call.module, query, key, value, own_mask, **call.options)[0]

    generator = torch.Generator().manual_seed(0)
    query, key, value = (torch.randn(shape, generator=generator).to(device) for shape in call.shapes)
    if scaling := call.options.get("scaling"):  # With scores of unit size, every key and every sink counts.
        query /= scaling * query.shape[3] ** 0.5
    require_same_gradients(attend_packed, attend_plainly, [query, key, value])

    query *= LARGE_SCORE
    with torch.autocast(device.type, enabled=False):
        require_close(attend_packed(query, key, value), attend_plainly(query, key, value))


def _find_own_function(module: nn.Module) -> Callable[..., Any]:
    """Return the eager attention of the module's family, which defines what the model computes."""
    from transformers.integrations.sdpa_attention import sdpa_attention_forward

    for base in type(module).__mro__:
        if function := getattr(sys.modules.get(base.__module__), "eager_attention_forward", None):
            return function
    return sdpa_attention_forward


def _build_forest(window: int | None, device: torch.device) -> Forest:
    """Return a prompt with two responses, and a separate text.

    The second response skips ahead to where the window passes over the prompt, however long the window is.
    """
    edge = max(3, (window or 0) - 1)
    previous = [-1, 0, 1, 2, 3, 2, 5, 6, 7, -1, 9, 10, 11]
    subtree_end = [9] * 3 + [5] * 2 + [9] * 4 + [13] * 4
    positions = [*range(5), *range(edge, edge + 4), *range(4)]
    rows = torch.tensor([[previous], [subtree_end], [positions]], device=device)
    return Forest(rows[0], rows[1], rows[2], "sdpa")
