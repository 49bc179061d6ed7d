"""Small models and rows for the checks.

The rows span several attention blocks, the sliding windows are shorter than the rows, the soft caps are low enough
to change the scores, and the heads are wide enough for fused kernels.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from fairlead.data.rendering.render import Tree
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.types import TokenBatch

VOCABULARY = 512
SPECIAL = ("<pad>", "<eos>", "<unk>")
LLAMA = {
    "vocab_size": VOCABULARY,
    "hidden_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "intermediate_size": 256,
    "max_position_embeddings": 2048,
    "pad_token_id": 0,
    "bos_token_id": None,
    "eos_token_id": 1,
    "attention_dropout": 0.0,
}
WINDOWS = {"sliding_window": 96, "layer_types": ["sliding_attention", "full_attention"]}
FAMILIES: dict[str, dict[str, Any]] = {
    "llama": LLAMA,
    "mistral": {**LLAMA, "sliding_window": 96},
    "gemma2": {
        **LLAMA,
        **WINDOWS,
        "query_pre_attn_scalar": 32,
        "attn_logit_softcapping": 2.0,
        "final_logit_softcapping": 4.0,
    },
    "qwen3": LLAMA,
    "gemma3_text": {**LLAMA, **WINDOWS, "query_pre_attn_scalar": 32},
    "gpt2": {"vocab_size": VOCABULARY, "n_embd": 128, "n_layer": 2, "n_head": 4, "bos_token_id": 1, "eos_token_id": 1},
    "qwen3_moe": {**LLAMA, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64},
    "gpt_oss": {**LLAMA, **WINDOWS, "num_local_experts": 4, "num_experts_per_tok": 2},
    "qwen3_5_text": {
        **LLAMA,
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
    },
    "lfm2": {**LLAMA, "layer_types": ["conv", "full_attention"]},
}
WEIGHT_STD = 0.15
"""The standard deviation of the weights, which gives attention scores and logits of about one."""


@functools.cache
def words() -> Any:
    """Return a tokenizer in which the word w<i> is token i."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    names = [*SPECIAL, *(f"w{token}" for token in range(len(SPECIAL), VOCABULARY))]
    backend = Tokenizer(models.WordLevel({name: token for token, name in enumerate(names)}, unk_token=SPECIAL[2]))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    special = dict(zip(("pad_token", "eos_token", "unk_token"), SPECIAL, strict=True))
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, clean_up_tokenization_spaces=False, padding_side="left", **special
    )


def create_model(family: str, dtype: torch.dtype = torch.float32) -> Any:
    """Create a random model on the CPU, with the same weights on every call."""
    from transformers import AutoConfig, AutoModelForCausalLM

    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(family, **FAMILIES[family])).to(dtype)
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            numbers = torch.randn(parameter.shape, generator=generator, dtype=torch.float64)
            parameter.copy_(numbers * (WEIGHT_STD if parameter.dim() > 1 else 0.1) + (parameter.dim() == 1))
    return model


def policy(
    family: str,
    device: str,
    *,
    dtype: torch.dtype = torch.float32,
    way: str = "auto",
    kernel: str = "none",
    **more: Any,
) -> Models:
    """Build a model with the role ``policy``. ``more`` is passed to `Models`."""
    base = prepare(create_model(family, dtype), words(), None, torch.device(device), way=way, kernel=kernel)
    return Models(base, ("policy",), **more)


def trees(shared: bool = True) -> list[Tree]:
    """Return about 1,450 tokens with shared prompts, or 2,170 tokens in which each response has its own copy of the
    prompt.
    """
    generator = torch.Generator().manual_seed(1)

    def ids(length: int) -> tuple[int, ...]:
        return tuple(torch.randint(3, VOCABULARY, (length,), generator=generator).tolist())

    with_shared_prompts = [
        Tree(ids(210), (ids(150), ids(37), ids(260))),
        Tree(ids(3), (ids(90), ids(1))),
        Tree((), (ids(140),)),
        Tree(ids(300), (ids(129), ids(128))),
    ]
    return (
        with_shared_prompts
        if shared
        else [Tree(tree.prompt, (response,)) for tree in with_shared_prompts for response in tree.responses]
    )


def gradients_of(models: Models, batch: TokenBatch) -> tuple[float, dict[str, Tensor]]:
    """Return a loss that gives every response token its own random weight, and its gradients."""
    from fairlead.data.batching.pack import split_by_response

    batch = batch.to(models.device)
    with models.use("policy"):
        outputs = models(batch, frozenset({"logprobs", "entropy"}))
        values = (
            torch.cat(split_by_response(outputs.logprobs, batch)),
            torch.cat(split_by_response(outputs.entropy, batch)),
        )
        generator = torch.Generator().manual_seed(2)
        weights = torch.randn(2, len(values[0]), generator=generator, dtype=torch.float64).to(models.device)
        loss = (torch.stack(values).double() * weights).sum() / len(values[0])
        loss.backward()
    gradients = {name: p.grad.detach().clone() for name, p in models.trainable.items() if p.grad is not None}
    for parameter in models.trainable.values():
        parameter.grad = None
    return float(loss.detach()), gradients


def largest(actual: Mapping[str, Tensor], expected: Mapping[str, Tensor]) -> float:
    """Return the largest relative error of any tensor in the L2 norm, or infinity if a tensor is missing."""
    if actual.keys() != expected.keys():
        return float("inf")
    return max(
        float((actual[n].detach().double() - reference).norm() / reference.norm().clamp(min=1e-30))
        for n, reference in ((n, t.detach().double()) for n, t in expected.items())
    )


def relative(one: float, other: float) -> float:
    return abs(one - other) / max(abs(other), 1e-12)
