"""Checks on the user's device that the fused kernels are correct, and that a model does not overflow in float16."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.models.architecture import is_encoder
from fairlead.models.fast import kernels
from fairlead.models.fast.fast_paths import MismatchError, probe_mode, require_same_gradients
from fairlead.models.fast.gpu_packages import route_by_device
from fairlead.models.generic import run_model
from fairlead.models.loading.quantize import keep_weight_layout
from fairlead.models.precision import get_half_dtype
from fairlead.ops import onednn_training

FLOAT16_LIMIT = torch.finfo(torch.float16).max / 2
"""The largest activation that counts as safe. Other texts, and training, may produce larger ones than the check."""
TEXT = "The tide turns twice a day.\n\nWhy? Explain it in 2 or 3 sentences:\n    print(12.5 * x)"


def check_kernels(config: Any, device: torch.device) -> None:
    """Raise unless each kernel matches its definition, forward and backward, at the model's sizes."""
    from transformers.models.llama.modeling_llama import apply_rotary_pos_emb

    fused = kernels.choose_kernels(device)
    text_config = config.get_text_config()
    dtype = (fused.takes_half and get_half_dtype(device)) or torch.float32
    generator = torch.Generator().manual_seed(0)
    width = text_config.hidden_size

    def sample(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator).to(device, dtype)

    for offset in (0.0, 1.0):
        require_same_gradients(
            lambda x, weight, offset=offset: fused.norm(x, weight, 1e-6, offset),
            lambda x, weight, offset=offset: x * (x.square().mean(-1, keepdim=True) + 1e-6).rsqrt() * (offset + weight),
            [sample(1, 8, width), sample(width)],
        )
    for name, activation in (("silu", F.silu), ("gelu_tanh", partial(F.gelu, approximate="tanh"))):
        require_same_gradients(
            lambda gate, up, name=name: fused.gated(gate, up, name),
            lambda gate, up, activation=activation: activation(gate) * up,
            [sample(1, 8, width), sample(1, 8, width)],
        )
    half = (vars(text_config).get("head_dim") or width // getattr(text_config, "num_attention_heads", 1)) // 2
    angles = sample(1, 8, half).repeat(1, 1, 2)
    require_same_gradients(
        lambda query, key: torch.cat(fused.rotary(query, key, angles.cos(), angles.sin()), 1),
        lambda query, key: torch.cat(apply_rotary_pos_emb(query, key, angles.cos(), angles.sin()), 1),
        [sample(1, 4, 8, 2 * half), sample(1, 2, 8, 2 * half)],
    )


def check_linear_kernel() -> None:
    """Raise unless oneDNN's linear layer matches torch's, forward and backward, on rows that need padding."""
    sample = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    states = sample(1, onednn_training.MIN_ROWS + 1, 24)
    for weight in (sample(40, 24), sample(24, 40).t()):  # GPT-2 stores its weights transposed.
        require_same_gradients(onednn_training.linear, F.linear, [states, weight, sample(40)])


def check_float16(model: Any, tokenizer: Any) -> None:
    """Raise MismatchError if any layer's output on a short text comes close to the largest float16."""
    peaks: list[Tensor] = []
    keep_weight_layout(model)
    route_by_device(model)

    def record(_module: Any, _inputs: Any, output: Any) -> None:
        states = output[0] if isinstance(output, tuple) else output
        if isinstance(states, Tensor) and states.is_floating_point() and states.numel():
            peaks.append(states.abs().max().float())

    ids = torch.tensor([tokenizer(TEXT).input_ids[:32]], device=model.device)
    ids = ids.clamp(max=model.get_input_embeddings().weight.shape[0] - 1)
    hooks = [module.register_forward_hook(record) for module in model.modules()]
    try:
        with probe_mode(model), torch.autocast(model.device.type, torch.float16):
            forward = model if is_encoder(model.config) else partial(run_model, model)
            forward(input_ids=ids, attention_mask=torch.ones_like(ids))
    finally:
        for hook in hooks:
            hook.remove()
    peak = float(torch.stack(peaks).nan_to_num(torch.inf, torch.inf).max())
    if peak > FLOAT16_LIMIT:
        raise MismatchError(f"activations reach {peak:.3g}, and the largest float16 is 65,504")
