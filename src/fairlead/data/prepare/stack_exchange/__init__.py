"""Converts Stack Exchange data dumps of any size into questions with scored answers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from .dump import posts_files
from .options import StackExchangeOptions
from .questions import Answer, Question, answer_score, sample_pairs

__all__ = ["Answer", "Question", "StackExchangeOptions", "answer_score", "posts_files", "sample_pairs", "write"]


def write(
    files: Sequence[Path], folder: Path, options: StackExchangeOptions, seed: int, say: Callable[[str], None]
) -> dict[str, Any]:
    """Write the non-empty Parquet outputs into ``folder``, and ``authors.parquet`` if there is a ``Users.xml``.

    ``files`` come from `posts_files`. Returns the number of posts ``read``, ``kept`` and ``dropped`` by reason, and
    statistics on the ``splits``, ``pairs`` and answer ``scores``.

    Raises DataError for a damaged archive, invalid XML (see ``options.on_error``) or a full disk.
    """
    from .convert import convert_dump

    return convert_dump(files, folder, options, seed, say)
