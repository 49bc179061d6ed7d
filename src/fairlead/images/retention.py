"""Decides who can read the cached images, and for how long they are kept.

An image expires like cached data, unless it has a *user*: a run, or a folder of exported images. The cache only
records where each user is, so deleting a run releases its images.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from fairlead.utils.files import atomic_write, get_cache_folder, list_unused

FOLDERS = ("images", "image-index", "broken-images")
"""The folders of the user's cache that contain images or their paths."""
LIST_NAME = "images.txt"
"""The file of a run that has the digests of its images, one per line."""


def write_private(path: Path, content: bytes, *, is_durable: bool = True) -> None:
    """Write a file in one of the `FOLDERS`, which only this user can read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    for folder in map(get_cache_folder, FOLDERS):
        if path.is_relative_to(folder):
            _restrict(folder, 0o700)
    with atomic_write(path, is_durable=is_durable) as file:
        _restrict(Path(file.name), 0o600)
        file.write(content)


def _restrict(path: Path, mode: int) -> None:
    with suppress(OSError):  # Some file systems have no permissions.
        path.chmod(mode)


def mark_used(path: Path) -> bool:
    """Postpone the expiry of a file, and return whether it exists."""
    with suppress(OSError):
        os.utime(path)
    return path.is_file()


def keep_for_run(folder: Path, digests: Iterable[str]) -> None:
    """Keep images for as long as the run in ``folder`` exists. Its samples and reports only name them."""
    if content := "".join(f"{digest}\n" for digest in sorted(set(digests))):
        with atomic_write(folder / LIST_NAME) as file:
            file.write(content.encode())
        register_user(folder / LIST_NAME)


def register_user(path: Path) -> None:
    """Keep the images that a file lists, or that a folder has copies of, for as long as it does."""
    location = os.fsencode(path.absolute())
    entry = get_cache_folder("image-index") / "users" / hashlib.sha256(location).hexdigest()
    if not mark_used(entry):
        with suppress(OSError):  # Nothing is deleted from a cache that cannot be written.
            write_private(entry, location)


def remove_unused_images() -> None:
    """Delete the images that have expired and have no user, and the notes about them."""
    images, index, problems = folders = list(map(get_cache_folder, FOLDERS))
    for folder in folders:
        _restrict(folder, 0o700)  # Reading alone never reaches `write_private`.

    unused = [*list_unused(images), *list_unused(index / "pending"), *list_unused(index / "known")]
    unused += list_unused(problems)
    originals = list_unused(images / "originals")
    with suppress(OSError):  # If a user cannot be read, any image may be one of its own.
        needed = _list_needed(index / "users") if unused or originals else set[str]()
        for path in unused:
            if path.name not in needed:
                path.unlink(missing_ok=True)

        # An original is recognised by its timestamps, so only its note is marked as used.
        for path in originals:
            if not (index / "pending" / path.name).exists():
                path.unlink(missing_ok=True)


def _list_needed(users: Path) -> set[str]:
    needed: set[str] = set()
    expired = set(list_unused(users))
    for entry in users.glob("[!.]*"):
        path = Path(os.fsdecode(entry.read_bytes()))
        try:
            needed.update(os.listdir(path) if path.is_dir() else path.read_text("utf-8", "replace").split())
            mark_used(entry)
        except (FileNotFoundError, NotADirectoryError):
            if entry in expired:
                entry.unlink(missing_ok=True)
    return needed
