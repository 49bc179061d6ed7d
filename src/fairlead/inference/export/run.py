"""Implements `fairlead export`: writes a GGUF file, verifies it in llama.cpp, and adds a manifest and a model card."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import yaml

from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.inference.export.families import build_metadata, get_exported_config
from fairlead.inference.export.gguf_file import TYPES, write_gguf
from fairlead.inference.export.llama_cpp import is_installed
from fairlead.inference.export.ollama import build_modelfile
from fairlead.inference.export.verify import verify
from fairlead.inference.export.vocabulary import ENDS
from fairlead.models.architecture import is_multimodal
from fairlead.models.loading.saved_model import SavedModel, open_saved_model
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.merge.whole import find_policy, get_merged_folder
from fairlead.models.saving.push import EXPORT as MANIFEST
from fairlead.results.tracking.results import get_model_name, get_run_folder, identify_model
from fairlead.utils import messages
from fairlead.utils.extras import require_extra
from fairlead.utils.files import atomic_write, file_sha256

TARGETS = ("gguf", "ollama")
FORMAT_VERSION = 1
DEFAULT_DIRECTORY = Path("exports")


def export(
    model: str | os.PathLike[str],
    to: str = "gguf",
    *,
    type: str | None = None,
    out: str | os.PathLike[str] | None = None,
) -> dict[str, Any]:
    """Write a policy as a GGUF file. Return the contents of export.json, plus the paths "folder" and "file".

        path = fairlead.export("runs/dpo", to="ollama", type="q8_0")["file"]

    Args:
        model: a finished run or its `RunResult`, a model folder or a Hub ID. An adapter is merged into its base model.
        to: "gguf", or "ollama", which also writes a Modelfile.
        type: the data type of the weights: "f16" (the default), "f32", "bf16" or "q8_0". If `llama-quantize` is on the
            PATH, any of its types, such as "q4_k_m".
        out: the output folder, by default `exports/NAME`. It may contain other exports of the same model.

    Raises:
        ConfigError: if an argument is invalid or the `gguf` extra is not installed.
        ModelError: if llama.cpp does not support the model or does not reproduce its outputs. No file is written.
        RunError: if ``out`` cannot be written or contains a different model.
    """
    path = os.fspath(model)
    kind = (type or "f16").lower()
    _check_request(path, to, kind)
    folder = get_merged_folder(path)
    run_folder = get_run_folder(Path(path))
    name = get_model_name(run_folder)
    out = DEFAULT_DIRECTORY / name if out is None else Path(out)
    file = out / f"{name}-{kind.upper()}.gguf"
    manifest = _open_manifest(out, {"model": identify_model(run_folder), "weights_sha256": weights_sha256(folder)})
    merged = open_saved_model(folder)
    modelfile = build_modelfile(merged, file.name) if to == "ollama" else None  # It can fail, so it comes first.
    fingerprint = merged.fingerprint
    if not _is_up_to_date(file, manifest, fingerprint):
        with _use_partial_file(file) as temporary:
            _write_weights(merged, temporary, kind, about={"name": name})
            verification = verify(temporary, merged, kind) if is_installed() else None
        entry = {"type": kind, "sha256": file_sha256(file), "fingerprint": fingerprint, "verification": verification}
        manifest["files"][file.name] = entry

    changes = _list_changes(merged, manifest["files"][file.name]["verification"])
    manifest["changes"] = [*changes, *(modelfile.changes if modelfile else ())]
    manifest |= {"modelfile_fingerprint": fingerprint} if modelfile else {}
    for line in (*manifest["changes"], *_find_outdated(out, manifest, fingerprint)):
        messages.warn(f"warning: {line}")

    _write_text(out / MANIFEST, json.dumps(manifest, indent=2) + "\n")
    if modelfile is not None:
        _write_text(out / "Modelfile", modelfile.text)
    _write_text(out / "README.md", _build_card(folder, name, manifest, with_modelfile=(out / "Modelfile").is_file()))
    return manifest | {"folder": str(out), "file": str(file)}


def describe(result: Mapping[str, Any]) -> str:
    """Summarise the result of `export`, and show the command that runs the exported model."""
    file = Path(result["file"])
    lines = [f"{file}: {file.stat().st_size / 1e6:,.0f} MB"]
    if check := result["files"][file.name]["verification"]:
        lines += [
            f"  compared in llama.cpp: {check['same_tokens']} of {check['tokens']} greedy tokens match the model's",
            f"  log-probabilities differ by {check['mean']:.2g} on average and {check['largest']:.2g} at most",
        ]
    if (Path(result["folder"]) / "Modelfile").is_file():
        tag = file.stem.rpartition("-")[0].lower()
        lines.append(f"  ollama create {tag} -f {Path(result['folder']) / 'Modelfile'}")
    else:
        lines.append(f"  llama-cli -m {file}")
    return "\n".join(lines)


def _check_request(path: str, to: str, kind: str) -> None:
    """Report bad arguments, missing packages and unsupported architectures before an adapter is merged."""
    if to not in TARGETS:
        raise ConfigError(f"unknown export format --to {to}", hint=f"use one of {', '.join(TARGETS)}")
    if kind not in TYPES and shutil.which("llama-quantize") is None:
        raise ConfigError(
            f"--type {kind} needs `llama-quantize`, which is not on the PATH",
            hint=f"use one of {', '.join(TYPES)}, or install llama.cpp for q4_k_m and other types",
        )
    require_extra("gguf", "writing a GGUF file", "gguf")
    config = get_exported_config(find_policy(path).model.config)
    if not is_multimodal(config):  # Merging may reduce a multimodal base to its text model.
        build_metadata(config)
    if not is_installed():
        messages.warn("warning: the file cannot be verified without llama.cpp: pip install 'fairlead-align[gguf]'")


def _list_changes(model: SavedModel, verification: Mapping[str, Any] | None) -> list[str]:
    """Return a line for each way in which the GGUF file responds differently from the model."""
    changes = list(filter(None, [model.compare_templates(), *model.generation.differences]))
    if is_multimodal(model.config):
        changes.append("the file has only the text model, so it cannot read images")
    if verification and verification.get("keeps_tools") is False:
        changes.append("llama.cpp renders tools or their calls differently from the chat template")

    # A GGUF file can name only three end tokens, and Fairlead never stops at ordinary text.
    lost = [*model.ends[len(ENDS) :], *(end for end in model.configured_ends if end not in model.ends)]
    if tokens := list(filter(None, model.tokenizer.convert_ids_to_tokens(lost))):
        changes.append(f"llama.cpp may not stop at {', '.join(tokens)}; pass that as a stop string")
    return changes


def _find_outdated(out: Path, manifest: Mapping[str, Any], fingerprint: str) -> Iterator[str]:
    """Yield a line that names the folder's other files from before a change to the model, if it has any."""
    fingerprints = {name: entry.get("fingerprint") for name, entry in manifest["files"].items()}
    fingerprints["Modelfile"] = manifest.get("modelfile_fingerprint")
    if names := [name for name, stored in fingerprints.items() if stored != fingerprint and (out / name).is_file()]:
        yield f"{', '.join(names)} in {out} may have an earlier template or earlier settings; export that again"


def _write_weights(model: SavedModel, file: Path, kind: str, *, about: Mapping[str, str]) -> None:
    """Write the GGUF file directly, or in f16 and then through `llama-quantize`."""
    if kind in TYPES:
        write_gguf(model, file, kind, about=about)
        return
    with _use_partial_file(file.with_suffix(".f16"), keep=False) as unquantised:
        write_gguf(model, unquantised, "f16", about=about)
        process = subprocess.run(["llama-quantize", unquantised, file, kind.upper()], capture_output=True, text=True)
    if process.returncode:
        lines = [line for line in (process.stdout + process.stderr).splitlines() if line.strip()]
        raise ModelError(
            f"llama-quantize cannot write {kind}: {lines[-1] if lines else 'it exited without a message'}",
            hint="`llama-quantize --help` lists the types that it supports",
        )


@contextmanager
def _use_partial_file(file: Path, *, keep: bool = True) -> Iterator[Path]:
    """Yield a temporary path, and with ``keep`` rename it to ``file`` on success. It overwrites any leftover."""
    temporary = file.with_name(f".{file.name}.partial")
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        yield temporary
        if keep:
            temporary.replace(file)
    except OSError as error:
        raise RunError(f"cannot write {file}: {error}", hint="free some disk space, or choose another --out") from error
    finally:
        with suppress(OSError):
            temporary.unlink()


def _open_manifest(out: Path, identity: dict[str, Any]) -> dict[str, Any]:
    """Return the folder's export.json, or a new one. Raises RunError if the folder has any other content."""
    hint = "choose another folder with --out"
    if out.is_file():
        raise RunError(f"{out} is a file, but --out must be a folder", hint)
    if not out.exists() or all(path.match(".*.partial") for path in out.iterdir()):  # A killed export leaves these.
        return {"format_version": FORMAT_VERSION, **identity, "files": {}}
    manifest: Any = None
    with suppress(OSError, ValueError):
        manifest = json.loads((out / MANIFEST).read_text("utf-8"))
    if not isinstance(manifest, dict):
        raise RunError(f"{out} contains files that do not belong to an export", hint)
    if any(manifest.get(key) != value for key, value in identity.items()):
        raise RunError(f"{out} contains an export of a different model or of different weights", hint)
    return manifest


def _is_up_to_date(file: Path, manifest: Mapping[str, Any], fingerprint: str) -> bool:
    """Return whether neither the file nor its model has changed, and the file has passed its checks."""
    entry = manifest["files"].get(file.name) or {}
    is_verified = entry.get("verification") is not None and entry.get("fingerprint") == fingerprint
    return is_verified and file.is_file() and file_sha256(file) == entry["sha256"]


def _write_text(path: Path, text: str) -> None:
    with atomic_write(path) as file:
        file.write(text.encode())


def _build_card(folder: Path, name: str, manifest: Mapping[str, Any], *, with_modelfile: bool) -> str:
    """Return the model's card, with a table of the GGUF files and the commands that run them."""
    card = (folder / "README.md").read_text("utf-8") if (folder / "README.md").is_file() else f"# {name}\n"
    metadata: dict[str, Any] = {}
    if card.startswith("---\n"):
        front_matter, _, card = card.removeprefix("---\n").partition("\n---\n")
        with suppress(yaml.YAMLError):
            metadata = yaml.safe_load(front_matter) or {}
    card = re.sub(r"^## Use\n.*?(?=^## |\Z)", "", card, flags=re.MULTILINE | re.DOTALL)  # That is for transformers.
    metadata |= {"library_name": "gguf", "pipeline_tag": "text-generation"}
    rows = [
        f"| {file} | {entry['type']} | {_format_difference(entry['verification'])} |"
        for file, entry in manifest["files"].items()
    ]
    commands = [f"llama-cli -m {next(iter(manifest['files']))}"]
    commands += [f"ollama create {name.lower()} -f Modelfile", f"ollama run {name.lower()}"] if with_modelfile else []
    parts = [
        f"---\n{yaml.safe_dump(metadata, sort_keys=False)}---\n",
        card.rstrip() + "\n",
        "## GGUF files\n",
        "\n".join(["| file | type | log-probability difference from the model (mean, max) |", "|---|---|---|", *rows]),
        "\n```sh\n" + "\n".join(commands) + "\n```",
    ]
    return "\n".join(parts) + "\n"


def _format_difference(verification: Mapping[str, Any] | None) -> str:
    return "not compared" if verification is None else f"{verification['mean']:.2g}, {verification['largest']:.2g}"
