"""Downloads the files of a data set from their URLs into Fairlead's cache."""

from __future__ import annotations

import hashlib
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import unquote, urlsplit

from fairlead.data.prepare.kind import Say
from fairlead.errors import DataError
from fairlead.utils.files import atomic_write, get_cache_folder

TIMEOUT_SECONDS = 60.0


def is_url(path: object) -> bool:
    return isinstance(path, str) and path.lower().startswith(("http://", "https://"))


def download(urls: Sequence[str], say: Say) -> Path:
    """Download the files that are not cached yet. Return the path of a single file, or the folder of several.

    Raises DataError if a download fails or is incomplete. Only complete files are cached.
    """
    root = get_cache_folder("downloads") / _hash("\n".join(sorted(urls)))
    files = {url: root / _get_relative_path(url) for url in urls}
    for url, file in files.items():
        if not file.is_file():
            say(f"downloading {url}")
            _download_file(url, file)
    return files[urls[0]] if len(files) == 1 else root


def _get_relative_path(url: str) -> Path:
    """Keep the names of the file and of its folder, because they identify splits and Stack Exchange sites."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise DataError(f"{url} is not a valid URL: {error}") from error
    parent, _, name = parts.path.rpartition("/")
    folder, name = (re.sub(r"[^\w.-]", "_", unquote(part)).strip(".") for part in (parent.rpartition("/")[2], name))
    if not name:
        raise DataError(f"{url} does not end in a file name", "pass the URL of each file, not of a folder")
    return Path(_hash(f"{parts.netloc}{parent}?{parts.query}"), folder, name)


def _download_file(url: str, file: Path) -> None:
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import urlopen

    try:
        with urlopen(url, timeout=TIMEOUT_SECONDS) as response, atomic_write(file) as out:
            shutil.copyfileobj(response, out)
            # http.client reports no error if the connection closes before the announced length.
            size = response.headers.get("Content-Length", "")
            if size.isdigit() and out.tell() != int(size):
                raise OSError(f"the connection closed after {out.tell():,} of {int(size):,} bytes")
    except (OSError, HTTPException, ValueError) as error:
        if isinstance(error, HTTPError):  # It holds the open connection.
            error.close()
        raise DataError(
            f"{url} cannot be downloaded: {error}",
            "check the URL and the network connection, or download the file yourself and pass its path instead",
        ) from error


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
