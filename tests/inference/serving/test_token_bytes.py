"""The bytes of the tokens in `logprobs` spell the reply, whichever way the tokenizer stores them."""

import pytest
from tests.tiny import build_tiny_tokenizer
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from fairlead.data.rendering.render import Renderer
from fairlead.rollout.protocol.completions import ChatCompletion, TextCompletion
from fairlead.rollout.protocol.replies import Choice, describe_tokens
from fairlead.rollout.sampling.responses import SampledTokens

PIECES = ["</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", "▁wren", "A"]


def build_sentencepiece():
    core = Tokenizer(models.BPE({name: index for index, name in enumerate(PIECES)}, [], byte_fallback=True))
    core.normalizer = normalizers.Replace(" ", "▁")
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    core.decoder = decoders.Sequence(steps)
    return PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>")


def describe(tokenizer, ids, alternatives=()):
    sampled = SampledTokens(ids, logprobs=[-1.0] * len(ids), alternatives=list(alternatives))
    logprobs = describe_tokens(Renderer(tokenizer, template="plain", max_length=99), sampled)
    return Choice({"role": "assistant", "content": ""}, "stop", (), ids, logprobs)


def list_positions(tokenizer, ids):
    exchange = ChatCompletion({"messages": [{"role": "user"}], "logprobs": True}, "m")
    return exchange.write_reply([describe(tokenizer, ids)])["choices"][0]["logprobs"]["content"]


@pytest.mark.parametrize("build", [build_sentencepiece, build_tiny_tokenizer])
def test_the_bytes_join_up_to_the_reply_without_the_end_token(build):
    tokenizer = build()
    tokenizer.add_tokens(["<think>"])
    text = "<think>a café 度 🙂"
    positions = list_positions(tokenizer, [*tokenizer.encode(text, add_special_tokens=False), tokenizer.eos_token_id])
    assert b"".join(bytes(each["bytes"]) for each in positions) == text.encode()
    assert positions[-1]["token"] == tokenizer.eos_token


def test_a_token_keeps_its_space_and_a_part_of_a_character_is_escaped():
    ids = [*map(PIECES.index, ["▁wren", "<0xC3>", "<0xA9>"]), len(PIECES) + 5]  # A model's vocabulary may be padded.
    spelled = [(each["token"], each["bytes"]) for each in list_positions(build_sentencepiece(), ids)]
    assert spelled == [(" wren", [32, 119, 114, 101, 110]), ("\\xc3", [195]), ("\\xa9", [169]), ("", [])]


def test_alternatives_with_the_same_text_stay_apart():
    best = [(PIECES.index(name), -rank) for rank, name in enumerate(["A", "<0x41>", "<0xC3>", "<0xA9>"])]
    choice = describe(build_sentencepiece(), [best[0][0]], [[best[0], *best]])
    reply = TextCompletion({"prompt": "a", "logprobs": 4}, "m").write_reply([choice])
    assert reply["choices"][0]["logprobs"]["top_logprobs"] == [{"A": 0, "token_id:66": -1, "\\xc3": -2, "\\xa9": -3}]


def test_a_tokenizer_that_llguidance_cannot_read_keeps_the_spaces_between_its_words():
    core = Tokenizer(models.Unigram([("</s>", 0), ("▁a", -1), ("▁wren", -1), ("s", -1)], 0))
    core.pre_tokenizer, core.decoder = pre_tokenizers.Metaspace(), decoders.Metaspace()
    positions = list_positions(PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>"), [1, 2, 3])
    assert [bytes(each["bytes"]) for each in positions] == [b" a", b" wren", b"s"]
