"""Read LLaMA-Factory's `dataset_info.json`, which maps data set names to locations and columns."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.apps.migration.draft import RecipeDraft, ignore_keys
from fairlead.apps.migration.sources import DataSource
from fairlead.errors import ConfigError

FILE = "dataset_info.json"
COLUMNS = {
    "prompt": "instruction",
    "query": "input",
    "response": "output",
    "kto_tag": "label",
    "messages": "messages",
    "history": "history",
    "system": "system",
    "tools": "tools",
    "chosen": "chosen",
    "rejected": "rejected",
    "images": "images",
}
"""Maps LLaMA-Factory's column roles to Fairlead's fields."""
SPEAKERS = ignore_keys(
    "system user human assistant gpt observation function tool function_call role from content value"
)
"""The conversation tags that Fairlead also recognises."""
MAX_PARENT_FOLDERS = 4
"""The number of parent folders searched for `dataset_dir`, so that examples/train_lora/x.yaml finds data/."""


def find_info(folder: Path, directory: str) -> Path | None:
    """Search the configuration's folder, the working directory and the parent folders for `dataset_info.json`."""
    parents = folder.absolute().parents[:MAX_PARENT_FOLDERS]
    candidates = [folder / directory, folder, Path(directory)]
    candidates += [parent / directory for parent in parents]
    for candidate in candidates:
        if (candidate / FILE).is_file():
            return candidate / FILE
    return None


def read_info(path: Path) -> dict[str, Any]:
    try:
        info = json.loads(path.read_text("utf-8-sig"))
    except (OSError, ValueError) as error:
        hint = "it must be a JSON object that maps names to data sets"
        raise ConfigError(f"{path} cannot be read: {error}", hint) from error
    if not isinstance(info, dict):
        raise ConfigError(f"{path}: expected an object that maps names to data sets, got {type(info).__name__}")
    return info


def find_source(
    draft: RecipeDraft, name: str, info: Mapping[str, Any], path: Path, *, is_text: bool
) -> DataSource | None:
    """Return the location and columns of a data set, or add a note and return None if it cannot be located.

    With ``is_text``, the prompt column is used as plain text for pretraining.
    """
    entry = info.get(name)
    if not isinstance(entry, dict):
        draft.note_unsupported(
            f"dataset: {name}", f"it is not listed in {path}; set data.path to its file, folder or Hub ID"
        )
        return None

    hub_id = entry.get("hf_hub_url")
    if hub_id:
        location = f"{hub_id}:{entry['subset']}" if entry.get("subset") else str(hub_id)
    elif entry.get("file_name"):
        location = str(path.parent / str(entry["file_name"]))
    else:
        draft.note_unsupported(
            f"dataset: {name}", "it is not a file or a Hugging Face Hub ID; download it and set data.path"
        )
        return None

    tags = [str(tag) for tag in (entry.get("tags") or {}).values() if tag not in SPEAKERS]
    unsupported = [key for key in ("folder", "num_samples", "videos", "audios") if entry.get(key)]
    if tags:
        draft.note_unsupported(
            f"dataset: {name}: tags", f"the tags {', '.join(tags)} are not recognised; rename them in the data"
        )
    if unsupported:
        draft.note_unsupported(
            f"dataset: {name}: {', '.join(unsupported)}", "the whole source is read, and only its text is used"
        )

    return DataSource(location, _convert_columns(entry.get("columns") or {}, is_text=is_text))


def _convert_columns(columns_by_role: Mapping[str, Any], *, is_text: bool) -> dict[str, str]:
    """Map Fairlead's fields to their columns, omitting the columns that have a default name."""
    columns = {COLUMNS[role]: str(column) for role, column in columns_by_role.items() if role in COLUMNS}
    if is_text:
        columns = {"text": columns.get("instruction", "instruction")}
    if columns.get("messages") == "conversations":
        del columns["messages"]
    return {field: column for field, column in columns.items() if column != field}
