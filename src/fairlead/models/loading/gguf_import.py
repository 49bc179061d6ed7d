"""Converts a GGUF file to a transformers folder. The result is cached under the hash of the file."""

from __future__ import annotations

import functools
import io
import json
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock

from fairlead.errors import ModelError
from fairlead.models.loading.generation import GGUF_KEYS
from fairlead.utils import messages
from fairlead.utils.extras import require_extra
from fairlead.utils.files import get_cache_folder, hash_once, move

ANNOUNCE_AFTER = 5.0
"""The number of seconds after which a conversion is announced."""
ENDS = ("eos", "eot", "eom")
"""GGUF's names for the tokens that end a text, a turn and a message."""


def convert_gguf(file: Path) -> Path:
    """Return a folder with the file's weights in float32, its tokenizer and its chat template.

    Raises:
        ModelError: if transformers cannot read the file, or the cache has no room for the result.
        ConfigError: if the gguf package is not installed.
    """
    cache = get_cache_folder("gguf")
    try:
        folder = cache / hash_once(file)[:16]
        if not folder.is_dir():
            require_extra("gguf", "reading a GGUF file", "gguf")
            cache.mkdir(parents=True, exist_ok=True)
            notice = f"converting {file.name}; the result is cached in {cache}"
            with FileLock(cache / f".{folder.name}.lock"), _announce_if_slow(notice):
                if not folder.is_dir():  # Another process may have converted it in the meantime.
                    _write(file, folder)
    except OSError as error:
        raise ModelError(
            f"{file} cannot be converted in {cache}: {error.strerror or error}",
            hint="set XDG_CACHE_HOME to use a different cache folder",
        ) from error
    return folder


def _write(file: Path, folder: Path) -> None:
    """Convert the file into a temporary folder, and rename that to ``folder`` when it is complete."""
    temporary = folder.with_name(f".{folder.name}.writing")
    shutil.rmtree(temporary, ignore_errors=True)  # A killed process may have left it.
    try:
        with _cache_parsing() as gguf:
            _convert(file, _read(gguf, file), temporary)
        move(temporary, folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _convert(file: Path, reader: Any, folder: Path) -> None:
    from safetensors import SafetensorError
    from transformers import AutoModelForCausalLM, AutoTokenizer

    load: Any = AutoModelForCausalLM.from_pretrained
    directory = str(file.parent)
    try:
        with redirect_stderr(io.StringIO()):  # This hides a progress bar that no setting disables.
            tokenizer = AutoTokenizer.from_pretrained(directory, gguf_file=file.name, trust_remote_code=False)
            model, info = load(directory, gguf_file=file.name, dtype=torch.float32, output_loading_info=True)
    except Exception as error:  # An unsupported architecture can fail in many ways.
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise ModelError(
            f"cannot read {file}, whose architecture is {_get_field(reader, 'general.architecture')}: {reason}",
            hint="transformers reads GGUF files of only some architectures; use the original checkpoint instead",
        ) from error
    if missing := sorted(info["missing_keys"]):
        raise ModelError(f"{file} is missing {', '.join(missing[:3])}", hint="use the GGUF file of a complete model")
    model.hf_quantizer = None  # The weights have been dequantised.
    model.config.__dict__.pop("quantization_config", None)
    ends = list(
        dict.fromkeys(i for name in ENDS if (i := _get_field(reader, f"tokenizer.ggml.{name}_token_id")) is not None)
    )
    model.generation_config.update(
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=ends[0] if len(ends) == 1 else ends or None,
        pad_token_id=tokenizer.pad_token_id,
        **_read_generation_settings(reader),
    )
    try:
        model.save_pretrained(folder)
    except SafetensorError as error:
        raise OSError(str(error)) from error
    for key in ("is_local", "local_files_only"):  # These loading options would otherwise be saved with it.
        tokenizer.init_kwargs.pop(key, None)
    tokenizer.save_pretrained(folder)
    _drop_added_tokens(folder / "tokenizer.json", len(_get_field(reader, "tokenizer.ggml.tokens")))


def _read_generation_settings(reader: Any) -> dict[str, Any]:
    """Return the file's sampling defaults as the settings of a generation config."""
    values = {name: _get_field(reader, key) for name, key in GGUF_KEYS.items()}
    settings = {name: round(value, 6) for name, value in values.items() if value is not None}  # They are float32.
    if settings.get("temperature", 0) > 0:
        return settings | {"do_sample": True}
    return {name: value for name, value in settings.items() if name == "repetition_penalty"}


def _drop_added_tokens(file: Path, vocab_size: int) -> None:
    """Remove added tokens beyond the file's vocabulary.

    transformers adds GPT-2's end-of-text token to every byte-level vocabulary, even if the model has no embedding
    for it.
    """
    content = json.loads(file.read_text("utf-8"))
    content["added_tokens"] = [token for token in content["added_tokens"] if token["id"] < vocab_size]
    file.write_text(json.dumps(content, ensure_ascii=False), "utf-8")


def _read(gguf: Any, file: Path) -> Any:
    """Open the file. Raises ModelError if it is incomplete, since transformers would initialise the rest randomly."""
    try:
        reader = gguf.GGUFReader(str(file))
    except (ValueError, IndexError, KeyError) as error:
        raise ModelError(
            f"{file} is damaged or truncated: {str(error).splitlines()[0]}", hint="download or export the file again"
        ) from error
    if not reader.tensors:
        raise ModelError(f"{file} contains a vocabulary but no weights", hint="use the GGUF file of the model itself")
    if (parts := _get_field(reader, "split.count") or 1) > 1:
        raise ModelError(f"{file} is one of {parts} parts", hint="join them: llama-gguf-split --merge FIRST_PART OUT")
    needed = 4 * sum(int(tensor.n_elements) for tensor in reader.tensors)
    if (free := shutil.disk_usage(get_cache_folder("gguf")).free) < needed:
        raise OSError(f"it needs {needed / 1e9:.1f} GB in float32, but only {free / 1e9:.1f} GB are free")
    return reader


def _get_field(reader: Any, name: str) -> Any:
    field = reader.get_field(name)
    return None if field is None else field.contents()


@contextmanager
def _cache_parsing() -> Iterator[Any]:
    """Yield the gguf package with two slow functions cached.

    transformers parses the file separately for the tokenizer, the configuration and the weights, and rebuilds the table
    of tensor names for every module. That takes longer than reading the weights.
    """
    import gguf

    originals = {name: getattr(gguf, name) for name in ("GGUFReader", "get_tensor_name_map")}
    for name, function in originals.items():
        setattr(gguf, name, functools.cache(function))
    try:
        yield gguf
    finally:
        for name, function in originals.items():
            setattr(gguf, name, function)


@contextmanager
def _announce_if_slow(text: str) -> Iterator[None]:
    """Log ``text`` if the block is still running after `ANNOUNCE_AFTER` seconds."""
    timer = threading.Timer(ANNOUNCE_AFTER, messages.log, (text,))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
