"""Adapts functions for TRL, for verl or for one response to Fairlead's calling convention, without importing torch."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fairlead.utils import messages

Function = Callable[..., Any]
Parameters = Mapping[str, inspect.Parameter]

TRL_ARGUMENTS = (
    "prompts",
    "completions",
    "completion_ids",
    "trainer_state",
    "log_metric",
    "log_extra",
    "environments",
    "images",
    "image",
)
VERL_ARGUMENTS = ("data_source", "solution_str", "ground_truth", "extra_info")
SINGLE_ARGUMENTS = ("prompt", "response")
BATCH_ARGUMENTS = ("samples", "prompts", "response_ids", "conversations", "reasonings", "final_answers", "episodes")
GROUND_TRUTH_COLUMNS = ("ground_truth", "reward_model", "answer")
"""The columns that give a verl function its `ground_truth`. `reward_model` is a mapping with that key."""


def get_parameters(function: Function) -> Parameters | None:
    """Return the function's parameters, or None if it has no inspectable signature. A module has those of `forward`."""
    try:
        return inspect.signature(getattr(function, "forward", function)).parameters
    except (TypeError, ValueError):
        return None


def has_var_keyword(parameters: Parameters) -> bool:
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())


def find_convention(function: Function) -> str | None:
    """Return "verl" if a function takes ``solution_str``, "trl" for TRL's completions, or "single" for a response."""
    parameters = get_parameters(function) or {}
    if "solution_str" in parameters:
        return "verl"
    if "completions" in parameters:
        return "trl"
    if "completion_ids" in parameters and "samples" not in parameters and "response_ids" not in parameters:
        return "trl"
    if "outputs" in parameters:
        return None
    if "response" in parameters and parameters.keys().isdisjoint(BATCH_ARGUMENTS):
        return "single"
    return None


def adapt_signature(function: Function, arguments: Mapping[str, Any] | None = None) -> Function:
    """Wrap a function that has one of the conventions of `find_convention`, and return any other unchanged.

    The wrapper adds ``arguments`` to every call. Like the function, it may return an awaitable.
    """
    convention = find_convention(function)
    parameters = get_parameters(function) or {}

    def call(kwargs: Mapping[str, Any]) -> Any:
        accepted = {name: value for name, value in kwargs.items() if has_var_keyword(parameters) or name in parameters}
        accepted.update(arguments or {})
        return function(**accepted)

    if convention == "verl":
        return _wrap_verl(call, parameters)
    if convention == "trl":
        return _wrap_trl(call)
    if convention == "single":
        return _wrap_single(call)
    return function


def _apply_when_ready(result: Any, finish: Callable[[Any], Any]) -> Any:
    """Apply ``finish`` to a result, after awaiting it if necessary."""

    async def wait() -> Any:
        return finish(await result)

    return wait() if inspect.isawaitable(result) else finish(result)


def _wrap_trl(call: Callable[[Mapping[str, Any]], Any]) -> Function:
    """The wrapper has no parameters of its own, so that a column can have any name."""

    def score(**kwargs: Any) -> Any:
        return _apply_when_ready(call(kwargs | {"log_metric": _log, "log_extra": _log}), _mark_skipped)

    return score


def _mark_skipped(scores: Any) -> Any:
    """Mark the samples that a TRL function skips by returning None. From any other function, None is an error."""
    if not isinstance(scores, list | tuple):
        return scores
    return [NotImplemented if score is None else score for score in scores]


def _log(name: str, value: Any) -> None:
    messages.get_logger().debug("reward function: %s = %s", name, value)


def find_ground_truth(row: Mapping[str, Any]) -> Any:
    """Return the first value in a row's GROUND_TRUTH_COLUMNS that is not None."""
    if row.get("ground_truth") is not None:
        return row["ground_truth"]
    reward_model = row.get("reward_model")
    if isinstance(reward_model, Mapping) and reward_model.get("ground_truth") is not None:
        return reward_model["ground_truth"]
    return row.get("answer")


def _wrap_verl(call: Callable[[Mapping[str, Any]], Any], parameters: Parameters) -> Function:
    """Call the function once per response. It returns a score, or a mapping with the key "score"."""

    def score_one(text: str, row: Mapping[str, Any]) -> Any:
        named = {name: value for name, value in row.items() if name in (*parameters, *VERL_ARGUMENTS)}
        kwargs = {"data_source": None, "extra_info": None, **named}
        result = call(kwargs | {"solution_str": text, "ground_truth": find_ground_truth(row)})
        return _apply_when_ready(result, lambda value: value["score"] if isinstance(value, Mapping) else value)

    def score(unstripped_outputs: Sequence[str], **columns: Any) -> Any:
        rows = [_select_row(columns, index) for index in range(len(unstripped_outputs))]
        return _collect(list(map(score_one, unstripped_outputs, rows)))

    return score


def _wrap_single(call: Callable[[Mapping[str, Any]], Any]) -> Function:
    """Call the function once per response, with the last message of its prompt and the reply without reasoning."""

    def score(
        conversations: Sequence[Any],
        final_answers: Sequence[str],
        samples: Any,
        prompts: Any,
        outputs: Any,
        **columns: Any,
    ) -> Any:
        results: list[Any] = []
        for index, (prompt, response) in enumerate(zip(conversations, final_answers, strict=True)):
            text = prompt if isinstance(prompt, str) else prompt[-1]["content"]
            results.append(call(_select_row(columns, index) | {"prompt": text, "response": response}))
        return _collect(results)

    return score


def _collect(results: list[Any]) -> Any:
    """Return the results of one call per response, or an awaitable for them if the function is asynchronous."""

    async def gather() -> list[Any]:
        return list(await asyncio.gather(*results))

    return gather() if any(map(inspect.isawaitable, results)) else results


def _select_row(columns: Mapping[str, Any], index: int) -> dict[str, Any]:
    return {name: values[index] for name, values in columns.items()}


def read_column(row: Mapping[str, Any], name: str) -> Any:
    """Return a column, or a nested field such as `reward_model.ground_truth`.

    If the row has no `answer`, verl's ground truth is used for that column.
    """
    if name == "answer" and row.get(name) is None:
        return find_ground_truth(row)
    if name in row:
        return row[name]

    column, _, rest = name.partition(".")
    return read_column(row[column], rest) if isinstance(row.get(column), Mapping) else None
