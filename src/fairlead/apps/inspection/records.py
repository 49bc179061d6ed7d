"""Summarises the data of a recipe. torch is only imported if the recipe has a model or a tokenizer."""

from __future__ import annotations

import json
import math
from itertools import islice
from pathlib import Path
from typing import Any

from fairlead.config import Recipe
from fairlead.config.resolve import flatten
from fairlead.data.columns.usage import IGNORED, UNUSED
from fairlead.data.filtering.filters import detect_record_type
from fairlead.data.formats import find_format, to_snake_case
from fairlead.data.prepare import MANIFEST
from fairlead.data.reading.convert import get_target_types
from fairlead.data.sources import read_rows
from fairlead.data.stats.measure import get_kind_name, measure
from fairlead.data.stats.rows import build_examples
from fairlead.data.stats.show import Inspection, Prepared
from fairlead.images.locations import use_image_settings
from fairlead.images.problems import collect_problems
from fairlead.results.tracking.progress import ProgressLines
from fairlead.run.inputs.data import PythonInputs, load_data, prepare_data

SCORES = ("chosen_score", "rejected_score")
"""Columns of a prepared data set that are shown as histograms."""
PREPARED = {
    "preference": "preference",
    "sft": "sft",
    "ranking": "ranking",
    "labelled": "labelled",
    "prompt": "prompts",
    "text": "pretrain",
}
"""The file name of each record type in a prepared folder, starting with the most informative type."""


def inspect_records(
    target: str, recipe: Recipe, record: type[Any], rows: int, *, derives_length: bool = False
) -> Inspection:
    """Return the statistics of a recipe's records with ``rows`` examples."""
    recipe = prepare_data(recipe, PythonInputs())
    records, held_out, counts = load_data(recipe, record, PythonInputs(), ProgressLines())
    model = recipe.model
    renderer = None
    if model.path or model.scratch or model.tokenizer:
        from fairlead.apps.inspection.tokenizer import load_renderer

        renderer, restored = load_renderer(recipe, records, derives_length=derives_length)
        records = list(restored)
    measures = measure(
        records,
        renderer,
        heldout=held_out,
        scores=_read_scores(recipe, get_kind_name(record)),
        tokenizer=model.tokenizer or model.path or ("trained on these records" if renderer else None),
    )
    return Inspection(
        target,
        counts["train"],
        measures,
        build_examples(records, measures, renderer, rows),
        _read_manifest(recipe),
        others=tuple(get_kind_name(other) for other in get_target_types(record)[1:]),
        unused=tuple(use.name for use in counts["train"].columns if use.role in (UNUSED, IGNORED)),
    )


def detect_record_kind(recipe: Recipe) -> str:
    """Return the most informative record type that a prepared folder, or the first rows of a file, provide."""
    path = _get_first_path(recipe)
    data = recipe.data
    if prepared := next((kind for kind in PREPARED if _find_prepared_file(path, kind)), None):
        return prepared
    if data.format != "auto":
        return get_kind_name(find_format(data.format).record)
    with use_image_settings(data.image_folder), collect_problems():  # Loading the records reports those problems.
        return get_kind_name(
            detect_record_type(str(path), columns=data.columns, labels=data.labels, ignore_columns=data.ignore_columns)
        )


def _get_first_path(recipe: Recipe) -> Path:
    path = recipe.data.path or ""
    return Path(path if isinstance(path, str) else path[0])


def _find_prepared_file(folder: Path, kind: str) -> Path | None:
    candidates = [folder / f"{PREPARED[kind]}{suffix}" for suffix in (".jsonl", ".parquet")]
    return next((file for file in candidates if file.is_file()), None)


def _read_scores(recipe: Recipe, kind: str) -> dict[str, list[float]]:
    """Return the chosen and rejected scores of a prepared folder, or of a file with the same columns."""
    path = _get_first_path(recipe)
    file = _find_prepared_file(path, kind) if path.is_dir() else path
    scores: dict[str, list[float]] = {name: [] for name in SCORES}
    if file is None or not file.is_file() or kind != "preference":
        return scores
    for row in islice(read_rows(file), recipe.data.limit):
        if not row.data.keys() >= scores.keys():
            break
        for name, values in scores.items():
            if isinstance(score := row.data[name], int | float) and math.isfinite(score):
                values.append(score)
    ignored = set(map(to_snake_case, recipe.data.ignore_columns))
    return {name: values for name, values in scores.items() if name not in ignored}


def _read_manifest(recipe: Recipe) -> Prepared | None:
    path = _get_first_path(recipe)
    if not (path / MANIFEST).is_file() or not any(_find_prepared_file(path, kind) for kind in PREPARED):
        return None
    manifest = json.loads((path / MANIFEST).read_bytes())
    counts = {key.replace(".", ", "): n for key, n in flatten(manifest["counts"]).items() if isinstance(n, int) and n}
    return Prepared({name: output["rows"] for name, output in manifest["outputs"].items()}, counts)
