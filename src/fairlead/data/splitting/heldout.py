"""Splits records into a training set and a held-out set by a hash of their prompts."""

from __future__ import annotations

import json
import re
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fairlead.data.formats.turns import as_turns
from fairlead.data.rendering.templates import render_turns
from fairlead.data.sources import Counts
from fairlead.data.splitting.history import History
from fairlead.data.splitting.splits import keyed_hash
from fairlead.data.splitting.variants import identify_prompts
from fairlead.data.storage.lazy import select
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Record, Text, list_responses, remove_call_ids


def split_records(
    records: Sequence[Any],
    fraction: float,
    seed: int,
    openers: Sequence[Any] | None = None,
    history: History | None = None,
) -> tuple[Sequence[Any], Sequence[Any]]:
    """Return the training records and the held-out records. Records with the same prompt are always in the same set.

    If ``fraction`` is positive, at least one prompt is held out. A record that `data.weights` repeats is held out
    only once. The hash key differs from that of `fairlead prepare`; otherwise all records of one prepared split
    would end up in the same set here. With the ``openers`` of `find_openers`, whole conversations are held out.
    The prompts in the ``history`` of the starting model stay on their side.
    """
    openers = records if openers is None else openers
    uniforms = _draw_uniforms(map(prompt_key, openers), seed)
    is_heldout = uniforms >= 1 - fraction
    if fraction and not is_heldout.any() and len(keys := {prompt_key(record) for record in openers}) > 1:
        last = max(keys, key=lambda key: keyed_hash(seed, "held-out", key))
        is_heldout = np.array([prompt_key(record) == last for record in openers])
    if history and fraction:
        is_heldout = history.adjust_split(is_heldout, identify_prompts(map(prompt_key, records)), groups=uniforms)

    training, heldout = _separate(records, is_heldout)
    if not training or (fraction and not heldout):
        raise DataError(
            f"data.eval_fraction={fraction} of {len(records)} records leaves {len(training)} to train on and "
            f"{len(heldout)} to evaluate on",
            hint="set data.eval_fraction=0 to train on all records, or pass separate held-out data with data.eval_path",
        )
    return training, heldout


def restore_split(records: Sequence[Any], hashes: Collection[str]) -> tuple[Sequence[Any], Sequence[Any]]:
    """Return the training records, and the held-out records whose prompts have the ``hashes`` of `hash_prompt`.

    Unlike `split_records`, this can never hold out a prompt that was trained on, however the data are read by now.
    """
    stored = set(hashes)
    is_heldout = np.fromiter((not stored.isdisjoint(_hash_readings(record)) for record in records), np.bool_)
    return _separate(records, is_heldout)


def _hash_readings(record: Record) -> Iterator[str]:
    """A run may also have stored a conversation up to its last turn, if it read only that turn as the response."""
    yield hash_prompt(prompt_key(record))
    if isinstance(record, Demonstration | Labelled) and isinstance(record.response, tuple):
        yield hash_prompt(prompt_key(Prompt((*as_turns(record.prompt), *record.response[:-1]))))


def _separate(records: Sequence[Any], is_heldout: NDArray[np.bool_]) -> tuple[Sequence[Any], Sequence[Any]]:
    training = select(records, np.flatnonzero(~is_heldout).astype(np.int32))
    positions = map(int, np.flatnonzero(is_heldout))
    heldout = select(records, array("i", (i for i in positions if i == 0 or records[i] is not records[i - 1])))
    return training, heldout


def hash_prompt(key: str) -> str:
    """Return the hash under which a manifest lists a held-out prompt."""
    return f"{keyed_hash(0, 'prompt', key):016x}"


def note_split(counts: Counts, heldout_keys: Iterable[str], stored_hashes: Collection[str] | None) -> None:
    """Record the held-out prompts in ``counts``, with a warning if some of those at the run's start were not found."""
    counts.heldout_hashes = sorted(set(map(hash_prompt, heldout_keys)))
    if stored_hashes and (num_missing := len(stored_hashes) - len(counts.heldout_hashes)):
        counts.warnings.append(
            f"warning: {num_missing} of the {len(stored_hashes)} prompts that the run held out are no longer in the "
            "data as they are read now, so its evaluations cannot be compared"
        )


def _draw_uniforms(prompts: Iterable[str], seed: int) -> NDArray[np.float64]:
    """Return a number in [0, 1] for each prompt key. The prompts with the largest numbers are held out."""
    return np.fromiter((keyed_hash(seed, "split", f"held-out {key}") / 2**64 for key in prompts), np.float64)


def find_heldout_fraction(prompts: Iterable[str], count: int | Callable[[int], int], seed: int) -> float:
    """Return a short decimal fraction for which `split_records` holds out exactly ``count`` distinct prompt keys.

    ``count`` may be a function of the number of distinct keys.
    """
    uniforms = _draw_uniforms(prompts, seed)
    uniforms.sort()
    distinct = uniforms[:-1][uniforms[:-1] < uniforms[1:]]
    count = count if isinstance(count, int) else count(len(distinct) + 1)
    if not count:
        return 0.0
    *_, low, high = (1 - float(value) for value in (uniforms[-1], *distinct[::-1][:count]))
    return next((value for digits in range(1, 16) if low < (value := round((low + high) / 2, digits)) < high), high)


def prompt_key(record: Record) -> str:
    """Return the key that must not occur in two splits: the prompt, or the whole text if there is no prompt.

    A plain prompt has the same key as a conversation of one user turn.
    """
    prompt = record.text if isinstance(record, Text) else record.prompt
    if not prompt and isinstance(record, Labelled | Preference):  # A review has no prompt, so its text is the key.
        prompt = render_turns(list_responses(record)[0])
    if not isinstance(prompt, str) and [turn["role"] for turn in prompt] == ["user"]:
        prompt = prompt[0]["content"]
    if isinstance(prompt, str):
        return prompt
    return json.dumps(
        [turn if len(turn) == 2 else _strip_ids(turn) for turn in prompt], ensure_ascii=False, sort_keys=True
    )


def problem_key(row: Prompt) -> str:
    """Return the key of a row from which an environment or an agent makes a problem, with all of its columns."""
    # The prompt of an agent's row only names it. Its columns are the whole row.
    is_named = isinstance(row.prompt, str) and re.fullmatch(r"task [0-9a-f]+", row.prompt) and row.columns
    return json.dumps([None if is_named else row.prompt, row.columns], ensure_ascii=False, sort_keys=True, default=str)


def _strip_ids(turn: Mapping[str, Any]) -> dict[str, Any]:
    """Remove tool call IDs and template arguments, so that prompts that differ only in these have the same key."""
    return {key: value for key, value in remove_call_ids(turn).items() if key != "chat_template_kwargs"}
