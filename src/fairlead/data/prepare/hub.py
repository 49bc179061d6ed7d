"""Downloads published data sets from the Hugging Face Hub. Interrupted downloads are resumed."""

from __future__ import annotations

import re
from pathlib import Path

from fairlead.data.prepare.kind import Kind, Say
from fairlead.data.sources.hub import get_access_hint
from fairlead.errors import DataError


def fetch(kind: Kind, say: Say) -> Path:
    """Download the latest revision of a data set if necessary, and return its folder in the Hub cache.

    The Hub client verifies each file against the size and hash that the Hub reports. Raises DataError if the data
    set is not on the Hub or the Hub cannot be reached.
    """
    source = kind.source
    command = f"fairlead prepare {kind.name} --from PATH --out DIR"
    if not source.url:
        raise DataError(f"{kind.name} cannot be downloaded", f"pass a local file or folder: {command}")
    say(f"{kind.name}: {source.url}, licence: {kind.licence}{' (research only)' if kind.research_only else ''}")
    if source.hub is None:
        raise DataError(
            f"{kind.name} is not downloaded automatically; it is published at {source.url}",
            f"download it from there, then run: {command}",
        )
    from huggingface_hub import snapshot_download

    try:
        return Path(snapshot_download(source.hub, repo_type="dataset", allow_patterns=list(source.files)))
    except Exception as error:  # The Hub client raises many unrelated exception types.
        reason = str(error).strip().split("\n")[0]
        raise DataError(
            f"{source.hub} cannot be downloaded from {source.url}: {reason}",
            get_access_hint(source.hub, error) or f"check the network connection, or use a local copy: {command}",
        ) from error


def find_cached_sha256(file: Path) -> str | None:
    """Return the SHA-256 that the Hub reported for a large file in its cache, or None for any other file.

    A snapshot links to `blobs/SHA256`. That may link on to a shared store, whose names are Xet hashes of equal length.
    """
    target = file.readlink() if file.is_symlink() else file
    is_blob = target != file and target.parent.name == "blobs" and re.fullmatch("[0-9a-f]{64}", target.name)
    return target.name if is_blob else None
