"""Combine several data sets and their column mappings into the recipe's `data` section."""

from __future__ import annotations

from dataclasses import dataclass, field

from fairlead.apps.migration.draft import RecipeDraft


@dataclass(frozen=True, slots=True)
class DataSource:
    path: str
    columns: dict[str, str] = field(default_factory=dict[str, str])
    """Maps fields to columns, where their names differ."""


def put_sources(draft: RecipeDraft, sources: list[DataSource], key: str) -> None:
    """Write the paths and columns of ``sources`` to the recipe. ``key`` is the source toolkit's setting for them."""
    paths = [source.path for source in sources]
    draft.put("data.path", paths[0] if len(paths) == 1 else paths, key)

    columns = sources[0].columns
    if any(source.columns != columns for source in sources):
        draft.note_unsupported(
            f"{key}: columns", "data.columns applies to all sources; use the same column names in every file"
        )
        return
    for name, column in columns.items():
        draft.put(f"data.columns.{name}", column, key)
