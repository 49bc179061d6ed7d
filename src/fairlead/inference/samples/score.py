"""`fairlead score`: adds a reward model's scores to the rows of a data file, and optionally keeps only the best."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from fairlead.config import Section
from fairlead.data.formats import Format
from fairlead.data.reading.answers import RowResponses, read_responses
from fairlead.data.sources import Counts, Dropped, Row, write_jsonl
from fairlead.errors import ConfigError, DataError
from fairlead.evaluation.opening import open_finished_run
from fairlead.images.locations import use_image_settings
from fairlead.images.rows import make_portable
from fairlead.inference.samples.score_samples import are_samples, score_samples
from fairlead.inference.samples.settings import parse_command_settings, require_jsonl
from fairlead.rollout.rewards import ModelReward, open_model
from fairlead.utils import messages
from fairlead.utils.devices import pick_device

SETTINGS = (
    "data.format",
    "data.columns",
    "data.labels",
    "data.ignore_columns",
    "data.image_folder",
    "data.limit",
    "model.device",
)
CHUNK_ROWS = 256
"""The number of rows that are scored at a time."""
PROGRESS_INTERVAL = 10.0
"""Seconds between progress messages."""
EXISTING_COLUMN_PREFIX = "given_"
"""The prefix given to an existing column whose name is needed for a score."""

Scored = tuple[dict[str, Any], float | None]
"""A row with its scores added, and its score if it has exactly one."""


@dataclass(slots=True)
class _Tally:
    """Row counts and running statistics of the scores."""

    counts: Counts = field(default_factory=Counts)
    formats: Counter[str] = field(default_factory=Counter[str])
    answers: int = 0
    total: float = 0.0
    lowest: float = math.inf
    highest: float = -math.inf

    def add(self, score: float) -> None:
        self.answers += 1
        self.total += score
        self.lowest = min(self.lowest, score)
        self.highest = max(self.highest, score)


def score_file(
    reward: str | Path,
    data: str | Path,
    settings: Sequence[str] = (),
    *,
    out: str | Path | None = None,
    min_score: float | None = None,
    top_share: float | None = None,
    say: Callable[[str], None] = messages.log,
) -> dict[str, Any]:
    """Score the rows of ``data`` (a file, folder or Hub ID) with ``reward`` (a run or folder), keeping their order.

    A row with one response gets ``score``, a pair gets ``chosen_score`` and ``rejected_score``, and a row with
    several responses gets ``scores``, with null for a blank one. An existing column with such a name becomes
    ``given_NAME``. A samples file is passed to `score_samples`, which accepts any reward.

    Args:
        settings: the keys in `SETTINGS`.
        out: the JSON Lines file to write atomically. Without it, the rows are kept in memory and returned.
        min_score: keep only rows with at least this score.
        top_share: keep only this fraction, in (0, 1], of all scored rows. The earlier row wins a tie. This keeps all
            rows in memory.

    Returns:
        ``read``, ``kept``, ``dropped`` by reason, ``notes``, ``formats``, a summary of the ``scores`` and, without
        ``out``, the ``rows``.
    """
    if are_samples(data):
        if (min_score, top_share) != (None, None):
            raise ConfigError(
                "--min-score and --top-share do not apply to a samples file",
                hint="score it without them, then keep the best with `fairlead select`",
            )
        return score_samples(reward, data, settings, out=out)
    require_jsonl(out)
    recipe = _parse_settings(settings, min_score, top_share)
    tally = _Tally()
    reading = recipe.data
    rows = read_responses(str(data), notes=tally.counts.notes, **reading.reading_options)
    if (Path(reward) / "recipe.yaml").is_file():
        open_finished_run(reward)
    model = open_model(str(reward), device=pick_device(recipe.model.device))
    single_score_option = None
    if min_score is not None:
        single_score_option = "min-score"
    elif top_share is not None:
        single_score_option = "top-share"

    with use_image_settings(reading.image_folder):  # The rows are read as they are scored.
        scored = _score_rows(model, islice(rows, reading.limit), tally, single_score_option, say)
        if top_share is not None:
            scored = _keep_best(list(scored), top_share, tally)
        kept = _keep_above_minimum(scored, min_score, tally, str(data))
        inline_rows: dict[str, Any] = {} if out is not None else {"rows": list(kept)}
        if out is not None:
            write_jsonl(out, kept)
    return {
        "reward": str(reward),
        "data": str(data),
        "out": None if out is None else str(out),
        **tally.counts.as_dict(),
        "formats": dict(tally.formats),
        "scores": {
            "mean": tally.total / tally.answers,
            "lowest": tally.lowest,
            "highest": tally.highest,
            "n": tally.answers,
        },
        **inline_rows,
    }


def describe(result: dict[str, Any]) -> str:
    """Return a one-line summary of the result of `score_file`."""
    dropped = "; ".join(f"{count:,} {reason}" for reason, count in result["dropped"].items())
    noted = "".join(f"; noted {count:,}: {note}" for note, count in result["notes"].items())
    scores = result["scores"]
    return (
        f"{result['read']:,} rows read as {' and '.join(result['formats'])}, {result['kept']:,} kept; dropped: "
        f"{dropped or 'none'}{noted}; {scores['n']:,} scores from {scores['lowest']:.3g} to {scores['highest']:.3g}, "
        f"mean {scores['mean']:.3g}"
    )


def _parse_settings(settings: Sequence[str], min_score: float | None, top_share: float | None) -> Any:
    """Validate the options, and return a recipe with the settings."""
    if min_score is not None and not math.isfinite(min_score):
        raise ConfigError(f"min-score must be a number, got {min_score}")
    if top_share is not None and not 0 < top_share <= 1:
        raise ConfigError(f"top-share must be above 0 and at most 1, got {top_share:g}")
    return parse_command_settings("score", settings, Section, SETTINGS)


def _score_rows(
    reward: ModelReward,
    rows: Iterable[tuple[Row, Format | None, RowResponses | Dropped]],
    tally: _Tally,
    single: str | None,
    say: Callable[[str], None],
) -> Iterator[Scored]:
    """Yield the rows that have responses, with their scores.

    ``single`` names an option that needs one score per row.
    """
    remaining = iter(rows)
    last_report = time.monotonic()
    while chunk := list(islice(remaining, CHUNK_ROWS)):
        usable: list[tuple[Row, RowResponses]] = []
        for row, format, answers in chunk:
            tally.counts.read += 1
            if format is not None:
                tally.formats[format.name] += 1
            if isinstance(answers, Dropped):
                tally.counts.dropped[answers.reason] += 1
            elif single is not None and answers.columns != ("score",):
                raise ConfigError(
                    f"{single} needs rows with one score each, but {row.place} has {len(answers.answers)} responses",
                    hint=f"score the file without {single}; each row then gets {' and '.join(answers.columns)}",
                )
            else:
                usable.append((row, answers))
        ids = reward.ids([answer for _, answers in usable for answer in answers.answers if answer is not None])
        if cut := sum(len(row) > reward.max_length for row in ids):
            tally.counts.notes[f"responses truncated from the left to {reward.max_length} tokens"] += cut
        scores = iter(reward.score_ids(ids))
        for row, answers in usable:
            row_scores = [None if answer is None else next(scores) for answer in answers.answers]
            for score in row_scores:
                if score is not None:
                    tally.add(score)
            yield _add_scores(row, answers, row_scores, tally.counts), row_scores[0] if len(row_scores) == 1 else None
        if time.monotonic() - last_report > PROGRESS_INTERVAL:
            say(f"{tally.counts.read:,} rows read")
            last_report = time.monotonic()


def _add_scores(row: Row, answers: RowResponses, scores: list[float | None], counts: Counts) -> dict[str, Any]:
    new = {"scores": scores} if answers.columns == ("scores",) else dict(zip(answers.columns, scores, strict=True))
    data: dict[str, Any] = {}
    for name, value in make_portable(row.data, row.place).items():
        if name not in new or value is None:
            data[name] = value
        elif f"{EXISTING_COLUMN_PREFIX}{name}" in row.data:
            counts.notes[f"earlier {name} replaced"] += 1
        else:
            data[f"{EXISTING_COLUMN_PREFIX}{name}"] = value
            counts.notes[f"existing {name} kept as {EXISTING_COLUMN_PREFIX}{name}"] += 1
    return data | new


def _keep_best(scored: Sequence[Scored], share: float, tally: _Tally) -> Iterator[Scored]:
    """Return the best ``share`` of the rows, rounded up, in their original order."""
    num_kept = math.ceil(share * len(scored) - 1e-9)
    ranked = sorted(range(len(scored)), key=lambda index: -(scored[index][1] or 0.0))
    if left_out := len(scored) - num_kept:
        tally.counts.dropped[f"not of the best {share:g}"] = left_out
    return (scored[index] for index in sorted(ranked[:num_kept]))


def _keep_above_minimum(
    scored: Iterable[Scored], min_score: float | None, tally: _Tally, name: str
) -> Iterator[dict[str, Any]]:
    """Yield the rows that reach the minimum score. Raises DataError at the end if there were none."""
    counts = tally.counts
    for row, score in scored:
        if min_score is not None and score is not None and score < min_score:
            counts.dropped[f"score below {min_score:g}"] += 1
        else:
            counts.kept += 1
            yield row
    if not counts.kept:
        raise DataError(
            f"no row of {name} is left: {counts.read} read, dropped {dict(counts.dropped)}",
            hint="check that the columns are read as the right fields"
            if not tally.answers
            else f"the scores range from {tally.lowest:.3g} to {tally.highest:.3g}",
        )
