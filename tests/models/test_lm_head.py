"""Tests the chunked LM head against the logits of transformers and peft, including scaling, caps and adapters."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from fairlead.errors import ModelError
from fairlead.models.lm_head import check_logits, head_logprobs, last_logits
from fairlead.ops import logprobs
from tests.families import CONFIGS, build_plain_model

IDS = torch.tensor([[3, 7, 5, 9, 40, 41, 2, 6, 8, 30, 31, 32]])


def _run_model(model: Any) -> tuple[Tensor, Tensor, Tensor]:
    """Return the last hidden states [N, H] as a leaf tensor, the model's own logits [N, V] and the targets [N]."""
    captured: list[Tensor] = []

    def detach_hidden_states(_module: Any, _inputs: Any, output: Any) -> Any:
        captured.append(output.last_hidden_state[0, :-1].detach().requires_grad_(True))
        output.last_hidden_state = captured[0][None]
        return output

    handle = model.get_decoder().register_forward_hook(detach_hidden_states)
    logits = model(IDS, attention_mask=torch.ones_like(IDS)).logits[0]
    handle.remove()
    return captured[0], logits, IDS[0, 1:]


@pytest.mark.sample("dtype0-1e-05-phi3")
@pytest.mark.parametrize("family", sorted(CONFIGS))
@pytest.mark.parametrize(("dtype", "bound"), [(torch.float32, 1e-5), (torch.float64, 1e-12)])
def test_chunked_logprobs_and_entropies_match_the_models_own_logits(
    monkeypatch: pytest.MonkeyPatch, family: str, dtype: torch.dtype, bound: float
) -> None:
    monkeypatch.setattr(logprobs, "CHUNK_ELEMENTS", 3 * 320)
    monkeypatch.setattr(logprobs, "MIN_CHUNK_ROWS", 1)
    model = build_plain_model(family, dtype)
    with torch.no_grad():
        hidden, logits, targets = _run_model(model)
        actual, entropy = head_logprobs(model, hidden, targets, with_entropy=True)
        logs = logits.log_softmax(-1)
        expected = logs.gather(1, targets[:, None])[:, 0]
        torch.testing.assert_close(actual, expected, rtol=0, atol=bound)
        torch.testing.assert_close(entropy, torch.special.entr(logs.exp()).sum(1), rtol=0, atol=bound)
        torch.testing.assert_close(last_logits(model, hidden), logits, rtol=bound, atol=bound)
    if family in ("gemma2", "gemma3_text", "cohere", "granite"):  # Check that the scale or cap has an effect.
        bare = (
            (hidden.detach() @ model.get_output_embeddings().weight.T).log_softmax(-1).gather(1, targets[:, None])[:, 0]
        )
        assert float((bare - expected).detach().abs().max()) > 0.1


def _build_adapted_model(family: str, **settings: Any) -> Any:
    from peft import LoraConfig, get_peft_model

    settings = {"target_modules": ["lm_head"]} | settings
    model = get_peft_model(build_plain_model(family, torch.float64), LoraConfig(r=2, lora_alpha=6, **settings))
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.data = torch.randn(parameter.shape, generator=generator, dtype=torch.float64) * 0.3
    return model


def _assert_matches_model_logits(model: Any) -> Tensor:
    """Compare our head's values and gradients with the model's own, and return the log-probabilities."""
    hidden, logits, targets = _run_model(model.get_base_model())
    expected = logits.log_softmax(-1).gather(1, targets[:, None])[:, 0]
    actual, _ = head_logprobs(model.get_base_model(), hidden, targets)
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-12)
    leaves = [hidden, *(p for p in model.parameters() if p.requires_grad)]
    weights = torch.linspace(-1, 2, len(targets), dtype=torch.float64)
    ours, theirs = (
        torch.autograd.grad((weights * v).sum(), leaves, retain_graph=True, allow_unused=True)
        for v in (actual, expected)
    )
    torch.testing.assert_close(ours, theirs, rtol=1e-10, atol=1e-12)
    return actual.detach()


@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`")
@pytest.mark.parametrize("family", ["llama", "phi", "gemma2", "granite"])
def test_an_adapter_on_the_head_has_the_values_and_gradients_of_peft(family: str) -> None:
    model = _build_adapted_model(family)
    with_it = _assert_matches_model_logits(model)
    model.base_model.disable_adapter_layers()
    hidden, logits, targets = _run_model(model.get_base_model())
    without, _ = head_logprobs(model.get_base_model(), hidden, targets)
    expected = logits.log_softmax(-1).gather(1, targets[:, None])[:, 0]
    torch.testing.assert_close(without, expected, rtol=0, atol=1e-12)
    assert float((with_it - without).detach().abs().max()) > 0.01


def test_only_the_active_adapter_on_the_head_is_applied() -> None:
    from peft import LoraConfig

    model = _build_adapted_model("llama")
    first = _assert_matches_model_logits(model)
    model.add_adapter("other", LoraConfig(r=3, lora_alpha=3, target_modules=["lm_head"]))
    model.set_adapter("other")
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if ".other." in name:
                parameter.data = torch.full_like(parameter, 0.1, dtype=torch.float64).cumsum(0)
    assert float((_assert_matches_model_logits(model) - first).abs().max()) > 0.01


@pytest.mark.parametrize("family", ["llama", "phi"])
def test_a_head_in_modules_to_save_replaces_the_base_head(family: str) -> None:
    model = _build_adapted_model(family, target_modules=["q_proj"], modules_to_save=["lm_head"])
    changed = _assert_matches_model_logits(model)
    assert (
        float(
            (changed - _assert_matches_model_logits(_build_adapted_model(family, target_modules=["q_proj"])))
            .abs()
            .max()
        )
        > 0.01
    )


class LargestNewTensor(TorchDispatchMode):
    """Records the size of the largest tensor that an operation creates, ignoring views of known tensors."""

    def __init__(self, known: set[int]) -> None:
        super().__init__()
        self.known, self.largest = known, 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for leaf in tree_leaves(result):
            if isinstance(leaf, Tensor) and leaf.untyped_storage().data_ptr() not in self.known:
                self.largest = max(self.largest, leaf.numel())
        return result


def test_an_adapter_on_the_head_does_not_copy_the_head_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logprobs, "CHUNK_ELEMENTS", 2 * 320)
    monkeypatch.setattr(logprobs, "MIN_CHUNK_ROWS", 1)
    model = _build_adapted_model("llama")
    head = model.get_base_model().lm_head
    hidden = torch.randn(5, 32, dtype=torch.float64, requires_grad=True)
    with LargestNewTensor({head.base_layer.weight.untyped_storage().data_ptr()}) as tracker:
        head_logprobs(model.get_base_model(), hidden, torch.arange(5))[0].sum().backward()
    assert tracker.largest < 320 * 32
    with LargestNewTensor({head.base_layer.weight.untyped_storage().data_ptr()}) as tracker:
        _ = head.base_layer.weight + head.get_delta_weight("default")
    assert tracker.largest == 320 * 32  # The tracker does detect a copy.


def test_dora_on_the_head_is_refused() -> None:
    model = _build_adapted_model("llama", use_dora=True)
    with pytest.raises(ModelError, match="only plain LoRA is supported"):
        head_logprobs(model.get_base_model(), torch.randn(2, 32, dtype=torch.float64), torch.arange(2))


@pytest.mark.sample("dtype0-phi3")
@pytest.mark.parametrize("family", sorted(CONFIGS))
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_every_family_is_accepted(family: str, dtype: torch.dtype) -> None:
    check_logits(build_plain_model(family, dtype))


@pytest.mark.sample("hyperclovax-setting0")
@pytest.mark.parametrize(
    ("family", "setting"), [("hyperclovax", {"logits_scaling": 2.0}), ("falcon_h1", {"lm_head_multiplier": 2.0})]
)
def test_a_model_with_an_unknown_logit_transform_fails_the_check(family: str, setting: dict[str, Any]) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "intermediate_size": 32, "vocab_size": 64}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 4, "pad_token_id": 0, "bos_token_id": 1}
    config = AutoConfig.for_model(family, **sizes, **heads, **setting, eos_token_id=1)
    with pytest.raises(ModelError, match="does not compute its logits as"):
        check_logits(AutoModelForCausalLM.from_config(config))


def test_a_head_that_does_more_than_a_linear_layer_fails_the_check() -> None:
    class ScaledHead(torch.nn.Linear):
        def forward(self, input: Tensor) -> Tensor:
            return super().forward(input) * torch.linspace(0.5, 2, self.out_features)

    model = build_plain_model("llama", torch.float32)
    model.lm_head.__class__ = ScaledHead
    with pytest.raises(ModelError, match="not a plain linear layer"):
        check_logits(model)
