"""Tests for selecting adapter target modules, for compatibility with peft, and for continuing saved adapters."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.errors import ConfigError, ModelError
from fairlead.models.backend import Backend
from fairlead.models.loading.load import Base, prepare
from fairlead.models.lora.adapters import find_target_modules
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from tests.models.bases import load, save_and_load_base
from tests.tiny import (
    CPU,
    TREES,
    build_tiny_base,
    build_tiny_models,
    build_tiny_tokenizer,
    randomize_weights,
    separate_responses,
)

LOGPROBS = frozenset({"logprobs"})
ATTENTION = {
    "llama": {"q_proj", "k_proj", "v_proj", "o_proj"},
    "qwen3": {"q_proj", "k_proj", "v_proj", "o_proj"},
    "mistral": {"q_proj", "k_proj", "v_proj", "o_proj"},
    "opt": {"q_proj", "k_proj", "v_proj", "out_proj"},
    "gpt2": {"c_attn", "attn.c_proj"},
    "gpt_neo": {"q_proj", "k_proj", "v_proj", "out_proj"},
    "gpt_neox": {"query_key_value", "dense"},
    "phi": {"q_proj", "k_proj", "v_proj", "dense"},
}
MLP = {
    "llama": {"gate_proj", "up_proj", "down_proj"},
    "qwen3": {"gate_proj", "up_proj", "down_proj"},
    "mistral": {"gate_proj", "up_proj", "down_proj"},
    "opt": {"fc1", "fc2"},
    "gpt2": {"c_fc", "mlp.c_proj"},
    "gpt_neo": {"c_fc", "mlp.c_proj"},
    "gpt_neox": {"dense_h_to_4h", "dense_4h_to_h"},
    "phi": {"fc1", "fc2"},
}
"""Module names from transformers' modelling files, with the parent module where the last part is ambiguous."""


def _build_tiny_model(family: str) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    if family != "gpt_neo":
        return build_tiny_base(family).model
    sizes = {"hidden_size": 32, "num_layers": 2, "num_heads": 4, "vocab_size": 320, "max_position_embeddings": 64}
    return AutoModelForCausalLM.from_config(
        AutoConfig.for_model("gpt_neo", **sizes, attention_types=[[["global", "local"], 1]], window_size=16)
    )


@pytest.mark.parametrize("family", ATTENTION)
def test_attention_and_mlp_select_the_linear_layers_of_each_family(family: str) -> None:
    model = _build_tiny_model(family)
    modules = {
        target: find_target_modules(model, AdapterSection(target_modules=target))
        for target in ("attention", "mlp", "all-linear")
    }
    for target, names in (("attention", ATTENTION[family]), ("mlp", MLP[family])):
        assert len(modules[target]) == 2 * len(names), modules[target]
        assert all(any(full.endswith(f".{name}") for full in modules[target]) for name in names)
    assert set(modules["all-linear"]) == {*modules["attention"], *modules["mlp"]}


def test_opt_1_3b_has_the_published_lora_parameter_count_plus_a_value_head() -> None:
    from transformers import AutoModelForCausalLM, OPTConfig

    with torch.device("meta"):
        config = OPTConfig(hidden_size=2048, num_hidden_layers=24, ffn_dim=8192, num_attention_heads=32)
        model = AutoModelForCausalLM.from_config(config)
        section = AdapterSection(rank=8, target_modules="attention", last_n_layers=2)
        models = Models(
            Base(model, None, None, True, Backend(model.device, model.dtype)),
            ("policy", "reference", "value"),
            adapter=section,
        )
    counts = models.parameter_counts()
    assert counts["heads"] == {"value": 2049}
    assert counts["trainable"] - 2049 == 262_144
    assert counts["total"] == 1_315_758_080 + 262_144 + 2049  # The published 1,316,020,224 plus the head.
    assert {name.split("layers.")[1].split(".")[0] for name in models.trainable if "lora_" in name} == {"22", "23"}


def test_layer_indices_names_and_regexes_select_the_same_modules() -> None:
    model = build_tiny_base(num_layers=4).model
    expected = [f"model.layers.{i}.self_attn.{name}" for i in (2, 3) for name in ("q_proj", "v_proj")]
    for section in (
        AdapterSection(target_modules=("q_proj", "v_proj"), last_n_layers=2),
        AdapterSection(target_modules=("self_attn.q_proj", "v_proj"), layers=(2, 3)),
        AdapterSection(target_modules=r"re:.*\.[23]\.self_attn\.[qv]_proj"),
        AdapterSection(target_modules=tuple(expected)),
    ):
        assert find_target_modules(model, section) == expected


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"target_modules": ("wq", "q_proj")}, r"no layer is named wq\n.*down_proj, gate_proj, k_proj"),
        ({"target_modules": "re:.*wq"}, r"matches no linear layer\n.*q_proj"),
        ({"target_modules": "re:("}, "is not a valid regular expression"),
        ({"target_modules": "self-attention"}, "is not one of all-linear, attention, mlp"),
        ({"layers": (1, 2)}, r"layers=\[1, 2\], but the model has 2 layers"),
        ({"last_n_layers": 3}, "last_n_layers=3, but the model has 2 layers"),
        ({"modules_to_save": ("embeddings",)}, r"no module is named embeddings\n.*embed_tokens"),
    ],
)
def test_settings_that_match_no_module_raise_and_list_the_options(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ModelError, match=rf"(?s){message}"):
        find_target_modules(build_tiny_base().model, AdapterSection(**settings))


def test_a_model_whose_weights_were_all_frozen_is_refused() -> None:
    start = build_tiny_base()
    start.model.requires_grad_(False)
    with pytest.raises(ModelError, match="no parameter is trainable"):
        Models(start, ("policy",))


# --- comparison with peft --------------------------------------------------------------------------------------------


def compute_logprobs(models: Models, role: str = "policy") -> list[torch.Tensor]:
    batch = token_batch(TREES, packed=True, pad_id=0)
    with torch.no_grad(), models.use(role):
        return split_by_response(models(batch, LOGPROBS).logprobs, batch)


def compute_plain_logprobs(model: Any) -> list[torch.Tensor]:
    logprobs = []
    for tree in separate_responses(TREES):
        ids = torch.tensor([[*tree.prompt, *tree.responses[0]]])
        with torch.no_grad():
            token_logprobs = model(ids).logits.float().log_softmax(-1)[0, :-1].gather(1, ids[0, 1:, None])[:, 0]
        logprobs.append(token_logprobs[max(len(tree.prompt) - 1, 0) :])
    return logprobs


ADAPTER_VARIANTS = {
    "lora": AdapterSection(rank=4),
    "rslora": AdapterSection(method="rslora", rank=4),
    "dora": AdapterSection(method="dora", rank=4),
    "last layer": AdapterSection(rank=4, target_modules="attention", last_n_layers=1),
    "embeddings": AdapterSection(rank=4, target_modules="mlp", modules_to_save=("embed_tokens",)),
    "head and norm": AdapterSection(rank=4, modules_to_save=("lm_head", "model.norm")),
}


@pytest.mark.sample("embeddings-False")
@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("variant", ADAPTER_VARIANTS)
def test_a_saved_adapter_gives_the_same_logprobs_in_plain_peft_and_when_continued(
    variant: str, tied: bool, tmp_path: Path
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    section = ADAPTER_VARIANTS[variant]
    models = Models(
        save_and_load_base(tmp_path / "base", tie_embeddings=tied), ("policy", "reference"), adapter=section
    )
    start = compute_logprobs(models, "reference")
    torch.testing.assert_close(compute_logprobs(models), start, atol=1e-6, rtol=0)
    randomize_weights(models)
    expected = compute_logprobs(models)
    assert max(float((a - b).abs().max()) for a, b in zip(expected, start, strict=True)) > 1e-2
    torch.testing.assert_close(compute_logprobs(models, "reference"), start, atol=0, rtol=0)

    save_model(models, tmp_path / "run" / "model", template="plain")
    plain = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(tmp_path / "base"), str(tmp_path / "run" / "model")
    )
    torch.testing.assert_close(compute_plain_logprobs(plain), expected, atol=1e-5, rtol=0)

    reloaded = load(tmp_path / "run", section)
    continued = Models(reloaded, ("policy", "reference"), adapter=section)
    assert reloaded.start is not None and reloaded.origin == str(tmp_path / "base")
    assert continued.trainable.keys() == models.trainable.keys()
    for role in ("policy", "reference"):
        torch.testing.assert_close(compute_logprobs(continued, role), expected, atol=0, rtol=0)
    randomize_weights(continued, 0.1, seed=2)
    torch.testing.assert_close(compute_logprobs(continued, "reference"), expected, atol=0, rtol=0)
    assert any(f"sha256 {reloaded.start.sha256}" in note for note in continued.notes)


def test_an_adapter_made_by_plain_peft_is_continued(tmp_path: Path) -> None:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    save_and_load_base(tmp_path / "base")
    config = LoraConfig(
        r=4, lora_alpha=16, target_modules=["q_proj", "v_proj"], layers_to_transform=[1], init_lora_weights=False
    )
    plain = get_peft_model(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), config)
    plain.save_pretrained(str(tmp_path / "adapter"))
    section = AdapterSection(rank=4, alpha=16, target_modules=("q_proj", "v_proj"), last_n_layers=1)
    models = Models(load(tmp_path / "adapter", section), ("policy", "reference"), adapter=section)
    for role in ("policy", "reference"):
        torch.testing.assert_close(compute_logprobs(models, role), compute_plain_logprobs(plain), atol=1e-5, rtol=0)


# --- errors ----------------------------------------------------------------------------------------------------------


def _save_run(folder: Path, section: AdapterSection, **sizes: Any) -> Path:
    models = Models(save_and_load_base(folder / "base", **sizes), ("policy",), adapter=section)
    save_model(models, folder / "run" / "model", template="plain")
    return folder / "run"


def test_settings_that_differ_from_the_saved_adapter_raise_and_list_the_differences(tmp_path: Path) -> None:
    run = _save_run(tmp_path, AdapterSection(rank=4, target_modules="attention"))
    section = AdapterSection(rank=8, target_modules="mlp")
    with pytest.raises(
        ConfigError, match=r"(?s)its rank is 4, not 8; its target_modules is 8 modules \(k_.*fairlead merge"
    ):
        Models(load(run, section), ("policy",), adapter=section)


def test_an_adapter_for_a_different_base_is_detected_by_hash_and_by_shape(tmp_path: Path) -> None:
    section = AdapterSection(rank=4)
    run = _save_run(tmp_path, section)
    save_and_load_base(tmp_path / "base", seed=1)
    with pytest.raises(ModelError, match=r"have changed since the adapter .* was trained"):
        load(run, section)
    _save_run(tmp_path / "wide", section, hidden_size=64)
    other = prepare(build_tiny_base().model, build_tiny_tokenizer(), None, CPU)
    start = StartAdapter.read(tmp_path / "wide" / "run" / "model")
    with pytest.raises(
        ModelError, match=r"different base model: .* is \(4, 176\) in the file and \(4, 88\) in the model"
    ):
        Models(Base(other.model, other.tokenizer, None, True, other.backend, start=start), ("policy",), adapter=section)


def test_an_adapter_that_cannot_be_continued_raises_and_suggests_merging(tmp_path: Path) -> None:
    run = _save_run(tmp_path, AdapterSection(rank=4))
    file = run / "model" / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"rank_pattern": {"q_proj": 8}}))
    with pytest.raises(ModelError, match=r"(?s)cannot continue .*, which uses rank_pattern\n.*fairlead merge"):
        StartAdapter.read(run / "model")


class UpcastCounter(TorchDispatchMode):
    """Counts the tensors that are cast to float32."""

    number = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self.number += func is torch.ops.aten._to_copy.default and result.dtype == torch.float32
        return result


def test_adapters_add_no_upcasts_under_autocast_and_keep_the_input_dtype_without_it() -> None:
    """By default, peft upcasts the input of each layer, and autocast then downcasts it to a new copy."""
    batch, casts = token_batch(TREES, packed=True, pad_id=0), list[int]()
    for lora in (False, True):
        role_models = build_tiny_models(("policy",), lora=lora, dtype=torch.bfloat16, autocast=torch.bfloat16)
        with UpcastCounter() as cast, role_models.use("policy"):
            role_models(batch, frozenset({"logprobs"}))
        casts.append(cast.number)
    assert casts[0] == casts[1] > 0
    role_models = build_tiny_models(("policy",), lora=True, dtype=torch.bfloat16)
    layer = next(module for module in role_models.network.modules() if hasattr(module, "lora_A"))
    assert layer(torch.ones(1, layer.in_features, dtype=torch.bfloat16)).dtype == torch.bfloat16


def test_peft_switches_adapters_only_where_the_role_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    role_models, switched = build_tiny_models(("policy", "reference"), lora=True), list[str]()
    tuner = type(role_models.network.base_model)
    for name in ("set_adapter", "disable_adapter_layers"):
        plain = getattr(tuner, name)
        monkeypatch.setattr(
            tuner, name, lambda self, *args, name=name, plain=plain: (switched.append(name), plain(self, *args))
        )
    for role in ("policy", "policy", "reference", "reference", "policy"):
        with role_models.use(role):
            assert all(parameter.requires_grad for parameter in role_models.trainable.values())
    assert switched == ["disable_adapter_layers", "set_adapter"]
