"""Tests GGUF import on a tiny Llama that is written here in the same format as llama.cpp writes it."""

from __future__ import annotations

import functools
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import gguf
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

from fairlead.errors import ModelError
from fairlead.models.loading import gguf_import as reader
from fairlead.models.loading.gguf_import import convert_gguf
from fairlead.models.loading.load import resolve_folder
from tests import tiny

TEMPLATE = "{% for message in messages %}{{ message.role }}: {{ message.content }}<eos>{% endfor %}"


@functools.cache
def build_llama() -> LlamaForCausalLM:
    torch.manual_seed(0)
    sizes: dict[str, Any] = {
        "hidden_size": 32,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
    }
    config = LlamaConfig(
        vocab_size=320,
        intermediate_size=64,
        rope_parameters={"rope_type": "default", "rope_theta": 500.0},
        tie_word_embeddings=True,
        **sizes,
    )
    return LlamaForCausalLM(config).eval()


def write_tiny_gguf(path: Path, *, architecture: str = "llama", weights: bool = True, leave_out: str = "none") -> Path:
    """Write the tiny Llama as GGUF, with queries and keys permuted for llama.cpp's rotary embedding."""
    tokenizer, model = tiny.build_tiny_tokenizer(), build_llama()
    config: Any = model.config
    content = json.loads(tokenizer.backend_tokenizer.to_str())["model"]
    writer = gguf.GGUFWriter(str(path), architecture)
    writer.add_name("tiny")
    writer.add_context_length(config.max_position_embeddings)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_freq_base(500.0)
    writer.add_vocab_size(config.vocab_size)
    tokens = sorted(tokenizer.get_vocab(), key=tokenizer.get_vocab().__getitem__)
    tokens += [f"<unused{i}>" for i in range(config.vocab_size - len(tokens))]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("default")
    writer.add_token_list(tokens)
    writer.add_token_types([3 if token in ("<pad>", "<eos>") else 1 for token in tokens])
    writer.add_token_merges([" ".join(pair) for pair in content["merges"]])
    writer.add_eos_token_id(1)
    writer.add_eot_token_id(2)
    writer.add_pad_token_id(0)
    writer.add_chat_template(TEMPLATE)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.num_hidden_layers)
    for name, tensor in model.state_dict().items() if weights else ():
        if name == "lm_head.weight" or name.startswith(leave_out):
            continue
        if ".q_proj." in name or ".k_proj." in name:
            tensor = tensor.view(-1, 2, config.head_dim // 2, tensor.shape[1]).transpose(1, 2).reshape(tensor.shape)
        writer.add_tensor(names.get_name(name, (".weight",)) or name, tensor.contiguous().numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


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
