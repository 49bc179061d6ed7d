"""Builds an output folder in a temporary location that survives interruptions, and moves it into place when done."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, cast

from fairlead.data.prepare.kind import OUTPUTS, Say
from fairlead.data.sources import atomic_write, clip
from fairlead.errors import DataError
from fairlead.utils.files import InUse, lock, refuse_overwrite

MANIFEST = "manifest.json"
SUFFIXES = (".jsonl", ".parquet")
_FILES = {name + suffix for name in OUTPUTS for suffix in SUFFIXES} | {MANIFEST}


def read_finished_manifest(out: Path, request: dict[str, Any], say: Say) -> dict[str, Any] | None:
    """Return the manifest in ``out`` if it matches the request and all output checksums are correct, or None."""
    try:
        manifest = cast("dict[str, Any]", json.loads((out / MANIFEST).read_bytes()))
        if any(manifest[name] != value for name, value in request.items()):
            return None
        outputs = cast("dict[str, dict[str, Any]]", manifest["outputs"])
        is_intact = all(
            compute_digests(out / name, say)["sha256"] == output["sha256"] for name, output in outputs.items()
        )
        return manifest if is_intact else None
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None


def check_output_folder(out: Path, say: Say) -> None:
    """Raise an error if replacing ``out`` would delete files that `prepare` did not write, or edits to them."""
    if out.is_dir():
        foreign_files = sorted({entry.name for entry in out.iterdir()} - _FILES)
        if not foreign_files:
            _refuse_edited_files(out, say)
            return
        problem = f"{out} contains other files: {', '.join(map(clip, foreign_files[:5]))}"
    elif not out.exists():
        return
    else:
        problem = f"{out} is a file, not a folder"
    raise DataError(problem, "use a new output folder, or one that `fairlead prepare` created")


def _refuse_edited_files(out: Path, say: Say) -> None:
    manifest = _read_json(out / MANIFEST)
    outputs: dict[str, Any] = manifest.get("outputs", {}) if isinstance(manifest, dict) else {}

    def is_as_written(path: Path) -> bool:
        if path.name == MANIFEST:
            return bool(outputs)
        return path.name in outputs and compute_digests(path, say)["sha256"] == outputs[path.name].get("sha256")

    for path in sorted(out.iterdir()):
        refuse_overwrite(path, is_own=is_as_written)


@contextmanager
def build_folder(out: Path, request: dict[str, Any], say: Say) -> Iterator[tuple[Path, Path]]:
    """Yield a working folder, and a folder that replaces ``out`` if the block finishes without an error.

    Both are in ``.NAME.partial`` next to ``out``. Files that an interrupted process left in the working folder are
    kept if the request is the same, and deleted otherwise. Raises DataError if another process is preparing the same
    folder.
    """
    partial, old = _get_temporary_paths(out)
    work = partial / "work"
    done = partial / "done"
    try:
        with _lock_folder(partial, out):
            if old.exists():  # An earlier process was killed while it was replacing the output folder.
                shutil.rmtree(old) if out.exists() else old.rename(out)
            shutil.rmtree(done, ignore_errors=True)
            request_file = partial / "request.json"
            if _read_json(request_file) != request:
                shutil.rmtree(work, ignore_errors=True)
                work.mkdir()
                with atomic_write(request_file) as file:
                    file.write(_encode_json(request))
            done.mkdir()
            try:
                yield work, done
                _replace_folder(done, out, old)
            except BaseException:
                if any(work.iterdir()):
                    say(f"finished parts are kept in {partial}; run the same command to continue")
                else:
                    shutil.rmtree(partial, ignore_errors=True)
                raise
            shutil.rmtree(partial, ignore_errors=True)
    except OSError as error:
        raise DataError(
            f"{out} cannot be written: {error.strerror or error}", "check the folder and run again"
        ) from error


def remove_leftovers(out: Path) -> None:
    """Remove the temporary folders that a process left behind if it was killed just after finishing ``out``."""
    partial, old = _get_temporary_paths(out)
    if partial.exists():
        with suppress(DataError, OSError), _lock_folder(partial, out):
            shutil.rmtree(old, ignore_errors=True)
            shutil.rmtree(partial)


def _get_temporary_paths(out: Path) -> tuple[Path, Path]:
    return out.with_name(f".{out.name}.partial"), out.with_name(f".{out.name}.old")


def run_once(note: Path, make: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    """Return the result of ``make``. It is saved in the file ``note``, so that a resumed run does not call it again."""
    if (result := _read_json(note)) is None:
        result = make()
        with atomic_write(note) as file:
            file.write(_encode_json(result))
    return result


def publish(work: Path, done: Path, manifest: dict[str, Any], rows: dict[str, int], say: Say) -> None:
    """Link or copy the outputs that ``done`` lacks from ``work``, and write the manifest."""
    for name in rows:
        if not (done / name).exists():
            try:
                os.link(work / name, done / name)
            except OSError:  # The file system does not support hard links.
                shutil.copyfile(work / name, done / name)
    manifest["outputs"] = {
        name: {"rows": number, "sha256": compute_digests(done / name, say)["sha256"]} for name, number in rows.items()
    }
    with atomic_write(done / MANIFEST) as file:
        file.write(_encode_json(manifest))


def count_output_rows(folder: Path) -> dict[str, int]:
    """Return the number of rows of each output file in ``folder``, in the order of OUTPUTS."""
    candidates = [folder / (name + suffix) for name in OUTPUTS for suffix in SUFFIXES]
    return {file.name: num_rows(file) for file in candidates if file.is_file()}


def num_rows(file: Path) -> int:
    if file.suffix == ".parquet":
        from pyarrow import parquet

        return parquet.read_metadata(file).num_rows
    with file.open("rb") as lines:
        return sum(chunk.count(b"\n") for chunk in iter(lambda: lines.read(1 << 20), b""))


def compute_digests(path: Path, say: Say, algorithms: Iterable[str] = ("sha256",)) -> dict[str, str]:
    """Return the hexadecimal digests of a file in a single read, reporting progress if that takes long."""
    hashes = {name: hashlib.new(name) for name in algorithms}
    size = path.stat().st_size
    bytes_read = 0
    last_report = time.monotonic()
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            for value in hashes.values():
                value.update(chunk)
            bytes_read += len(chunk)
            if time.monotonic() - last_report > 5:
                last_report = time.monotonic()
                say(f"checksum of {path.name}: {bytes_read / size:.0%} of {size / 1e9:.1f} GB")
    return {name: value.hexdigest() for name, value in hashes.items()}


def _replace_folder(done: Path, out: Path, old: Path) -> None:
    if not out.exists():
        done.rename(out)
        return
    out.rename(old)
    try:
        done.rename(out)
    except OSError:
        with suppress(OSError):
            old.rename(out)
        raise
    shutil.rmtree(old, ignore_errors=True)


@contextmanager
def _lock_folder(partial: Path, out: Path) -> Iterator[None]:
    """Lock ``partial`` against other processes. The lock is released even if this process is killed."""
    path = partial / ".lock"
    while True:
        partial.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            try:
                file = stack.enter_context(lock(path))
            except InUse as error:
                raise DataError(
                    f"{out} is being prepared by process {error}",
                    "wait for that process to finish, stop it, or use a different output folder",
                ) from error
            # If this check fails, the previous owner of the lock has just removed the folder, so try again.
            if path.exists() and os.path.samestat(path.stat(), os.fstat(file.fileno())):
                yield
                return


def _read_json(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError):
        return None


def _encode_json(value: dict[str, Any]) -> bytes:
    return json.dumps(value, ensure_ascii=False, indent=2).encode() + b"\n"
