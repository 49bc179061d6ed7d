"""Lists the settings and inputs in which runs differ, for the Compare page."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fairlead.results.diagnostics.callers import get_align_settings, read_stored_pipeline
from fairlead.results.diagnostics.runs import Row, as_list, as_mapping, as_text, flatten
from fairlead.results.report.page import format_setting
from fairlead.results.report.run_files import read_json, read_recipe
from fairlead.run.settings.identity import is_free

NOT_SET = "not set"
HASH_CHARACTERS = 8
_STAGE_PREFIX = re.compile(r"^(stages\.[^.]+\.)+")


def list_pipeline_differences(runs: Sequence[Path]) -> list[list[str]]:
    """Like `list_differences`, for runs that include a pipeline.

    The recipe of a pipeline is that of one stage, so this compares what the person has set.
    """
    pipelines = [read_stored_pipeline(run) for run in runs]
    chosen = [_list_chosen(run, pipeline) for run, pipeline in zip(runs, pipelines, strict=True)]
    rows = _compare(chosen, missing=NOT_SET)
    if not rows:  # The plan of `align` may have been edited, or made by another version.
        rows = _compare([_flatten_pipeline(pipeline) for pipeline in pipelines], missing=NOT_SET)
    return rows


def list_differences(recipes: Sequence[Row]) -> list[list[str]]:
    """Return the settings that tell recipes apart, each followed by its value in every one.

    That leaves out those which cannot affect a model, which only some of the algorithms have, or which every run chose
    automatically. A section that is switched off in one run counts as one setting.
    """
    automatic = set.intersection(*(set(as_mapping(each.get("auto")) or as_list(each.get("auto"))) for each in recipes))
    settings = [{key: value for key, value in flatten(each) if _affects_model(key)} for each in recipes]
    return [row for row in _compare(settings, missing=None) if row[0] not in automatic]


def _affects_model(key: str) -> bool:
    return not is_free(key) and key.partition(".")[0] not in ("run", "auto")


def _affects_result(key: str) -> bool:
    """A metric changes no stage's model, but it decides between the stages."""
    return _affects_model(key) or key == "train.metric"


def _compare(settings: Sequence[Row], *, missing: str | None) -> list[list[str]]:
    """``missing`` is shown for a setting that a run lacks. If it is None, such a setting is left out."""

    def format_value(values: Row, key: str) -> str | None:
        if key in values:
            return format_setting(values[key])
        return "on" if any(name.startswith(f"{key}.") for name in values) else missing

    rows = ([key, *(format_value(each, key) for each in settings)] for key in _list_keys(settings))
    return [list(map(str, row)) for row in rows if None not in row and len(set(row[1:])) > 1]


def _list_keys(mappings: Sequence[Row]) -> list[str]:
    return list(dict.fromkeys(key for each in mappings for key in each))


def _list_chosen(run: Path, pipeline: Row) -> Row:
    """Return the `stages` that train, and the settings that the person has given."""
    if not pipeline:
        recipe = read_recipe(run)
        settings = dict(flatten(recipe))
        keys = as_list(as_mapping(read_json(run / "manifest.json").get("chosen")).get("settings")) or list(settings)
        prefixes = tuple(f"{key}." for key in keys)
        chosen = {key: value for key, value in settings.items() if f"{key}.".startswith(prefixes)}
        return {"stages": recipe.get("algorithm")} | {key: chosen[key] for key in filter(_affects_result, chosen)}

    stages = as_mapping(pipeline.get("stages"))
    trained = [name for name, spec in stages.items() if as_mapping(spec).keys() & {"train", "repeat"}]
    if not (settings := get_align_settings(pipeline)):
        return {"stages": ", ".join(trained)} | _flatten_pipeline(pipeline)
    return {"stages": ", ".join(trained)} | _flatten_alignment(settings, trained)


def _flatten_alignment(settings: Mapping[str, Any], stages: Sequence[str]) -> Row:
    """`align` accepts `dpo.beta`, `dpo.dpo.beta` and `stages.dpo.beta` for one setting. This returns the first form."""
    flat: Row = {}
    for key, value in flatten(settings):
        stage, _, setting = key.removeprefix("stages.").partition(".")
        if stage in stages and setting:
            setting = setting.removeprefix(f"{stage}.")
            key = f"{stage}.{setting}"
        if _affects_result(key) and (stage not in stages or _affects_result(setting)):
            flat[key] = value
    return flat


def _flatten_pipeline(pipeline: Row) -> Row:
    """Return the content of a pipeline file without its location and its reports."""
    stages = {name: spec for name, spec in as_mapping(pipeline.get("stages")).items() if "report" not in spec}
    values = {key: value for key, value in pipeline.items() if key not in ("name", "directory", "about")}
    pairs = flatten(values | {"stages": stages})
    return {key: value for key, value in pairs if _affects_result(_STAGE_PREFIX.sub("", key))}


def list_input_differences(runs: Sequence[Path]) -> list[list[str]]:
    """Return the files and models that had different content under the same name."""
    return _compare([_read_versions(run) for run in runs], missing=None)


def _read_versions(run: Path) -> Row:
    """Return the hash or the revision of each input of a run and of its stages."""
    versions: Row = {}
    for manifest in (*sorted(run.glob("*/manifest.json")), run / "manifest.json"):
        for name, entry in as_mapping(read_json(manifest).get("inputs")).items():
            entry = as_mapping(entry)
            if version := entry.get("sha256") or entry.get("revision"):
                versions[f"content of {name} ({entry.get('path')})"] = as_text(version)[:HASH_CHARACTERS]
    return versions
