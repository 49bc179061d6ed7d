"""Tests that saved models load in transformers and peft, and give the same log-probabilities and scores."""

from __future__ import annotations

import copy
import hashlib
import json
from pathlib import Path

import pytest
import torch

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.models.heads import RewardHeads
from fairlead.models.loading.load import load_causal
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.merge import merge
from fairlead.models.roles import Models
from fairlead.models.saving.files import finish_files
from fairlead.models.saving.save import save_model
from tests.models.bases import load, save_and_load_base
from tests.tiny import TREES, build_tiny_base, build_tiny_models, randomize_weights, separate_responses


def _compute_logprobs(models) -> list[torch.Tensor]:
    batch = token_batch(TREES, packed=True, pad_id=0)
    with torch.no_grad(), models.use("policy"):
        return split_by_response(models(batch, frozenset({"logprobs"})).logprobs, batch)


def _compute_plain_logprobs(model, tree) -> torch.Tensor:
    ids = torch.tensor([[*tree.prompt, *tree.responses[0]]])
    with torch.no_grad():
        logprobs = model(ids).logits.float().log_softmax(-1)[0, :-1]
    return logprobs.gather(1, ids[0, 1:, None])[:, 0][max(len(tree.prompt) - 1, 0) :]


def test_a_fully_trained_policy_loads_in_transformers_with_the_same_logprobs(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    role_models = build_tiny_models(("policy", "value"))
    randomize_weights(role_models)
    save_model(role_models, tmp_path / "model", template="hh")
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    for tree, actual in zip(separate_responses(TREES), _compute_logprobs(role_models), strict=True):
        torch.testing.assert_close(actual, _compute_plain_logprobs(loaded, tree), atol=1e-5, rtol=0)
    assert AutoTokenizer.from_pretrained(tmp_path / "model").eos_token == "<eos>"
    assert (tmp_path / "model" / "value_head.safetensors").is_file()


def test_an_adapter_loads_in_peft_on_its_base_and_merged_through_our_loader(tmp_path: Path) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    start = build_tiny_base()
    start.model.config._attn_implementation = "sdpa"
    start.model.save_pretrained(tmp_path / "base")
    role_models = build_tiny_models(("policy", "reference"), lora=True)
    role_models.network.peft_config["policy"].base_model_name_or_path = str(tmp_path / "base")
    save_model(role_models, tmp_path / "model", template="plain")
    adapted = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), tmp_path / "model")
    merged = load_causal(str(tmp_path / "model"), torch.float32)
    for tree, actual in zip(separate_responses(TREES), _compute_logprobs(role_models), strict=True):
        torch.testing.assert_close(actual, _compute_plain_logprobs(adapted, tree), atol=1e-5, rtol=0)
        torch.testing.assert_close(actual, _compute_plain_logprobs(merged, tree), atol=1e-5, rtol=0)


SCORED_TREES = TREES[:2]


def _compute_scores(models) -> torch.Tensor:
    with torch.no_grad(), models.use("reward"):
        return models(token_batch(SCORED_TREES, packed=True, pad_id=0), frozenset({"scores"})).scores


def _compute_plain_scores(classifier) -> torch.Tensor:
    rows = [[*tree.prompt, *tree.responses[0]] for tree in separate_responses(SCORED_TREES)]
    with torch.no_grad():
        return torch.stack([classifier(torch.tensor([row])).logits[0, 0] for row in rows])


def test_a_reward_model_loads_as_a_sequence_classifier_with_its_head(tmp_path: Path) -> None:
    from transformers import AutoModelForSequenceClassification

    role_models = build_tiny_models(("reward",))
    randomize_weights(role_models)
    save_model(role_models, tmp_path / "model", template="plain")
    loaded = AutoModelForSequenceClassification.from_pretrained(tmp_path / "model")
    torch.testing.assert_close(_compute_plain_scores(loaded), _compute_scores(role_models), atol=1e-5, rtol=0)


@pytest.mark.sample("gpt_neox")
@pytest.mark.parametrize("architecture", ["llama", "opt", "gpt2", "gpt_neox", "qwen3", "phi"])
def test_a_reward_adapter_loads_in_peft_over_a_sequence_classifier_with_its_head(
    architecture: str, tmp_path: Path
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForSequenceClassification

    start = save_and_load_base(tmp_path / "base", architecture=architecture)
    models = Models(start, ("reward",), adapter=AdapterSection(rank=4))
    randomize_weights(models)
    save_model(models, tmp_path / "model", template="plain")
    classifier = AutoModelForSequenceClassification.from_pretrained(tmp_path / "base", num_labels=1)
    loaded = PeftModel.from_pretrained(classifier, str(tmp_path / "model"))
    torch.testing.assert_close(_compute_plain_scores(loaded), _compute_scores(models), atol=1e-5, rtol=0)
    digest = hashlib.sha256((tmp_path / "base" / "model.safetensors").read_bytes()).hexdigest()
    meta = json.loads((tmp_path / "model" / "fairlead.json").read_text())
    assert (meta["template"], meta["role"]) == ("plain", "reward")
    assert meta["base"] == {"path": str(tmp_path / "base"), "sha256": digest, "quantize": None}


HEADS = {
    "one": None,
    "ensemble": RewardHeads("ensemble", ("member_1", "member_2", "member_3"), "mean-minus-disagreement"),
    "attributes": RewardHeads("attributes", ("kind", "right"), weights=(2.0, -1.0)),
}


def _compute_head_scores(models) -> torch.Tensor:
    with torch.no_grad(), models.use("reward"):
        return models(token_batch(SCORED_TREES, packed=True, pad_id=0), frozenset({"scores"})).head_scores


def _compute_plain_head_scores(classifier) -> torch.Tensor:
    rows = [[*tree.prompt, *tree.responses[0]] for tree in separate_responses(SCORED_TREES)]
    with torch.no_grad():
        return torch.stack([classifier.eval()(torch.tensor([row])).logits[0] for row in rows])


@pytest.mark.parametrize("kind", HEADS)
def test_several_heads_load_as_the_labels_of_a_sequence_classifier(kind: str, tmp_path: Path) -> None:
    from transformers import AutoModelForSequenceClassification

    heads = HEADS[kind]
    role_models = build_tiny_models(("reward",), reward_heads=heads)
    randomize_weights(role_models)
    save_model(role_models, tmp_path / "model", template="plain")
    loaded = AutoModelForSequenceClassification.from_pretrained(tmp_path / "model")
    torch.testing.assert_close(_compute_plain_head_scores(loaded), _compute_head_scores(role_models), atol=1e-5, rtol=0)
    names = ["reward"] if heads is None else list(heads.names)
    assert loaded.config.num_labels == len(names)
    assert loaded.config.id2label == dict(enumerate(names))
    meta = json.loads((tmp_path / "model" / "fairlead.json").read_text())
    expected = {
        "one": {},
        "ensemble": {
            "heads": {
                "kind": "ensemble",
                "names": ["member_1", "member_2", "member_3"],
                "combine": "mean-minus-disagreement",
                "weights": None,
            }
        },
        "attributes": {
            "heads": {"kind": "attributes", "names": ["kind", "right"], "combine": "mean", "weights": [2.0, -1.0]}
        },
    }
    assert meta == {"template": "plain", "role": "reward"} | expected[kind]


@pytest.mark.sample("attributes-gpt2")
@pytest.mark.parametrize("architecture", ["llama", "gpt2"])
@pytest.mark.parametrize("kind", ["ensemble", "attributes"])
def test_an_adapter_with_several_heads_loads_in_transformers_in_peft_and_as_a_role(
    kind: str, architecture: str, tmp_path: Path
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForSequenceClassification

    heads = HEADS[kind]
    assert heads is not None
    start = save_and_load_base(tmp_path / "base", architecture=architecture)
    models = Models(start, ("reward",), adapter=AdapterSection(rank=4), reward_heads=heads)
    randomize_weights(models, 0.2)
    save_model(models, tmp_path / "model", template="plain")
    expected = _compute_head_scores(models)
    labels = {"num_labels": len(heads.names), "id2label": dict(enumerate(heads.names))}
    direct = AutoModelForSequenceClassification.from_pretrained(tmp_path / "model", **labels)
    torch.testing.assert_close(_compute_plain_head_scores(direct), expected, atol=1e-5, rtol=0)
    assert direct.config.id2label == labels["id2label"]
    classifier = AutoModelForSequenceClassification.from_pretrained(tmp_path / "base", **labels)
    by_peft = PeftModel.from_pretrained(classifier, str(tmp_path / "model"))
    torch.testing.assert_close(_compute_plain_head_scores(by_peft), expected, atol=1e-5, rtol=0)
    role = Models(load(tmp_path / "base"), (), reward=StartAdapter.read(tmp_path / "model"))
    assert role.reward_heads == heads
    torch.testing.assert_close(_compute_scores(role), heads.combined(expected), atol=1e-5, rtol=0)


def test_a_value_initialised_from_several_heads_uses_their_weighted_combination(tmp_path: Path) -> None:
    start = save_and_load_base(tmp_path / "base")
    models = Models(start, ("reward",), adapter=AdapterSection(rank=4), reward_heads=HEADS["attributes"])
    randomize_weights(models, 0.2)
    save_model(models, tmp_path / "model", template="plain")
    role = Models(
        load(tmp_path / "base"),
        ("policy", "value"),
        adapter=AdapterSection(rank=4),
        value_trunk="adapter",
        value_start="reward",
        reward=StartAdapter.read(tmp_path / "model"),
    )
    kind, right = models.heads["reward"].get_parameter("linear.weight").detach()
    torch.testing.assert_close(role.heads["value"].get_parameter("linear.weight").detach()[0], 2 * kind - right)


def test_a_merged_adapter_keeps_the_names_of_its_heads(tmp_path: Path) -> None:
    from transformers import AutoModelForSequenceClassification

    start = save_and_load_base(tmp_path / "base")
    models = Models(start, ("reward",), adapter=AdapterSection(rank=4), reward_heads=HEADS["ensemble"])
    randomize_weights(models, 0.2)
    save_model(models, tmp_path / "model", template="plain")
    merge(str(tmp_path / "model"), tmp_path / "out")
    merged = AutoModelForSequenceClassification.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(_compute_plain_head_scores(merged), _compute_head_scores(models), atol=1e-5, rtol=0)
    assert merged.config.id2label == {0: "member_1", 1: "member_2", 2: "member_3"}
    assert RewardHeads.read(read_meta(tmp_path / "out"), 3, "out") == HEADS["ensemble"]


def test_value_specific_weights_are_saved_next_to_the_policy(tmp_path: Path) -> None:
    from safetensors.torch import load_file

    role_models = build_tiny_models(("policy", "value"), lora=True, value_trunk="adapter")
    save_model(role_models, tmp_path / "adapter", template="plain")
    saved = load_file(tmp_path / "adapter" / "value" / "adapter_model.safetensors")
    policy = load_file(tmp_path / "adapter" / "adapter_model.safetensors")
    assert saved.keys() == policy.keys()
    for name, tensor in saved.items():
        full = name.replace(".weight", ".value.weight")
        assert torch.equal(tensor, role_models.trainable[f"network.{full}"])
    role_models = build_tiny_models(("policy", "value"), value_trunk="layers")
    save_model(role_models, tmp_path / "layers", template="plain")
    saved = load_file(tmp_path / "layers" / "value" / "layers.safetensors")
    assert saved and all(torch.equal(tensor, role_models.value.get_parameter(name)) for name, tensor in saved.items())
    assert all(".layers.1." in name for name in saved)


def test_generation_stops_at_the_token_that_ends_a_response(tmp_path: Path) -> None:
    from transformers import GenerationConfig

    for lora in (False, True):
        folder = tmp_path / str(lora)
        save_model(build_tiny_models(("policy",), lora=lora), folder, template="chatml", eos=7)
        assert GenerationConfig.from_pretrained(folder).eos_token_id == [7, 1]
    save_model(build_tiny_models(("policy",)), tmp_path / "plain", template="hh", eos=1)
    assert GenerationConfig.from_pretrained(tmp_path / "plain").eos_token_id == 1


def test_the_eos_tokens_of_the_published_model_are_kept(tmp_path: Path) -> None:
    """Qwen, Llama 3 and Gemma list several EOS tokens. Some models set a temperature without enabling sampling."""
    from transformers import GenerationConfig

    role_models = build_tiny_models(("policy",))
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": [5, 9, 1], "temperature": 0.6}')
    role_models.causal.generation_config = GenerationConfig.from_pretrained(tmp_path)
    save_model(role_models, tmp_path / "model", template="chat", ends=(7, 9))
    saved = json.loads((tmp_path / "model" / "generation_config.json").read_text())
    assert (saved["eos_token_id"], saved["temperature"]) == ([7, 9, 1, 5], 0.6)
    assert role_models.causal.generation_config.eos_token_id == [5, 9, 1]


def test_the_saved_tokenizer_renders_with_the_template_of_the_run(tmp_path: Path) -> None:
    role_models, messages = build_tiny_models(("policy",)), [{"role": "user", "content": "Why?"}]
    template = "{% for turn in messages %}Human: {{ turn.content }}\n\n{% endfor %}Assistant:"
    save_model(role_models, tmp_path / "model", template="hh", chat_template=template)
    saved = load_tokenizer(str(tmp_path / "model"))
    assert saved.apply_chat_template(messages, tokenize=False) == "Human: Why?\n\nAssistant:"
    assert role_models.tokenizer.chat_template is None
    saved.chat_template = {"default": template, "tool_use": "{{ tools }}"}
    role_models.tokenizer = saved
    save_model(role_models, tmp_path / "same", template="chat", chat_template=template)
    assert load_tokenizer(str(tmp_path / "same")).chat_template == saved.chat_template


LLAMA3_ROPE_SCALING = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
          "original_max_position_embeddings": 64}  # fmt: skip
ROPE_SETTINGS = {
    "llama": ({"rope_theta": 5e5, **LLAMA3_ROPE_SCALING}, {"rope_theta": 5e5, "rope_scaling": LLAMA3_ROPE_SCALING}),
    "phi": (
        {"rope_theta": 3e3, "partial_rotary_factor": 0.5, "rope_type": "default"},
        {"rope_theta": 3e3, "partial_rotary_factor": 0.5},
    ),
    "gpt_neox": (
        {"rope_theta": 3e3, "partial_rotary_factor": 0.5, "rope_type": "default"},
        {"rotary_emb_base": 3e3, "rotary_pct": 0.5},
    ),
    "gemma3_text": (
        {
            "full_attention": {"rope_type": "linear", "factor": 8.0, "rope_theta": 1e6},
            "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
        },
        {"rope_theta": 1e6, "rope_local_base_freq": 1e4, "rope_scaling": {"rope_type": "linear", "factor": 8.0}},
    ),
}
"""For each family, the rotary settings as transformers 5 saves them and as the config classes of 4.57 read them.

With these settings, 4.57 computed the same log-probabilities as 5.23 for each family in tests/families.py.
"""


@pytest.mark.parametrize("family", ROPE_SETTINGS)
def test_saved_configs_have_the_fields_that_transformers_4_reads(family: str, tmp_path: Path) -> None:
    from transformers import AutoConfig

    rope, expected = ROPE_SETTINGS[family]
    config = AutoConfig.for_model(family, rope_parameters=rope, dtype="bfloat16")
    config.save_pretrained(tmp_path)
    tokenizer = build_tiny_models(("policy",)).tokenizer
    tokenizer.save_pretrained(tmp_path)
    finish_files(tmp_path)
    saved = json.loads((tmp_path / "config.json").read_text())
    assert {key: saved[key] for key in expected} == expected
    assert saved["torch_dtype"] == "bfloat16"
    reloaded = AutoConfig.from_pretrained(tmp_path)
    assert reloaded.rope_parameters == config.rope_parameters
    assert json.loads((tmp_path / "tokenizer_config.json").read_text())["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert load_tokenizer(str(tmp_path)).get_vocab() == tokenizer.get_vocab()


def test_special_tokens_have_the_name_that_both_versions_read(tmp_path: Path) -> None:
    """transformers 4.57 expects `extra_special_tokens` to be a mapping, and fails on a list."""
    tokenizer = copy.deepcopy(build_tiny_models(("policy",)).tokenizer)
    tokenizer.add_special_tokens({"extra_special_tokens": ["<tool>", "<end>"]})
    tokenizer.save_pretrained(tmp_path)
    finish_files(tmp_path)
    saved = json.loads((tmp_path / "tokenizer_config.json").read_text())
    assert saved["additional_special_tokens"] == ["<tool>", "<end>"]
    assert "extra_special_tokens" not in saved
    assert load_tokenizer(str(tmp_path)).extra_special_tokens == ["<tool>", "<end>"]


@pytest.mark.parametrize("adds_bos", [False, True])
def test_add_bos_token_is_saved_explicitly(adds_bos: bool, tmp_path: Path) -> None:
    """In 4.57, the Llama tokenizer adds a BOS token regardless of tokenizer.json unless its config disables it."""
    from transformers import LlamaTokenizer

    LlamaTokenizer(add_bos_token=adds_bos).save_pretrained(tmp_path)
    finish_files(tmp_path)
    saved = json.loads((tmp_path / "tokenizer_config.json").read_text())
    assert (saved["add_bos_token"], saved["add_eos_token"]) == (adds_bos, False)
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    assert (1 in load_tokenizer(str(tmp_path))("a").input_ids) == adds_bos


def test_saved_files_do_not_depend_on_set_order_or_on_how_the_base_was_loaded(tmp_path: Path) -> None:
    """Both vary between processes, and a run that resumes in a new process must save identical bytes."""
    save_model(build_tiny_models(("policy", "reference"), lora=True), tmp_path / "first", template="plain")
    config = json.loads((tmp_path / "first" / "adapter_config.json").read_text())
    assert len(config["target_modules"]) == 7 * 2 and config["target_modules"] == sorted(config["target_modules"])
    load_tokenizer(str(tmp_path / "first")).save_pretrained(tmp_path / "second")
    finish_files(tmp_path / "second")
    first, second = (
        json.loads((tmp_path / name / "tokenizer_config.json").read_text()) for name in ("first", "second")
    )
    assert first == second
