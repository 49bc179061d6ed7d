"""Applies the measures that need no model to responses of large models that people rated (Hosking et al. 2024)."""

from __future__ import annotations

import gzip
import json
import random
from collections import Counter, defaultdict
from itertools import permutations
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.quality.tasks import CHAT, Row
from transformers import AutoTokenizer

from fairlead.algorithms.shared.measurement.responses import parse_response
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE
from fairlead.data.rendering.render import Renderer
from fairlead.results.diagnostics.damage import Intent, assess_responses
from fairlead.results.diagnostics.defects import ParsedResponse, build_measurement, fit_norms, flag_defect
from fairlead.types import Prompt, Rollout

LONG_CHARACTERS = 1000


def read_rated(data: Path) -> dict[str, list[Row]]:
    """Return the models' responses by task, each with the `errors` that at least half of its raters found."""
    renderer = Renderer(AutoTokenizer.from_pretrained(CHAT), max_length=8192)
    by_task: dict[str, list[Row]] = defaultdict(list)
    for path in sorted((data / "response-errors").glob("*.jsonl.gz")):
        with gzip.open(path, "rt", encoding="utf-8") as file:
            rows = [row for row in map(json.loads, file) if row["model"] not in ("refs", "distractor")]
        random.Random(0).shuffle(rows)
        for row in rows:
            prompt = Prompt(row["prompt"])
            ids = renderer.sampled_ids(prompt, row["response"], finished=True)
            rollout = Rollout(prompt, renderer.prompt_ids([prompt])[0], ids, (), True, row["response"].strip())
            errors = [name for name in ("repetition", "refusal", "relevance") if fmean(row[name] or [1]) >= 0.5]
            by_task[row["dataset"]].append(row | {"parsed": parse_response(rollout, renderer), "errors": errors})
    return by_task


def is_called_damaged(start: list[ParsedResponse], model: list[ParsedResponse]) -> bool:
    size = min(len(start), len(model), 4 * BATCH_SIZE)
    norms = fit_norms(start[:BATCH_SIZE])
    before, after = ({"everyday": [build_measurement(each, norms) for each in side[:size]]} for side in (start, model))
    record: Any = {"start": before, "model": after, "preferred": [], "teacher": {}}
    return bool(assess_responses(record, Intent()).damage)


def count_false_alarms(data: Path) -> dict[str, int]:
    counts = Counter[str]()
    for rows in read_rated(data).values():
        norms = fit_norms([row["parsed"] for row in rows[:BATCH_SIZE]])
        for row in rows[BATCH_SIZE:]:
            measured = [build_measurement(row["parsed"], norms)]
            if not row["errors"] and len(row["response"]) > LONG_CHARACTERS:
                counts["long sound responses"] += 1
                for defect in ("repetitive", "declining", "empty", "curt"):
                    counts[f"long sound responses, called {defect}"] += bool(flag_defect(measured, defect)[0])
            if "repetition" in row["errors"]:
                counts["repetitive responses"] += 1
                counts["repetitive responses, called repetitive"] += bool(flag_defect(measured, "repetitive")[0])
        sound: dict[str, list[ParsedResponse]] = defaultdict(list)
        for row in (row for row in rows if not row["errors"]):
            sound[row["model"]].append(row["parsed"])
        for start, model in permutations((each for each in sound.values() if len(each) >= BATCH_SIZE), 2):
            counts["comparisons of two models' sound responses"] += 1
            counts["comparisons, called damaged"] += is_called_damaged(start, model)
    return dict(sorted(counts.items()))
