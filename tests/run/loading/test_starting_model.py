"""Runs start from reward models, encoders, quantised checkpoints and bare peft folders with only paths set."""

import json

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from tests.census.check import CPU, RESPONSES, compare_policy, load_plain, train
from tests.census.models import build_model, build_tokenizer, save_checkpoint
from tokenizers import processors

from fairlead.errors import ModelError
from fairlead.models.merge import merge
from fairlead.rollout.engines import open_sampler
from fairlead.rollout.policy import load_policy
from fairlead.rollout.rewards import open_model
from fairlead.run.inputs.rendering import build_renderer
from fairlead.run.settings.resolve import resolve
from fairlead.types import Preference, Prompt, Sampling

TEXTS = [("Hi", "Hello!"), ("Which bird is small?", "No.")]
FAST, FROZEN = {"optim.learning_rate": 1e-2}, {"optim.learning_rate": 1e-12, "seed": 1}
TUNING_MODES = {"lora": {}, "full": {"model.adapter": None}}
Classifier = transformers.AutoModelForSequenceClassification


def score(folder, texts=TEXTS):
    return pytest.approx(open_model(str(folder), device=CPU).score(texts), abs=1e-4)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_checkpoint("qwen3", tmp_path_factory.mktemp("base"))


@pytest.mark.slow
@pytest.mark.parametrize("first", TUNING_MODES)
@pytest.mark.parametrize("second", TUNING_MODES)
def test_continuing_a_reward_run_keeps_its_scores(base, tmp_path, first, second):
    train("reward", base, tmp_path / "first", FAST | TUNING_MODES[first])
    train("reward", tmp_path / "first", tmp_path / "second", FROZEN | TUNING_MODES[second])
    merge(tmp_path / "second", tmp_path / "merged")
    assert score(tmp_path / "second") == score(tmp_path / "first").expected == score(tmp_path / "merged")


@pytest.mark.sample("1")
@pytest.mark.parametrize("num_labels", [1, 3])
def test_a_published_head_is_kept_or_replaced_with_a_warning(base, tmp_path, capsys, num_labels):
    published = Classifier.from_pretrained(base, num_labels=num_labels)
    for part in (published, build_tokenizer()):
        part.save_pretrained(tmp_path / "published")
    merge(train("reward", tmp_path / "published", tmp_path / "run", FROZEN).path, tmp_path / "merged")
    head = load_file(tmp_path / "merged" / "model.safetensors")["score.weight"]
    assert torch.allclose(head, published.score.weight[:1]) == (num_labels == 1)
    assert ("a new one is trained" in capsys.readouterr().err) == (num_labels == 3)


def save_encoder(family, folder):
    sizes = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
    ids = {"pad_token_id": 0, "bos_token_id": 2, "eos_token_id": 1, "cls_token_id": 2, "sep_token_id": 1}
    config = transformers.AutoConfig.for_model(
        family, vocab_size=320, max_position_embeddings=64, initializer_range=0.2, **sizes, **ids
    )
    transformers.AutoModelForMaskedLM.from_config(config).save_pretrained(folder)
    core = build_tokenizer().backend_tokenizer
    core.post_processor = processors.BertProcessing(("<|end|>", 1), ("<bos>", 2))
    names = ["input_ids", "attention_mask", *["token_type_ids"] * (family == "bert")]
    tokens = {"pad_token": "<pad>", "sep_token": "<|end|>", "cls_token": "<bos>"}
    transformers.PreTrainedTokenizerFast(tokenizer_object=core, model_input_names=names, **tokens).save_pretrained(
        folder
    )
    return folder


@pytest.mark.sample("modernbert-full")
@pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated")
@pytest.mark.parametrize("mode", TUNING_MODES)
@pytest.mark.parametrize("family", ["bert", "distilbert", "roberta", "deberta-v2", "modernbert"])
def test_an_encoder_reward_scores_as_in_plain_transformers(family, mode, tmp_path):
    result = train("reward", save_encoder(family, tmp_path / "base"), tmp_path / "run", FAST | TUNING_MODES[mode])
    train("reward", result.path, tmp_path / "next", FROZEN)
    merge(result.path, tmp_path / "merged")
    inputs = transformers.AutoTokenizer.from_pretrained(tmp_path / "merged")(TEXTS, padding=True, return_tensors="pt")
    for model in (result.model, Classifier.from_pretrained(tmp_path / "merged")):
        expected = model.eval()(**inputs).logits[:, 0].tolist()
        assert score(result.path) == expected == score(tmp_path / "next")
    same_ending = score(result.path, [("a" * 99, "b"), ("c" + "a" * 99, "b")]).expected
    assert same_ending[0] == pytest.approx(same_ending[1], abs=1e-5)


@pytest.mark.parametrize(("lengths", "kept"), [((99, 5), (56, 5)), ((5, 99), (5, 56)), ((99, 99), (30, 31))])
def test_an_encoder_truncates_in_the_same_way_for_training_and_scoring(lengths, kept, tmp_path):
    tokenizer = transformers.AutoTokenizer.from_pretrained(save_encoder("bert", tmp_path))
    renderer = build_renderer(resolve("reward", {"data.max_length": 64}).recipe, tokenizer, "pair")
    prompt, response = "#" * lengths[0], "%" * lengths[1]
    (tree,), _, counts = renderer.trees([Preference(prompt, response, "No")])

    expected = tuple(tokenizer("#" * kept[0], "%" * kept[1]).input_ids)
    assert (*tree.prompt, *tree.responses[0]) == expected and counts.cut == 1
    assert renderer.truncate_start(tuple(tokenizer(prompt, response).input_ids)) == expected


def test_an_encoder_ensemble_serves_as_the_reward_of_ppo(base, tmp_path):
    reward = train(
        "reward", save_encoder("distilbert", tmp_path / "base"), tmp_path / "rm", {"reward.ensemble_size": 2}
    )
    settings = {"ppo.reward": str(reward.path), "ppo.max_new_tokens": 4, **FAST}
    metrics = train("ppo", base, tmp_path / "ppo", settings).summary["metrics"]
    [name] = [name for name in metrics if name.startswith("objective/scores/") and name.endswith("disagreement")]
    assert metrics[name]["mean"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("is_stored", [False, True])
def test_later_stages_keep_the_quantisation(base, tmp_path, is_stored):
    settings = {"model.quantize.type": "fp4", "model.quantize.double_quant": False}
    if is_stored:
        bits = transformers.BitsAndBytesConfig(load_in_4bit=True)
        model = transformers.AutoModelForCausalLM.from_pretrained(base, device_map="cpu", quantization_config=bits)
        base, settings = tmp_path / "stored", {}
        for part in (model, build_tokenizer()):
            part.save_pretrained(base)
        assert load_policy(str(base), device=CPU).models.quantize.type == "fp4"
    sft = train("sft", base, tmp_path / "sft", settings).path
    run = train("grpo", sft, tmp_path / "grpo", {"grpo.reward": "rule:length", "grpo.max_new_tokens": 2, **FAST}).path
    assert load_policy(str(run), device=CPU).models.quantize.type == "fp4"
    assert resolve("dpo", {"model.path": str(sft), "model.quantize": None}).recipe.model.quantize is None


def test_mxfp4_experts_are_dequantised(tmp_path):
    base = tmp_path / "base"
    save_checkpoint("gpt_oss", base)
    weights = load_file(base / "model.safetensors")
    for name in [name for name in weights if name.endswith(("gate_up_proj", "down_proj"))]:
        experts, inputs, outputs = weights.pop(name).shape
        # Both halves of 0x22 encode 1, and the scale 120 is 2 ** (120 - 127).
        weights[f"{name}_blocks"] = torch.full((experts, outputs, inputs // 32, 16), 0x22, dtype=torch.uint8)
        weights[f"{name}_scales"] = torch.full((experts, outputs, inputs // 32), 120, dtype=torch.uint8)
    save_file(weights, base / "model.safetensors")
    config = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps(config | {"quantization_config": {"quant_method": "mxfp4"}}))
    run = train("sft", base, tmp_path / "sft", FAST).path
    merge(run, tmp_path / "merged")
    merged = load_plain("gpt_oss", tmp_path / "merged")
    assert (merged.model.layers[0].mlp.experts.down_proj == 2**-7).all()
    compare_policy(run, merged)


@pytest.mark.sample("qwen3")
@pytest.mark.parametrize("family", ["qwen3", "qwen3_5", "gemma3"])
def test_a_bare_peft_folder_is_continued_and_merged(family, tmp_path):
    model = transformers.AutoModelForCausalLM.from_pretrained(save_checkpoint(family, tmp_path / "base"))
    model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False)).eval()
    model.save_pretrained(tmp_path / "adapter")
    merge(train("dpo", tmp_path / "adapter", tmp_path / "dpo", FROZEN).path, tmp_path / "merged")
    compare_policy(tmp_path / "merged", model)


@pytest.mark.slow
@pytest.mark.parametrize("eos", ["<eos>", "<|end|>"])
def test_a_model_with_an_untrained_end_token_learns_to_stop(eos, tmp_path, capsys):
    tokenizer = build_tokenizer(special=["<|open|>", "<|end|>"], eos=eos)
    model = build_model("qwen3", initializer_range=0.2)
    model.lm_head.weight.data[262:] = model.lm_head.weight.data[tokenizer.convert_tokens_to_ids("<|end|>")]
    for part in (model, tokenizer):
        part.save_pretrained(tmp_path / "base")
    train("sft", tmp_path / "base", tmp_path / "sft", FAST | {"train.steps": 60})
    assert "<|end|> is untrained" in capsys.readouterr().err
    assert "retention begins" not in (tmp_path / "sft" / "train.log").read_text()
    policy = load_policy(str(train("dpo", tmp_path / "sft", tmp_path / "dpo", FROZEN).path), device=CPU)
    sampler = open_sampler("native", policy.models, policy.renderer)
    rollouts = sampler.generate(list(map(Prompt, RESPONSES)), sampling=Sampling(24), key=(0,), num_samples=8)
    assert sum(rollout.finished for rollout in rollouts) >= 28


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"model_type": "t5"}, "encoder-decoder"),
        ({"model_type": "bart"}, "encoder-decoder"),
        ({"model_type": "roberta"}, "is an encoder"),
        ({"model_type": "novel", "auto_map": {"AutoConfig": "novel.Config"}}, "trust_remote_code"),
        ({"model_type": "llama", "quantization_config": {"quant_method": "awq"}}, "with awq"),
    ],
)
def test_unsupported_models_are_refused_from_their_configuration_alone(config, reason, tmp_path):
    (tmp_path / "base").mkdir()
    (tmp_path / "base" / "config.json").write_text(json.dumps(config))
    with pytest.raises(ModelError, match=reason):
        train("sft", tmp_path / "base", tmp_path / "sft")


def test_a_policy_is_loaded_with_the_dtype_and_attention_of_its_run(base, tmp_path, monkeypatch):
    monkeypatch.setattr("fairlead.models.precision.has_fast_bf16", lambda _: True)
    run = train("sft", base, tmp_path / "sft", {"model.attention": "eager"})
    models = load_policy(str(run.path), device=CPU).models
    assert run.model.dtype == models.causal.dtype == torch.bfloat16 and models.backend.attention == "eager"
    start = load_policy(base, device=CPU)
    assert (start.models.causal.dtype, start.renderer.template) == (torch.bfloat16, "chat")
