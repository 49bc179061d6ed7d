"""Stores what labellers have typed until they save it with a choice. No export and no run reads a draft."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

from fairlead.apps.studio.tasks import Tasks, to_json
from fairlead.data.sources.labels import Kind

OF_LABEL = 0
OF_REPEAT = -1


class Draft(NamedTuple):
    item: int
    slot: int
    """The text box: `OF_LABEL`, `OF_REPEAT`, or the ID of the repeat whose response is being rewritten."""
    order: Sequence[int]
    edited: str | None
    reason: str | None


def get_slot(kind: Kind, repeat: int | None = None) -> int:
    if kind is Kind.REWRITE and repeat is not None:
        return repeat
    return OF_REPEAT if kind is Kind.REPEAT else OF_LABEL


class Drafts(Tasks):
    """The tasks in a label database, together with their drafts."""

    def read_drafts(self, task: str, person: str) -> dict[tuple[int, int], Draft]:
        """Return a person's drafts by their comparison and slot, the newest first."""
        query = "select item, slot, shown, edited, reason from drafts where task = ? and person = ? order by rowid desc"
        rows = self._query(query, task, person)
        return {(item, slot): Draft(item, slot, json.loads(shown), *texts) for item, slot, shown, *texts in rows}

    def _put_draft(self, task: str, person: str, draft: Draft) -> None:
        """A draft without any text is removed."""
        self._remove_draft(task, person, draft.item, draft.slot)
        if draft.edited or draft.reason:
            values = task, person, draft.item, draft.slot, to_json(list(draft.order)), draft.edited, draft.reason
            self._query("insert into drafts values (?, ?, ?, ?, ?, ?, ?)", *values)

    def _remove_draft(self, task: str, person: str, item: int, slot: int) -> None:
        self._query(
            "delete from drafts where task = ? and person = ? and item = ? and slot = ?", task, person, item, slot
        )
