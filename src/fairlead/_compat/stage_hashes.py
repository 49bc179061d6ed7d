"""Hashes the inputs of a pipeline's stage as versions up to 0.4 did, so that their stages are not run again."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from fairlead._compat.releases import BUILTIN_REWARD_HASHES
from fairlead.run.input_hashes import INPUTS, find_module_file
from fairlead.utils.files import file_sha256, tree_sha256


def hash_former_input(key: str, value: str) -> str | None:
    if key not in (*INPUTS, "algorithm", "clean", "discard") and "/" not in value and os.sep not in value:
        return None
    path = Path(value)
    with suppress(OSError):
        if re.fullmatch(r".+\.py:[\w.]+", value):
            path = Path(value.rpartition(":")[0])
        elif re.fullmatch(r"[\w.]+:\w+", value) and not path.exists():
            module = value.partition(":")[0]
            if module in BUILTIN_REWARD_HASHES:
                return BUILTIN_REWARD_HASHES[module]
            path = find_module_file(module) or path
        if path.is_dir():
            return tree_sha256(path / "model" if (path / "model").is_dir() else path)
        if path.is_file():
            return file_sha256(path)
    return None
