"""Verifies in llama.cpp that a GGUF file reproduces its model: tokenization, decoded text, rendered conversations,
greedy responses and their log-probabilities.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.data.rendering.chat_template import ChatTemplate
from fairlead.errors import ModelError
from fairlead.inference.export.llama_cpp import LlamaCpp, run_server
from fairlead.models.loading.saved_model import SavedModel
from fairlead.models.merge.verify import Bounds, load, read_test_texts
from fairlead.types import Message
from fairlead.utils.web import WebError

PROMPT_LENGTH = 32
RESPONSE_LENGTH = 16
"""The maximum length of a test prompt and of its continuation, in tokens."""
EQUIVALENT_DTYPES = {"f32": torch.float16, "f16": torch.float16, "bf16": torch.bfloat16, "q8_0": torch.bfloat16}
"""For each file type, the dtype with a comparable rounding error. llama.cpp keeps its KV cache in fp16 whatever the
weights are, and 8 bits with one scale per 32 weights are as precise as bfloat16.
"""
GREEDY = {"temperature": 0, "repeat_penalty": 1, "cache_prompt": True}
"""These options replace the generation settings of the file."""
CONVERSATIONS: tuple[list[dict[str, str]], ...] = (
    [{"role": "user", "content": "Name a colour."}],
    [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Name a colour."}],
    [
        {"role": "user", "content": "Name a colour."},
        {"role": "assistant", "content": "Blue."},
        {"role": "user", "content": "And a fruit?"},
    ],
)
_PARAMETERS = {"type": "object", "properties": {"port": {"type": "string"}}, "required": ["port"]}
TOOL = {"type": "function", "function": {"name": "tide", "description": "The tide.", "parameters": _PARAMETERS}}
CALL = {"id": "call00000", "type": "function", "function": {"name": "tide", "arguments": {"port": "Leith"}}}
TOOL_CONVERSATION: list[Message] = [
    {"role": "user", "content": "Can we sail?"},
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "content": "High.", "name": "tide", "tool_call_id": "call00000"},
]
EDGE_CASE_TEXT = "Straße 1234, naïve café, 3.5 %\n\n\tfor i in range(10):  # 你好 🙂 don't"


@dataclass(frozen=True, slots=True)
class Continuation:
    """llama.cpp's greedy continuation of a prompt."""

    prompt: list[int]
    tokens: list[int]
    logprobs: list[float]


def verify(file: Path, model: SavedModel, kind: str) -> dict[str, Any]:
    """Compare ``file`` with the merged ``model``, which runs in fp32, and return the counts and differences.

    A greedy token is accepted if both sides choose it, or if the model gives it the same probability as its own
    choice up to rounding. File types that are not in `EQUIVALENT_DTYPES` have fewer bits, so their
    differences are measured but
    not bounded. Raises ModelError if a check fails.
    """
    tokenizer = model.tokenizer
    config = model.config.get_text_config()
    length = min(PROMPT_LENGTH + RESPONSE_LENGTH, config.max_position_embeddings)
    with run_server(file, context=max(512, length)) as server:
        _compare_tokens(server, tokenizer)
        num_decoded = _compare_decoding(server, tokenizer, config.vocab_size)
        conversations = _compare_prompts(server, tokenizer)
        keeps_tools = _compare_tools(server, tokenizer)
        prompts = [
            tokenizer(text, add_special_tokens=False)["input_ids"][: length - RESPONSE_LENGTH]
            for text in read_test_texts()[::2]
        ]
        responses = [response for ids in prompts if (response := _generate(server, ids)).tokens]
    differences, regrets = _measure(load(Path(model.origin), scores=False, device="cpu"), responses)
    result: dict[str, Any] = {
        "decoded_texts": num_decoded,
        "conversations": conversations,
        "keeps_tools": keeps_tools,
        "answers": len(responses),
        "tokens": regrets.numel(),
        "same_tokens": int((regrets == 0).sum()),
        "largest": float(differences.max()),
        "mean": float(differences.mean()),
    }
    if kind not in EQUIVALENT_DTYPES:
        return result
    bounds = Bounds.of(config, EQUIVALENT_DTYPES[kind], scale=2.0)  # Both the weights and the KV cache are rounded.
    # The negated form also rejects NaN.
    if not (result["mean"] <= bounds.mean and max(result["largest"], float(regrets.max())) <= bounds.largest):
        raise ModelError(
            f"{file.name} does not reproduce the model in llama.cpp: log-probabilities differ by "
            f"{result['mean']:.2g} on average and {result['largest']:.2g} at most, but rounding to {kind} "
            f"explains only {bounds.mean:.2g} and {bounds.largest:.2g}. Nothing was written",
            hint="a newer llama.cpp may support this model: pip install -U xllamacpp",
        )
    return result | {"bound": bounds.largest, "mean_bound": bounds.mean}


def _compare_tokens(server: LlamaCpp, tokenizer: Any) -> None:
    for text in (*read_test_texts(), EDGE_CASE_TEXT):
        _compare_ids(server, tokenizer, text, tokenizer(text)["input_ids"])


def _compare_decoding(server: LlamaCpp, tokenizer: Any, vocab_size: int) -> int:
    """Decode sample texts and every added token that is not special, and return the number of texts.

    Leading spaces are ignored, because the two libraries follow different conventions for them.
    """
    *rows, letter = tokenizer(
        [*read_test_texts(), EDGE_CASE_TEXT, "if x:\n    return y", "a"], add_special_tokens=False
    )["input_ids"]
    added = [
        index for index, token in tokenizer.added_tokens_decoder.items() if not token.special and index < vocab_size
    ]
    rows.append([*letter, *added, *letter])
    for ids in rows:
        expected = tokenizer.decode(ids, clean_up_tokenization_spaces=False).lstrip(" ")
        actual = server.post("/detokenize", tokens=ids)["content"].lstrip(" ")
        if actual != expected:
            start = _find_first_difference(expected, actual)
            raise ModelError(
                f"llama.cpp decodes tokens as {actual[start : start + 20]!r}, but the tokenizer decodes them as "
                f"{expected[start : start + 20]!r}. Nothing was written",
                hint="please report this model: Fairlead does not convert its tokenizer correctly",
            )
    return len(rows)


def _compare_ids(server: LlamaCpp, tokenizer: Any, text: str, expected: Sequence[int]) -> None:
    actual = server.post("/tokenize", content=text, add_special=True, parse_special=True)["tokens"]
    if actual != list(expected):
        start = _find_first_difference(expected, actual)
        ids = list(expected[start : start + 4])
        raise ModelError(
            f"llama.cpp tokenizes {text[:40]!r} differently from the tokenizer: {actual[start : start + 4]} instead "
            f"of {ids} ({tokenizer.decode(ids)!r}). Nothing was written",
            hint="please report this model: Fairlead does not support the way its tokenizer splits text",
        )


def _find_first_difference(expected: Sequence[object], actual: Sequence[object]) -> int:
    return next(index for index, pair in enumerate(itertools.zip_longest(expected, actual)) if pair[0] != pair[1])


def _compare_prompts(server: LlamaCpp, tokenizer: Any) -> int:
    """Compare each test conversation that the chat template accepts, and return their number."""
    from jinja2 import TemplateError

    count = 0
    for messages in CONVERSATIONS if tokenizer.chat_template else ():
        try:
            expected = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
            ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        except TemplateError:  # Some templates reject system messages.
            continue
        actual = server.post("/apply-template", messages=messages)["prompt"]
        bos = tokenizer.bos_token or ""  # llama.cpp adds it later, when it tokenizes the text.
        if actual.removeprefix(bos) != expected.removeprefix(bos):
            raise ModelError(
                f"llama.cpp renders a conversation as {actual!r}, but the model was trained on {expected!r}. "
                "Nothing was written",
                hint="a newer llama.cpp may support this chat template: pip install -U xllamacpp",
            )
        _compare_ids(server, tokenizer, actual, ids)
        count += 1
    return count


def _compare_tools(server: LlamaCpp, tokenizer: Any) -> bool | None:
    """Return whether llama.cpp renders tools, a call and its result as the chat template does, if that has tools."""
    template = ChatTemplate(tokenizer, {}) if tokenizer.chat_template else None
    expected = template.try_render(TOOL_CONVERSATION, (TOOL,), opens=True) if template else ""
    if "tide" not in expected:
        return None
    try:
        actual = server.post("/apply-template", messages=TOOL_CONVERSATION, tools=[TOOL])["prompt"]
    except WebError:
        return False
    bos = tokenizer.bos_token or ""
    return actual.removeprefix(bos) == expected.removeprefix(bos)


def _generate(server: LlamaCpp, prompt: Sequence[int]) -> Continuation:
    """Decode greedily, one token per request. In a longer reply, the server omits the probabilities of tokens that end
    inside a UTF-8 character."""
    response = Continuation(list(prompt), [], [])
    while len(response.tokens) < RESPONSE_LENGTH:
        ids = response.prompt + response.tokens
        try:
            reply = server.post("/completion", prompt=ids, n_predict=1, n_probs=1, return_tokens=True, **GREEDY)
        except WebError as error:
            if "Failed to parse input" not in error.begin:
                raise
            break  # Some releases cannot return a token that ends inside a character.
        if not reply["tokens"]:  # The model has ended its response.
            break
        probabilities = reply.get("completion_probabilities") or [{"logprob": math.nan}]
        response.tokens.append(reply["tokens"][0])
        response.logprobs.append(probabilities[0]["logprob"])
    return response


@torch.no_grad()
def _measure(model: Any, responses: Sequence[Continuation]) -> tuple[Tensor, Tensor]:
    """Return two gaps for the tokens that llama.cpp chose: between its log-probability and the model's, where
    llama.cpp reports one, and between the model's most likely token and the chosen one, which is 0 if they agree.
    """
    differences: list[Tensor] = []
    regrets: list[Tensor] = []
    for response in responses:
        ids = torch.tensor([[*response.prompt, *response.tokens]])
        logprobs = model(ids).logits[0, len(response.prompt) - 1 : -1].float().log_softmax(-1)
        expected = logprobs.gather(1, ids[0, len(response.prompt) :, None])[:, 0]
        gap = (expected - torch.tensor(response.logprobs)).abs()
        differences.append(gap[~gap.isnan()])
        regrets.append(logprobs.amax(1) - expected)
    return torch.cat(differences), torch.cat(regrets)
