"""Tests that a tokenizer without an EOS token uses the one from its model's configuration."""

import json
from pathlib import Path

import pytest

from fairlead.models.loading.tokenizer import load_tokenizer
from tests.data import chat_templates as forms


@pytest.mark.parametrize("name", ["generation_config.json", "config.json"])
def test_a_tokenizer_without_an_eos_token_uses_the_models_first_one(name: str, tmp_path: Path) -> None:
    tokenizer = forms.build_byte_level_tokenizer()
    tokenizer.eos_token = tokenizer.pad_token = None
    tokenizer.save_pretrained(tmp_path)
    assert load_tokenizer(str(tmp_path)).eos_token is None
    eos_ids = tokenizer.convert_tokens_to_ids(["<|end|>", "</s>"])
    (tmp_path / name).write_text(json.dumps({"model_type": "llama", "eos_token_id": eos_ids}))
    loaded = load_tokenizer(str(tmp_path))
    assert (loaded.eos_token, loaded.pad_token) == ("<|end|>", "<|end|>")
