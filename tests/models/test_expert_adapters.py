"""Compares LoRA on fused experts with plain peft."""

import json

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

import fairlead
from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.errors import ConfigError, ModelError, Terminated
from fairlead.models import patches
from fairlead.models.fast import experts
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.models.lora.saved import read_adapter_settings
from fairlead.models.lora.targets import find_target_parameters
from fairlead.models.patches import Patch
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.engines.native import NativeSampler
from fairlead.trl import DPOConfig, DPOTrainer
from fairlead.types import Prompt, Sampling
from fairlead.utils import devices
from tests.census.models import build_model, save_checkpoint
from tests.released.resume import stop_after_step, store_as_version
from tests.tiny import randomize_weights

pytestmark = pytest.mark.whole_runs
FAMILIES = ["qwen3_moe", "mixtral", "gpt_oss"]
IDS = torch.arange(30, 40)[None]
PAIRS = [{"prompt": f"{number}?", "chosen": "yes", "rejected": "no"} for number in range(12)]
SHORT = {"train.steps": 2, "train.check_prompts": 0, "train.num_samples": 0, "data.max_length": 64}
EXPERTS = {"model.adapter.target_parameters": "experts"}
SEVEN = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]


def keep_attention(_, names):
    """These are the layers of GLM-4 MoE on which peft 0.21 could load an adapter."""
    return [name for name in names if "self_attn" in name]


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
    assert models.fast_paths.as_dict()["routed_experts"]["used"]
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


def build_models(path, dtype="float32", **adapter):
    section = ModelSection(path=path, dtype=dtype, adapter=AdapterSection(**adapter))
    base = load_base(section, load_tokenizer(path), None, seed=0, device=torch.device("cpu"))
    return Models(base, ("policy",), adapter=section.adapter)


class Operations(TorchDispatchMode):
    """Records the name of each operation that is not a view, and the shape of its result."""

    def __init__(self):
        super().__init__()
        self.names, self.shapes = set(), set()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **kwargs or {})
        if not operator.is_view:
            self.names.add(operator.overloadpacket.__name__)
            self.shapes.add(getattr(result, "shape", None))
        return result


@pytest.mark.parametrize("targets", ["experts", ()])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss"])
def test_an_older_gpu_decodes_without_a_grouped_matmul_or_a_copy_of_the_experts(tmp_path, monkeypatch, family, targets):
    monkeypatch.setattr(devices, "loops_over_groups", lambda _: True)
    path = save_checkpoint(family, tmp_path, num_experts=8, num_local_experts=8)
    models = build_models(path, rank=2, target_parameters=targets)
    randomize_weights(models)
    block = models.causal.model.layers[0].mlp
    inputs = [torch.randn(rows, 1, 64) for rows in (1, 9)]
    with torch.no_grad(), Operations() as operations:
        actual = list(map(block, inputs))
    assert not operations.names & {"_grouped_mm", "_local_scalar_dense", "nonzero"}
    assert not operations.shapes & {weight.shape for weight in block.parameters() if weight.ndim == 3}
    patches.remove(models, Patch.EXPERTS)
    torch.testing.assert_close(actual, list(map(block, inputs)))


def test_a_small_update_survives_in_bfloat16(tmp_path):
    """peft adds it to the weights, whose rounding removes most of it."""
    path = save_checkpoint("qwen3_moe", tmp_path)
    torch.manual_seed(0)
    states, shares = torch.randn(4096, 64), torch.rand(4096, 2)
    choices = torch.rand(4096, 4).topk(2).indices

    def measure_effect(dtype, *, is_plain):
        layer = build_models(path, dtype, target_parameters="experts").causal.model.layers[0].mlp.experts
        layer.requires_grad_(False)
        if is_plain:
            patches.remove(layer, Patch.EXPERTS)
        inputs = (states.to(getattr(torch, dtype)), choices, shares)
        before = layer(*inputs).float()
        torch.manual_seed(1)
        for name, weight in layer.named_parameters():
            if "lora_" in name:
                weight.normal_(std=1e-4 if "lora_B" in name else 0.07)
        return (layer(*inputs).float() - before).flatten()

    exact = measure_effect("float32", is_plain=True)
    ours, peft = (float(measure_effect("bfloat16", is_plain=each) @ exact / (exact @ exact)) for each in (False, True))
    assert peft < 0.5 and ours == pytest.approx(1, abs=0.1), (peft, ours)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_wrong_layout_of_the_factors_falls_back_to_peft(tmp_path, monkeypatch, dtype):
    factors = experts._iter_factors
    monkeypatch.setattr(experts, "_iter_factors", lambda *given: [(a, b.roll(1, 0), s) for a, b, s in factors(*given)])
    models = build_models(save_checkpoint("mixtral", tmp_path), dtype, target_parameters="experts")
    assert not models.fast_paths.allows("routed_experts")
    assert "forward" not in vars(models.causal.model.layers[0].mlp.experts)


def read_shapes(folder):
    return {name: weight.shape for name, weight in load_file(folder / "adapter_model.safetensors").items()}


@pytest.mark.sample("qwen3_moe")
@pytest.mark.parametrize("family", [*FAMILIES, "glm4_moe"])
def test_the_usual_seven_targets_train_the_experts(tmp_path, monkeypatch, family):
    monkeypatch.chdir(tmp_path)
    path = save_checkpoint(family, tmp_path / "base")
    first = fairlead.train("sft", SHORT | {"model.adapter.target_modules": SEVEN}, model=path, data=PAIRS)
    second = fairlead.train("orpo", SHORT, model=first, data=PAIRS)
    with hide_spurious_warnings():
        plain = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(path), second.path / "model")
    updates = [weight for name, weight in plain.named_parameters() if "experts" in name and "lora_B" in name]
    assert len(updates) >= 4 and all(weight.any() for weight in updates)
    fairlead.merge(second, out="merged")
    torch.testing.assert_close(
        AutoModelForCausalLM.from_pretrained("merged")(IDS).logits, plain(IDS).logits, atol=1e-4, rtol=0
    )
    if family == "qwen3_moe":
        with hide_spurious_warnings():
            adapted = get_peft_model(build_model(family), LoraConfig(r=16, target_modules=SEVEN))
            adapted.save_pretrained("peft", save_embedding_layers=False)
        assert read_shapes(second.path / "model") == read_shapes(tmp_path / "peft")


@pytest.mark.sample("seven")
@pytest.mark.parametrize("targets", [SEVEN, "all-linear"], ids=["seven", "all-linear"])
def test_a_trainer_keeps_the_adapter_that_peft_makes_for_the_experts(tmp_path, targets):
    path = save_checkpoint("qwen3_moe", tmp_path / "base")
    arguments = DPOConfig(tmp_path / "out", max_steps=1, use_cpu=True)
    trainer = DPOTrainer(path, args=arguments, train_dataset=PAIRS, peft_config=LoraConfig(target_modules=targets))
    trainer.save_model(tmp_path / "before")
    trainer.train()
    trainer.save_model(tmp_path / "after")
    assert read_shapes(tmp_path / "after") == read_shapes(tmp_path / "before")
    assert all(weight.any() for weight in load_file(tmp_path / "after" / "adapter_model.safetensors").values())


def test_half_of_a_fused_weight_cannot_be_adapted():
    with pytest.raises(ModelError, match="only one of gate_proj and up_proj"):
        find_target_parameters(build_model("qwen3_moe"), AdapterSection(target_modules=("up_proj",)))


@pytest.mark.slow
def test_a_run_of_version_0_3_in_which_the_seven_targets_left_out_the_experts_continues(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inputs = {"model": save_checkpoint("glm4_moe", tmp_path / "base"), "data": PAIRS}
    settings = SHORT | {"model.adapter.target_modules": SEVEN}
    with monkeypatch.context() as former, stop_after_step(1), pytest.raises(Terminated):
        former.setattr("fairlead.models.lora.targets._list_expert_names", lambda _: {})
        former.setattr("fairlead.models.lora.targets._keep_loadable", keep_attention)
        fairlead.train("sft", settings, **inputs)
    store_as_version(tmp_path / "runs/sft", 2)
    later = fairlead.train("orpo", SHORT, model=fairlead.train("sft", settings, **inputs), data=PAIRS)
    assert all("self_attn" in name for name in read_shapes(later.path / "model"))


@pytest.mark.parametrize("settings", [{"model.adapter.dropout": 0.05}, EXPERTS], ids=["linear", "experts"])
def test_an_adapter_on_shared_experts_loads_in_peft_and_merges_with_short_names_too(tmp_path, settings):
    # peft shortens a list of 20 or more names.
    base = save_checkpoint("qwen2_moe", tmp_path / "base", num_hidden_layers=4, layer_types=None)
    settings = SHORT | settings | {"run.directory": str(tmp_path), "optim.learning_rate": 0.01}
    adapter = fairlead.train("dpo", settings, model=base, data=PAIRS).path / "model"
    with hide_spurious_warnings():
        plain = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), adapter).eval()
    assert sum("lora_A" in name for name, _ in plain.named_parameters()) == sum(
        "lora_A" in key for key in load_file(adapter / "adapter_model.safetensors")
    )

    # Version 0.5 saved the short names, if it ran with peft 0.22.
    file = adapter / "adapter_config.json"
    config = json.loads(file.read_bytes())
    config["target_modules"] = sorted({name.rpartition(".")[2] for name in config["target_modules"]})
    assert "up_proj" in config["target_modules"]
    file.write_text(json.dumps(config))

    fairlead.merge(adapter, tmp_path / "merged")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(compute_plain(merged), compute_plain(plain), atol=1e-4, rtol=0)


def test_a_run_of_version_0_5_that_left_out_the_shared_experts_resumes_and_is_continued(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    inputs = {"model": save_checkpoint("glm4_moe", tmp_path / "base"), "data": PAIRS}
    with monkeypatch.context() as former, stop_after_step(1), pytest.raises(Terminated):
        former.setattr("fairlead.models.lora.targets._keep_loadable", keep_attention)
        fairlead.train("sft", SHORT, **inputs)
    store_as_version(tmp_path / "runs/sft", 6)

    later = fairlead.train("dpo", SHORT, model=fairlead.train("sft", SHORT, **inputs).path, data=PAIRS)
    assert all("self_attn" in name for name in read_shapes(later.path / "model"))
    assert "keeps the layers of its saved weights" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("targets", [SEVEN, ["q_proj", "down_proj"], ["gate_proj", "up_proj"]], ids="+".join)
def test_a_run_of_version_0_5_whose_targets_named_the_routed_experts_keeps_them(tmp_path, monkeypatch, targets):
    monkeypatch.chdir(tmp_path)
    inputs = {"model": save_checkpoint("glm4_moe", tmp_path / "base"), "data": PAIRS}
    settings = SHORT | {"model.adapter.target_modules": targets}
    with monkeypatch.context() as former:
        former.setattr("fairlead.models.lora.targets._keep_loadable", keep_attention)
        whole = fairlead.train("sft", settings | {"run.name": "whole"}, **inputs)
        with stop_after_step(1), pytest.raises(Terminated):
            fairlead.train("sft", settings, **inputs)
    store_as_version(tmp_path / "runs/sft", 6)

    resumed = fairlead.train("sft", settings, **inputs)
    expected = load_file(whole.path / "model/adapter_model.safetensors")
    assert any(".mlp.experts." in name for name in expected)
    torch.testing.assert_close(load_file(resumed.path / "model/adapter_model.safetensors"), expected, atol=0, rtol=0)

    for algorithm, given in (("dpo", settings), ("orpo", SHORT)):
        later = fairlead.train(algorithm, given, model=resumed.path, data=PAIRS)
        assert read_shapes(later.path / "model") == read_shapes(whole.path / "model")
