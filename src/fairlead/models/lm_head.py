"""Applies the output head of a causal language model, to compute logits and token log-probabilities.

It supports logit scaling, soft caps and peft wrappers around the head. A model that transforms its logits in any
other way computes them itself (see `checks`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from fairlead.errors import ModelError
from fairlead.models import patches
from fairlead.models.architecture import get_lm_head
from fairlead.models.generic import compute_logits
from fairlead.ops.logprobs import Readout, logit_statistics, raw_logits, token_logprobs
from fairlead.types import Support
from fairlead.utils import devices

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from fairlead.models.architecture import Network


@dataclass(frozen=True, slots=True)
class LogitTransform:
    """The transform logits = cap * tanh(raw / cap), with raw = scale * (hidden @ weight.T + bias). The cap is
    optional.
    """

    scale: float = 1.0
    cap: float | None = None

    @classmethod
    def of(cls, config: Any) -> LogitTransform:
        """Read the transform from a configuration. Cohere multiplies its logits, Granite divides them, Gemma caps
        them.
        """
        text = config.get_text_config()
        scale = getattr(text, "logit_scale", None) or 1.0
        scale /= getattr(text, "logits_scaling", None) or 1.0
        return cls(float(scale), getattr(text, "final_logit_softcapping", None))


def last_logits(network: Network, hidden: Tensor, form: LogitTransform | None = None) -> Tensor:
    """Return the logits [R, V] of ``hidden`` [R, H] in at least fp32. This is meant for the few rows of a sampler."""
    form = form or LogitTransform.of(network.config)
    head = get_lm_head(network)
    logits = head(hidden.to(head.weight.dtype))
    logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
    if form.scale != 1.0:
        logits.mul_(form.scale)
    return logits if form.cap is None else logits.div_(form.cap).tanh_().mul_(form.cap)


@contextmanager
def use_sampling_head(network: Network, cast: Callable[[Tensor], Tensor]) -> Iterator[None]:
    """Temporarily make the head compute in 16 bits and return fp32 logits, with the rounding of `head_logprobs`.

    ``cast`` returns its weight in that dtype, once instead of for every token.
    """
    head = get_lm_head(network)
    layer, adapted = _unwrap_head(head)
    weight = cast(layer.weight)

    def forward(states: Tensor) -> Tensor:
        rows = states.flatten(0, -2).to(weight.dtype)
        low_rank = None if adapted is None else _compute_lora_factors(adapted, rows)
        return raw_logits(rows, weight, bias=layer.bias, low_rank=low_rank).unflatten(0, states.shape[:-1])

    with patches.replace_forwards({head: forward}):
        yield


def head_logprobs(
    network: Network,
    hidden: Tensor,
    targets: Tensor,
    *,
    temperature: float = 1.0,
    with_entropy: bool = False,
    support: Support | None = None,
    uniform: bool = False,
    is_top: Tensor | None = None,
    is_compiled: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return the log-probabilities [N] of ``targets`` [N], and the entropies [N] or an empty tensor.

    The head computes in the dtype of ``hidden`` [N, H]. An adapter on the head is applied through its low-rank
    factors, so no second [V, H] matrix is created. Raises ModelError if that adapter is not plain LoRA.
    """
    head = build_readout(network, hidden)
    return token_logprobs(
        hidden,
        head.weight,
        targets,
        bias=head.bias,
        low_rank=head.low_rank,
        scale=head.scale,
        cap=head.cap,
        temperature=temperature,
        with_entropy=with_entropy,
        support=unpack_support(support),
        uniform=uniform,
        is_top=is_top,
        is_compiled=is_compiled,
    )


def head_statistics(
    network: Network, hidden: Tensor, *, temperature: float = 1.0, support: Support | None = None
) -> tuple[Tensor, Tensor]:
    """Return the two `logit_statistics` [N] of the model's head for ``hidden`` [N, H]."""
    head = build_readout(network, hidden)
    return logit_statistics(
        hidden,
        head.weight,
        bias=head.bias,
        low_rank=head.low_rank,
        scale=head.scale,
        cap=head.cap,
        temperature=temperature,
        support=unpack_support(support),
    )


def build_readout(network: Network, hidden: Tensor) -> Readout:
    """Bundle ``hidden`` [N, H] with the weights, active adapter and logit transform of the model's head."""
    layer, adapted = _unwrap_head(network.get_output_embeddings())
    low_rank = None if adapted is None else _compute_lora_factors(adapted, hidden)
    transform = LogitTransform.of(network.config)
    return Readout(hidden, layer.weight, bias=layer.bias, low_rank=low_rank, scale=transform.scale, cap=transform.cap)


def unpack_support(support: Support | None) -> tuple[Tensor, ...] | None:
    """Convert a `Support` to the tuple that the functions in `ops` accept."""
    return None if support is None else tuple(support.tensors().values())


def _unwrap_head(head: Any) -> tuple[Any, Any | None]:
    """Return the head's active linear layer, and the peft LoRA layer that wraps it if there is one."""
    if hasattr(head, "modules_to_save"):  # peft trains a full copy of the head.
        head = head.original_module if head.disable_adapters else head.modules_to_save[head.active_adapters[0]]
    return (head.base_layer, head) if hasattr(head, "lora_A") else (head, None)


def _compute_lora_factors(head: Any, hidden: Tensor) -> tuple[Tensor, Tensor] | None:
    """Return the active LoRA adapters as two factors: the scaled projection of ``hidden`` [N, r], and B [V, r]."""
    names = [name for name in head.active_adapters if name in head.lora_A]
    if head.disable_adapters or head.merged or not names:
        return None
    if any(name in head.lora_variant or head.lora_B[name].bias is not None for name in names):
        raise ModelError(
            "the adapter on the output head uses DoRA or a bias, but only plain LoRA is supported there",
            hint="remove the head from model.adapter.target_modules, or list it in model.adapter.modules_to_save",
        )
    projections: list[Tensor] = []
    for name in names:
        lora_a = head.lora_A[name]
        projections.append(lora_a(head.lora_dropout[name](hidden.to(lora_a.weight.dtype))) * head.scaling[name])
    return torch.cat(projections, dim=1), torch.cat([head.lora_B[name].weight for name in names], dim=1)


@torch.no_grad()
def check_logits(model: PreTrainedModel) -> None:
    """Raise ModelError if `LogitTransform` does not reproduce the model's own logits.

    The check runs two tokens through the model, and replaces their last hidden states with large values that reveal
    a cap.
    """
    head = model.get_output_embeddings()
    dtype = model.dtype
    if head is None:
        raise ModelError(f"{model.config.model_type} has no output head", hint="use a causal language model")

    # Training reads the head's weight and bias without calling it, whereas the comparison below calls it.
    layer, _ = _unwrap_head(head)
    if type(layer).forward is not nn.Linear.forward:
        raise ModelError(f"the output head of {model.config.model_type} is not a plain linear layer")

    if devices.is_meta(model.device):
        return
    generator = torch.Generator().manual_seed(0)
    hidden = torch.randn(1, 2, head.weight.shape[1], generator=generator).to(head.weight.device, head.weight.dtype)
    hidden *= 40 / head(hidden).abs().max().clamp(min=1e-3)

    def replace(_module: Any, _inputs: Any, output: Any) -> Any:
        output.last_hidden_state = hidden
        return output

    handle = model.get_decoder().register_forward_hook(replace)
    training = model.training
    try:
        ids = torch.zeros(1, 2, dtype=torch.long, device=hidden.device)
        with _skip_linears(model.get_decoder()):
            expected = compute_logits(model.eval(), ids)[0]
    finally:
        handle.remove()
        model.train(training)
    actual = last_logits(model, hidden[0])
    bound = 1e-3 if dtype in (torch.float32, torch.float64) else 3e-2
    if float((expected - actual).abs().max()) > bound * float(expected.abs().max()):
        raise ModelError(
            f"{model.config.model_type} does not compute its logits as scale * hidden @ weight.T with a soft cap"
        )


@contextmanager
def _skip_linears(decoder: Any) -> Iterator[None]:
    """Make the linear layers inside the decoder's blocks return zeros, for a pass whose hidden states are replaced."""
    blocks = [child for child in decoder.children() if isinstance(child, nn.ModuleList)]
    modules = [module for block in blocks for module in block.modules()]
    linears = [module for module in modules if isinstance(module, nn.Linear) and not patches.is_replaced(module)]

    def return_zeros(width: int, input: Tensor) -> Tensor:
        return input.new_zeros(*input.shape[:-1], width)

    with patches.replace_forwards({linear: partial(return_zeros, linear.out_features) for linear in linears}):
        yield
