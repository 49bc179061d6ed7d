"""Completes the files of a saved or merged model, so that other versions of transformers load it identically."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.models.architecture import is_encoder
from fairlead.models.loading.location import read_meta
from fairlead.models.loading.pretrained import read_config
from fairlead.models.loading.reward_tokenizer import configure_for_classifier
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.types import PAIR_TEMPLATE

if TYPE_CHECKING:
    from transformers import PreTrainedModel

PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")


def copy_processor_files(origin: str, folder: Path) -> None:
    """Copy the settings of a multimodal model's image, video and audio processors from a folder or the Hub."""
    from transformers.utils.hub import cached_file

    for name in PROCESSOR_FILES if origin else ():
        with contextlib.suppress(OSError):  # No model has all of them.
            shutil.copyfile(cached_file(origin, name) or name, folder / name)


@contextmanager
def without_generation_config(causal: PreTrainedModel) -> Iterator[None]:
    """Temporarily give the model a default generation config.

    Before 5.23, transformers refuses to save some published ones, such as a temperature without `do_sample`.
    """
    from transformers import GenerationConfig

    original = causal.generation_config
    causal.generation_config = GenerationConfig()
    try:
        yield
    finally:
        causal.generation_config = original


def finish_files(folder: Path, *, end: int | None = None) -> None:
    """Make a folder saved by transformers 5 load and compute identically in 4.57, and set up a reward's tokenizer.

    With that tokenizer, plain transformers reproduces the scores from training. ``end`` is the token that ends a
    response. It defaults to the one that the folder records, or to the EOS token.
    """
    if _is_classifier(folder) and not _is_encoder(folder):
        tokenizer = load_tokenizer(str(folder))
        configure_for_classifier(tokenizer, end)
        tokenizer.save_pretrained(folder)
        _edit_json(folder / "config.json", lambda config: _set_padding(config, tokenizer.pad_token_id))
    if (folder / "config.json").is_file():
        _add_v4_settings(folder)
    _edit_json(
        folder / "tokenizer_config.json", lambda config: _convert_tokenizer_for_v4(config, folder / "tokenizer.json")
    )


def _is_encoder(folder: Path) -> bool:
    if (folder / "config.json").is_file():
        return is_encoder(read_config(str(folder)))
    return read_meta(folder).get("template") == PAIR_TEMPLATE


def _set_padding(config: dict[str, Any], token: int) -> dict[str, Any]:
    nested = {"text_config": _set_padding(config["text_config"], token)} if config.get("text_config") else {}
    return config | nested | {"pad_token_id": token}


def _add_v4_settings(folder: Path) -> None:
    """Add the older names of settings, unless they change what the installed transformers reads."""

    def read_rope() -> Any:
        return getattr(read_config(str(folder)).get_text_config(), "rope_parameters", None)

    path = folder / "config.json"
    is_unchanged = False
    original = path.read_bytes()
    with contextlib.suppress(Exception):  # Each family validates its configuration in its own way.
        expected = read_rope()
        _edit_json(path, _convert_config_for_v4)
        is_unchanged = read_rope() == expected
    if not is_unchanged:
        path.write_bytes(original)


def _is_classifier(folder: Path) -> bool:
    """Return whether the folder contains a sequence classifier or an adapter for one."""
    adapter = folder / "adapter_config.json"
    config = folder / "config.json"
    if adapter.is_file():
        return json.loads(adapter.read_text("utf-8")).get("task_type") == "SEQ_CLS"
    names = json.loads(config.read_text("utf-8")).get("architectures") or [""] if config.is_file() else [""]
    return names[0].endswith("ForSequenceClassification")


def _edit_json(path: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    if path.is_file():
        content = json.loads(path.read_text("utf-8"))
        path.write_text(json.dumps(change(content), indent=2, sort_keys=True, ensure_ascii=False) + "\n", "utf-8")


def _convert_config_for_v4(config: dict[str, Any]) -> dict[str, Any]:
    """Add the keys that transformers 4 reads instead of `dtype` and `rope_parameters`. GPT-NeoX has its own."""
    config = {key: _convert_config_for_v4(value) if key == "text_config" else value for key, value in config.items()}
    if "dtype" in config:
        config["torch_dtype"] = config["dtype"]
    rope = config.get("rope_parameters") or {}
    local = rope.get("sliding_attention")
    rope = rope.get("full_attention", rope)
    if "rope_theta" not in rope:
        return config
    if local:
        config["rope_local_base_freq"] = local["rope_theta"]
    is_neox = config["model_type"] == "gpt_neox"
    config["rotary_emb_base" if is_neox else "rope_theta"] = rope["rope_theta"]
    if (share := rope.get("partial_rotary_factor")) is not None:
        config["rotary_pct" if is_neox else "partial_rotary_factor"] = share
    if rope["rope_type"] != "default":
        config["rope_scaling"] = {k: v for k, v in rope.items() if k not in ("rope_theta", "partial_rotary_factor")}
    return config


def _convert_tokenizer_for_v4(config: dict[str, Any], file: Path) -> dict[str, Any]:
    """Adapt tokenizer_config.json to transformers 4.

    That version has different names for the generic class and for the list of special tokens. Its classes, such as
    Llama's, also add a BOS token unless the configuration disables it, regardless of the tokenizer.json ``file``.
    """
    if config.get("tokenizer_class") == "TokenizersBackend":
        config["tokenizer_class"] = "PreTrainedTokenizerFast"
    elif file.is_file():
        processor = json.loads(file.read_text("utf-8"))["post_processor"] or {
            "type": "TemplateProcessing",
            "single": [],
        }
        added = {part["SpecialToken"]["id"] for part in processor.get("single", ()) if "SpecialToken" in part}
        names = {name: config.get(f"{name}_token") for name in ("bos", "eos")}
        if processor["type"] == "TemplateProcessing" and added <= set(names.values()):
            config |= {f"add_{name}_token": token in added for name, token in names.items()}
    config.setdefault("model_input_names", ["input_ids", "attention_mask"])  # `generate` rejects token_type_ids.
    if isinstance(config.get("extra_special_tokens"), list):
        config["additional_special_tokens"] = config.pop("extra_special_tokens")
    return config
