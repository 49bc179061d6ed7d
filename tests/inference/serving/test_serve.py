"""Tests of `fairlead serve` with the OpenAI client and its own process."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from openai import AuthenticationError, OpenAI
from tests.evaluation.conftest import Runs
from tests.evaluation.conftest import runs as runs
from tests.inference.serving.servers import free_port, start_server
from tests.tiny import build_tiny_base

import fairlead
from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.inference.serving import serve
from fairlead.inference.serving.serve import list_tool_options
from fairlead.models.loading.saved_model import open_saved_model

MESSAGES = [{"role": "user", "content": "Do you like tea?"}]


@pytest.fixture(scope="module")
def temporary(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("temporary")


@pytest.fixture(scope="module")
def server(runs: Runs, temporary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a server that serves a LoRA policy and requires an API key."""
    with start_server(runs.adapted, tmp_path_factory.mktemp("server"), temporary) as url:
        yield url


@pytest.mark.slow
def test_the_openai_client_gets_the_same_response_with_and_without_streaming(server: str) -> None:
    client = OpenAI(base_url=server, api_key="secret")
    assert [model.id for model in client.models.list()] == ["adapted"]
    request = {"model": "adapted", "messages": MESSAGES, "temperature": 0, "max_tokens": 8}
    whole = client.chat.completions.create(**request).choices[0].message.content
    parts = [chunk.choices[0].delta.content or "" for chunk in client.chat.completions.create(**request, stream=True)]
    assert whole and "".join(parts).strip() == whole.strip() and len(parts) > 2


@pytest.mark.slow
def test_token_ids_and_log_probabilities_are_returned_as_vllm_returns_them(server: str, runs: Runs) -> None:
    client = OpenAI(base_url=server, api_key="secret")
    request = {"model": "adapted", "temperature": 0, "max_tokens": 6, "extra_body": {"return_token_ids": True}}
    reply = client.chat.completions.create(**request, messages=MESSAGES, logprobs=True, top_logprobs=2)
    (choice,) = reply.choices

    model, tokenizer = fairlead.load(runs.adapted)
    prompt = tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True, return_dict=False)
    logprobs = model(torch.tensor([prompt + choice.token_ids])).logits[0, len(prompt) - 1 : -1].log_softmax(-1)
    assert reply.prompt_token_ids == prompt and choice.token_ids == logprobs.argmax(-1).tolist()
    alternatives = [each.logprob for token in choice.logprobs.content for each in token.top_logprobs]
    assert alternatives == pytest.approx(logprobs.topk(2).values.flatten().tolist(), abs=1e-3)
    assert [token.logprob for token in choice.logprobs.content] == alternatives[::2]

    first, _ = client.chat.completions.create(**request, messages=MESSAGES, stream=True)
    assert (first.prompt_token_ids, first.choices[0].token_ids) == (prompt, choice.token_ids)
    body = {"model": "adapted", "prompt": "Tea", "max_tokens": 2, "return_token_ids": True}
    (completed,) = client.post("/completions", body=body, cast_to=object)["choices"]
    assert completed["prompt_token_ids"] == tokenizer("Tea").input_ids and completed["token_ids"]


@pytest.mark.slow
def test_a_wrong_api_key_is_rejected(server: str) -> None:
    with pytest.raises(AuthenticationError, match="the API key is missing or wrong"):
        OpenAI(base_url=server, api_key="guess", max_retries=0).models.list()


def test_a_used_port_a_reward_model_and_invalid_engine_options_are_reported(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(
            RunError, match=r"cannot listen on 127\.0\.0\.1:\d+: .*in use.*\nhint: choose another --port"
        ):
            serve(str(runs.policy), port=taken.getsockname()[1])
    with pytest.raises(ModelError, match="is a reward model"):
        serve(runs.reward, port=free_port())
    with pytest.raises(ConfigError, match="unknown --engine tgi"):
        serve(str(runs.policy), engine="tgi")
    with pytest.raises(ConfigError, match="only the vllm engine accepts additional options"):
        serve(str(runs.policy), engine="transformers", options=["--max-model-len", "64"])


def test_a_missing_server_package_is_reported_with_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "vllm", None)
    with pytest.raises(ConfigError, match=r"needs vllm.*\nhint: pip install 'fairlead-align\[vllm\]'"):
        serve("never read", engine="vllm")


@pytest.mark.slow
def test_vllm_receives_the_model_folder_the_name_and_the_guard(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[list[str]] = []
    monkeypatch.setattr(sys.modules[serve.__module__], "_choose_engine", lambda *_: "vllm")
    monkeypatch.setattr(
        "os.execve", lambda _, arguments, environment: calls.append([*arguments, environment["FAIRLEAD_SERVE"]])
    )
    serve(str(runs.policy), port=free_port(), options=["--max-model-len", "64"])
    arguments = " ".join(calls[0])
    assert f"{Path(runs.policy) / 'model'} --served-model-name policy --host 127.0.0.1" in arguments
    assert "--max-model-len 64 --middleware fairlead.utils.server_guard.Guard" in arguments and "::1" in arguments


CLOCK = {"type": "function", "function": {"name": "clock", "parameters": {"type": "object", "properties": {}}}}


@pytest.fixture(scope="module")
def tool_client(tmp_path_factory):
    """Yield a client of a GPT-2 model that has learned to call a tool and to report its result."""
    folder = tmp_path_factory.mktemp("tools")
    call = {"id": "1", "type": "function", "function": {"name": "clock", "arguments": {"zone": 1}}}
    turns = [*MESSAGES, {"role": "assistant", "content": "", "tool_calls": [call]}, {"role": "tool", "content": "12"}]
    rows = [{"tools": [CLOCK], "messages": [*turns, {"role": "assistant", "content": "Noon."}]}]
    scratch = {"architecture": "gpt2", "hidden_size": 64, "num_layers": 2, "num_heads": 2, "vocab_size": 400}
    settings = {"model.scratch": scratch | {"context_length": 768}, "model.path": None, "model.adapter": None}
    settings |= {"optim.learning_rate": 5e-3, "train.steps": 100, "data.eval_fraction": 0, "data.max_length": 768}
    run = fairlead.train("sft", settings | {"run.directory": folder, "train.num_samples": 0}, data=rows)
    with start_server(run.path, folder, folder) as url:
        yield OpenAI(base_url=url, api_key="secret", max_retries=0)


@pytest.mark.slow
def test_a_tool_call_is_returned_and_its_result_can_be_sent_back(tool_client):
    request = {"model": "sft", "tools": [CLOCK], "temperature": 0}
    (choice,) = tool_client.chat.completions.create(messages=MESSAGES, **request).choices
    (call,) = choice.message.tool_calls
    assert (call.function.name, call.function.arguments, choice.finish_reason) == ("clock", '{"zone": 1}', "tool_calls")
    chunks = list(tool_client.chat.completions.create(messages=MESSAGES, stream=True, **request))
    assert chunks[0].choices[0].delta.tool_calls[0].function.arguments == '{"zone": 1}'
    history = [*MESSAGES, choice.message.model_dump(), {"role": "tool", "tool_call_id": call.id, "content": "12"}]
    reply = tool_client.chat.completions.create(messages=history, **request).choices[0].message
    assert (reply.content, reply.tool_calls) == ("Noon.", None)
    tool_client.chat.completions.create(messages=[*history, reply.model_dump(), *MESSAGES], max_tokens=2, **request)


def test_vllm_gets_no_tool_parser_for_a_template_without_tools(tmp_path):
    base = build_tiny_base()
    base.tokenizer.chat_template = "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}"
    base.model.save_pretrained(tmp_path)
    base.tokenizer.save_pretrained(tmp_path)
    assert list_tool_options(open_saved_model(tmp_path)) == []
