"""A long text is tokenised in parts, which give the ids of the whole."""

import random

import pytest
from tests.data import chat_templates as forms

from fairlead.data.rendering import pieces

TOKENIZERS = {
    "byte level": forms.build_byte_level_tokenizer,
    "normalizer": lambda: forms.build_prefix_space_tokenizer(as_llama=True),
    "metaspace": lambda: forms.build_prefix_space_tokenizer(as_llama=False),
}


@pytest.mark.parametrize("name", TOKENIZERS)
@pytest.mark.parametrize(
    "words", [["the lamp ", "flicker?\n\n", "  fuse", "<|im_end|>"], ["包裹", "は", "。", "loose"]]
)
def test_the_parts_of_a_long_text_give_its_ids(name, words, monkeypatch):
    tokenizer = TOKENIZERS[name]()
    texts = ["short", "".join(random.Random(0).choices(words, k=3000)), "", "last"]
    expected = tokenizer(texts, add_special_tokens=False).input_ids
    lengths = []

    def encode(batch, **options):
        lengths.extend(map(len, batch))
        return tokenizer(batch, **options)

    monkeypatch.setattr(pieces, "MAX_TEXT_CHARACTERS", 700)

    assert pieces.encode_texts(encode, texts) == expected
    assert max(lengths) < 1000
