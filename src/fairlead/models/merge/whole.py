"""Provides a folder with the full weights of a policy. An adapter is merged once, and the result is cached."""

from __future__ import annotations

from pathlib import Path

from fairlead.errors import ModelError, RunError
from fairlead.models.merge.run import merge
from fairlead.models.merge.source import MergeSource
from fairlead.results.diagnostics.outcome import warn_if_unusable
from fairlead.utils import messages
from fairlead.utils.files import acquire, get_cache_folder


def find_policy(run: str) -> MergeSource:
    """Return the base and the adapters of a policy without loading them. Raises ModelError for a reward model."""
    source = MergeSource.find(run)
    if source.scores:
        raise ModelError(f"{run} is a reward model, so it cannot generate text", hint="use a policy, such as a DPO run")
    return source


def get_cached_location(source: MergeSource) -> Path:
    return get_cache_folder("merged") / source.model.fingerprint[:16]


def get_merged_folder(run: str) -> Path:
    """Return a folder with the full weights of a run, a model folder, a GGUF file or a Hub ID.

    Merged adapters are cached under their fingerprint. If another process is merging the same adapter, this
    waits for it and uses its result.

    Raises:
        ModelError: if ``run`` is a reward model, is not a model, or cannot be merged.
        RunError: if the cache cannot be written.
    """
    source = find_policy(run)
    if not source.deltas:
        warn_if_unusable(run)
        return source.base
    folder = get_cached_location(source)
    if folder.is_dir():  # `merge` gives the folder its name only when it is complete.
        warn_if_unusable(run)
        return folder
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        queue = folder.with_name(f".{folder.name}.queue").open("a", encoding="utf-8")  # `merge` has its own lock.
    except OSError as error:
        raise RunError(
            f"cannot write the merged model to {folder.parent}: {error.strerror}",
            hint="set XDG_CACHE_HOME to a writable folder",
        ) from error
    with queue:
        if not acquire(queue):
            messages.log(f"waiting for another process that is merging {run}")
            acquire(queue, wait=True)
        if not folder.is_dir():
            messages.log(f"merging {run} into its base model; the result is cached in {folder}")
            merge(run, folder)
    return folder
