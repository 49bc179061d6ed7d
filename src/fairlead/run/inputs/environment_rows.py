"""Prepares the rows of an environment, which may be equal, empty or missing because `reset` makes the problems."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial
from itertools import compress, cycle, islice
from typing import Any

import numpy as np

from fairlead.config import Recipe
from fairlead.config.automatic import fill_pending
from fairlead.data.formats import match_format
from fairlead.data.rendering.drafts import to_turns
from fairlead.data.sources import Counts, Row
from fairlead.data.splitting.heldout import hash_prompt, note_split, problem_key
from fairlead.data.splitting.history import History
from fairlead.data.splitting.splits import keyed_hash
from fairlead.data.splitting.variants import find_first_rows, identify_prompts
from fairlead.run.settings.defaults import choose_heldout_size
from fairlead.types import Prompt

ENVIRONMENT_ROWS = 160
"""The number of empty prompts for an environment that is given no data. It gives an automatic run its usual size."""
_MARK = "\ue000"
"""Stands for an empty prompt while the rows are read."""
MIN_PROBLEMS = 10
FRESH_PROBLEMS = 128
"""With fewer different rows than the first number, the rows are repeated, and evaluation has the second number."""


def mark_empty_prompt(row: Any) -> Any:
    """Keep a row whose prompt is missing or empty from being dropped, because `reset` writes its prompt."""
    if not isinstance(row, Mapping) or ("prompt" not in row and match_format(Row(dict(row), "")) is not None):
        return row
    if isinstance(prompt := row.get("prompt") or _MARK, str):
        return {**row, "prompt": prompt}
    *earlier, last = prompt
    is_empty = isinstance(last, Mapping) and last.get("content") == ""
    return {**row, "prompt": [*earlier, {**last, "content": _MARK}]} if is_empty else row


def remove_mark(row: Prompt) -> Prompt:
    *earlier, last = to_turns(row.prompt)
    return replace(row, prompt=(*earlier, last | {"content": ""})) if last["content"] == _MARK else row


def split_problems(
    recipe: Recipe, rows: list[Prompt], counts: Counts, stored_hashes: Collection[str] | None, history: History | None
) -> tuple[Recipe, list[Prompt], list[Prompt]]:
    """Split the rows of an environment by their prompt and columns, from which `reset` makes the problem.

    If hardly any rows differ, `reset` must create the problems itself, and evaluation calls it with other seeds.
    A resumed run holds out the problems with its ``stored_hashes``. ``counts`` receives the hashes.
    With a ``history``, variants of a row stay together, and the problems of earlier runs stay on their side.
    """
    keys = [json.dumps([row.prompt, row.columns], sort_keys=True, default=str) for row in rows]
    identities = identify_prompts(map(problem_key, rows))
    groups = keys if history is None else [keys[first] for first in find_first_rows(identities)]
    distinct = sorted(set(groups), key=partial(keyed_hash, recipe.seed))
    size = len(distinct) if len(distinct) >= MIN_PROBLEMS else len(rows)
    recipe = fill_pending(recipe, {"data.eval_fraction": round(max(1, choose_heldout_size(size)) / max(2, size), 4)})
    if len(distinct) < MIN_PROBLEMS:
        # With rollout_size=all, repeating the rows would change the size of a round.
        round_size = recipe.common.rollout_size
        count = len(rows) if round_size == "all" else max(len(rows), ENVIRONMENT_ROWS, round_size or 0)
        training = list(islice(cycle(rows), count))
        return recipe, training, list(islice(cycle(rows), FRESH_PROBLEMS if recipe.data.eval_fraction else 0))

    if stored_hashes is None:
        chosen = set(distinct[: round(recipe.data.eval_fraction * size)])
        is_heldout = np.array([group in chosen for group in groups])
        if history and chosen:
            is_heldout = history.adjust_split(is_heldout, identities, groups=identities)
        heldout = set(compress(keys, is_heldout))
    else:
        stored = set(stored_hashes)
        heldout = {key for key in keys if hash_prompt(key) in stored}
    note_split(counts, heldout, stored_hashes)
    training, held = ([row for row, key in zip(rows, keys, strict=True) if (key in heldout) == side] for side in (0, 1))
    return recipe, training, held
