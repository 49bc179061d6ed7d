"""Atomic file writes, locks between processes, and file hashes. OSError is left for the caller to explain."""

from __future__ import annotations

import errno
import functools
import gc
import hashlib
import os
import platform
import re
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path, PureWindowsPath
from typing import IO

from fairlead.errors import ConfigError, FairleadError, RunError, describe_error
from fairlead.utils import messages, system

NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP)
"""The error numbers with which a file system reports that it has no locks."""
MIN_REMEMBERED_BYTES = 1 << 26
"""The hash of a file of at least this size is kept in the user's cache."""
SETTLING_SECONDS = 2.0
"""A file system may give two changes within this time the same timestamp."""
UNUSED_DAYS = 30
"""Cached data and images expire when they have not been used for this many days."""


def refuse_overwrite(path: Path, option: str = "--out", *, is_own: Callable[[Path], bool] | None = None) -> None:
    """Raise ConfigError if a command's output exists, unless ``is_own`` recognises a file that it may replace."""
    if path.exists() and not (is_own is not None and path.is_file() and is_own(path)):
        problem = "already exists" if is_own is None else "already exists, and is not as this command writes it"
        raise ConfigError(f"{path} {problem}", hint=f"choose a different {option}, or remove the file")


def is_own_page(path: Path) -> bool:
    return re.search(rb"<title>[^<]*fairlead", path.read_bytes(), re.IGNORECASE) is not None


@contextmanager
def explain_full_disk() -> Iterator[None]:
    """Raise RunError if a write in the block fails for lack of space, in whichever library that happens."""
    try:
        yield
    except FairleadError:
        raise
    except Exception as error:
        # safetensors and pyarrow have their own exceptions, which quote the system's message.
        reasons = [os.strerror(code) for code in NO_SPACE]
        if not any(reason in str(each) for reason in reasons for each in (error, error.__context__)):
            raise
        raise RunError(
            f"a file cannot be written: {describe_error(error)}",
            hint="the disk is full: free some space, and run the same command again",
        ) from error


@contextmanager
def atomic_write(path: Path, *, is_durable: bool = True) -> Iterator[IO[bytes]]:
    """Open a file for writing, creating its folder. Readers see either the old file or the complete new one."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with temporary.open("wb") as file:
            yield file
            file.flush()
            if is_durable:
                os.fsync(file.fileno())
        move(temporary, path)
        if is_durable:
            fsync(path.parent)  # The rename must survive a power cut too.
    finally:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)


def move(source: Path, target: Path) -> None:
    """Rename a file or folder. Windows refuses while a reader or a virus scanner has it open, so wait up to 10 s."""
    for delay in [0.01 * 2**attempt for attempt in range(10)] if system.IS_WINDOWS else ():
        with suppress(PermissionError):
            source.replace(target)
            return
        gc.collect()  # An unreachable model may still map the file.
        time.sleep(delay)
    source.replace(target)


def fsync(path: Path) -> None:
    """Flush a file or a folder to disk."""
    if system.IS_WINDOWS and path.is_dir():  # Windows cannot open a folder, and flushes only files open for writing.
        return
    descriptor = os.open(path, os.O_RDWR if system.IS_WINDOWS else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class InUse(Exception):
    """Another process has the lock. The message identifies that process."""


@contextmanager
def lock(path: Path) -> Iterator[IO[str]]:
    """Lock a file against other processes until the block or the process ends. Raises InUse if it is already locked."""
    with path.open("a+", encoding="utf-8") as file:
        if not acquire(file):
            raise InUse(read_lock_owner(path) or "unknown")
        file.truncate(0)
        file.write(" " * system.IS_WINDOWS + f"{os.getpid()} on {platform.node()}")
        file.flush()
        yield file


@contextmanager
def temporary_lock(path: Path) -> Iterator[None]:
    """Like `lock`, but remove the file afterwards."""
    with lock(path) as file:
        if not path.exists() or not os.path.samestat(path.stat(), os.fstat(file.fileno())):
            raise InUse("unknown")  # Its previous holder has just removed the file that was locked.
        try:
            yield
        finally:
            if system.IS_WINDOWS:
                file.close()
            with suppress(OSError):
                path.unlink()


def acquire(file: IO[str], *, wait: bool = False) -> bool:
    """Lock an open file until it is closed. Return False if another process has locked it."""
    from filelock import lock_descriptor

    try:
        return lock_descriptor(file.fileno(), blocking=wait)
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
    folder = Path(file.name).parent
    messages.warn(f"warning: {folder}: this file system has no locks; do not start a second process")
    return True


def read_lock_owner(path: Path) -> str:
    with path.open("rb", buffering=0) as file:
        file.seek(int(system.IS_WINDOWS))  # Windows forbids reading the locked first byte.
        return file.readall().decode("utf-8", "replace")


def file_sha256(path: Path | str) -> str:
    """Return the hexadecimal SHA-256 of a file's content."""
    with Path(path).open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def hash_once(path: Path) -> str:
    """Return `file_sha256` of a file that is not expected to change, such as a model's weights.

    As in git, a file counts as unchanged while it has the same size and timestamps.
    """
    stat = path.stat()
    return _hash_version(path.resolve(), stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)


@functools.cache
def _hash_version(path: Path, size: int, modified_ns: int, changed_ns: int) -> str:
    is_settled = time.time() - max(modified_ns, changed_ns) / 1e9 > SETTLING_SECONDS
    if size < MIN_REMEMBERED_BYTES or not is_settled:
        return file_sha256(path)

    key = ascii((str(path), size, modified_ns, changed_ns))
    entry = get_cache_folder("hashes") / hashlib.sha256(key.encode()).hexdigest()
    with suppress(OSError, ValueError):
        if re.fullmatch("[0-9a-f]{64}", digest := entry.read_text("ascii")):
            return digest

    digest = file_sha256(path)
    with suppress(OSError), atomic_write(entry, is_durable=False) as file:
        file.write(digest.encode())
    return digest


def tree_sha256(path: Path | str) -> str:
    """Return the hexadecimal SHA-256 of a folder, computed from the sorted relative names and hashes of its files."""
    return combine_hashes(hash_files(Path(path)))


def hash_files(root: Path) -> dict[str, str]:
    """Return the hash of each file in a folder and its subfolders, by its relative name."""
    if not root.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(root))
    names = (file.relative_to(root).as_posix() for file in root.rglob("*") if file.is_file())
    return {name: file_sha256(root / name) for name in names}


def combine_hashes(hashes: Mapping[str, str]) -> str:
    """Return one hash for several files, given the hash of each by its name."""
    lines = "".join(f"{name}\0{hashes[name]}\n" for name in sorted(hashes))
    return hashlib.sha256(lines.encode("utf-8", "surrogateescape")).hexdigest()


def list_unused(folder: Path, suffix: str = "") -> list[Path]:
    """Return the expired files of a cache folder. Whoever uses such a file must update its modification time."""
    expiry = time.time() - UNUSED_DAYS * 86400
    unused: list[Path] = []
    for path in folder.glob(f"*{suffix}"):
        with suppress(OSError):  # Another process may have deleted it.
            if path.stat().st_mtime < expiry and path.is_file():
                unused.append(path)
    return unused


def get_cache_folder(name: str) -> Path:
    """Return a folder in the user's Fairlead cache, which is under XDG_CACHE_HOME or else ~/.cache."""
    configured = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (configured if configured.is_absolute() else Path.home() / ".cache") / "fairlead" / name


def find_moved(path: str, anchor: Path) -> list[Path]:
    """Return the existing locations that an absolute path may have moved to, together with the folder ``anchor``.

    Each trailing part of the path is looked up in the parents of ``anchor``, the nearest parent and the longest part
    first. The caller must check the content: these are only candidates.
    """
    original = PureWindowsPath(path)  # It accepts the separators of every platform.
    if not original.root:
        return []
    tails = [Path(*original.parts[start:]) for start in range(1, len(original.parts))]
    return [parent / tail for parent in anchor.resolve().parents for tail in tails if os.path.exists(parent / tail)]
