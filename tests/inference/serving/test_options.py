"""The options of a request: each is honoured as plain transformers would, gets one notice, or is refused."""

from collections import Counter

import pytest
import torch
from openai import BadRequestError, NotFoundError
from tests.episodes import user
from tests.inference.serving.servers import open_server
from tests.tiny import build_tiny_base

import fairlead
from fairlead.utils import messages

MESSAGES = [user("why does the lamp flicker?")]
CLOCK = {"type": "function", "function": {"name": "clock", "parameters": {"type": "object", "properties": {}}}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    base = build_tiny_base()
    base.tokenizer.chat_template = "{% for m in messages %}{{ m.role }}:{{ m.content }}{{ eos_token }}{% endfor %}:"
    base.model.save_pretrained(folder)
    base.tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def client(folder):
    with open_server(folder) as client:
        yield client


def post(client, route="chat/completions", **options):
    prompts = {
        "chat/completions": {"messages": MESSAGES},
        "completions": {"prompt": "the"},
        "responses": {"input": "a"},
    }
    return client.post(f"/{route}", body=prompts[route] | options, cast_to=object)


def compute_logits(folder, reply):
    """Return the logits before each token of a reply, from one pass of the plain model."""
    model, _ = fairlead.load(folder)
    prompt, ids = reply["prompt_token_ids"], reply["choices"][0]["token_ids"]
    with torch.no_grad():
        return model(torch.tensor([prompt + ids])).logits[0, len(prompt) - 1 : -1]


def test_a_served_reply_is_the_text_that_generate_returns(client, folder):
    [row] = fairlead.generate(folder, [{"prompt": MESSAGES}], top_k=1, max_new_tokens=12)
    assert post(client, temperature=0, max_tokens=12)["choices"][0]["message"]["content"] == row["response"] != ""


def test_the_log_probabilities_include_the_penalties_the_bias_and_the_truncation(client, folder):
    penalties = {"frequency_penalty": 0.3, "presence_penalty": -1.5, "repetition_penalty": 1.4}
    options = {"temperature": 0.1, "top_p": 1, "top_k": 40, "min_p": 0.05, "logit_bias": {"7": 0.3}, "seed": 1}
    reply = post(client, **penalties, **options, max_tokens=12, logprobs=True, top_logprobs=2, return_token_ids=True)
    (choice,) = reply["choices"]
    ids = choice["token_ids"]
    assert len(set(ids)) < len(ids)

    for position, logits in enumerate(compute_logits(folder, reply)):
        for token in {*reply["prompt_token_ids"], *ids[:position]}:
            logits[token] = logits[token] / 1.4 if logits[token] > 0 else logits[token] * 1.4
        for token, count in Counter(ids[:position]).items():
            logits[token] -= 0.3 * count - 1.5
        logits[7] += 0.3
        probs = (logits / 0.1).softmax(0)
        probs[(probs < 0.05 * probs.max()) | (probs < probs.topk(40).values[-1])] = 0
        expected = (probs / probs.sum()).log()

        described = choice["logprobs"]["content"][position]
        assert described["logprob"] == pytest.approx(float(expected[ids[position]]), abs=1e-3)
        best = [value for value in expected.topk(2).values.tolist() if value > -torch.inf]
        assert [each["logprob"] for each in described["top_logprobs"]] == pytest.approx(best, abs=1e-3)


def test_a_seed_repeats_its_choices_and_they_differ_from_each_other(client):
    def sample(**options):
        choices = post(client, n=3, max_tokens=8, temperature=0.7, **options)["choices"]
        return [choice["message"]["content"] for choice in choices]

    assert sample(seed=-1) == sample(seed=-1) != sample(seed=2)
    assert len({*sample(), *sample()}) == 6


@pytest.mark.parametrize("seed", range(4))
def test_a_stream_has_the_text_of_the_whole_reply_and_both_end_before_a_stop_string(client, seed):
    request = {"model": "m", "messages": MESSAGES, "seed": seed, "max_tokens": 40}
    whole = client.chat.completions.create(**request).choices[0].message.content
    stop = next(whole[start : start + 2] for start in range(8, len(whole)) if whole[start : start + 2].isascii())

    for options, expected in (({}, whole), ({"stop": stop}, whole.partition(stop)[0].strip())):
        (choice,) = client.chat.completions.create(**request, **options).choices
        chunks = [chunk.choices[0] for chunk in client.chat.completions.create(**request, **options, stream=True)]
        assert choice.message.content == "".join(chunk.delta.content or "" for chunk in chunks) == expected
        assert chunks[-1].finish_reason == choice.finish_reason and (choice.finish_reason == "stop" or not options)


@pytest.mark.filterwarnings("ignore:deprecated")  # The client says so of this route.
def test_completions_continue_a_text_or_its_tokens_without_a_template(client, folder):
    _, tokenizer = fairlead.load(folder)
    options = {"max_tokens": 5, "temperature": 0, "return_token_ids": True, "logprobs": 1}
    (choice,) = post(client, "completions", **options)["choices"]
    assert choice["prompt_token_ids"] == tokenizer("the").input_ids
    assert choice["text"] == tokenizer.decode(choice["token_ids"])
    assert post(client, "completions", prompt=choice["prompt_token_ids"], **options)["choices"] == [choice]

    expected = compute_logits(folder, choice | {"choices": [choice]}).log_softmax(1).amax(1).tolist()
    assert choice["logprobs"]["token_logprobs"] == pytest.approx(expected, abs=1e-4)
    create = client.completions.with_streaming_response.create
    with create(model="m", prompt="the", max_tokens=2, stream=True) as response:
        assert response.read().endswith(b"}\n\ndata: [DONE]\n\n")


@pytest.mark.parametrize(
    "options",
    [
        {"n": 1, "logprobs": False, "top_logprobs": None, "presence_penalty": 0.0, "tool_choice": "auto"},
        {"top_p": 0, "temperature": 1, "top_k": -1},
        {"temperature": 1e-40, "logit_bias": {}},
        {"max_tokens": 5000, "logit_bias": {"7": 100}},
        {"tools": [], "stop": None, "store": False, "metadata": {}},
        {"tools": [CLOCK], "tool_choice": "none"},
        {"stop": ["\U0001f600"]},
        {"messages": [{"role": "developer", "content": [{"type": "text", "text": "Be brief."}]}, *MESSAGES]},
    ],
    ids=str,
)
def test_a_valid_request_is_answered_within_the_context_and_without_a_notice(client, monkeypatch, options):
    monkeypatch.setattr(messages, "log", pytest.fail)
    usage = post(client, **{"max_tokens": 3} | options)["usage"]
    assert usage["completion_tokens"] > 0 and usage["total_tokens"] <= 256


def test_an_option_without_an_effect_gets_one_notice(client, monkeypatch):
    notices = []
    monkeypatch.setattr(messages, "log", notices.append)
    for _ in range(2):
        post(client, max_tokens=1, reasoning_effort="none", user="me")
        post(client, "responses", max_output_tokens=1, text={"verbosity": "low"}, truncation="auto")
    assert [notice.split()[3] for notice in notices] == ["reasoning_effort", "user", "verbosity", "truncation"]


def attach(part):
    return {"messages": [user([part])]}


@pytest.mark.parametrize(
    ("route", "options", "message"),
    [
        ("chat/completions", {"messages": [user("x y " * 2000)]}, "context length is 256"),
        ("chat/completions", {"messages": [user("x y " * 2000)], "stream": True}, "context length is 256"),
        ("chat/completions", {"messages": []}, "non-empty list"),
        ("chat/completions", attach({"type": "image_url", "image_url": "data:image/png;base64,AAAA"}), "only text"),
        ("chat/completions", attach({"type": "image_url", "image_url": {"url": "photo.png"}}), "data URL"),
        ("chat/completions", attach({"type": "thinking"}), "must be a text or an image_url"),
        ("chat/completions", {"tools": [CLOCK]}, "does not support tools"),
        ("chat/completions", {"tool_choice": "required"}, "no such tool"),
        ("chat/completions", {"logit_bias": {"99999": 1}}, "token IDs below"),
        ("chat/completions", {"max_tokens": 0}, "positive integer"),
        ("chat/completions", {"temperature": -1}, "from 0 to 2"),
        ("chat/completions", {"logprobs": True, "top_logprobs": 21}, "from 0 to 20"),
        ("chat/completions", {"stop": ["a", ""]}, "non-empty strings"),
        ("chat/completions", {"stream": "yes"}, "true or false"),
        ("chat/completions", {"guided_regex": "a+"}, "guided_regex=.* is not supported"),
        ("chat/completions", {"response_format": {"type": "xml"}}, "response_format must"),
        ("completions", {"echo": True}, "echo=true is not supported"),
        ("completions", {"prompt": ["a", "b"]}, "one text or one list"),
        ("completions", {"prompt": [-3]}, "token IDs below"),
        ("completions", {"prompt": ""}, "the prompt is empty"),
        ("responses", {"background": True}, "background=true is not supported"),
        ("responses", {"conversation": "c"}, "conversation=.* is not supported"),
        ("responses", {"prompt": {"id": "p"}}, "prompt=.* is not supported"),
        ("responses", {"previous_response_id": "r"}, "not among the stored responses"),
        ("responses", {"tools": [{"type": "web_search"}]}, "must have a function"),
        ("responses", {"input": [{"type": "item_reference", "id": "a"}]}, "item_reference"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_request_that_cannot_be_honoured_is_refused(client, route, options, message):
    with pytest.raises(BadRequestError, match=message):
        post(client, route, **options)


def test_a_body_that_is_no_object_and_an_unknown_route_are_refused(client):
    for content, message in ((b"[1]", "must be a JSON object"), (b"{", "not valid JSON")):
        with pytest.raises(BadRequestError, match=message):
            client.post("/chat/completions", content=content, cast_to=object)
    with pytest.raises(NotFoundError, match="POST to one of /v1/chat/completions"):
        client.embeddings.create(model="m", input="a")
