"""Implements `fairlead merge`. The output folder appears only after the merged model has been verified against its
adapters, so it is either complete or absent.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import SafetensorError

from fairlead import __version__
from fairlead.errors import ConfigError, ModelError, RunError, describe_error
from fairlead.models.architecture import is_multimodal
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.location import META
from fairlead.models.loading.saved_model import GENERATION_CONFIG, SavedModel
from fairlead.models.loading.stored_weights import DequantisedWeights, Weights
from fairlead.models.loading.tensors import Tensors, write
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.merge.layout import Layout
from fairlead.models.merge.source import MergeSource
from fairlead.models.merge.verify import (
    Bounds,
    compute_outputs,
    load,
    load_with_adapters,
    measure_difference,
    measure_effect_kept,
    read_test_texts,
)
from fairlead.models.merge.with_peft import write_with_peft
from fairlead.models.saving.card import write_card
from fairlead.models.saving.files import copy_processor_files, finish_files
from fairlead.results.diagnostics.outcome import warn_if_unusable
from fairlead.utils.devices import pick_device
from fairlead.utils.extras import require_extra
from fairlead.utils.files import InUse, file_sha256, fsync, move, temporary_lock

MANIFEST = "merge.json"
FORMAT_VERSION = 1
DTYPES = ("float32", "float16", "bfloat16")
SHARD_SIZE = 2 << 30
Into = Literal["quantised", "original"]


def merge(
    run: str | os.PathLike[str],
    out: str | os.PathLike[str],
    *,
    dtype: str | None = None,
    device: str = "cpu",
    into: Into | str = "quantised",
    shard_size: int = SHARD_SIZE,
) -> dict[str, Any]:
    """Merge the adapters of ``run`` into their base model, save it in ``out``, and return the contents of merge.json.

        fairlead.merge("runs/dpo", out="merged", dtype="bfloat16")

    If ``out`` already contains a finished merge of the same inputs, it is left unchanged.

    Args:
        run: a finished run or its `RunResult`, an adapter folder, or the Hub ID of an adapter. A model without an
            adapter is saved again in ``dtype``.
        out: the output folder.
        dtype: "float32", "float16" or "bfloat16". The default is the dtype of the base model.
        device: the device on which to merge and verify.
        into: for a base model that was quantised during training, "quantised" merges into the weights that the adapter
            was trained on, and "original" into the unquantised weights.
        shard_size: the maximum size of a weights file in bytes, which is roughly the memory that writing needs.

    Raises:
        ConfigError: if an argument is invalid, or a quantised base needs bitsandbytes and it is not installed.
        ModelError: if the merged model does not reproduce the outputs of the adapters. No folder is written.
        RunError: if ``out`` cannot be written or has other content.
    """
    warn_if_unusable(os.fspath(run))
    out = Path(out)
    device_name = str(pick_device(device))
    if dtype not in (None, *DTYPES):
        raise ConfigError(f"unknown --dtype {dtype}", hint=f"use one of {', '.join(DTYPES)}")
    if into not in ("quantised", "original"):
        raise ConfigError(f"unknown --into {into}", hint="use quantised or original")
    source = MergeSource.find(os.fspath(run))
    if source.quantised is not None:
        if into == "original" and source.quantised.section is None:
            raise ConfigError(
                f"{source.base_name} is stored quantised, so there are no original weights", "use --into quantised"
            )
        require_extra("quant", "merging a model that was trained on a quantised base")
    tensors = Tensors(source.base)
    output_dtype: torch.dtype = getattr(torch, dtype) if dtype else _read_stored_dtype(tensors)
    request = _describe_request(source, output_dtype, into)
    if (finished := _find_finished(out, request)) is not None:
        return finished
    with _build_atomically(out) as folder:
        paths = FastPaths()
        verification = _write_verified(source, tensors, folder, paths, output_dtype, device_name, into, shard_size)
        manifest = {
            **request,
            "device": device_name,
            "verification": verification,
            "changes": [] if source.scores else _list_changes(source.model),
            "fast_paths": paths.as_dict(),
            "versions": _list_versions(),
            "files": {path.name: file_sha256(path) for path in sorted(folder.iterdir())},
        }
        (folder / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n", "utf-8")
        write_card(folder, source.model.run, merged=manifest)
    return manifest


def describe(manifest: Mapping[str, Any]) -> str:
    """Summarise the contents of a merge.json for the console."""
    check = manifest["verification"]
    count = len(manifest["adapters"])
    base = manifest["base"]["path"]
    adapters = "1 adapter" if count == 1 else f"{count} adapters"
    lines = [
        f"{adapters} merged into {base}" if count else f"saved {base}, which has no adapter",
        f"written in {manifest['dtype']}; {check['quantity']} differ by at most {check['largest']:.2g} and by "
        f"{check['mean']:.2g} on average; rounding explains up to {check['bound']:.2g}",
    ]
    for other in ("original", "quantised"):
        if gap := check.get(f"against_{other}"):
            lines.append(
                f"compared with the adapters on the {other} base, they differ by at most {gap['largest']:.2g} and by "
                f"{gap['mean']:.2g} on average"
            )
    return "\n  ".join([*lines, *manifest.get("changes", ())])


def _list_changes(model: SavedModel) -> list[str]:
    """Return a line for each way in which transformers will prompt or stop the merged model differently."""
    changes = list(filter(None, [model.compare_templates()]))
    if ends := model.unconfigured_ends:
        changes.append(f"{GENERATION_CONFIG} also stops at {', '.join(ends)}, as the tokenizer and its template do")
    return changes


# --- writing ---


def _write_verified(
    source: MergeSource,
    tensors: Tensors,
    folder: Path,
    paths: FastPaths,
    dtype: torch.dtype,
    device: str,
    into: Into,
    shard_size: int,
) -> dict[str, Any]:
    """Merge tensor by tensor, or with peft if that fails. Return the verification of whichever result was kept."""
    try:
        layout = write_model(source, tensors, folder, dtype=dtype, device=device, into=into, shard_size=shard_size)
        verification = _verify(source, layout.config, folder, dtype=dtype, device=device, into=into)
    except (RunError, OSError, SafetensorError):
        raise
    except Exception as error:
        reason = describe_error(error)
        hint = getattr(error, "hint", None)
    else:
        paths.enable("streaming_merge")
        return verification
    for path in folder.iterdir():
        path.unlink()
    quantised = source.quantised if into == "quantised" else None
    try:
        config = write_with_peft(source, folder, dtype=dtype, device=device, quantised=quantised, shard_size=shard_size)
        _write_other_files(source, config, folder, dtype)
        verification = _verify(source, config, folder, dtype=dtype, device=device, into=into)
    except (OSError, SafetensorError):
        raise
    except Exception as error:
        raise ModelError(
            f"{reason}. Merging with peft failed too: {describe_error(error)}. Nothing was written", hint
        ) from error
    paths.disable("streaming_merge", reason)
    return verification


def write_model(
    source: MergeSource,
    tensors: Tensors,
    folder: Path,
    *,
    dtype: torch.dtype,
    device: str = "cpu",
    into: Into = "quantised",
    shard_size: int = SHARD_SIZE,
) -> Layout:
    """Write the merged weights, configuration, tokenizer and Fairlead's metadata to ``folder``, without verifying."""
    from transformers import AutoConfig

    layout = Layout.of(source, AutoConfig.from_pretrained(source.base, trust_remote_code=False), tensors)
    sizes = layout.sizes(dtype)
    _require_disk_space(folder, sum(sizes.values()))
    if layout.stored.is_converted:
        raise ModelError("transformers fuses or splits this checkpoint's tensors when it loads them")
    weights: Weights = layout.stored
    if source.quantised is not None and into == "quantised":
        model = load(source.base, scores=False, device=device, quantised=source.quantised, needs_head=not source.scores)
        weights = DequantisedWeights(model)
    make = partial(layout.make, weights=weights, base=source.base, device=device, dtype=dtype)
    write(folder, sizes, make, names=layout.stored.files, shard_size=shard_size, dtype=dtype)
    layout.config.architectures = [layout.architecture]
    _write_other_files(source, layout.config, folder, dtype)
    return layout


def _write_other_files(source: MergeSource, config: Any, folder: Path, dtype: torch.dtype) -> None:
    model = source.model
    tokenizer = model.tokenizer
    config.dtype = dtype
    config.use_cache = True
    if source.scores:
        config.get_text_config().pad_token_id = tokenizer.pad_token_id
    if is_multimodal(config):
        for name in config.sub_configs:
            if (sub_config := getattr(config, name, None)) is not None:
                sub_config.dtype = dtype
        for origin in (source.base_name, source.base, source.folder):
            copy_processor_files(str(origin), folder)
    config.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    if not source.scores:
        (folder / GENERATION_CONFIG).write_text(
            json.dumps(model.complete_generation_config(), indent=2) + "\n", "utf-8"
        )
        heads = [directory / "value_head.safetensors" for directory in (source.folder, source.base)]
        if head := next(filter(Path.is_file, heads), None):
            shutil.copy(head, folder)
    if model.meta:
        meta = {name: value for name, value in model.meta.items() if name != "base"}
        meta |= {"tools": model.tools} if model.tools else {}  # The merged model has no recipe.
        (folder / META).write_text(json.dumps(meta, indent=1) + "\n", "utf-8")
    finish_files(folder)


def _read_stored_dtype(tensors: Tensors) -> torch.dtype:
    """Return the dtype of the largest floating-point tensor."""
    names = sorted(tensors.shapes, key=lambda name: torch.Size(tensors.shapes[name]).numel(), reverse=True)
    return next((dtype for name in names if (dtype := tensors.read(name).dtype).is_floating_point), torch.float32)


def _require_disk_space(folder: Path, needed: int) -> None:
    free = shutil.disk_usage(folder).free
    if free < needed:
        raise RunError(
            f"the merged model needs {needed / 1e9:.1f} GB, but {folder.parent} has only {free / 1e9:.1f} GB free",
            hint="free some disk space, choose another --out, or use --dtype bfloat16",
        )


# --- verification ---


def _verify(
    source: MergeSource, config: Any, folder: Path, *, dtype: torch.dtype, device: str, into: Into
) -> dict[str, Any]:
    """Measure the differences between the adapters and the merged model. Raises ModelError above the bounds."""
    tokenizer = load_tokenizer(str(folder))
    scores = source.scores
    merged = compute_outputs(load(folder, scores=scores, device=device), tokenizer, scores=scores)

    def run_adapters(base: Into) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs with all adapters, and with the last one disabled."""
        quantised = source.quantised if base == "quantised" else None
        model = load_with_adapters(
            source.base, source.deltas, config, scores=scores, quantised=quantised, device=device
        )
        expected = compute_outputs(model, tokenizer, scores=scores)
        with model.disable_adapter() if source.deltas else nullcontext():
            return expected, compute_outputs(model, tokenizer, scores=scores)

    quantity = "scores" if scores else "log-probabilities"
    (expected, without_adapter) = run_adapters(into)
    gap = measure_difference(expected, merged)
    share, tolerance = measure_effect_kept(without_adapter, expected, merged)
    bounds = Bounds.of(config, dtype, scale=max(1.0, float(expected.abs().max())) if scores else 1.0)
    if not bounds.hold(gap):
        raise ModelError(
            f"the {quantity} of the merged model differ from those of its adapters by {gap.mean:.2g} on average and "
            f"{gap.largest:.2g} at most, but rounding to {str(dtype).removeprefix('torch.')} explains only "
            f"{bounds.mean:.2g} and {bounds.largest:.2g}",
            hint="try --dtype float32; if that fails too, the adapter belongs to a different base model",
        )
    if abs(share - 1) > tolerance:
        raise ModelError(
            f"the merged model reproduces {share:.0%} of the adapter's effect instead of 100%",
            hint="check that the adapter belongs to this base model, and that its adapter_config.json is unchanged",
        )
    result: dict[str, Any] = {
        "quantity": quantity,
        "texts": hashlib.sha256("\n\n".join(read_test_texts()).encode()).hexdigest(),
        "bound": bounds.largest,
        "mean_bound": bounds.mean,
        **gap.as_dict(),
    }
    if source.quantised is not None:
        result["against"] = into
    if source.quantised is not None and source.quantised.section is not None:
        other: Into = "original" if into == "quantised" else "quantised"
        result[f"against_{other}"] = measure_difference(run_adapters(other)[0], merged).as_dict()
    return result


# --- the output folder ---


def _describe_request(source: MergeSource, dtype: torch.dtype, into: Into) -> dict[str, Any]:
    """Return the inputs that determine the result of a merge."""
    quantised = source.quantised
    return {
        "format_version": FORMAT_VERSION,
        "adapters": [{"path": str(d.folder), "sha256": weights_sha256(d.folder)} for d in source.deltas],
        "base": {"path": source.base_name, "sha256": weights_sha256(source.base)},
        "fingerprint": source.model.fingerprint,
        "quantised": None if quantised is None else dict(quantised.settings),
        "into": None if quantised is None else into,
        "dtype": str(dtype).removeprefix("torch."),
    }


def _find_finished(out: Path, request: dict[str, Any]) -> dict[str, Any] | None:
    """Return the merge.json of ``out`` if it is an intact result of this request, or None if ``out`` can be created.

    Raises RunError if ``out`` has any other content.
    """
    if out.is_dir() and not out.samefile("."):
        with suppress(OSError):
            out.rmdir()  # This succeeds only for an empty folder, which the result will replace.
    if not out.exists():
        return None
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        manifest: dict[str, Any] = json.loads((out / MANIFEST).read_text("utf-8"))
        stored = {"fingerprint": request["fingerprint"]} | manifest  # Merges up to version 0.6 have none.
        is_same_request = {name: stored[name] for name in request} == request
        if is_same_request and all(file_sha256(out / name) == digest for name, digest in manifest["files"].items()):
            return manifest
    hint = f"choose another --out, or remove {out}"
    if (out / MANIFEST).is_file():
        raise RunError(f"{out} contains a different merge, or one whose files have changed", hint)
    raise RunError(f"{out} already exists and is not the output of a merge", hint)


@contextmanager
def _build_atomically(out: Path) -> Iterator[Path]:
    """Yield a temporary folder next to ``out``, which is renamed to ``out`` on success and removed on failure."""
    partial_folder = out.with_name(f".{out.name}.partial")
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with temporary_lock(out.with_name(f".{out.name}.lock")):
            try:
                shutil.rmtree(partial_folder, ignore_errors=True)  # A killed process may have left it.
                partial_folder.mkdir()
                yield partial_folder
                for path in partial_folder.iterdir():
                    fsync(path)
                move(partial_folder, out)
            except BaseException:
                shutil.rmtree(partial_folder, ignore_errors=True)
                raise
    except InUse as error:
        raise RunError(f"another process is merging into {out}", hint="wait until it has finished") from error
    except (OSError, SafetensorError) as error:
        if isinstance(error, OSError) and error.errno is None:  # transformers raises these for unreadable input.
            raise
        raise RunError(f"cannot write {out}: {error}", hint="free some disk space, or choose another --out") from error


def _list_versions() -> dict[str, str]:
    versions = {"fairlead": __version__}
    for name in ("torch", "transformers", "peft", "safetensors", "bitsandbytes"):
        with suppress(PackageNotFoundError):
            versions[name] = version(name)
    return versions
