"""Decodes plain text in any supported encoding, either line by line or as a whole."""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress

from fairlead.data.sources.code_pages import detect_code_page
from fairlead.data.sources.limits import iter_chunks, iter_lines
from fairlead.data.sources.rows import Row
from fairlead.errors import DataError

_ACCENTED = re.compile("[^\x00-\x7f\ufffd]")
_AMONG_LETTERS = re.compile(r"(?:(?![\x00-\x7f])\w)\ufffd(?:(?![\x00-\x7f])\w)")
"""Matches an invalid byte between two non-ASCII letters. Such a line is in a code page and only partly resembles
UTF-8.
"""
_STRAY = re.compile("[\udc80-\udcff]")
_BOM = b"\xef\xbb\xbf"
_UTF16 = (b"\xff\xfe", b"\xfe\xff")


def text_rows(file: io.BufferedReader, name: str, notes: Counter[str], **fields: object) -> Iterator[Row]:
    """Yield ``{"text": line, **fields}`` for every line that is not blank."""
    for number, line in enumerate(decode_lines(file, name, notes), start=1):
        if line.strip(" \t\r\n"):
            yield Row({"text": line.rstrip("\r\n"), **fields}, f"{name}:{number}")


def decode_lines(file: io.BufferedReader, name: str, notes: Counter[str], *, has_header: bool = False) -> Iterator[str]:
    r"""Yield the decoded lines of a file, including their line endings.

    Lines end at ``\n``, or at ``\r`` if the file has no ``\n`` (classic Mac OS). A file with a UTF-16 byte order
    mark is read as UTF-16. Otherwise each line is tried as UTF-8, then in the code page of the first non-UTF-8 line,
    then as Latin-1, so files with mixed encodings can be read. NUL characters are removed and counted in ``notes``.

    With ``has_header``, the first line decides which ending the file has, because cells may contain the other one.
    """
    if file.peek(2).startswith(_UTF16):
        wrapper = io.TextIOWrapper(file, "utf-16", newline="\n")
        try:
            yield from (remove_nul(line, notes) for line in iter_lines(wrapper, name))
        except UnicodeDecodeError as error:
            raise DataError(
                f"{name} has a UTF-16 byte order mark, but is truncated or not valid UTF-16: {error.reason}",
                "save it again as UTF-8",
            ) from error
        finally:
            wrapper.detach()  # The caller closes the file.
        return
    head = file.peek().partition(b"\n")[0] if has_header else file.peek()
    is_old_mac = b"\n" not in head and b"\r" in head.rstrip(b"\r")
    decoder = _Decoder(name)
    for number, data in enumerate(_split_lines(file, name, b"\r") if is_old_mac else iter_lines(file, name)):
        text, encoding = decoder.decode(data.removeprefix(_BOM) if number == 0 else data, file.peek)
        if encoding != "utf-8":
            notes[f"lines decoded as {encoding}"] += 1
        yield remove_nul(text, notes)


def decode(data: bytes) -> tuple[str, str]:
    """Return the decoded text and its encoding.

    Data that is neither UTF-16 with a byte order mark nor UTF-8 is decoded line by line, as in `decode_lines`. The
    reported encoding is then Latin-1 if any line needed it, and otherwise the detected code page.
    """
    if data.startswith(_UTF16):
        with suppress(UnicodeDecodeError):
            return data.decode("utf-16"), "utf-16"
    data = data.removeprefix(_BOM)
    try:
        return data.decode(), "utf-8"
    except UnicodeDecodeError:
        decoder = _Decoder("the text", detect_code_page(data))
        lines, encodings = zip(*map(decoder.decode, data.split(b"\n")), strict=True)
        return "\n".join(lines), "latin-1" if "latin-1" in encodings else decoder.page


def remove_nul(text: str, notes: Counter[str]) -> str:
    if "\0" in text:
        notes["NUL characters dropped"] += text.count("\0")
        return text.replace("\0", "")
    return text


def _split_lines(file: io.BufferedReader, name: str, end: bytes) -> Iterator[bytes]:
    rest = b""
    for data in iter_chunks(file, name, end):
        *lines, rest = (rest + data).split(end)
        yield from (line + b"\n" for line in lines)
    if rest:
        yield rest


def _decode_western_byte(byte: int) -> str:
    return bytes([byte]).decode("cp1252", "replace")


class _Decoder:
    """Decodes each line as UTF-8, else in the code page of the first non-UTF-8 line, else as Latin-1."""

    def __init__(self, place: str, page: str = "") -> None:
        self._place = place
        self.page = page

    def decode(self, line: bytes, following: Callable[[], bytes] = bytes) -> tuple[str, str]:
        """Return the text and its encoding. ``following`` returns more of the file, to help detect its code page."""
        with suppress(UnicodeDecodeError):
            return line.decode(), "utf-8"
        text = line.decode("utf-8", "replace")
        # A line that is mostly valid UTF-8 only has stray bytes.
        if len(_ACCENTED.findall(text)) > text.count("\ufffd") and not _AMONG_LETTERS.search(text):
            escaped = line.decode("utf-8", "surrogateescape")
            return _STRAY.sub(
                lambda byte: _decode_western_byte(ord(byte[0]) - 0xDC00), escaped
            ), "utf-8 with stray bytes"
        self.page = self.page or detect_code_page(line + following(), self._place)
        with suppress(UnicodeDecodeError):
            return line.decode(self.page), self.page
        return line.decode("latin-1"), "latin-1"
