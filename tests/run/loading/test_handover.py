"""After training, the user's model and `result.model` are ordinary models that compute, save and reload as trained."""

import peft
import pytest
import torch
import yaml
from tests.trl_layer.cases import CHATS, STRINGS, save_base
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer, TrainingArguments

import fairlead

IDS = torch.arange(5, 15)[None]
SETTINGS = {"train.steps": 2, "optim.learning_rate": 0.02, "data.eval_fraction": 0, "train.num_samples": 0}
SETTINGS |= {"tracking.console": False, "train.retention": False}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"))


@pytest.fixture(autouse=True)
def enter_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def add_tokens(completion_ids, **_):
    return [sum(ids) / 100 for ids in completion_ids]


@pytest.mark.parametrize("kind", ["path", "plain", "full", "peft"])
@pytest.mark.parametrize("algorithm", ["dpo", "ppo", "reward"])
def test_each_object_computes_and_saves_the_trained_model(base, algorithm, kind):
    def load(folder):
        if algorithm == "reward":
            return AutoModelForSequenceClassification.from_pretrained(folder, num_labels=1)
        return AutoModelForCausalLM.from_pretrained(folder)

    given = base if kind == "path" else load(base)
    settings = SETTINGS | ({"model.adapter": None} if kind == "full" else {})
    if kind == "peft":
        config = peft.LoraConfig(task_type="SEQ_CLS" if algorithm == "reward" else "CAUSAL_LM", lora_dropout=0.5)
        given = peft.get_peft_model(given, config, adapter_name="mine")
    if algorithm == "ppo":
        settings |= {"ppo.max_new_tokens": 3, "ppo.value.backbone": "policy" if kind == "full" else "adapter"}
    result = fairlead.train(
        algorithm, settings, model=given, data=CHATS, reward=add_tokens if algorithm == "ppo" else None
    )
    trained = load(result.path / "model")(IDS).logits
    assert not torch.allclose(trained, load(base)(IDS).logits, atol=1e-3)
    for index, model in enumerate([result.model] if kind == "path" else [result.model, given]):
        model.save_pretrained(f"saved-{index}")
        reloaded = load(f"saved-{index}/mine" if kind == "peft" else f"saved-{index}")
        assert torch.allclose(model(IDS).logits, trained, atol=1e-5) and model.config.use_cache
        assert torch.allclose(reloaded(IDS).logits, trained, atol=1e-5)
    if kind != "full":
        assert list(result.model.peft_config) == ["mine" if kind == "peft" else "default"]
        result.model.merge_and_unload().save_pretrained("merged")
        assert torch.allclose(load("merged")(IDS).logits, trained, atol=1e-4)


def test_the_result_of_a_reward_run_scores_as_fairlead_does(base):
    result = fairlead.train("reward", SETTINGS, model=base, data=CHATS)
    texts = [row["prompt"] + row["chosen"] for row in CHATS[:3]]
    scores = result.model(**result.tokenizer.apply_chat_template(texts, padding=True, return_tensors="pt")).logits
    expected = [row["chosen_score"] for row in fairlead.score(result, CHATS[:3])]
    assert scores[:, 0].tolist() == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize("option", [{"trainable_token_indices": [3]}, {"bias": "all"}, {"init_lora_weights": "pissa"}])
def test_an_unsupported_option_of_peft_is_named(base, option):
    model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(base), peft.LoraConfig(**option))
    with pytest.raises(fairlead.FairleadError, match=f"uses {next(iter(option))}"):
        fairlead.train("sft", SETTINGS, model=model, data=CHATS)


def test_a_recipe_does_not_name_a_reward_that_python_replaced(base):
    result = fairlead.train("grpo", SETTINGS | {"grpo.max_new_tokens": 2}, model=base, data=STRINGS, reward=add_tokens)
    assert yaml.safe_load((result.path / "recipe.yaml").read_text())["grpo"]["reward"] is None


def test_training_arguments_are_refused(base):
    with pytest.raises(fairlead.FairleadError, match=r"fairlead\.trl"):
        fairlead.train("sft", TrainingArguments("out"), model=base, data=CHATS)


def test_rendered_prompts_train_like_their_messages_and_keep_the_chat_template(base):
    tokenizer = AutoTokenizer.from_pretrained(base)
    turns = CHATS[0]["prompt"]
    rendered = [{"prompt": tokenizer.apply_chat_template(turns, tokenize=False), "response": "Yes."}]

    runs = [
        fairlead.train("sft", SETTINGS | {"run.name": name}, model=base, data=rows)
        for name, rows in (("rendered", rendered), ("messages", [{"prompt": turns, "response": "Yes."}]))
    ]

    assert len({next((run.path / "model").glob("*.safetensors")).read_bytes() for run in runs}) == 1
    assert AutoTokenizer.from_pretrained(runs[0].path / "model").chat_template == tokenizer.chat_template
    with pytest.raises(fairlead.FairleadError, match="would replace the chat template"):
        fairlead.train("sft", SETTINGS | {"data.template": "plain"}, model=base, data=rendered)
