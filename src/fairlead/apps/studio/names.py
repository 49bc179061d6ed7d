"""Checks the names of tasks and runs, which become the names of files."""

from __future__ import annotations

import re

from fairlead.data.sources import clip
from fairlead.errors import ConfigError

MAX_NAME_LENGTH = 80
MAX_NAME_BYTES = 200
"""A file system allows 255, and the studio appends suffixes."""


def check_file_name(name: str, kind: str) -> None:
    """Raise ConfigError unless ``name`` can be used as it is for a task or a run."""
    is_short = len(name) <= MAX_NAME_LENGTH and len(name.encode(errors="replace")) <= MAX_NAME_BYTES
    if not (is_short and re.fullmatch(r"[\w-][\w.-]*", name)):
        raise ConfigError(
            f"invalid {kind} name {clip(name)}",
            hint=f"use up to {MAX_NAME_LENGTH} letters, digits, hyphens and underscores, without spaces",
        )
