"""Tests GGUF import on a tiny Llama that is written here in the same format as llama.cpp writes it."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from fairlead.errors import ModelError
from fairlead.models.loading import gguf_import as reader
from fairlead.models.loading.folders import resolve_folder
from fairlead.models.loading.gguf_import import convert_gguf
from tests import tiny
from tests.models.tiny_gguf import TEMPLATE, build_llama, write_tiny_gguf


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache" / "fairlead" / "gguf"


def test_an_imported_file_has_the_original_logits_token_ids_template_and_eos_tokens(tmp_path: Path, cache: Path):
    folder = resolve_folder(str(write_tiny_gguf(tmp_path / "tiny.gguf")))
    model: Any = AutoModelForCausalLM.from_pretrained(str(folder))
    tokenizer = AutoTokenizer.from_pretrained(str(folder))
    text = "Question: why does the lamp flicker?<eos>"
    ids = tiny.build_tiny_tokenizer()(text, return_tensors="pt")["input_ids"]
    assert tokenizer(text)["input_ids"] == ids[0].tolist()
    with torch.no_grad():
        torch.testing.assert_close(model(ids).logits, build_llama()(ids).logits)
    assert len(tokenizer) == model.config.vocab_size
    assert model.dtype == torch.float32
    assert model.get_output_embeddings().weight is model.get_input_embeddings().weight
    assert (model.generation_config.eos_token_id, model.generation_config.pad_token_id) == ([1, 2], 0)
    assert (tokenizer.eos_token, tokenizer.pad_token, tokenizer.chat_template) == ("<eos>", "<pad>", TEMPLATE)
    assert [path for path in cache.iterdir() if path.suffix != ".lock"] == [folder]


def test_concurrent_calls_convert_a_file_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    file, convert, calls = write_tiny_gguf(tmp_path / "tiny.gguf"), reader._convert, list[Path]()
    monkeypatch.setattr(reader, "_convert", lambda *args: (calls.append(args[-1]), convert(*args)))
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(convert_gguf, [file, shutil.copy(file, tmp_path / "copy.gguf")])
    assert first == second
    assert len(calls) == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"architecture": "starfish"}, "cannot read .*, whose architecture is starfish"),
        ({"weights": False}, "contains a vocabulary but no weights"),
        ({"leave_out": "model.layers.1.mlp"}, "is missing model.layers.1.mlp.down_proj.weight"),
    ],
)
def test_an_incomplete_model_or_unknown_architecture_is_refused(
    tmp_path: Path, cache: Path, options: Any, message: str
):
    with pytest.raises(ModelError, match=message):
        convert_gguf(write_tiny_gguf(tmp_path / "other.gguf", **options))
    assert not [path for path in cache.iterdir() if path.suffix != ".lock"]


@pytest.mark.parametrize("fraction", [0.0, 0.001, 0.3, 0.9, 0.999])
def test_a_truncated_file_is_refused(tmp_path: Path, fraction: float):
    file = write_tiny_gguf(tmp_path / "cut.gguf")
    file.write_bytes(file.read_bytes()[: int(fraction * file.stat().st_size)])
    with pytest.raises(ModelError, match="damaged or truncated"):
        convert_gguf(file)


def test_insufficient_disk_space_raises_with_the_size_and_a_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(ModelError, match=r"GB in float32, but only 0.0 GB are free\nhint: set XDG_CACHE_HOME"):
        convert_gguf(write_tiny_gguf(tmp_path / "tiny.gguf"))


def test_a_cache_that_cannot_be_created_is_named_in_the_error(tmp_path: Path):
    (tmp_path / "cache").write_text("no folder")
    with pytest.raises(ModelError, match=r"cannot be converted in .*cache"):
        convert_gguf(write_tiny_gguf(tmp_path / "tiny.gguf"))
