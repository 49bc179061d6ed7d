"""Identifies the content of what a run reads: data, models, other files and functions. This module imports no torch.

A file that nothing reads, such as a model card or the `.DS_Store` of macOS, has no part in the hash of its folder.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from fairlead.data.sources import find_workbook, list_data_files, read_source
from fairlead.errors import RunError
from fairlead.models.loading.fingerprint import hash_model_files
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.results.tracking.upgrade import matches_former_hash
from fairlead.run.settings.code_hashes import hash_imported_files
from fairlead.utils.files import combine_hashes, file_sha256

MODEL_MARKERS = ("config.json", "adapter_config.json", "tokenizer_config.json")
MAX_LISTED_FILES = 1000
"""Up to this many files of a folder are recorded one by one, so that a refusal can name the one that has changed."""

INPUTS = (
    *("path", "eval_path", "retention_prompts", "text", "tokenizer", "reward", "eval_rewards", "watch"),
    *("prompts", "pairs", "demonstrations", "scores"),
    *("merge", "baselines", "generate", "score", "select"),
)
"""Settings that name files, folders or functions. A name matches any part of a dotted key."""
_OTHER_INPUTS = ("algorithm", "clean", "discard", "teacher", "tools", "environment_factory", "agent", "contamination")
_NOT_INPUTS = ("run.", "data.cache", "data.image_folder", "train.metric")
_TEXTS = frozenset({"stop", "system_prompt", "columns", "labels", "chat_template_kwargs"})
"""Settings whose values are never paths, even if one such as the stop string "/" looks like it."""
_FUNCTION = re.compile(r"(.+\.py|[\w.]+):([\w.]+)")

BUILTIN_REWARD_HASHES = {
    "fairlead.demo.chat": "26ec20d1b87e5eb02768a0368eea2b2e05510d61e9be54b76562a01bbcbfd149",
    "fairlead.demo.gold": "2e6ddbee96ed039d3f25a7a4d1e7cebb52693d9cce188b5e79b38ab70c540244",
    "fairlead.demo.walks": "e899848a3d86e95146d186c2e681dad8ed101953bd7146396570568ca02d0b9f",
}
"""Fixed identities of the reward modules that built-in pipelines use.

A pipeline normally identifies a reward function by the hash of its source file. These are fixed instead, so that
editing a comment does not rerun users' finished stages. Change an entry when its scores change.
"""

Entry = dict[str, Any]
"""An input in the manifest: its `path`, and a `sha256`, a `revision` or a function's `source` and `imports`."""


def identify_input(name: str) -> Entry | None:
    """Return the entry of a local file, folder, sheet or function, or None if ``name`` is none of these."""
    try:
        if book := find_workbook(name):  # Saving a workbook changes its bytes, even if no cell has changed.
            return {"path": name, "sha256": _hash_rows(name), "files": {book.name: file_sha256(book)}}
        if os.path.isfile(name):
            return {"path": name, "sha256": file_sha256(name)}
        if os.path.isdir(name):
            files = _hash_files(Path(name))
            listed = {"files": files} if len(files) <= MAX_LISTED_FILES else {}
            return {"path": name, "sha256": combine_hashes(files), **listed}
        source = _hash_function(name)
        imports = hash_imports(name)
    except OSError as error:
        raise RunError(f"{name} cannot be read: {error.strerror}", "check the path and its permissions") from error
    return None if source is None else {"path": name, "source": source, **({"imports": imports} if imports else {})}


def hash_input(name: str) -> str | None:
    entry = identify_input(name)
    return None if entry is None else entry.get("sha256") or entry["source"]


def _hash_rows(name: str) -> str:
    digest = hashlib.sha256()
    for row in read_source(name):
        digest.update(json.dumps(row.data, default=str).encode())
    return digest.hexdigest()


def find_model_folder(path: Path) -> Path | None:
    """Return the folder itself if it has a model or a tokenizer, or the `model/` of a run."""
    folders = (folder for folder in (path / "model", path) for name in MODEL_MARKERS if (folder / name).is_file())
    return next(folders, None)


def _hash_files(path: Path) -> dict[str, str]:
    folder = find_model_folder(path)
    if folder is None:
        return {name: file_sha256(path / name) for name in list_data_files(path)}
    return hash_model_files(folder)


def _hash_function(name: str) -> str | None:
    """Hash the whole file, because the function may depend on anything in it."""
    if not (match := _FUNCTION.fullmatch(name)):
        return None
    module, function = match.groups()
    if module in BUILTIN_REWARD_HASHES:
        return BUILTIN_REWARD_HASHES[module]
    if module == "__main__":  # A script also contains the call that starts the run, and a notebook has no file.
        with suppress(AttributeError, OSError, TypeError):
            return hashlib.sha256(inspect.getsource(getattr(sys.modules[module], function)).encode()).hexdigest()
        return None
    file = _find_source_file(module)
    return None if file is None else file_sha256(file)


def hash_imports(name: str) -> dict[str, str]:
    """Return the hashes of the user's files that a function's file imports. Any other name has none."""
    match = _FUNCTION.fullmatch(name)
    if not match or match[1] == "__main__" or find_workbook(name):  # `train.xlsx:sheet` would import `train.py`.
        return {}
    file = _find_source_file(match[1])
    return {} if file is None else hash_imported_files(file)


def _find_source_file(module: str) -> Path | None:
    file = module if module.endswith(".py") else find_module_file(module) or f"{module.replace('.', '/')}.py"
    return Path(file) if os.path.isfile(file) else None


def find_module_file(module: str) -> Path | None:
    """Return the source file of a Python module, or None if it has none."""
    try:
        spec = find_spec(module)
    except (ImportError, ValueError):
        return None
    return Path(spec.origin) if spec is not None and spec.has_location and spec.origin else None


# --- the inputs that settings name -----------------------------------------------------------------------------------


def may_name_input(key: str, value: str) -> bool:
    names = key.split(".")
    if not _TEXTS.isdisjoint(names):
        return False
    return "/" in value or os.sep in value or not {*INPUTS, *_OTHER_INPUTS}.isdisjoint(names)


def iter_texts(value: Any, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield every string in nested settings, with its dotted key."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from iter_texts(item, f"{key}.{name}" if key else str(name))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from iter_texts(item, key)
    elif isinstance(value, str):
        yield key, value


def identify_named_inputs(settings: Mapping[str, Any], known: Iterable[str] = ()) -> dict[str, Entry]:
    """Return an entry for each input that a recipe names, except the ``known`` ones, as in `SETTING: NAME`.

    A function may write to a file that its arguments name, and each image has its own hash.
    """
    seen = set(known)
    entries: dict[str, Entry] = {}
    for key, name in iter_texts(settings):
        is_excluded = key.startswith(_NOT_INPUTS) or "arguments" in key.split(".")
        if name not in seen and not is_excluded and may_name_input(key, name) and (entry := identify_input(name)):
            entries[f"{key}: {name}"] = entry
            seen.add(name)
    return entries


# --- comparing inputs ------------------------------------------------------------------------------------------------


def has_same_content(old: Entry, new: Entry) -> bool:
    """An edited function does not count, because a run that it has stopped must be able to continue."""
    if old.get("revision") != new.get("revision"):
        return False
    if "sha256" not in old or old["sha256"] == new.get("sha256"):
        return True
    path = Path(new["path"])
    return "files" not in old and matches_former_hash(old["sha256"], find_model_folder(path) or path)


def list_changed_inputs(old: Mapping[str, Entry], new: Mapping[str, Entry]) -> list[str]:
    """Return each setting whose input has other content, with the file that has changed."""
    changed = [key for key in new if key in old and not has_same_content(old[key], new[key])]
    return [_name_change(key, old[key], new[key]) for key in changed]


def _name_change(key: str, old: Entry, new: Entry) -> str:
    path = new["path"]
    if os.path.isdir(path) and "files" in old and "files" in new:
        names = sorted({name for name, _ in old["files"].items() ^ new["files"].items()})
        path = f"{', '.join(names[:3])}{' and others' if len(names) > 3 else ''} in {path}"
    return f"{key.partition(': ')[0]} ({path})"


def list_edited_functions(old: Mapping[str, Entry], new: Mapping[str, Entry]) -> list[str]:
    edited = [key for key, entry in new.items() if key in old and _is_edited(old[key], entry)]
    return [f"the {key} argument" if new[key]["path"] == IN_MEMORY else new[key]["path"] for key in edited]


def _is_edited(old: Entry, new: Entry) -> bool:
    """A hash that the old entry lacks does not count, because earlier versions recorded fewer."""
    before, now = ({"": entry.get("source"), **entry.get("imports", {})} for entry in (old, new))
    return any(before.get(name) not in (None, digest) for name, digest in now.items())
