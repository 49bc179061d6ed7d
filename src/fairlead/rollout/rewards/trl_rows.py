"""Presents prompts and responses as TRL does, which passes a row as it is and joins no column to its prompt."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from fairlead.data.formats.prompts import PROMPTS
from fairlead.types import Prompt, Rollout, interleave


def get_trl_columns(record: Prompt) -> dict[str, Any]:
    """Return every column of a prompt's row except `prompt`."""
    return {name: value for name, value in record.prompt_fields.items() if name != "prompt"} | dict(record.columns)


def build_trl_arguments(
    records: Sequence[Prompt], texts: Sequence[str], response_ids: Sequence[Sequence[int]], episodes: Sequence[Rollout]
) -> dict[str, Any]:
    """Return `prompts`, `completions` and `completion_ids`, and the `environments` of episodes that have them."""
    played = [rollout.episode for rollout in episodes if rollout.episode]
    if not played:
        prompts = list(map(_get_written_prompt, records))
        completions = [
            text if isinstance(prompt, str) else [{"role": "assistant", "content": text}]
            for prompt, text in zip(prompts, texts, strict=True)
        ]
        return {"prompts": prompts, "completions": completions, "completion_ids": list(map(list, response_ids))}

    arguments: dict[str, Any] = {
        "prompts": [_copy_prompt(record.prompt) for record in records],  # An environment may have added to them.
        "completions": [deepcopy(list(episode.messages)) for episode in played],
        "completion_ids": [interleave(each.response_ids, each.inserts)[0] for each in episodes],
    }
    if any(episode.environment is not None for episode in played):
        arguments["environments"] = [episode.environment for episode in played]
    return arguments


def _get_written_prompt(record: Prompt) -> Any:
    """Return the row's `prompt`. A text in a column such as `question` stays a text too, with its context."""
    fields = record.prompt_fields
    prompt = _copy_prompt(fields.get("prompt", record.prompt))
    has_text_question = "prompt" not in fields and not fields.keys().isdisjoint(PROMPTS.split("|"))
    return prompt[-1]["content"] if has_text_question and not isinstance(prompt, str) else prompt


def _copy_prompt(prompt: Any) -> Any:
    return prompt if isinstance(prompt, str) else [dict(turn) for turn in prompt]
