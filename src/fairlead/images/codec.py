"""Decodes images as people save them, and encodes the copies that the cache keeps, which have no metadata."""

from __future__ import annotations

import io
import math
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

from fairlead.errors import DataError, describe_error
from fairlead.utils.extras import require_extra

if TYPE_CHECKING:
    from PIL.Image import Image

Size = tuple[int, int]
Parts = list[bytes | memoryview]

MAX_PIXELS = 89_000_000
"""Above this, Pillow suspects a decompression bomb."""
FORMATS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "AVIF")
JPEG_FORMATS = ("JPEG", "MPO")
"""Phones save MPO, which is a JPEG that further images follow."""
REDUCED_SIZE = 1536
"""A reduced image has at most the area of a square with this side, which is twice the default `data.image_size`."""
REDUCED_QUALITY = 90
ORIENTATION_TAG = 0x0112
SIDEWAYS_ORIENTATIONS = (5, 6, 7, 8)

_START_OF_SCAN = 0xDA
_END_OF_IMAGE = re.compile(b"\xff\xd9")
_METADATA_MARKERS = {*range(0xE1, 0xEE), 0xEF, 0xFE}
"""JPEG's comment and application segments, except those of JFIF and Adobe, which say how colours are stored."""


@contextmanager
def _translate_errors() -> Iterator[None]:
    require_extra("vision", "reading images")
    from PIL import Image

    try:
        yield
    except Image.DecompressionBombError as error:
        raise _build_size_error() from error
    except Image.UnidentifiedImageError as error:
        raise DataError("it is not an image in a known format", hint=f"use one of {', '.join(FORMATS)}") from error
    except (OSError, ValueError, SyntaxError, EOFError) as error:
        raise DataError(f"it is broken ({describe_error(error)})", hint="replace it, or remove the row") from error


@_translate_errors()
def open_content(content: bytes) -> Image:
    """Open an accepted file without decoding it. Unlike `read_header`, this is safe in several threads."""
    from PIL import Image

    return Image.open(io.BytesIO(content), formats=FORMATS)


@_translate_errors()
def read_header(content: bytes) -> Image:
    """Open a user's file without decoding it. Raises DataError if it is not an image, or a huge one."""
    from PIL import Image

    with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
        image = open_content(content)
    if image.width * image.height > MAX_PIXELS:
        raise _build_size_error()
    return image


@_translate_errors()
def decode_image(content: bytes, *, is_reduced: bool = False) -> Image:
    """Return an upright RGB image of a file that `read_header` has accepted. Raises DataError if it is broken."""
    image = open_content(content)
    if not is_reduced:
        return convert_to_rgb(image)
    size = reduce_size(get_upright_size(image))
    image.draft(None, reduce_size(image.size))  # JPEG can be decoded at a fraction of its size, which is faster.
    return convert_to_rgb(image).resize(size)


def _build_size_error() -> DataError:
    return DataError(f"it has more than {MAX_PIXELS // 10**6} million pixels", hint="scale it down")


def convert_to_rgb(image: Image) -> Image:
    from PIL import Image, ImageOps

    if image.width * image.height > MAX_PIXELS:
        raise _build_size_error()
    image = ImageOps.exif_transpose(image)
    if image.mode.startswith("I;16"):  # Pillow would clip the values at 255.
        image = image.convert("I")
        # Scanners store 12 bits in such files, which would be almost black on the full scale.
        is_12_bit = cast(float, image.getextrema()[1]) < 2**12
        step = (2 ** (12 if is_12_bit else 16) - 1) / 255
        image = image.point(lambda value: value / step + 0.5)
    if image.has_transparency_data:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    image = image.convert("RGB")
    image.info.clear()
    return image


def get_upright_size(header: Image) -> Size:
    is_sideways = header.getexif().get(ORIENTATION_TAG) in SIDEWAYS_ORIENTATIONS
    return (header.height, header.width) if is_sideways else header.size


def reduce_size(size: Size) -> Size:
    width, height = size
    scale = min(1.0, REDUCED_SIZE / math.sqrt(width * height))
    return max(1, int(width * scale)), max(1, int(height * scale))


def encode_png(image: Image) -> bytes:
    buffer = io.BytesIO()
    image.save(buffer, "PNG", compress_level=1)
    return buffer.getvalue()


def encode_reduced(image: Image, digest: str) -> bytes:
    buffer = io.BytesIO()
    image.resize(reduce_size(image.size)).save(buffer, "JPEG", quality=REDUCED_QUALITY)
    return add_comment(buffer.getvalue(), digest)


def add_comment(jpeg: bytes, digest: str) -> bytes:
    """Give a copy its original's digest, which cannot be computed from it, so that it can be imported elsewhere."""
    return b"".join([jpeg[:2], b"\xff\xfe", (len(digest) + 2).to_bytes(2), digest.encode(), jpeg[2:]])


def strip_jpeg(content: bytes, header: Image) -> Parts | None:
    """Return the parts of a JPEG with the same pixels and orientation, but no metadata such as the GPS position.

    This decodes nothing. The result is None for other formats, and for a file that is irregular or cut off.
    """
    from PIL import Image

    if header.format not in JPEG_FORMATS:
        return None
    parts = [content[:2]]
    if (orientation := header.getexif().get(ORIENTATION_TAG)) in range(2, 9):
        exif = Image.Exif()
        exif[ORIENTATION_TAG] = orientation
        parts += [b"\xff\xe1", (len(exif.tobytes()) + 2).to_bytes(2), exif.tobytes()]
    position = 2
    while position + 4 < len(content) and content[position] == 0xFF and content[position + 1] != 0xFF:
        marker = content[position + 1]
        if marker == _START_OF_SCAN:
            match = _END_OF_IMAGE.search(content, position)
            return match and [*parts, memoryview(content)[position : match.end()]]
        following = position + 2 + int.from_bytes(content[position + 2 : position + 4])
        if marker not in _METADATA_MARKERS:
            parts.append(content[position:following])
        position = following
    return None
