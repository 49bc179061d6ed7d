"""Measures the checkpoints of a trained run as its ending would, and stores the numbers with the judge's flags."""

from __future__ import annotations

import gzip
import json
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.common.inputs import read_jsonl
from benchmarks.quality.tasks import GPT2, Row
from benchmarks.verdict.judge import judge_responses
from benchmarks.verdict.replay import CORPUS
from benchmarks.verdict.tasks import TASKS

from fairlead.algorithms import find
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.sampling import RunSampler, get_probe_key
from fairlead.config.schema import MAX_CHECK_PROMPTS
from fairlead.results.diagnostics.damage import FIRST_LOOK, GREEDY, SCORED, CheckRecord
from fairlead.results.diagnostics.defects import Measurement
from fairlead.results.diagnostics.selection import (
    SCALES,
    START,
    Candidate,
    Purpose,
    check_candidate,
    list_alternatives,
    select,
)
from fairlead.rollout.sampling.requests import Job
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.monitoring.candidates import Candidates
from fairlead.run.monitoring.evidence import RunEvidence
from fairlead.run.monitoring.response_check import ResponseCheck
from fairlead.run.settings.resolve import resolve
from fairlead.training.checkpoint import list_checkpoints
from fairlead.types import Prompt, Sampling


class StoredCheckpoints:
    """The part of a `Checkpointer` that `Candidates` needs for a finished run."""

    def __init__(self, run: Path) -> None:
        self.folders = {int(each.name.removeprefix("step-")): each for each in list_checkpoints(run / "checkpoints")}

    def path(self, step: int) -> Path:
        return self.folders[step]

    locate_weights = path

    def save_once(self, step: int) -> None:
        assert step in self.folders


def remove_texts(responses: Sequence[Measurement]) -> list[Row]:
    return [{key: value for key, value in each.items() if not isinstance(value, str)} for each in responses]


class RecordingCheck(ResponseCheck):
    """Keeps the most responses that were measured for each candidate, without their texts."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.sets: dict[Candidate, dict[str, dict[str, list[Row]]]] = {}
        self.preferred: list[Row] = []

    def compare(self, candidate: Candidate, purpose: Purpose, num_looks: Mapping[str, int]) -> CheckRecord:
        record = super().compare(candidate, purpose, {**num_looks, SCORED: num_looks.get(GREEDY, 1)})
        self.preferred = remove_texts(record["preferred"])
        for owner, sets in ((START, record["start"]), (candidate, record["model"])):
            kept = self.sets.setdefault(owner, {}).setdefault(purpose, {})
            for name, responses in sets.items():
                kept[name] = max(kept.get(name, []), remove_texts(responses), key=len)
        return record


def record_run(task: str, name: str, data: Path) -> None:
    """Record a run of the current folder. Its responses are cached, so a changed rule samples only what it lacks."""
    run = Path("runs", name)
    recipe = resolve(run / "recipe.yaml", {"train.check_prompts": 128}).recipe
    algorithm = find(recipe.algorithm)
    stage, _ = assemble(recipe, algorithm, PythonInputs(), run)
    evaluate = algorithm.evaluation(stage)
    checkpoints: Any = StoredCheckpoints(run)
    last = Candidate(max(checkpoints.folders))
    candidates = Candidates(stage, checkpoints, last.step)
    candidates.save_start()
    candidates.load(last)
    stage.position.clock.step = last.step
    check = RecordingCheck(stage, candidates.use)
    evidence = RunEvidence(stage, candidates, evaluate, check)
    baseline = vars(open_baseline(stage))
    judged: dict[Candidate, Any] = {}
    cache = run / "responses.pickle"
    if cache.is_file():
        check.responses, check._jobs, evidence.rows, judged, measured = pickle.loads(cache.read_bytes())
        baseline |= measured

    def respond(rows: Sequence[Row], length: int) -> list[tuple[str, bool]]:
        job = Job([Prompt(row["prompt"]) for row in rows], Sampling(length, top_k=1), get_probe_key(stage))
        rollouts = RunSampler(stage).sample(job)
        return [(each.text, each.finished) for each in rollouts]

    def measure(candidate: Candidate) -> None:
        evidence.evaluate(candidate)
        check_candidate(evidence, candidate, "verdict")
        if TASKS[task].model == GPT2 and not TASKS[task].is_set_aside:  # For tuning how many prompts are read.
            evidence.compare(candidate, "verdict", {GREEDY: MAX_CHECK_PROMPTS // FIRST_LOOK})
        if candidate not in judged:
            with candidates.use(candidate):
                judged[candidate] = judge_responses(task, respond, read_jsonl(Path("tests.jsonl")), data)
        measured = {key: baseline[key] for key in ("_sample", "sampled", "preferred") if key in baseline}
        cache.write_bytes(pickle.dumps((check.responses, check._jobs, evidence.rows, judged, measured)))

    steps = [min(checkpoints.folders, key=lambda step: abs(step - part * last.step / 4)) for part in (1, 2, 3)]
    earlier = list(map(Candidate, steps))
    others = (
        [*earlier, *(Candidate(last.step, scale) for scale in SCALES)] if TASKS[task].model == GPT2 else earlier[1:2]
    )
    for candidate in (START, last, *others):
        measure(candidate)
    measure(select(evidence, last, list_alternatives(last, steps)).candidate)
    rows = [
        {
            **asdict(candidate),
            "responses": sets,
            "heldout": evidence.rows.get(candidate),
            "intent": asdict(evidence.find_intent(candidate)),
            "judge": judged.get(candidate),
        }
        for candidate, sets in check.sets.items()
    ]
    doubts = json.loads((run / "manifest.json").read_bytes()).get("doubts", [])
    content = {"task": task, "run": name, "steps": [*steps, last.step], "preferred": check.preferred}
    content |= {"is_doubted": any(doubt["is_decisive"] for doubt in doubts), "candidates": rows}
    CORPUS.mkdir(exist_ok=True)
    (CORPUS / f"{task}-{name}.json.gz").write_bytes(gzip.compress(json.dumps(content).encode(), mtime=0))
    candidates.close()
