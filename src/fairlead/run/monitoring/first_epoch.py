"""Records how the model ranks each row of the first epoch before it learns from it. That needs no further pass."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.offline.responses import log_ratios, response_lengths, response_logprobs
from fairlead.data.splitting.conversations import find_openers
from fairlead.data.splitting.heldout import prompt_key
from fairlead.data.splitting.history import read_history
from fairlead.data.splitting.splits import keyed_hash
from fairlead.ops.convert import to_list
from fairlead.results.diagnostics import learning
from fairlead.results.diagnostics.learning import Prediction
from fairlead.results.tracking import RunDirectory
from fairlead.types import (
    Labelled,
    LabelledBatch,
    Metrics,
    Outputs,
    Pass,
    Preference,
    PreferenceBatch,
    Progress,
    Ranking,
    RankingBatch,
    TokenBatch,
)
from fairlead.utils import devices

MAX_DISPUTED = 50
LABEL_FIELDS = ("prompt", "chosen", "rejected", "responses", "scores", "response", "label")


class _Scored(NamedTuple):
    """A micro-batch on the host, and the score of each response, which has arrived there once the step is over."""

    batch: TokenBatch
    scores: Tensor


class FirstEpoch:
    """An observer that writes first_epoch.jsonl for a run on pairs, rankings or labels. All ranks must use it."""

    def __init__(self, stage: RunContext) -> None:
        self._stage = stage
        self._directory = RunDirectory(stage.folder)
        self._records = stage.rendered_records.get("train", ())
        self._has_labels = bool(self._records) and isinstance(self._records[0], Preference | Ranking | Labelled)
        self._scored: list[_Scored] = []

    @property
    def _is_recording(self) -> bool:
        return self._has_labels and 0 < self._stage.step() <= self._stage.position.outline.steps_per_epoch

    def watch(self, passes: Sequence[Pass]) -> Sequence[Pass]:
        """Return the passes, of which the first one also shows its outputs to this observer."""
        if not self._has_labels:
            return passes
        main, *others = passes
        term, *other_terms = main.terms

        def compute(outputs: Outputs, batch: Any) -> tuple[Tensor, Metrics]:
            if self._is_recording and isinstance(batch, PreferenceBatch | LabelledBatch) and batch.examples:
                self._scored.append(_Scored(batch.host or batch, devices.fetch(self._score(outputs, batch))))
            return term.fn(outputs, batch)

        return (replace(main, terms=(replace(term, fn=compute), *other_terms)), *others)

    @torch.no_grad()
    def _score(self, outputs: Outputs, batch: PreferenceBatch | LabelledBatch) -> Tensor:
        if outputs.has("scores"):
            return outputs.scores.detach()
        if batch.reference_logprobs is None:
            return response_logprobs(outputs, batch) / response_lengths(batch)
        ratios = log_ratios(outputs, batch)
        return ratios / response_lengths(batch) if self._stage.recipe.common.length == "mean" else ratios

    def after_step(self, progress: Progress) -> None:
        if not self._is_recording:
            return

        # A step that ran out of memory has scored some examples twice.
        by_example: dict[int, list[Prediction]] = {}
        for scored in self._scored:
            by_example |= self._list_predictions(scored)
        self._scored.clear()

        stage = self._stage
        predictions = sorted(chain.from_iterable(stage.ranks.gather(list(chain.from_iterable(by_example.values())))))
        if predictions and stage.ranks.is_main_process:
            starts_at_chance = "reference" in stage.models.roles or "policy" not in stage.models.roles
            row = {"step": progress.step, "starts_at_chance": starts_at_chance, "predictions": predictions}
            self._directory.append(learning.FILE_NAME, [row])

    def _list_predictions(self, scored: _Scored) -> dict[int, list[Prediction]]:
        batch = scored.batch
        values = scored.scores.float()
        lengths = response_lengths(batch)
        if isinstance(batch, PreferenceBatch):
            values = values[batch.chosen] - values[batch.rejected]
            lengths = lengths[batch.chosen] - lengths[batch.rejected]
        positions = to_list(batch.group[batch.chosen]) if isinstance(batch, RankingBatch) else range(len(values))
        labels = to_list(batch.label) if isinstance(batch, LabelledBatch) else [None] * len(values)
        if not isinstance(batch, RankingBatch) and len(values) != len(batch.examples):
            return {}  # A custom algorithm arranges its batches in its own way.

        predictions: dict[int, list[Prediction]] = {}
        for position, value, label, length in zip(positions, to_list(values), labels, to_list(lengths), strict=True):
            example = batch.examples[position]
            if math.isfinite(value) and example < len(self._records):
                prompt = keyed_hash(0, prompt_key(self._openers[example])) >> 16
                was_trained = example in self._trained_examples
                prediction = Prediction(example, prompt, float(f"{value:.4g}"), label, length, was_trained)
                predictions.setdefault(example, []).append(prediction)
        return predictions

    @cached_property
    def _openers(self) -> Sequence[Any]:
        return find_openers(self._records)

    @cached_property
    def _trained_examples(self) -> set[int]:
        """The model may have memorised the preferred responses of these examples, for example in SFT."""
        if not (history := read_history(self._stage.recipe.model.path)):
            return set()
        return set(np.flatnonzero(np.isin(self._stage.identify(self._records), history.trained)).tolist())

    def write_disputed(self) -> None:
        """List the rows that the run has left out as disputed, and those that the model contradicted most."""
        if not self._stage.ranks.is_main_process:
            return
        (self._directory.path / learning.DISPUTED_FILE).unlink(missing_ok=True)
        rows = [*map(_describe_label, self._stage.disputed.training), *self._list_contradicted()]
        if rows:
            lines = (json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
            self._directory.write_text(learning.DISPUTED_FILE, "".join(lines))

    def _list_contradicted(self) -> list[dict[str, Any]]:
        """The model's opinion counts only if it has learned the preference."""
        result = learning.read_learning(self._directory) if self._has_labels else None
        if result is None or not result.is_learned:
            return []

        steps = learning.read_predictions(self._directory.read_jsonl(learning.FILE_NAME))
        contradicted = learning.find_contradicted(list(chain.from_iterable(steps[len(steps) // 4 :])))
        return [
            _describe_label(self._records[example]) | {"disagreement": round(strength, 4)}
            for example, strength in islice(contradicted.items(), MAX_DISPUTED)
        ]

    def close(self) -> None: ...


def _describe_label(record: Any) -> dict[str, Any]:
    return {name: getattr(record, name) for name in LABEL_FIELDS if hasattr(record, name)}
