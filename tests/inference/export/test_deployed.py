"""Runs exported models in llama.cpp and in Ollama: their prompts, tool calls, end tokens and generation settings."""

import json
from pathlib import Path

import pytest
from tests.data.chat_templates import build_byte_level_tokenizer
from tests.inference.export.examples import (
    ARGUMENTS,
    LOOP,
    TEMPLATES,
    TOOLS,
    XML_CALLS,
    build_conversation,
    save_exportable_model,
    save_qwen3_5,
)
from tests.inference.export.ollama_server import needs_ollama, run_ollama
from tests.scripted import PLAIN, START, add_calls, build_tokenizer, write_chain

from fairlead.data.rendering import templates
from fairlead.data.rendering.chat_template import ChatTemplate
from fairlead.data.rendering.render import Renderer
from fairlead.inference.export import export
from fairlead.inference.export.go_template import translate_template
from fairlead.inference.export.llama_cpp import is_installed, run_server
from fairlead.models.loading.saved_model import open_saved_model
from fairlead.models.merge.verify import load

pytestmark = pytest.mark.slow
needs_llama_cpp = pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")

QUESTION = build_conversation("user")
CALL = json.dumps({"name": "tide", "arguments": ARGUMENTS})
XML_CALL = "<function=tide>\n" + "".join(f"<parameter={k}>\n{v}\n</parameter>\n" for k, v in ARGUMENTS.items())
CALLERS = {
    "own markup": (add_calls(PLAIN), [f"<call>{CALL}</call>"]),
    "built-in template": (
        Renderer(build_tokenizer(), template="hh", max_length=99).chat_template,
        [" <tool", f"_call>\n{CALL}\n</tool_call>"],
    ),
    "xml": (XML_CALLS, ["Hm.\n</think>\n\n", f"<tool_call>\n{XML_CALL}</function>\n</tool_call>"]),
}
"""A template, and the phrases of a model that calls a tool in it."""


@pytest.fixture(autouse=True)
def private_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    with run_ollama(tmp_path_factory.mktemp("ollama")) as server:
        yield server


@pytest.fixture(params=[pytest.param("llama.cpp", marks=needs_llama_cpp), pytest.param("ollama", marks=needs_ollama)])
def ask(request, tmp_path):
    """Return a function that exports a model, and returns the message and the finish reason of its reply."""

    def ask_llama_cpp(folder, **options):
        with run_server(Path(export(folder, "gguf", out=tmp_path / "out")["file"]), context=2048) as server:
            (choice,) = server.post("/v1/chat/completions", messages=QUESTION, max_tokens=20, **options)["choices"]
        for call in choice["message"].get("tool_calls", ()):
            call["function"]["arguments"] = json.loads(call["function"]["arguments"])
        return choice["message"], choice["finish_reason"]

    def ask_ollama(folder, **options):
        export(folder, "ollama", out=tmp_path / "out")
        server = request.getfixturevalue("ollama")
        server.create(tmp_path / "out/Modelfile")
        reply = server.chat(QUESTION, **options)
        return reply["message"], reply["done_reason"]

    return ask_ollama if request.param == "ollama" else ask_llama_cpp


@pytest.mark.parametrize("name", CALLERS)
def test_a_tool_call_is_parsed(ask, name, tmp_path):
    template, phrases = CALLERS[name]
    folder = save_exportable_model(tmp_path / "model", write_chain(phrases[:-1], {phrases[-1]: 1}), template)
    message, reason = ask(folder, tools=TOOLS)
    (call,) = message["tool_calls"]
    assert (call["function"]["name"], call["function"]["arguments"]) == ("tide", ARGUMENTS)
    assert not message["content"].strip() and reason != "length"


def test_a_response_stops_at_an_end_token_that_only_the_template_names(ask, tmp_path):
    script = {START: {"Hello.": 1}, "Hello.": {"<|over|>": 1}, "<|over|>": {"Hello.": 1}}
    folder = save_exportable_model(tmp_path / "model", script, PLAIN.replace("<|end|>", "<|over|>"))
    tokenizer = open_saved_model(folder).tokenizer
    tokenizer.add_tokens(["<|over|>"], special_tokens=True)
    tokenizer.save_pretrained(folder)
    message, reason = ask(folder)
    assert (message["content"], reason) == ("Hello.", "stop")


@pytest.mark.parametrize(("penalty", "expected"), [(1.0, "Ho " * 20), (1.2, "Ho hum.")], ids=["none", "penalty"])
def test_greedy_decoding_and_the_repetition_penalty_apply(ask, penalty, expected, tmp_path):
    message, _ = ask(save_exportable_model(tmp_path / "model", LOOP, repetition_penalty=penalty))
    assert message["content"] == expected


@needs_ollama
@pytest.mark.parametrize("name", [*TEMPLATES, *templates.TEMPLATES])
def test_ollama_renders_the_prompts_of_the_chat_template(ollama, name, tmp_path, monkeypatch):
    monkeypatch.setattr("fairlead.inference.export.run.is_installed", lambda: False)
    file = export(save_exportable_model(tmp_path / "model", LOOP), "gguf", out=tmp_path / "out")["file"]
    tokenizer = build_byte_level_tokenizer(TEMPLATES.get(name))
    tokenizer.chat_template = TEMPLATES.get(name) or Renderer(tokenizer, template=name, max_length=99).chat_template
    template = translate_template(tokenizer)
    (tmp_path / "Modelfile").write_text(f'FROM {file}\nTEMPLATE """{template.text}"""\n', "utf-8")
    ollama.create(tmp_path / "Modelfile")

    exchanges = ("user", "assistant")
    conversations = [("user",), (*exchanges * 3, "user")]
    has_tools = ".Tools" in template.text
    if has_tools:
        conversations += [("user", 1), (*exchanges, "user", 1, 1, "assistant", "user", 1)]
        conversations += [] if name == "dated" else [("user", 3, "assistant", "user")]
    for steps in conversations:
        for messages in (build_conversation(*steps), build_conversation("system", *steps)):
            for tools in ([], TOOLS) if has_tools else ([],):
                expected = ChatTemplate(tokenizer, {}).render(messages, tools, opens=True)
                assert ollama.render(messages, tools=tools) == expected
    assert template.changes == ()


@needs_ollama
def test_ollama_accepts_a_conversation_that_begins_or_ends_with_the_assistant(ollama, tmp_path):
    export(save_exportable_model(tmp_path / "model", LOOP, add_calls(PLAIN)), "ollama", out=tmp_path / "out")
    ollama.create(tmp_path / "out/Modelfile")
    prefilled = "<|turn|>user\nText 0.<|end|><|turn|>assistant\nText 1."
    assert ollama.render(build_conversation("user", "assistant")) == prefilled
    truncated = "<|turn|>user\n<|end|><|turn|>assistant\nText 0.<|end|><|turn|>user\nText 1.<|end|>"
    assert ollama.render(build_conversation("assistant", "user")) == f"{truncated}<|turn|>assistant\n"


@needs_ollama
def test_ollama_continues_a_prompt_as_qwen3_5_does_in_transformers(ollama, tmp_path):
    folder = save_qwen3_5(tmp_path / "model", has_vision=True)
    export(folder, "ollama", type="f32", out=tmp_path / "out")
    ollama.create(tmp_path / "out/Modelfile")
    reply = ollama.chat(QUESTION, {"num_predict": 1}, logprobs=True)

    tokenizer = open_saved_model(folder).tokenizer
    ids = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_tensors="pt")["input_ids"]
    logprobs = load(folder, scores=False, device="cpu")(ids).logits[0, -1].detach().log_softmax(0)
    assert reply["logprobs"][0]["logprob"] == pytest.approx(float(logprobs.max()), abs=0.02)
