"""Compares the responses of a finished run with the good and the bad responses of its file."""

from __future__ import annotations

from pathlib import Path
from typing import cast

from fairlead.algorithms import find
from fairlead.config import Recipe
from fairlead.data.disputes import divide_records, list_examples
from fairlead.results.diagnostics import damage
from fairlead.results.diagnostics.standing import Standing, measure_standing
from fairlead.results.tracking import RunDirectory
from fairlead.run.inputs.data import PythonInputs, follow_manifest, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.types import Labelled, Preference


def measure_run(folder: Path) -> Standing | None:
    """Return None if the run has no response check, or no file of feedback in which the classifier finds a pattern."""
    run = RunDirectory(folder)
    recipe = resolve(run.recipe).recipe
    kind = _find_record_type(recipe)
    if kind is None or not (folder / damage.FILE_NAME).is_file():
        return None

    _, records, _, _ = load_splits(recipe, kind, follow_manifest(PythonInputs(), run.read_manifest()))
    _, examples, labels = zip(*list_examples(records, divide_records(len(records))[0]), strict=True)
    return measure_standing(examples, labels, cast(damage.CheckRecord, run.read_json(damage.FILE_NAME)))


def _find_record_type(recipe: Recipe) -> type[Preference] | type[Labelled] | None:
    """SFT and PPO see only a part of each row, so `data.read_as` says what their file has."""
    if recipe.data.read_as is not None:
        return Labelled if recipe.data.read_as == "labelled" else Preference
    own = find(recipe.algorithm).record(recipe.settings)
    return next((kind for kind in (Preference, Labelled) if kind is own), None)
