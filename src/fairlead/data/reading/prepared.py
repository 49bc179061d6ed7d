"""Converts a published data set into the user's cache folder, for recipes that set `data.prepare`."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path

from fairlead.data.prepare import KINDS, MANIFEST, Kind, check_options, prepare
from fairlead.data.sources.hub import HubId, could_be_hub_id, get_access_hint
from fairlead.data.storage.cache import cache_folder
from fairlead.errors import ConfigError, DataError
from fairlead.utils import messages
from fairlead.utils.files import acquire


def prepare_in_cache(kind: str, path: str) -> str:
    """Return a folder with the data set ``kind``, converted from the published files or the Hub ID ``path``.

    The folder is reused until the files change. A ``path`` that `fairlead prepare` wrote is returned as it is. Raises
    ConfigError for an unknown data set, and DataError if the files cannot be downloaded or converted.
    """
    check_options(kind, {})
    source = Path(path)
    if (source / MANIFEST).is_file():
        return path
    if not source.exists() and could_be_hub_id(path) and KINDS[kind].source.hub is not None:
        source = _download(KINDS[kind], HubId.parse(path))
    out = cache_folder() / "prepared" / f"{kind}-{hashlib.sha256(bytes(source.resolve())).hexdigest()[:16]}"
    manual_hint = f"convert it with `fairlead prepare {kind} --from {path} --out DIR`, and set data.path=DIR"
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with out.with_suffix(".lock").open("a+", encoding="utf-8") as lock_file:
            acquire(lock_file, wait=True)  # All ranks of a run, and all trials of a sweep, get here at once.
            try:
                prepare(kind, source, out)
            except ConfigError:  # A file in the cache is damaged. Nobody's edits are there to keep.
                shutil.rmtree(out)
                prepare(kind, source, out)
    except OSError as error:
        raise DataError(f"{path} cannot be converted into {out}: {error.strerror or error}", manual_hint) from error
    except DataError as error:
        hints = (error.hint, f"if {path} is not the published {kind} data, set data.prepare=null")
        raise DataError(error.message, "; ".join(filter(None, hints))) from error
    return str(out)


def _download(kind: Kind, hub_id: HubId) -> Path:
    """Download the published files, unless they are in the Hub's cache, and return their folder."""
    from huggingface_hub import snapshot_download

    messages.log(f"{kind.name}: {hub_id.path}, licence: {kind.licence}")
    try:
        folder = snapshot_download(
            hub_id.path, repo_type="dataset", revision=hub_id.revision or None, allow_patterns=list(kind.source.files)
        )
    except Exception as error:  # The Hub client raises many unrelated exception types.
        reason = str(error).strip().split("\n")[0]
        raise DataError(
            f"{hub_id.path} is not a local file and cannot be downloaded from the Hub: {reason}",
            get_access_hint(hub_id.path, error) or "check the name and the network, or set data.path to a local copy",
        ) from error
    return Path(folder)
