"""Collects responses that the data prefer. They define what is normal for a task, such as labels, code or refusals."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.logprobs import compute_response_logprobs
from fairlead.data.reading.convert import convert
from fairlead.data.rendering.render import Tree
from fairlead.data.rendering.templates import render_turn
from fairlead.errors import DataError, RunError
from fairlead.models.loading.folders import resolve_folder
from fairlead.results.diagnostics.formatting import find_favoured
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards.settings import model_paths
from fairlead.rollout.rewards.signatures import read_column
from fairlead.rollout.rows import select_round_prompts
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, build_response, list_turns

FILE_NAME = "preferred.json"
NUM_RESPONSES = 128
NUM_SCORED = 64
"""The number of them that the starting model scores."""
MAX_RECORDS = 1024


def select_preferred(records: Sequence[Any]) -> list[Demonstration]:
    """Return a fixed random sample of the chosen responses, demonstrations or reference answers in ``records``.

    Each has only its first turn, because that is what a response sampled from the same prompt can be compared with.
    """
    return list(map(_keep_first_turn, _sample_preferred(records)))


def _sample_preferred(records: Sequence[Any]) -> list[Demonstration]:
    examples = [example for position in _sample_positions(records) for example in _extract_preferred(records[position])]
    return examples[:NUM_RESPONSES]


def _sample_positions(records: Sequence[Any]) -> list[int]:
    return select_round_prompts(range(len(records)), min(len(records), MAX_RECORDS), 0, seed=0)


def _keep_first_turn(example: Demonstration) -> Demonstration:
    turns = list_turns(example.response)
    return example if len(turns) == 1 else Demonstration(example.prompt, build_response(turns[:1]), example.tools)


def _extract_preferred(record: Any) -> Iterator[Demonstration]:
    match record:
        case Demonstration():
            yield record
        case Preference():
            yield Demonstration(record.prompt, record.chosen, record.tools, record.finished[0])
        case Ranking() if len(record.responses) > 1:
            yield Demonstration(record.prompt, record.responses[0], record.tools)
        case Labelled(label=True):
            yield Demonstration(record.prompt, record.response, record.tools, record.finished)
        case Prompt() if record.answer is not None:
            yield Demonstration(record.prompt, record.answer, record.tools)
        case _:
            return


def has_reasoning(stage: RunContext) -> bool:
    """Return whether any preferred response of a run's own data contains reasoning."""
    for example in _sample_preferred(stage.records):
        for turn in (turn for turn in list_turns(example.response) if turn["role"] == "assistant"):
            parts = stage.renderer.reasoning_format.split(turn["content"], is_opened=True)
            if turn.get("reasoning_content") or (parts and parts.reasoning.strip()):
                return True
    return False


def save_preferred(directory: RunDirectory, records: Sequence[Any]) -> None:
    """Store a reward run's preferred responses for the runs that optimise it.

    They are not in `model/`, because that folder may be published.
    """
    rows = [
        {"prompt": each.prompt, "response": each.response, "tools": each.tools, "finished": each.finished}
        for each in select_preferred(records)
    ]
    directory.write_json(FILE_NAME, {"responses": rows, "favoured_markers": _find_favoured_markers(records)})


def _find_favoured_markers(records: Sequence[Any]) -> list[str]:
    sample = [records[position] for position in _sample_positions(records)]
    pairs = [each for each in convert(sample, Preference) if isinstance(each, Preference)]
    labelled = [each for each in convert(pairs or sample, Labelled) if isinstance(each, Labelled)]
    good, bad = (
        [render_turn(list_turns(each.response)[0]) for each in labelled if each.label is label]
        for label in (True, False)
    )
    return find_favoured(good, bad)


def read_favoured_markers(stage: RunContext) -> set[str] | None:
    """Return the formatting that the labels of a run's reward models ask for, or None if that is unknown."""
    try:
        stored = [RunDirectory(run).read_json(FILE_NAME)["favoured_markers"] for run in find_reward_runs(stage)]
    except (RunError, KeyError):
        return None
    return set(chain.from_iterable(stored)) if stored else None


def read_preferred(run: Path) -> list[Demonstration]:
    """Return the responses that `save_preferred` stored. Runs of earlier versions have none."""
    try:
        rows = RunDirectory(run).read_json(FILE_NAME)["responses"]
        return [Demonstration(**row | {"tools": tuple(row.get("tools", ()))}) for row in rows]
    except (RunError, KeyError, TypeError):
        return []


def find_reward_runs(stage: RunContext) -> list[Path]:
    """Return the run directories of the reward models that a run optimises."""
    folders = map(resolve_folder, model_paths(stage.objects.get("reward", stage.recipe.common.reward)))
    return [folder.parent for folder in folders if folder and RunDirectory(folder.parent).model == folder]


def list_preferred(stage: RunContext) -> list[Demonstration]:
    """Return the preferred responses of a run's reward models, or else of its own data."""
    stored = [read_preferred(run) for run in find_reward_runs(stage)]
    examples = [example for run in stored for example in run[: NUM_RESPONSES // len(stored)]]
    return examples or select_preferred(stage.records)


def has_chosen_responses(stage: RunContext) -> bool:
    """Return whether `list_preferred` has responses that somebody chose or wrote as good ones.

    A column `answer` may have a bare result to check, which says nothing about the length or the wording of a response.
    """
    if any(read_preferred(run) for run in find_reward_runs(stage)):
        return True
    prompts = [record for record in stage.records[:MAX_RECORDS] if isinstance(record, Prompt)]
    has_results = any(read_column(prompt.columns, "answer") is not None for prompt in prompts)
    return not has_results and bool(select_preferred(stage.records))


def render_examples(stage: RunContext) -> list[tuple[Demonstration, Tree]]:
    """Render the result of `list_preferred` with the policy's template."""
    rendered: list[tuple[Demonstration, Tree]] = []
    for example in list_preferred(stage):
        with suppress(DataError):  # The policy's template may reject a conversation that the reward model's accepts.
            rendered += [(example, tree) for tree in stage.renderer.limited([example])[0][-1:] if tree.responses[0]]
    return rendered


def score_preferred(stage: RunContext) -> list[Tensor]:
    """Return the starting model's log-probabilities of this rank's share of the first `NUM_SCORED` responses.

    All ranks must make the first call together, while the model has its starting weights.
    """
    return stage.once(_compute_preferred_logprobs)


def _compute_preferred_logprobs(stage: RunContext) -> list[Tensor]:
    trees = [Tree(tree.prompt, tree.responses) for _, tree in render_examples(stage)[:NUM_SCORED]]
    share = [trees[index] for index in stage.ranks.split_range(len(trees))]
    with stage.models.gathered_weights(), stage.ranks.shared_errors():
        return compute_response_logprobs(stage, share, "policy")
