"""Decodes images as people save them, and keeps a copy of each in the cache under a hash of its pixels."""

from __future__ import annotations

import base64
import hashlib
import io
import warnings
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from fairlead.errors import DataError, describe_error
from fairlead.extras import require_extra
from fairlead.files import atomic_write, get_cache_folder
from fairlead.images.markers import DIGEST_LENGTH, list_digests

if TYPE_CHECKING:
    from PIL.Image import Image

MAX_PIXELS = 64_000_000
FORMATS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "AVIF")
SENT_SIZE = 1024
"""Judges, reward servers and labellers get images of at most this many pixels per side."""
EXPORT_FOLDER = "fairlead-images"
"""The folder beside a written data file that has the images of its markers."""


def decode_image(content: bytes) -> Image:
    """Return an upright RGB image. Raises DataError for a broken file, and for a huge one before decoding it."""
    require_extra("vision", "reading images")
    from PIL import Image

    try:
        with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
            return _convert_to_rgb(Image.open(io.BytesIO(content), formats=FORMATS))
    except Image.DecompressionBombError as error:
        raise _build_size_error() from error
    except Image.UnidentifiedImageError as error:
        raise DataError("it is not an image in a known format", hint=f"use one of {', '.join(FORMATS)}") from error
    except (OSError, ValueError, SyntaxError, EOFError) as error:
        raise DataError(f"it is broken ({describe_error(error)})", hint="replace it, or remove the row") from error


def _build_size_error() -> DataError:
    return DataError(f"it has more than {MAX_PIXELS // 10**6} million pixels", hint="scale it down")


def _convert_to_rgb(image: Image) -> Image:
    from PIL import Image, ImageOps

    if image.width * image.height > MAX_PIXELS:
        raise _build_size_error()
    image = ImageOps.exif_transpose(image)
    if image.mode.startswith("I;16"):  # Pillow would clip the values at 255.
        image = image.convert("I").point(lambda value: value / 257 + 0.5)
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    image = image.convert("RGB")
    image.info.clear()
    return image


def _encode_png(image: Image) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, "PNG", compress_level=1)
    return buffer.getvalue()


def get_image_path(digest: str) -> Path:
    return get_cache_folder("images") / digest


def store_image(source: bytes | Image) -> str:
    """Add an image or the content of its file to the cache, and return its digest."""
    image = decode_image(source) if isinstance(source, bytes) else _convert_to_rgb(source)
    digest = hashlib.sha256(f"{image.size}".encode() + image.tobytes()).hexdigest()[:DIGEST_LENGTH]
    if not get_image_path(digest).is_file():
        _add_to_cache(digest, source if isinstance(source, bytes) else _encode_png(image))
    return digest


def _add_to_cache(digest: str, content: bytes) -> None:
    path = get_image_path(digest)
    try:
        with atomic_write(path) as file:
            file.write(content)
    except OSError as error:
        hint = "set XDG_CACHE_HOME to a writable folder with enough space"
        raise DataError(f"the cache {path.parent} cannot be written: {error.strerror}", hint) from error


def _read_content(digest: str) -> bytes:
    try:
        return get_image_path(digest).read_bytes()
    except OSError as error:
        raise DataError(
            f"the image {digest} is not in {get_image_path(digest).parent}",
            hint="run `fairlead inspect` on the data that contain it, which adds it again",
        ) from error


def open_image(digest: str) -> Image:
    return decode_image(_read_content(digest))


def export_images(digests: Iterable[str], folder: Path) -> None:
    """Copy images to the `EXPORT_FOLDER` in ``folder``, so that its data do not depend on this machine's cache."""
    for digest in digests:
        target = folder / EXPORT_FOLDER / digest
        if get_image_path(digest).is_file() and not target.is_file():
            with atomic_write(target) as file:
                file.write(_read_content(digest))


def import_images(digests: Iterable[str], folder: Path) -> None:
    """Undo `export_images` for the images that the cache lacks."""
    for digest in digests:
        source = folder / EXPORT_FOLDER / digest
        if source.is_file() and not get_image_path(digest).is_file():
            store_image(source.read_bytes())


def to_data_url(digest: str, size: int) -> str:
    """Return an image as a JPEG without metadata, whose longer side has at most ``size`` pixels."""
    image = open_image(digest)
    image.thumbnail((size, size))
    buffer = io.BytesIO()
    image.save(buffer, "JPEG", quality=90)
    return f"data:image/jpeg;base64,{base64.b64encode(buffer.getvalue()).decode()}"


def list_thumbnails(text: str, size: int = 256) -> list[str]:
    """Return a data URL for each image of a prompt that is in the cache."""
    return [to_data_url(digest, size) for digest in list_digests(text) if get_image_path(digest).is_file()]
