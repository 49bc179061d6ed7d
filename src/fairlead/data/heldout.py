"""Splits records into a training set and a held-out set by a hash of their prompts."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from fairlead.data.splits import assign_split, keyed_hash
from fairlead.errors import DataError
from fairlead.types import Labelled, Preference, Record, Text


def split_records(records: Sequence[Any], fraction: float, seed: int) -> tuple[list[Any], list[Any]]:
    """Return the training records and the held-out records. Records with the same prompt are always in the same set.

    If ``fraction`` is positive, at least one prompt is held out. A record that `data.weights` repeats is held out
    only once. The hash key differs from that of `fairlead prepare`; otherwise all records of one prepared split
    would end up in the same set here.
    """
    parts: dict[str, list[Any]] = {"train": [], "eval": []}
    for record in records:
        side = assign_split(f"held-out {prompt_key(record)}", {"train": 1 - fraction, "eval": fraction}, seed)
        parts[side].append(record)
    if fraction and not parts["eval"] and len(keys := {prompt_key(record) for record in records}) > 1:
        last = max(keys, key=lambda key: keyed_hash(seed, "held-out", key))
        parts["eval"] = [record for record in records if prompt_key(record) == last]
        parts["train"] = [record for record in records if prompt_key(record) != last]
    parts["eval"] = list({id(record): record for record in parts["eval"]}.values())
    if not parts["train"] or (fraction and not parts["eval"]):
        raise DataError(
            f"data.eval_fraction={fraction} of {len(records)} records leaves {len(parts['train'])} to train on and "
            f"{len(parts['eval'])} to evaluate on",
            hint="set data.eval_fraction=0 to train on all records, or pass separate held-out data with data.eval_path",
        )
    return parts["train"], parts["eval"]


def find_heldout_fraction(prompts: Iterable[str], count: int, seed: int) -> float:
    """Return a short decimal fraction for which `split_records` holds out exactly ``count`` of the prompt keys."""
    if not count:
        return 0.0
    thresholds = sorted(1 - keyed_hash(seed, "split", f"held-out {key}") / 2**64 for key in prompts)
    low, high = thresholds[count - 1 : count + 1]
    return next((value for digits in range(1, 16) if low < (value := round((low + high) / 2, digits)) < high), high)


def prompt_key(record: Record) -> str:
    """Return the key that must not occur in two splits: the prompt, or the whole text if there is no prompt.

    A plain prompt has the same key as a conversation of one user turn.
    """
    prompt = record.text if isinstance(record, Text) else record.prompt
    if not prompt and isinstance(record, Labelled | Preference):  # A review has no prompt, so its text is the key.
        prompt = record.response if isinstance(record, Labelled) else record.chosen
    if not isinstance(prompt, str) and [turn["role"] for turn in prompt] == ["user"]:
        prompt = prompt[0]["content"]
    if isinstance(prompt, str):
        return prompt
    return json.dumps(
        [turn if len(turn) == 2 else _strip_ids(turn) for turn in prompt], ensure_ascii=False, sort_keys=True
    )


def _strip_ids(turn: Mapping[str, Any]) -> dict[str, Any]:
    """Remove tool call IDs and template arguments, so that prompts that differ only in these have the same key."""
    fields = {key: turn[key] for key in turn.keys() - {"tool_call_id", "name", "chat_template_kwargs"}}
    if "tool_calls" in fields:
        fields["tool_calls"] = [{key: call[key] for key in call.keys() - {"id"}} for call in turn["tool_calls"]]
    return fields
