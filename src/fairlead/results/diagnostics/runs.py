"""Reads run directories and the evaluation results of other models. Missing and damaged files are recorded."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from fairlead.config.files import parse_yaml
from fairlead.errors import ConfigError, RunError
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.tracking.results import (
    get_model_name,
    get_results_folder,
    get_run_folder,
    identify_model,
    read_evaluated_model,
)
from fairlead.results.tracking.upgrade import rename_settings, upgrade_metrics, upgrade_summary

Row = dict[str, Any]
"""One JSON object of a file."""

_LARGEST = 1e100


@dataclass(frozen=True, slots=True)
class Run:
    """The contents of a run directory, or the evaluation results of a model that was not trained here.

    Attributes:
        estimates: The metrics of the evaluation.
        before: The reference model's results on the same prompts.
        metrics: The training metrics, with one row per step in ascending order.
        watched: The responses to the `eval_prompts` of an online algorithm.
        reward_quality: The calibration curve and accuracy bins of a reward model.
        best: The metrics of each best-of-n evaluation, by name.
        missing: The names of expected files that do not exist.
        damage: A message for each file that could not be read completely.
    """

    name: str
    path: Path
    manifest: Row
    evaluation: Row
    estimates: dict[str, Estimate]
    responses: list[Row]
    before: Run | None = None
    recipe: Row = field(default_factory=Row)
    summary: Row = field(default_factory=Row)
    metrics: list[Row] = field(default_factory=list[Row])
    samples: list[Row] = field(default_factory=list[Row])
    watched: list[Row] = field(default_factory=list[Row])
    alarms: list[Row] = field(default_factory=list[Row])
    reward_quality: Row = field(default_factory=Row)
    best: dict[str, dict[str, Estimate]] = field(default_factory=dict[str, dict[str, Estimate]])
    missing: tuple[str, ...] = ()
    damage: tuple[str, ...] = ()

    @property
    def origin(self) -> str:
        """An identifier of the model that does not depend on the working directory."""
        return str(self.manifest.get("model") or self.path.resolve())

    @property
    def is_trained(self) -> bool:
        """Whether this is a training run, as opposed to a model that was only evaluated."""
        return "model" not in self.manifest

    @property
    def trained_in(self) -> Path:
        """The folder with the checkpoints and `best/`. For a pipeline's result, it is that of a stage."""
        return self.path / str(self.summary.get("model_stage", ""))

    @property
    def has_other_weights(self) -> bool:
        """Whether a pipeline has repaired the model of `trained_in`, or has delivered its starting model instead."""
        return bool(self.summary.get("repaired") or self.summary.get("untrained"))

    @property
    def created(self) -> str:
        return str(self.manifest.get("created") or "")

    @property
    def algorithm(self) -> str:
        return str(self.manifest.get("algorithm") or self.recipe.get("algorithm") or "unknown")

    def get_score_sign(self, name: str | None) -> int:
        """Return -1 for a score that was evaluated as `lower_is_better`, and 1 for any other."""
        return -1 if name in as_list(self.evaluation.get("lower_is_better")) else 1

    @property
    def notes(self) -> list[Any]:
        return as_list(self.manifest.get("notes"))

    @property
    def end(self) -> Row:
        """The status, steps, tokens and seconds from the summary, or else from the last logged step."""
        last = self.metrics[-1] if self.metrics else {}
        timed = last if "model_stage" in self.summary else self.summary  # A pipeline's time is that of all stages.
        return {
            "status": str(self.summary.get("status") or ("unfinished" if self.metrics else "not started")),
            "steps": self.summary.get("steps", last.get("step")),
            "tokens": self.summary.get("tokens", last.get("tokens")),
            "seconds": timed.get("seconds", last.get("seconds")),
        }

    def points(self, *names: str) -> list[tuple[float, ...]]:
        """Return (step, value, ...) for each step at which all of the named metrics are finite."""
        rows = ([finite(row.get(name)) for name in ("step", *names)] for row in self.metrics)
        return [tuple(v for v in row if v is not None) for row in rows if None not in row]


def read_runs(paths: Sequence[Path]) -> list[Run]:
    """Read runs in the given order, without duplicates and with unique names.

    A pipeline's folder is expanded to its runs in order of creation. Raises RunError if a path contains no run.
    """
    runs: dict[Path, Run] = {}
    unknown: list[Path] = []
    for path in map(Path, paths):
        expanded = _expand(find_results_folder(path))
        unknown += [] if expanded else [path]
        for run in expanded:
            runs.setdefault(run.path.resolve(), run)
    references = {run.before.origin for run in runs.values() if run.before}
    for path in unknown:  # A model without results of its own is accepted if it was a run's reference.
        if identify_model(path) not in references:
            raise _explain_missing_run(path)
    if not runs:
        raise RunError("no run directory was given", hint="pass at least one, such as runs/dpo")
    return _make_names_unique(list(runs.values()))


def find_results_folder(path: Path, home: Path | None = None) -> Path:
    """Return the folder with a model's results: its run directory, or a separate folder under ``home``."""
    run = get_run_folder(path)
    separate = get_results_folder(path, home)
    return run if _is_run(run) or read_evaluated_model(separate) != identify_model(path) else separate


def read_run(path: Path) -> Run:
    """Read one run directory, which may be incomplete."""
    missing: list[str] = []
    damage: list[str] = []

    def text(file: str, *, is_optional: bool = False) -> str | None:
        try:
            return (path / file).read_bytes().decode("utf-8-sig", errors="replace")
        except FileNotFoundError:
            if not is_optional:
                missing.append(file)
        except OSError as error:
            damage.append(f"{file} cannot be read ({error.strerror})")
        return None

    def mapping(file: str, parse: Callable[[str], object], *, is_optional: bool = False) -> Row:
        if (content := text(file, is_optional=is_optional)) is None:
            return {}
        try:
            value = parse(content)
        except (ValueError, RecursionError, ConfigError):
            value = None
        if isinstance(value, dict):
            return value
        damage.append(f"{file} is not readable")
        return {}

    def rows(file: str, *, is_optional: bool = False) -> list[Row]:
        # splitlines() would also split at U+0085 and U+2028, which may occur inside a JSON string.
        lines = [
            _parse_object(line) for line in (text(file, is_optional=is_optional) or "").split("\n") if line.strip()
        ]
        parsed = [line for line in lines if line is not None]
        if len(parsed) < len(lines):
            damage.append(f"{file} has unreadable lines ({len(lines) - len(parsed)})")
        return parsed

    evaluation = mapping("evaluation/metrics.json", json.loads)
    best = {
        file.stem: mapping(f"evaluation/{file.name}", json.loads) for file in path.glob("evaluation/best_of_*.json")
    }
    manifest = mapping("manifest.json", json.loads)
    is_model = "model" in manifest
    reference = mapping("evaluation/reference.json", json.loads, is_optional=True)
    return Run(
        name=str(manifest["name"]) if is_model and manifest.get("name") else path.resolve().name,
        path=path,
        recipe=rename_settings(mapping("recipe.yaml", partial(parse_yaml, place="recipe.yaml"), is_optional=is_model)),
        manifest=manifest,
        summary=upgrade_summary(mapping("summary.json", json.loads, is_optional=is_model)),
        metrics=_merge_by_step(rows("metrics.jsonl", is_optional=is_model)),
        samples=rows("samples.jsonl", is_optional=is_model),
        watched=rows("eval_prompts.jsonl", is_optional=True),
        alarms=rows("alarms.jsonl", is_optional=is_model),
        evaluation=evaluation,
        estimates=parse_estimates(evaluation.get("metrics")),
        reward_quality=mapping("evaluation/reward_quality.json", json.loads, is_optional=True),
        best={name: parse_estimates(result.get("metrics")) for name, result in sorted(best.items())},
        responses=rows("evaluation/responses.jsonl"),
        before=_build_reference(reference, rows("evaluation/reference.jsonl", is_optional=True)) if reference else None,
        missing=tuple(missing),
        damage=tuple(damage),
    )


def _build_reference(evaluation: Row, responses: list[Row]) -> Run:
    """Build the reference model's `Run` from the results that are stored with a run's evaluation."""
    origin = str(evaluation.get("model"))
    name = str(evaluation.get("run") or get_model_name(origin))
    estimates = parse_estimates(evaluation.get("metrics"))
    return Run(name, Path(origin), {"model": origin}, evaluation, estimates, responses)


def parse_estimates(metrics: object) -> dict[str, Estimate]:
    """Parse `{name: {mean, low, high, n}}`, skipping entries without a finite mean."""
    estimates: dict[str, Estimate] = {}
    for name, value in as_mapping(metrics).items():
        fields = {key: finite(as_mapping(value).get(key)) for key in ("mean", "low", "high", "n")}
        if (mean := fields["mean"]) is not None:
            n = fields["n"]
            estimates[str(name)] = Estimate(mean, fields["low"], fields["high"], None if n is None else int(n))
    return estimates


def finite(value: object) -> float | None:
    """Return a value as a float, or None if it is not a finite number or is too large to square safely."""
    return float(value) if isinstance(value, (int, float)) and abs(value) <= _LARGEST else None


def as_mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def as_text(prompt: object) -> str:
    """Convert a prompt to text. Each message of a conversation is prefixed with its role."""
    if isinstance(prompt, list):
        turns = (as_mapping(turn) for turn in prompt)
        return "\n\n".join(f"{turn.get('role', '')}: {turn.get('content', '')}" for turn in turns)
    return "" if prompt is None else str(prompt)


def flatten(mapping: Mapping[str, Any], prefix: str = "") -> list[tuple[str, Any]]:
    """Return the (dotted key, value) pairs of a nested mapping."""
    pairs: list[tuple[str, Any]] = []
    for key, value in mapping.items():
        name = f"{prefix}{key}"
        pairs += flatten(value, f"{name}.") if isinstance(value, dict) and value else [(name, value)]
    return pairs


def _is_run(path: Path) -> bool:
    return (path / "manifest.json").is_file() or (path / "recipe.yaml").is_file()


def get_delivered_stage(summary: Mapping[str, Any]) -> str | None:
    """Return the stage whose model a pipeline has delivered. There is none if it has kept the user's model."""
    return None if summary.get("untrained") else summary.get("model_stage")


def _expand(path: Path) -> list[Run]:
    try:
        summary = _parse_object((path / "summary.json").read_text(encoding="utf-8")) or {}
    except (OSError, ValueError):
        summary = {}
    if "model_stage" in summary:  # The pipeline is itself a run, and stands for the stage whose model it has.
        stages = as_mapping(summary.get("stages"))
        names = [name for name, stage in stages.items() if as_mapping(stage).get("status") != "omitted"]
        others = [path / name for name in names if name != get_delivered_stage(summary)]
        return [read_run(run) for run in (*others, path) if _is_run(run)]
    if "models" in summary:
        children = (child for child in sorted(path.iterdir()) if child.is_dir())
        runs = [run for child in children for run in _expand(child)]
        if runs:
            return sorted(runs, key=lambda run: run.created or "~")  # "~" sorts after every date.
    return [read_run(path)] if _is_run(path) else []


def _explain_missing_run(path: Path) -> RunError:
    if not path.is_dir():
        return RunError(
            f"no such run directory: {path}",
            hint=f"pass a folder written by `fairlead train`, or evaluate the model first: `fairlead evaluate {path}`",
        )
    inside = [child.name for child in sorted(path.iterdir()) if child.is_dir() and _is_run(child)]
    hint = (
        f"it contains runs, which you can pass individually: {', '.join(inside[:8])}"
        if inside
        else f"a run contains manifest.json and recipe.yaml; for a model, run `fairlead evaluate {path}` first"
    )
    return RunError(f"not a run directory: {path}", hint=hint)


def _make_names_unique(runs: list[Run]) -> list[Run]:
    def rename_if_ambiguous(run: Run, name: str) -> Run:
        return replace(run, name=name) if names[run.name] > 1 else run

    names = Counter(run.name for run in runs)
    runs = [rename_if_ambiguous(run, "/".join(run.path.resolve().parts[-2:])) for run in runs]
    names = Counter(run.name for run in runs)
    return [rename_if_ambiguous(run, str(run.path)) for run in runs]


def _parse_object(line: str) -> Row | None:
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else None


def _merge_by_step(rows: list[Row]) -> list[Row]:
    """Merge the lines of each step into one row.

    Held-out metrics may be on a separate line, and a resumed run may log a step twice, in which case the later line
    wins.
    """
    steps: dict[float, Row] = {}
    for row in rows:
        step = finite(row.get("step"))
        if step is not None:
            steps[step] = {**steps.get(step, {}), **upgrade_metrics(row)}
    return [steps[step] for step in sorted(steps)]


def get_total_seconds(summary: Row) -> float | None:
    """Return the time of a run including its final check, or None if its summary does not record that."""
    if "stages" in summary:
        return finite(summary.get("seconds"))
    total = as_mapping(summary.get("metrics")).get("performance/total_seconds")
    return finite(as_mapping(total).get("mean"))
