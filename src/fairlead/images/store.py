"""Keeps a copy of each image in the cache, without metadata and at a limited resolution, under a digest.

The digest is a hash of the pixels, so it does not depend on how a picture was saved. Large JPEG photos are the
exception, since decoding thousands of them takes hours. Their digest is a hash of the file, and they are
*pending* until they are first opened.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import io
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from fairlead.errors import DataError
from fairlead.images import codec
from fairlead.images.markers import DIGEST_LENGTH, list_digests
from fairlead.images.retention import mark_used, register_user, write_private
from fairlead.utils.files import atomic_write, get_cache_folder

if TYPE_CHECKING:
    from PIL.Image import Image

MIN_PENDING_PIXELS = 2**20
"""Smaller images are decoded in a few milliseconds."""
MIN_FREE_BYTES = 20 * 10**9
"""A pending photo that has no file of its own is copied at full size. On a fuller disk, it is reduced at once."""
TIMESTAMP_SECONDS = 2
"""A file that has changed this recently could change again without getting another timestamp."""
SENT_SIZE = 1024
"""Judges, reward servers and labellers get images of at most this many pixels per side."""
EXPORT_FOLDER = "fairlead-images"
"""The folder beside a written data file that has the images of its markers."""

_REDUCES = ContextVar("reduces_images", default=True)


@dataclass(frozen=True, slots=True, weakref_slot=True)
class HeldImage:
    content: bytes


_HELD = WeakValueDictionary[str, HeldImage]()


class CacheError(DataError):
    """An image cannot be stored, although there is nothing wrong with it."""


@contextmanager
def reduce_images(is_enabled: bool) -> Iterator[None]:
    """Choose how the block stores images. Without reduction, all are decoded at once and named by their pixels."""
    token = _REDUCES.set(is_enabled)
    try:
        yield
    finally:
        _REDUCES.reset(token)


def get_image_path(digest: str) -> Path:
    return get_cache_folder("images") / digest


def has_image(digest: str) -> bool:
    """Return whether the cache has an image. Asking counts as using it."""
    if mark_used(get_image_path(digest)):
        return True
    pending = _read_note("pending", digest)
    return pending is not None and _describe_file(Path(pending["path"])) == pending["file"]


# --- adding images ---


def store_image(source: bytes | Path | Image) -> str:
    """Add an image, its file or the content of that file to the cache, and return its digest."""
    if not isinstance(source, bytes | Path):
        source = _find_undecoded_file(source) or source
    if isinstance(source, Path):
        return _store_file(source.absolute())
    if isinstance(source, bytes):
        return _store_content(source, None)
    return _store_pixels(codec.convert_to_rgb(source), None)


def hold_image(digest: str, image: Image) -> HeldImage:
    """Make an image readable under ``digest`` for as long as the result is referenced. Nothing is written to disk."""
    return _HELD.setdefault(digest, HeldImage(codec.encode_png(image)))


def _find_undecoded_file(image: Any) -> bytes | Path | None:
    """Return the file of an image that is only opened. Once decoded, it would keep its pixels in the user's list."""
    if not getattr(image, "tile", None) or image.format not in codec.FORMATS + codec.JPEG_FORMATS:
        return None
    if image.tell() or image.decoderconfig:  # The user has chosen another frame, or a draft.
        return None
    if isinstance(image.fp, io.BytesIO):
        return image.fp.getvalue()
    return Path(os.fsdecode(image.filename)) if os.path.isfile(image.filename) else None


def _store_file(path: Path) -> str:
    is_settled = time.time() - path.stat().st_mtime > TIMESTAMP_SECONDS
    key = _hash(repr((str(path), _describe_file(path), _REDUCES.get())).encode())
    if (digest := _read_note("known", key)) and has_image(digest):
        return digest
    digest = _store_content(path.read_bytes(), path)
    if is_settled:
        _write_note("known", key, digest)
    return digest


def _store_content(content: bytes, path: Path | None) -> str:
    key = _hash_file(content) + ("" if _REDUCES.get() else "-full-size")
    if has_image(digest := _read_note("known", key) or key):
        return digest
    header = codec.read_header(content)
    stripped = codec.strip_jpeg(content, header)
    if stripped is not None and _REDUCES.get() and header.width * header.height >= MIN_PENDING_PIXELS:
        _store_photo(key, stripped, codec.get_upright_size(header), path)
        return key
    digest = _store_pixels(codec.decode_image(content), stripped)
    _write_note("known", key, digest)
    return digest


def _store_pixels(image: Image, stripped: codec.Parts | None) -> str:
    is_reduced = _REDUCES.get() and codec.reduce_size(image.size) != image.size
    digest = _hash(b"reduced" * is_reduced, f"{image.size}".encode(), image.tobytes())
    if stripped is not None:  # This also replaces a copy with metadata, which version 0.3 stored.
        _write(get_image_path(digest), b"".join(stripped))
    elif not mark_used(get_image_path(digest)):
        _write(get_image_path(digest), codec.encode_reduced(image, digest) if is_reduced else codec.encode_png(image))
    return digest


def _store_photo(digest: str, stripped: codec.Parts, size: codec.Size, path: Path | None) -> None:
    if codec.reduce_size(size) == size:
        _write(get_image_path(digest), codec.add_comment(b"".join(stripped), digest))
        return
    source = path or _get_original_path(digest)
    if path is None:
        _write(source, b"".join(stripped))
    _write_note("pending", digest, {"path": str(source), "file": _describe_file(source), "size": size})
    if path is None and shutil.disk_usage(source).free < MIN_FREE_BYTES:
        _read_content(digest)


def _get_original_path(digest: str) -> Path:
    return get_cache_folder("images") / "originals" / digest


def _hash(*parts: bytes) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()[:DIGEST_LENGTH]


def _hash_file(content: bytes) -> str:
    """This is most of the time that reading a photo takes. On older CPUs, SHA-256 would take nearly twice as long."""
    return hashlib.blake2b(content).hexdigest()[:DIGEST_LENGTH]


def _describe_file(path: Path) -> list[int] | None:
    with suppress(OSError):
        status = path.stat()
        return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]
    return None


def _read_note(kind: str, name: str) -> Any:
    path = get_cache_folder("image-index") / kind / name
    with suppress(OSError, ValueError):
        return json.loads(path.read_bytes()) if mark_used(path) else None
    return None


def _write_note(kind: str, name: str, value: Any) -> None:
    """A note need not survive a power cut, because reading the data writes it again."""
    _write(get_cache_folder("image-index") / kind / name, json.dumps(value).encode(), is_durable=False)


def _write(path: Path, content: bytes, *, is_durable: bool = True) -> None:
    try:
        write_private(path, content, is_durable=is_durable)
    except OSError as error:
        hint = "set XDG_CACHE_HOME to a writable folder with enough space"
        raise CacheError(f"the cache {path.parent} cannot be written: {error.strerror}", hint) from error


# --- reading images ---


def _read_content(digest: str) -> bytes:
    if (held := _HELD.get(digest)) is not None:
        return held.content
    path = get_image_path(digest)
    if not mark_used(path) and (pending := _read_note("pending", digest)):
        try:
            _reduce_photo(digest, Path(pending["path"]))
        except (OSError, DataError) as error:
            if not path.is_file():  # Otherwise another process has reduced it, and removed the original.
                hint = getattr(error, "hint", "restore it, and run the same command again")
                reason = getattr(error, "message", error)
                raise DataError(f"the image {pending['path']} cannot be read: {reason}", hint) from error
    try:
        return path.read_bytes()
    except OSError as error:
        raise DataError(
            f"the image {digest} is not in {path.parent}",
            hint="run `fairlead inspect` on the data that contain it, which adds it again",
        ) from error


def _reduce_photo(digest: str, source: Path) -> None:
    content = source.read_bytes()
    if source != _get_original_path(digest) and _hash_file(content) != digest:
        raise DataError("it has changed since the data were read", hint="restore it, or start a new run")
    _write(get_image_path(digest), codec.encode_reduced(codec.decode_image(content, is_reduced=True), digest))
    _get_original_path(digest).unlink(missing_ok=True)


def open_image(digest: str) -> Image:
    return codec.decode_image(_read_content(digest))


@functools.lru_cache(2**17)
def read_size(digest: str) -> codec.Size:
    """Return the width and height of `open_image`'s result, without decoding anything."""
    if pending := _read_note("pending", digest):
        return codec.reduce_size(pending["size"])
    content = _read_content(digest)
    header = codec.open_content(content)
    if header.format in codec.JPEG_FORMATS:
        return codec.get_upright_size(header)
    # Version 0.3 stored files as they were, and only decoding shows for certain how those are rotated.
    is_plain = header.format == "PNG" and not header.info and b"eXIf" not in content
    return header.size if is_plain else codec.decode_image(content).size


def export_images(digests: Iterable[str], folder: Path) -> None:
    """Copy images to the `EXPORT_FOLDER` in ``folder``, so that its data do not depend on this machine's cache."""
    for digest in digests:
        target = folder / EXPORT_FOLDER / digest
        if has_image(digest) and not target.is_file():
            with atomic_write(target) as file:
                file.write(_read_content(digest))
        register_user(target.parent)  # A studio imports its images only when it starts.


def import_images(digests: Iterable[str], folder: Path) -> None:
    """Undo `export_images` for the images that the cache lacks."""
    for digest in digests:
        source = folder / EXPORT_FOLDER / digest
        if not source.is_file() or has_image(digest):
            continue
        content = source.read_bytes()
        if codec.read_header(content).info.get("comment") == digest.encode():
            _write(get_image_path(digest), content)
        else:
            with reduce_images(False):
                store_image(content)


def to_data_url(digest: str, size: int) -> str:
    """Return an image as a JPEG without metadata, whose longer side has at most ``size`` pixels."""
    image = open_image(digest)
    image.thumbnail((size, size))
    buffer = io.BytesIO()
    image.save(buffer, "JPEG", quality=90)
    return f"data:image/jpeg;base64,{base64.b64encode(buffer.getvalue()).decode()}"


def list_thumbnails(text: str, size: int = 256) -> list[str]:
    """Return a data URL for each image of a prompt that is in the cache."""
    return [to_data_url(digest, size) for digest in list_digests(text) if has_image(digest)]
