"""Tests that every command gets the same template, end tokens and generation settings for a path."""

import json

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import fairlead
from fairlead.errors import ModelError
from fairlead.inference.chat.session import ChatSession
from fairlead.inference.serving.serve import list_generation_options
from fairlead.models.loading.generation import GenerationSettings
from fairlead.models.loading.saved_model import open_saved_model
from fairlead.models.merge import describe, merge
from tests.inference.serving.servers import open_server
from tests.scripted import END, PLAIN, START, save_scripted_model

QUESTION = [{"role": "user", "content": "Well?"}]
OVER = "<|over|>"
SCRIPT = {START: {"Ho ": 1}, "Ho ": {"Ho ": 0.6, "hum.": 0.4}, "hum.": {OVER: 1}, OVER: {" More.": 1}}
"""Greedy decoding repeats "Ho " unless a penalty applies, and a response continues after `OVER` unless it stops."""
PENALTY = {"repetition_penalty": 1.2}


def edit_generation_config(folder, **settings):
    file = folder / "generation_config.json"
    file.write_text(json.dumps((json.loads(file.read_text()) if file.exists() else {}) | settings))


def save_adapter(folder, base):
    """Save an adapter with peft, which writes neither a tokenizer nor a generation config."""
    config = peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False, task_type="CAUSAL_LM")
    root = open_saved_model(base).chain[-1]
    model = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(root), config)
    model.peft_config["default"].base_model_name_or_path = str(base)
    model.save_pretrained(folder, save_embedding_layers=False)
    return folder


def save_tokenizer(folder, base, **attributes):
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens([OVER], special_tokens=True)
    for name, value in attributes.items():
        setattr(tokenizer, name, value)
    tokenizer.save_pretrained(folder)


def generate(model, tokenizer):
    """Return what plain transformers writes with the model's own generation config."""
    inputs = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_tensors="pt")
    return tokenizer.decode(model.generate(**inputs, max_new_tokens=6)[0, inputs["input_ids"].shape[1] :])


def ask_chat(path, **settings):
    with ChatSession(str(path), torch.device("cpu")).ready() as session:
        session.turns[:] = QUESTION
        *_, response = session.answer(settings, 6, seed=0)
    return response.text


def ask_server(client, **options):
    reply = client.chat.completions.create(model="m", messages=QUESTION, max_tokens=6, extra_body=options)
    return reply.choices[0].message.content


@pytest.fixture
def base(tmp_path):
    return save_scripted_model(tmp_path / "base", SCRIPT)


@pytest.mark.sample("tokenizer")
@pytest.mark.parametrize("named_by", ["tokenizer", "template", "generation config", "adapter below"])
def test_every_command_has_the_end_token_and_the_penalty_of_an_adapter(named_by, base, tmp_path):
    adapter = save_adapter(tmp_path / "adapter", base)
    if named_by == "generation config":
        save_tokenizer(adapter, base)
        over = open_saved_model(base).tokenizer.convert_tokens_to_ids(OVER)
        edit_generation_config(adapter, eos_token_id=over, **PENALTY)
    else:
        changes = {"chat_template": PLAIN.replace(END, OVER)} if named_by == "template" else {"eos_token": OVER}
        save_tokenizer(adapter, base, **changes)
        edit_generation_config(adapter if named_by == "adapter below" else base, **PENALTY)
    if named_by == "adapter below":
        adapter = save_adapter(tmp_path / "top", adapter)

    merged = tmp_path / "merged"
    assert "generation_config.json also stops at <|" in describe(merge(adapter, merged))
    plain = AutoModelForCausalLM.from_pretrained(merged), AutoTokenizer.from_pretrained(merged)
    assert generate(*plain) == generate(*fairlead.load(adapter, device="cpu")) == f"Ho hum.{OVER}"
    with open_server(adapter) as client:
        assert ask_server(client) == ask_chat(adapter) == "Ho hum."
        assert ask_server(client, repetition_penalty=1).split() == ["Ho"] * 6


def test_a_model_without_sampling_settings_is_greedy_unless_a_temperature_is_given(base):
    assert ask_chat(base).split() == ["Ho"] * 6
    with open_server(base) as client:
        assert {ask_server(client, seed=seed).strip() for seed in range(4)} == {"Ho Ho Ho Ho Ho Ho"}
        assert len({ask_server(client, seed=seed, temperature=1) for seed in range(4)}) > 1


def test_a_complete_generation_config_is_merged_unchanged(base, tmp_path):
    edit_generation_config(base, do_sample=True, temperature=0.6, eos_token_id=[1, 0], own_setting=3)
    assert merge(save_adapter(tmp_path / "adapter", base), tmp_path / "merged")["changes"] == []
    merged, original = (
        json.loads((folder / "generation_config.json").read_text()) for folder in (tmp_path / "merged", base)
    )
    assert merged == original


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"do_sample": False, "temperature": 0.6, "top_p": 0.8}, GenerationSettings(0.0, top_p=0.8)),
        ({"do_sample": True, "top_k": -1, "top_p": None}, GenerationSettings(1.0)),
        ({"do_sample": True, "temperature": 0.6, "min_p": 0.1}, GenerationSettings(0.6, min_p=0.1)),
        ({"num_beams": 1, "temperature": 1.0, "suppress_tokens": []}, GenerationSettings()),
    ],
)
def test_a_generation_config_is_read_as_transformers_reads_it(config, expected):
    assert GenerationSettings.from_config(config, "model") == expected


def test_an_invalid_generation_config_is_named(base):
    edit_generation_config(base, temperature="hot")
    with pytest.raises(ModelError, match=r"base has temperature='hot', which is not a number.*\nhint: correct it"):
        _ = open_saved_model(base).generation
    (base / "generation_config.json").write_text("{")
    with pytest.raises(ModelError, match=r"generation_config\.json of .*base is damaged"):
        _ = open_saved_model(base).generation


def test_vllm_gets_greedy_decoding_and_the_end_token_of_the_template(base, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    edit_generation_config(base, do_sample=True)
    assert list_generation_options(open_saved_model(base)) == []

    edit_generation_config(base, do_sample=False)
    save_tokenizer(base, base, chat_template=PLAIN.replace(END, OVER))
    model = open_saved_model(base)
    option, folder = list_generation_options(model)
    with open(f"{folder}/generation_config.json") as file:
        config = json.load(file)
    assert (option, config["temperature"]) == ("--generation-config", 0)
    assert model.tokenizer.convert_ids_to_tokens(config["eos_token_id"]) == [OVER, END]


@pytest.mark.slow
def test_a_run_stays_greedy_and_keeps_its_tools_and_system_prompt_when_merged(base, tmp_path):
    tool = {"type": "function", "function": {"name": "tide", "parameters": {"type": "object", "properties": {}}}}
    settings = {"model.adapter": "lora", "train.steps": 1, "data.eval_fraction": 0, "train.num_samples": 0}
    settings |= {"data.template": "hh", "data.system_prompt": "Be brief.", "run.directory": tmp_path / "run"}
    settings |= {"data.chat_template_kwargs": {"tools": [tool]}, "data.max_length": 1024}
    rows = [{"prompt": f"Count to {number}.", "response": "No."} for number in range(8)]
    run = fairlead.train("sft", settings, model=base, data=rows)

    assert merge(run.path, tmp_path / "merged")["changes"] == []
    trained, merged = open_saved_model(run.path), open_saved_model(tmp_path / "merged")
    assert trained.generation == merged.generation == GenerationSettings()
    expected = merged.tokenizer.apply_chat_template(QUESTION, tokenize=False, add_generation_prompt=True)
    assert trained.renderer.prompt_text("Well?") == merged.renderer.prompt_text("Well?") == expected
    assert "Be brief." in expected and "tide" in expected

    (tmp_path / "merged/chat_template.jinja").write_text(PLAIN)
    assert "but the model was trained with the template hh" in open_saved_model(tmp_path / "merged").compare_templates()
