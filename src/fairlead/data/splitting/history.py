"""Remembers which prompts a model was trained on, so that no later run takes them for held-out evidence."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.data.splitting.variants import Identities
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_run_folder

FILE_NAME = "prompt_history.npz"
Mask = NDArray[np.bool_]


def _create_empty() -> Identities:
    return np.empty(0, np.uint64)


@dataclass(frozen=True, slots=True)
class History:
    """The prompts of a run and of all runs that it continues, as hashes of `identify_prompts`."""

    trained: Identities = field(default_factory=_create_empty)
    heldout: Identities = field(default_factory=_create_empty)
    """Those that some run has held out, and none has trained on."""

    def __bool__(self) -> bool:
        return bool(self.trained.size)

    def extend(self, trained: Identities, heldout: Identities) -> History:
        trained = np.union1d(self.trained, trained)
        return History(trained, np.setdiff1d(np.union1d(self.heldout, heldout), trained))

    def adjust_split(self, is_heldout: Mask, identities: Identities, groups: NDArray[Any]) -> Mask:
        """Return which rows to hold out, so that each prompt stays on the side on which it was.

        ``is_heldout`` is the split of a run without predecessors. The rows of one of the ``groups`` stay together.
        """

        def count(rows: Mask) -> int:
            return len(np.unique(groups[rows]))

        was_trained = np.isin(groups, groups[np.isin(identities, self.trained)])
        was_heldout = np.isin(groups, groups[np.isin(identities, self.heldout)])

        # A file that consists mostly of earlier held-out prompts is meant to be trained on.
        inherits = count(was_heldout) <= count(~was_heldout)
        unseen = ((is_heldout | was_heldout) if inherits else is_heldout) & ~was_trained

        # Prompts that were trained on still serve the curves and the check for damage. The verdict discounts them.
        is_usable = count(unseen) >= min(MIN_PROMPTS, count(is_heldout)) and not unseen.all()
        return unseen if is_usable else is_heldout

    def save(self, run: RunDirectory) -> None:
        content = BytesIO()
        np.savez(content, trained=self.trained, heldout=self.heldout)
        run.write_bytes(FILE_NAME, content.getvalue())


def read_history(model: str | None) -> History:
    """Return the history of a run's model, also after a merge. Any other model has an empty one."""
    if model is None:
        return History()
    folder = Path(model)
    if (merge := folder / "merge.json").is_file():
        adapters = json.loads(merge.read_bytes()).get("adapters")
        folder = Path(adapters[-1]["path"]) if adapters else folder

    file = get_run_folder(folder) / FILE_NAME
    if not file.is_file():
        return History()
    with np.load(file) as stored:
        return History(stored["trained"], stored["heldout"])
