"""The saved model gets the same prompt, and writes the same text, as the model that the run has checked."""

import io

import gguf
import openai
import pytest
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, train
from tests.families import build_prepared_base
from tests.inference.serving.servers import start_server
from tests.scripted import build_tokenizer
from transformers import AutoTokenizer, pipeline

import fairlead
from fairlead.inference.chat import chat
from fairlead.inference.chat.session import ChatResponse
from fairlead.inference.export.go_template import translate_template

QUESTION = [{"role": "user", "content": "Why?"}]
QUICK = {"train.steps": 1, "train.check_prompts": 0}


def write_rows(system_prompts):
    turns = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": HELP}]
    return [{"messages": [{"role": "system", "content": text}, *turns]} for text in system_prompts]


@pytest.mark.parametrize(
    ("system_prompts", "settings", "is_saved"),
    [
        (["Sell bikes."] * 4, {}, True),
        (["Sell bikes."] * 3 + ["Sell boats."], {}, False),
        (["Sell bikes."] * 4, {"data.system_prompt": ""}, False),
    ],
)
def test_a_system_prompt_that_all_rows_share_is_saved_in_the_template(tmp_path, system_prompts, settings, is_saved):
    run = train(
        tmp_path, "sft", MOSTLY_HELPS, QUICK | {"data.eval_fraction": 0} | settings, data=write_rows(system_prompts)
    )
    tokenizer = AutoTokenizer.from_pretrained(run.path / "model")
    assert ("Sell" in tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], tokenize=False)) == is_saved


def test_added_tags_remain_text_and_the_tokens_of_the_template_become_special(tmp_path):
    settings = QUICK | {"data.template": "chatml", "model.add_tokens": ["<cite>", "<|im_start|>", "<|im_end|>"]}
    run = train(tmp_path, "sft", MOSTLY_HELPS, settings, data=[{"prompt": "Who?", "response": "<cite>Ada"}])

    tokenizer = AutoTokenizer.from_pretrained(run.path / "model")
    ids = tokenizer.encode("<|im_start|><cite><|im_end|>", add_special_tokens=False)
    assert len(ids) == 3
    assert tokenizer.decode(ids, skip_special_tokens=True) == "<cite>"


def test_braces_and_quotes_of_a_system_prompt_are_text_in_a_modelfile():
    opening = """{% if messages[0].role != 'system' %}{{ 'Keep {{name}} and \"\"\"\\\\.' }}{% endif %}"""
    tokenizer = build_tokenizer(opening + "{% for m in messages %}[{{ m.content }}]{% endfor %}")
    assert r'{{- "Keep {{name}} and \"\"\"\\.[" }}' in translate_template(tokenizer).text


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """A run whose rows share a system prompt, and whose responses are an added tag."""
    folder = tmp_path_factory.mktemp("shop")
    base = build_prepared_base("llama")
    for part in (base.model, base.tokenizer):
        part.save_pretrained(folder / "base")

    turns = [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": "<cite>"}]
    rows = [{"messages": [{"role": "system", "content": "Sell bikes."}, *turns]}] * 4
    settings = {
        "run.directory": str(folder),
        "data.template": "chatml",
        "data.eval_fraction": 0,
        "model.add_tokens": ["<cite>", "<|im_start|>", "<|im_end|>"],
        "model.adapter.modules_to_save": ["embed_tokens", "lm_head"],
        "optim.learning_rate": 0.01,
        "train.steps": 30,
    }
    return fairlead.train("sft", settings, model=folder / "base", data=rows).path


def test_chat_uses_the_system_prompt_and_shows_the_tag(shop, monkeypatch, capsys):
    def record_response(*arguments, **options):
        responses.append(ChatResponse(*arguments, **options))
        return responses[-1]

    responses = []
    monkeypatch.setattr("fairlead.inference.chat.session.ChatResponse", record_response)
    monkeypatch.setattr("sys.stdin", io.StringIO("Why?\n"))
    chat(str(shop), settings={"top_k": 1})

    assert "Sell bikes." in AutoTokenizer.from_pretrained(shop / "model").decode(responses[0].prompt_ids)
    assert "<cite>" in capsys.readouterr().out.splitlines()


def test_the_merged_model_answers_in_plain_transformers_as_it_was_trained(shop, tmp_path):
    fairlead.merge(shop, out=tmp_path / "merged")
    generator = pipeline("text-generation", tmp_path / "merged")
    assert "Sell bikes." in generator.tokenizer.apply_chat_template(QUESTION, tokenize=False)
    assert generator(QUESTION, do_sample=False, max_new_tokens=4)[0]["generated_text"][-1]["content"] == "<cite>"


def test_the_gguf_file_and_the_modelfile_have_the_system_prompt_and_a_visible_tag(shop, tmp_path):
    file = fairlead.export(shop, to="ollama", type="f32", out=tmp_path)["file"]
    fields = {name: field.contents() for name, field in gguf.GGUFReader(file).fields.items()}
    token_types = dict(zip(fields["tokenizer.ggml.tokens"], fields["tokenizer.ggml.token_type"], strict=True))

    assert (token_types["<cite>"], token_types["<|im_end|>"]) == (gguf.TokenType.USER_DEFINED, gguf.TokenType.CONTROL)
    assert "Sell bikes." in fields["tokenizer.chat_template"]
    assert "Sell bikes." in (tmp_path / "Modelfile").read_text()


@pytest.mark.slow
def test_the_server_uses_the_system_prompt_and_returns_the_tag(shop, tmp_path):
    expected_ids = AutoTokenizer.from_pretrained(shop / "model").apply_chat_template(
        [{"role": "system", "content": "Sell bikes."}, *QUESTION], add_generation_prompt=True, return_dict=False
    )
    with start_server(shop, tmp_path, tmp_path) as url:
        client = openai.OpenAI(base_url=url, api_key="secret")
        reply = client.chat.completions.create(model=shop.name, messages=QUESTION, temperature=0, max_tokens=4)
    assert (reply.choices[0].message.content, reply.usage.prompt_tokens) == ("<cite>", len(expected_ids))
