"""Tests that a tiny model of each family gives the same tokens, greedy responses and log-probabilities in llama.cpp."""

from __future__ import annotations

import string
from pathlib import Path
from typing import Any

import pytest
from tests import families
from tests.inference.export.examples import save_qwen3_5
from tests.tiny import build_tiny_tokenizer
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers
from transformers import AutoConfig, PreTrainedTokenizerFast

import fairlead
from fairlead.errors import ModelError
from fairlead.inference.export import export, gguf_file
from fairlead.inference.export.families import FAMILIES, build_metadata
from fairlead.inference.export.gguf_file import write_gguf
from fairlead.inference.export.llama_cpp import is_installed, run_server
from fairlead.inference.export.verify import verify
from fairlead.inference.export.vocabulary import convert_tokenizer
from fairlead.models.loading.saved_model import open_saved_model
from fairlead.models.loading.tokenizer import load_tokenizer

CONFIGS: dict[str, dict[str, Any]] = {
    "gpt2": {"scale_attn_by_inverse_layer_idx": False},
    "mistral": {"sliding_window": None},
    "phi3": {"sliding_window": None},
    "qwen3": {"use_sliding_window": False, "layer_types": ["full_attention"] * 2},
    "smollm3": {"no_rope_layers": [1, 1]},
    "gemma2": {"sliding_window": 16},
    "gemma3_text": {"sliding_window": 16},
    "llama3 positions": {
        "rope_parameters": {
            "rope_type": "llama3", "rope_theta": 10000.0, "factor": 8.0, "low_freq_factor": 1.0,
            "high_freq_factor": 4.0, "original_max_position_embeddings": 32,
        }
    },
    "linear positions": {"rope_parameters": {"rope_type": "linear", "rope_theta": 10000.0, "factor": 4.0}},
    "yarn positions": {
        "rope_parameters": {
            "rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "original_max_position_embeddings": 64,
        }
    },
}  # fmt: skip
"""Overrides for `tests.families` that remove settings unsupported by llama.cpp, or add rotary variants."""
PLAIN_FAMILIES = sorted(FAMILIES.keys() - {"qwen3_5_text"})


def save_family(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    family = "llama" if name.endswith("positions") else name
    monkeypatch.setitem(families.CONFIGS, family, families.CONFIGS[family] | CONFIGS.get(name, {}))
    families.build_plain_model(family).save_pretrained(folder)
    build_tiny_tokenizer().save_pretrained(folder)
    return folder


@pytest.mark.sample("llama3 positions")
@pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")
@pytest.mark.parametrize("name", [*PLAIN_FAMILIES, *(name for name in CONFIGS if name.endswith("positions"))])
def test_llama_cpp_matches_the_original_model(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = save_family(name, tmp_path / "model", monkeypatch)
    write_gguf(open_saved_model(folder), tmp_path / "model.gguf", "f32", about={"name": name})
    verification = verify(tmp_path / "model.gguf", open_saved_model(folder), "f32")
    assert verification["same_tokens"] >= 0.95 * verification["tokens"] > 50
    assert verification["largest"] < 0.1


@pytest.mark.slow
@pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("f32", {}),
        ("f32", {"has_vision": True, "is_tied": True}),
        ("f16", {"has_vision": True, "linear_num_value_heads": 2}),
        ("q8_0", {"is_tied": True}),
    ],
)
def test_llama_cpp_matches_qwen3_5(kind: str, options: dict[str, Any], tmp_path: Path) -> None:
    result = export(save_qwen3_5(tmp_path / "model", **options), type=kind, out=tmp_path / "out")
    verification = result["files"][Path(result["file"]).name]["verification"]
    assert verification["same_tokens"] >= 0.9 * verification["tokens"] > 50
    assert verification["largest"] < (verification["bound"] if kind == "q8_0" else 0.02)
    assert ("the file has only the text model" in str(result["changes"])) == ("has_vision" in options)


@pytest.mark.slow
@pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")
def test_a_lora_run_on_qwen3_5_with_vision_is_exported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    settings = {"model.adapter": "lora", "train.steps": 2, "optim.learning_rate": 0.01, "data.eval_fraction": 0}
    settings |= {"run.directory": tmp_path / "run", "train.num_samples": 0}
    rows = [{"prompt": f"Count to {number}.", "response": "No."} for number in range(8)]
    run = fairlead.train("sft", settings, model=save_qwen3_5(tmp_path / "base", has_vision=True), data=rows)
    (entry,) = export(run.path, type="f32", out=tmp_path / "out")["files"].values()
    assert entry["verification"]["largest"] < 0.02


def test_qwen3_5_with_irregular_layers_is_refused() -> None:
    config = AutoConfig.for_model(
        "qwen3_5_text", num_hidden_layers=3, layer_types=["full_attention", "linear_attention", "full_attention"]
    )
    with pytest.raises(ModelError, match=r"has layer_types=.*\nhint: it supports only full attention at regular"):
        build_metadata(config)


def test_every_tested_family_except_opt_and_gpt_neo_can_be_exported() -> None:
    assert set(PLAIN_FAMILIES) == set(families.CONFIGS) - {"opt", "gpt_neo"}


@pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")
def test_a_bos_token_added_by_both_tokenizer_and_template_appears_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Llama 3 has such a tokenizer and template."""
    from tokenizers.processors import TemplateProcessing

    folder = save_family("llama", tmp_path / "model", monkeypatch)
    bos_tokenizer = build_tiny_tokenizer()
    bos_tokenizer.add_special_tokens({"bos_token": "<begin>"})
    bos_tokenizer.backend_tokenizer.post_processor = TemplateProcessing(
        single="<begin> $A", special_tokens=[("<begin>", bos_tokenizer.bos_token_id)]
    )
    bos_tokenizer.chat_template = "{{ bos_token }}{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
    bos_tokenizer.save_pretrained(folder)
    write_gguf(open_saved_model(folder), tmp_path / "model.gguf", "f32", about={"name": "llama"})
    assert verify(tmp_path / "model.gguf", open_saved_model(folder), "f32")["conversations"] == 3


def save_gemma(folder: Path) -> Path:
    """Save a Gemma model with a SentencePiece BPE tokenizer in which runs of spaces are added tokens."""
    indents = ["▁▁", "▁▁▁▁"]
    tokens = ["<pad>", "<eos>", "<bos>", "<unk>", *(f"<0x{byte:02X}>" for byte in range(256))]
    tokens += [*string.ascii_letters, "▁", *indents]
    vocabulary = {token: index for index, token in enumerate(tokens)}
    backend = Tokenizer(models.BPE(vocabulary, [("▁", "▁"), ("▁▁", "▁▁")], unk_token="<unk>", byte_fallback=True))
    backend.normalizer = normalizers.Replace(" ", "▁")
    backend.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    backend.add_tokens([AddedToken(indent, normalized=False) for indent in indents])
    names = {"pad_token": "<pad>", "eos_token": "<eos>", "bos_token": "<bos>", "unk_token": "<unk>"}
    PreTrainedTokenizerFast(tokenizer_object=backend, **names).save_pretrained(folder)
    model = families.build_plain_model("gemma")
    model.resize_token_embeddings(len(tokens), mean_resizing=False)
    model.save_pretrained(folder)
    return folder


@pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")
def test_gemmas_indentation_is_decoded_as_spaces(tmp_path: Path) -> None:
    folder, file, code = save_gemma(tmp_path / "model"), tmp_path / "model.gguf", "if x:\n    if y:\n      return"
    write_gguf(open_saved_model(folder), file, "f32", about={"name": "gemma"})
    loaded = load_tokenizer(str(folder))
    ids = loaded(code, add_special_tokens=False).input_ids
    assert "▁▁▁▁" in loaded.convert_ids_to_tokens(ids)
    with run_server(file, context=512) as server:
        assert server.post("/detokenize", tokens=ids)["content"] == code
    assert verify(file, open_saved_model(folder), "f32")["decoded_texts"] == 13


@pytest.mark.skipif(not is_installed(), reason="llama.cpp is not installed: pip install xllamacpp")
def test_a_file_that_decodes_to_different_text_fails_verification(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def keep_markers(*args: Any) -> dict[str, Any]:
        settings = convert_tokenizer(*args)
        return settings | {"ggml.tokens": [token.replace(" ", "▁") for token in settings["ggml.tokens"]]}

    monkeypatch.setattr(gguf_file, "convert_tokenizer", keep_markers)
    folder = save_gemma(tmp_path / "model")
    write_gguf(open_saved_model(folder), tmp_path / "model.gguf", "f32", about={"name": "gemma"})
    with pytest.raises(ModelError, match=r"decodes tokens as '▁▁.*', but the tokenizer decodes them as '  "):
        verify(tmp_path / "model.gguf", open_saved_model(folder), "f32")


def test_settings_and_model_types_that_llama_cpp_does_not_support_are_refused() -> None:
    config = families.build_plain_model("gpt2").config
    with pytest.raises(ModelError, match=r"scale_attn_by_inverse_layer_idx=True, which llama\.cpp does not support"):
        build_metadata(config)
    with pytest.raises(
        ModelError, match=r"cannot export the model type opt to GGUF\nhint: the supported model types are cohere, gemma"
    ):
        build_metadata(families.build_plain_model("opt").config)


def test_an_unsupported_sliding_window_limits_the_context_length() -> None:
    assert build_metadata(families.build_plain_model("mistral").config)["context_length"] == 4
    assert build_metadata(families.build_plain_model("llama").config)["context_length"] == 256
