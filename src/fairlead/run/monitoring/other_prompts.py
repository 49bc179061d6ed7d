"""Provides the prompts outside a run's data on which its model is checked, as the model will meet them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from importlib import resources
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import as_prompt
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE
from fairlead.algorithms.shared.preferred import MAX_RECORDS, NUM_RESPONSES, select_preferred
from fairlead.data.rendering.drafts import to_turns
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import RunError
from fairlead.results.diagnostics.defects import MIN_SHARING_PROMPTS
from fairlead.results.diagnostics.selection import Purpose
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_run_folder
from fairlead.rollout.rewards.signatures import read_column
from fairlead.rollout.rows import select_round_prompts
from fairlead.types import Demonstration, Message, Prompt, list_turns

FILE_NAME = "heldout_prompts.json"


def read_everyday(purpose: Purpose) -> list[Prompt]:
    """Return built-in everyday requests. Nothing is decided on those of the verdict before it reads them."""
    lines = resources.files("fairlead.run.monitoring").joinpath("everyday.txt").read_text("utf-8").splitlines()
    return list(map(Prompt, lines[:-BATCH_SIZE] if purpose == "verdict" else lines[-BATCH_SIZE:]))


def add_system_prompts(stage: RunContext, prompts: Sequence[Prompt]) -> list[Prompt]:
    """Give built-in prompts the system prompts of the run's rows, each about as often as the rows have it.

    One that only a row or two have, such as a retrieved document, says nothing about other requests.
    """
    records = select_round_prompts(stage.records, min(len(stage.records), MAX_RECORDS), 0, seed=0)
    by_prompt = {prompt_key(record): _get_system_prompt(record) for record in records}
    counts = Counter(by_prompt.values())
    shared = [text if counts[text] >= MIN_SHARING_PROMPTS else "" for text in by_prompt.values()]
    return [
        replace(each, prompt=(Message(role="system", content=text), *to_turns(each.prompt))) if text else each
        for each, text in zip(prompts, cycle(shared), strict=False)
    ]


def _get_system_prompt(record: Any) -> str:
    turns = to_turns(record.prompt)
    return turns[0]["content"] if turns and turns[0]["role"] == "system" else ""


def add_answer(record: Any) -> Prompt:
    """Return a record's prompt. A demonstration becomes its `answer`, which is graded if it is a number or a label."""
    prompt = as_prompt(record)
    if isinstance(record, Demonstration) and isinstance(record.response, str):
        return replace(prompt, columns={"answer": record.response.strip()})
    return prompt


@dataclass(frozen=True, slots=True)
class EarlierTask:
    """The held-out prompts of the run that this one started from. Their `answer` is the response that it preferred."""

    prompts: Sequence[Prompt] = ()
    max_new_tokens: int = 0
    is_missing: bool = False
    """Whether there is such a run, but it has stored no prompts."""


def save_heldout_prompts(directory: RunDirectory, stage: RunContext) -> None:
    """Store some held-out prompts for the runs that start from this one. Those may lack its images and its tools."""
    if not stage.trains_responses or not stage.eval_records or stage.models.images or stage.toolbox:
        return
    rows: list[dict[str, Any]] = []
    for record in islice(stage.eval_records, NUM_RESPONSES):
        prompt = add_answer(record)
        label = read_column(prompt.columns, "answer")
        taught = next((list_turns(each.response)[0]["content"] for each in select_preferred([record])), None)
        columns = {} if label is None else {"answer": str(label)}
        rows.append({"prompt": prompt.prompt, "columns": columns, "tools": prompt.tools, "answer": taught})

    lengths = [len(stage.renderer.tokenizer.encode(row["answer"] or "", verbose=False)) for row in rows]
    limit = stage.response_limit or 2 * sorted(lengths)[len(lengths) // 2]
    directory.write_json(FILE_NAME, {"prompts": rows, "max_new_tokens": limit})


def read_earlier_task(stage: RunContext) -> EarlierTask:
    """Prompts that are in this run's data too are left out, because it is meant to change their responses."""
    path = stage.recipe.model.path
    earlier = RunDirectory(get_run_folder(Path(path))) if path else None
    if earlier is None or not earlier.manifest.is_file():
        return EarlierTask()
    try:
        stored = earlier.read_json(FILE_NAME)
    except RunError:
        return EarlierTask(is_missing=earlier.read_json("manifest.json").get("algorithm") != "pretrain")

    prompts = [Prompt(**row | {"tools": tuple(row["tools"])}) for row in stored["prompts"]]
    by_key = {prompt_key(prompt): prompt for prompt in prompts}
    for record in chain(stage.records, stage.eval_records):
        by_key.pop(prompt_key(record), None)
    return EarlierTask(list(by_key.values()), stored["max_new_tokens"])
