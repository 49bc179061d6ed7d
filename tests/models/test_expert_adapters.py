"""Compares LoRA on fused experts with plain peft."""

import json

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

import fairlead
from fairlead.config import AdapterSection, ModelSection
from fairlead.data.pack import token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.load import load_base, load_tokenizer
from fairlead.models.lora.adapters import read_adapter_settings
from fairlead.models.lora.targets import find_target_parameters
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling
from tests.census.models import build_model, save_checkpoint

pytestmark = pytest.mark.whole_runs
FAMILIES = ["qwen3_moe", "mixtral", "gpt_oss"]
IDS = torch.arange(30, 40)[None]
PAIRS = [{"prompt": f"{number}?", "chosen": "yes", "rejected": "no"} for number in range(12)]
SHORT = {"train.steps": 2, "train.check_prompts": 0, "train.num_samples": 0, "data.max_length": 64}
EXPERTS = {"model.adapter.target_parameters": "experts"}


def compute_plain(model):
    return model(IDS).logits[0, :-1].log_softmax(-1).gather(1, IDS[0, 1:, None])[:, 0]


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("modules", [["q_proj"], []])
def test_roles_gradients_and_sampling_equal_those_of_peft(tmp_path, family, modules):
    path = save_checkpoint(family, tmp_path / "base")
    targets = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
    config = LoraConfig(r=2, target_modules=modules, target_parameters=targets, init_lora_weights=False)
    plain = get_peft_model(AutoModelForCausalLM.from_pretrained(path), config)
    plain.save_pretrained(tmp_path / "adapter")
    adapter = read_adapter_settings(tmp_path / "adapter")
    section = ModelSection(path=str(tmp_path / "adapter"), adapter=adapter)
    base = load_base(section, load_tokenizer(path), None, seed=0, device=torch.device("cpu"))
    models = Models(base, ("policy", "reference"), adapter=adapter)
    batch = token_batch([Tree(IDS[0, :1].tolist(), [IDS[0, 1:].tolist()])], packed=models.forest, pad_id=0)

    def compute():
        return models(batch, frozenset({"logprobs"})).logprobs[batch.loss_mask]

    with models.use("policy"):
        (compute().mean() + compute_plain(plain).mean()).backward()
    for name, expected in plain.named_parameters():
        if expected.requires_grad:
            actual = models.network.get_parameter(name.replace("default", "policy"))
            torch.testing.assert_close(actual.grad, expected.grad, atol=1e-5, rtol=1e-3)
    sampler = NativeSampler(models, Renderer(base.tokenizer, max_length=64))
    (rollout,) = sampler.generate([Prompt("Hi")], sampling=Sampling(6, top_k=1), key=(0,))
    generated = plain.generate(input_ids=torch.tensor([rollout.prompt_ids]), max_new_tokens=6, do_sample=False)
    assert generated[0].tolist() == [*rollout.prompt_ids, *rollout.response_ids]

    for parameter in models.trainable.values():
        parameter.data.mul_(2)
    with models.use("reference"):
        torch.testing.assert_close(compute(), compute_plain(plain))
    with models.use_base(), plain.disable_adapter():
        torch.testing.assert_close(compute(), compute_plain(plain))


@pytest.mark.sample("mixtral")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_chain_of_runs_is_planned_saved_and_merged(tmp_path, monkeypatch, family):
    monkeypatch.chdir(tmp_path)
    path = save_checkpoint(family, tmp_path / "base")
    fairlead.train("sft", SHORT | EXPERTS, model=path, data=PAIRS)
    fairlead.train("reward", SHORT, model="runs/sft", data=PAIRS)
    settings = SHORT | {"ppo.max_new_tokens": 4, "model.gradient_checkpointing": True}
    fairlead.train("ppo", settings, model="runs/sft", data=PAIRS, reward="runs/reward")
    manifest = json.loads((tmp_path / "runs/ppo/manifest.json").read_text("utf-8"))
    assert manifest["fast_paths"]["memory_trace"]["used"]
    for run, kind in (("ppo", AutoModelForCausalLM), ("reward", AutoModelForSequenceClassification)):
        plain = PeftModel.from_pretrained(kind.from_pretrained(path, num_labels=1), f"runs/{run}/model")
        updates = [weight for name, weight in plain.named_parameters() if "experts" in name and "lora_B" in name]
        assert len(updates) == 4 and all(weight.any() for weight in updates)
        fairlead.merge(f"runs/{run}", out=run)
        torch.testing.assert_close(kind.from_pretrained(run)(IDS).logits, plain(IDS).logits, atol=1e-4, rtol=0)


def test_targets_follow_the_chosen_layers_and_must_exist():
    section = AdapterSection(target_parameters=("down_proj",), last_n_layers=1)
    assert find_target_parameters(build_model("mixtral"), section) == ["model.layers.1.mlp.experts.down_proj"]
    with pytest.raises(ModelError, match="has no fused experts"):
        find_target_parameters(build_model("qwen3"), AdapterSection(target_parameters="experts"))
    with pytest.raises(ConfigError, match="with dora"):
        fairlead.train("sft", EXPERTS | {"model.adapter.method": "dora"}, model="unused", data=PAIRS)
