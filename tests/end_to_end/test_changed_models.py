"""An adapter that was trained on a model from memory loads and merges as the model that was trained."""

from pathlib import Path

import peft
import pytest
import torch
import transformers
from tests.tiny import build_tiny_tokenizer

import fairlead
from fairlead.models.merge import merge

ROWS = [{"prompt": f"Why {number}?", "chosen": "The fuse.", "rejected": "The lamp."} for number in range(8)]
SETTINGS = {"train.steps": 2, "data.eval_fraction": 0, "train.num_samples": 0, "tracking.console": False}
SETTINGS |= {"optim.learning_rate": 0.01, "data.max_length": 64}
SIZES = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
SIZES |= {"num_key_value_heads": 2, "vocab_size": len(build_tiny_tokenizer())}
IDS = torch.tensor([[5, 6, 7, 8]])


def save_source(family="llama", **options):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES, **options)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained("source")
    build_tiny_tokenizer().save_pretrained("source")


@pytest.fixture(autouse=True)
def _work_in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_source()


def load(**options):
    return transformers.AutoModelForCausalLM.from_pretrained("source", **options)


def merge_adapter(model):
    config = peft.LoraConfig(target_modules=["down_proj"], init_lora_weights=False)
    return peft.get_peft_model(model, config).merge_and_unload()


def train_in_place(model):
    return fairlead.train("sft", SETTINGS | {"model.adapter": None}, model=model, data=ROWS).model


def resize(model):
    model.resize_token_embeddings(SIZES["vocab_size"] + 8)
    return model


CHANGES = {
    "merged": lambda: merge_adapter(load()),
    "trained": lambda: train_in_place(load()),
    "resized": lambda: resize(load()),
    "shortened": lambda: load(num_hidden_layers=1),
    "new": lambda: transformers.AutoModelForCausalLM.from_config(transformers.LlamaConfig(**SIZES)),
}


@torch.no_grad()
def check_saved_model(result):
    expected = result.model.eval()(IDS).logits
    merge(str(result.path), Path("merged"))
    with_peft = peft.AutoPeftModelForCausalLM.from_pretrained(result.path / "model")
    for model in (fairlead.load(result).model, with_peft, fairlead.load("merged").model):
        torch.testing.assert_close(model(IDS).logits, expected, atol=1e-4, rtol=0)


@pytest.mark.sample("merged")
@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_model_is_saved_as_the_base_of_its_adapter(change):
    result = fairlead.train("dpo", SETTINGS, model=CHANGES[change](), tokenizer=build_tiny_tokenizer(), data=ROWS)
    assert (result.path / "base" / "model.safetensors").is_file()
    check_saved_model(result)


@pytest.mark.slow
def test_an_adapter_can_train_the_embeddings_of_added_tokens():
    added = {"model.add_tokens": ["<mood>"], "model.adapter.modules_to_save": ["embed_tokens", "lm_head"]}
    check_saved_model(fairlead.train("sft", SETTINGS | added, model="source", data=ROWS))


@pytest.mark.slow
def test_a_reward_model_keeps_a_changed_base():
    trained = fairlead.train("reward", SETTINGS, model=merge_adapter(load()), data=ROWS)
    assert peft.PeftConfig.from_pretrained(trained.path / "model").base_model_name_or_path.endswith("runs/reward/base")
    assert all(row["chosen_score"] > row["rejected_score"] for row in fairlead.score(trained, ROWS))


def load_experts():
    save_source("mixtral", num_local_experts=11, tie_word_embeddings=True)
    return load()


def load_quantised(**options):
    pytest.importorskip("bitsandbytes")
    return load(quantization_config=transformers.BitsAndBytesConfig(**options), device_map="cpu")


LOADERS = {
    "plain": load,
    "half and back": lambda: load(dtype=torch.bfloat16).float(),
    "experts": load_experts,
    "4-bit": lambda: load_quantised(load_in_4bit=True, bnb_4bit_quant_type="nf4"),
    "8-bit": lambda: load_quantised(load_in_8bit=True),
}


@pytest.mark.sample("plain")
@pytest.mark.parametrize("loader", LOADERS)
def test_only_a_changed_model_is_copied(loader):
    assert not (fairlead.train("sft", SETTINGS, model=LOADERS[loader](), data=ROWS).path / "base").exists()
    changed = LOADERS[loader]()
    weight = next(parameter for name, parameter in changed.named_parameters() if "down_proj" in name)
    weight.data.view(-1)[-1] += 1
    assert (fairlead.train("sft", SETTINGS | {"run.name": "changed"}, model=changed, data=ROWS).path / "base").exists()


@pytest.mark.slow
@pytest.mark.parametrize("change", [lambda model: model, resize], ids=["unchanged", "resized"])
def test_a_model_that_was_quantised_while_loading_is_loaded_quantised(change):
    result = fairlead.train("sft", SETTINGS, model=change(LOADERS["4-bit"]()), data=ROWS)
    merge(str(result.path), Path("merged"))
    with torch.no_grad():
        expected = result.model.eval()(IDS).logits
        for path in (result, "merged"):
            torch.testing.assert_close(fairlead.load(path).model(IDS).logits, expected, atol=5e-3, rtol=0)


def test_a_trainer_callback_reads_the_true_state():
    states = []

    class Recorder(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            assert state.log_history[-1] == logs | {"step": state.global_step, "epoch": state.epoch}
            states.append((state.epoch, state.num_train_epochs, len(state.log_history)))
            self.state = state

    settings = SETTINGS | {"train.steps": 3, "train.batch_size": 3, "train.eval_every": 1}
    result = fairlead.train(
        "sft", settings, model="source", data=ROWS[:6], eval_data=ROWS[6:], callbacks=[recorder := Recorder()]
    )
    assert states == [(0.0, 2, 1), (0.5, 2, 2), (1.0, 2, 3), (1.5, 2, 4)]
    assert recorder.state.best_metric == min(row["eval_loss"] for row in recorder.state.log_history)
    assert recorder.state.num_input_tokens_seen == result.summary["tokens"]
