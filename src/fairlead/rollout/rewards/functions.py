"""Rewards that are computed from text: user-defined functions and built-in rules."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Protocol

from fairlead.config.files import suggest
from fairlead.data.rendering.parts import split_response
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, DataError, FairleadError, TrainingError
from fairlead.images.markers import list_digests
from fairlead.images.store import open_image
from fairlead.rollout.rewards.answers import UnreadableAnswer
from fairlead.rollout.rewards.calls import RewardFunction, TimedOut, Workers, call_all
from fairlead.rollout.rewards.rules import RULES, bind_rule_arguments, choose_part, get_rule_columns
from fairlead.rollout.rewards.settings import FunctionSource, ObjectSource, RuleSource
from fairlead.rollout.rewards.shares import score_across_ranks
from fairlead.rollout.rewards.signatures import (
    GROUND_TRUTH_COLUMNS,
    SINGLE_ARGUMENTS,
    TRL_ARGUMENTS,
    VERL_ARGUMENTS,
    adapt_signature,
    find_convention,
    find_ground_truth,
    get_parameters,
    has_var_keyword,
    read_column,
)
from fairlead.rollout.rewards.trl_rows import build_trl_arguments, get_trl_columns
from fairlead.rollout.rewards.validate import fill_missing, parse_scores, quote_sample, require_one_per_sample
from fairlead.rollout.rows import get_unstripped_text
from fairlead.types import Prompt, Ranks, Rollout, Scores, interleave
from fairlead.utils import messages

MAX_LISTED_ANSWERS = 5
_SUPPLIED_ARGUMENTS = (
    "samples",
    "prompts",
    "outputs",
    "response_ids",
    "conversations",
    "reasonings",
    "final_answers",
    "unstripped_outputs",
    "tokenizer",
    "trainer_state",
    "episodes",
    "environments",
    "images",
    "image",
)
"""The arguments that Fairlead supplies to a function. Any other required argument is a column of the prompts."""


@dataclass(frozen=True, slots=True)
class RewardInputs:
    """A batch of rollouts in the form that reward functions receive, with one list entry per response."""

    samples: list[str]
    """Prompt and response, rendered in the policy's template."""
    prompts: list[str]
    outputs: list[str]
    response_ids: list[tuple[int, ...]]
    conversations: list[Any]
    """The prompts as they are in the data: strings or lists of messages."""
    columns: dict[str, list[Any]]
    reasonings: list[str] = field(default_factory=list[str])
    final_answers: list[str] = field(default_factory=list[str])
    """The outputs without their reasoning."""
    unstripped_outputs: list[str] = field(default_factory=list[str])
    episodes: list[Rollout] = field(default_factory=list[Rollout])
    """The rollouts, if they are episodes."""
    answers_without_calls: list[str] = field(default_factory=list[str])
    records: list[Prompt] = field(default_factory=list[Prompt])

    @classmethod
    def of(cls, rollouts: Sequence[Rollout], renderer: Renderer) -> RewardInputs:
        prompts = [renderer.prompt_text(rollout.prompt) for rollout in rollouts]
        samples = [
            prompt + renderer.response_text(rollout.prompt, rollout.text)
            for prompt, rollout in zip(prompts, rollouts, strict=True)
        ]
        columns = _transpose([rollout.prompt.columns for rollout in rollouts])
        outputs = [rollout.text for rollout in rollouts]
        ids = [rollout.response_ids for rollout in rollouts]
        conversations = [
            p if isinstance(p := rollout.prompt.prompt, str) else [dict(turn) for turn in p] for rollout in rollouts
        ]
        parts = [split_response(rollout, renderer) for rollout in rollouts]
        reasonings = [each.reasoning for each in parts]
        replies = [each.reply for each in parts]
        answers = [each.answer for each in parts]
        unstripped = [get_unstripped_text(rollout, renderer) for rollout in rollouts]
        episodes = list(rollouts) if all(rollout.episode for rollout in rollouts) else []
        records = [rollout.prompt for rollout in rollouts]
        split = reasonings, replies, unstripped, episodes
        return cls(samples, prompts, outputs, ids, conversations, columns, *split, answers, records)

    def texts(self) -> dict[str, list[Any]]:
        """Return the texts and columns by argument name. Raises TrainingError if a column has a reserved name."""
        texts = {"samples": self.samples, "prompts": self.prompts, "outputs": self.outputs}
        for name in (*texts, "response_ids", "tokenizer"):
            if name in self.columns:
                raise TrainingError(
                    f"the prompts have a column {name!r}, which clashes with an argument that every reward receives",
                    hint="rename the column",
                )
        return texts | self.columns

    def read_column(self, name: str) -> list[Any]:
        """Return a column's value for each response. The name may refer to a field inside a column."""
        rows = ({key: values[index] for key, values in self.columns.items()} for index in range(len(self.outputs)))
        return [read_column(row, name) for row in rows]

    def parts(self, size: int) -> Iterator[RewardInputs]:
        indices = range(len(self.outputs))
        return (self.select(indices[start : start + size]) for start in indices[::size])

    def select(self, indices: Sequence[int]) -> RewardInputs:
        def take(values: list[Any]) -> list[Any]:
            return [values[index] for index in indices] if values else []

        lists = map(take, (self.samples, self.prompts, self.outputs, self.response_ids, self.conversations))
        columns = {name: take(values) for name, values in self.columns.items()}
        samples, prompts, outputs, ids, conversations = lists
        split = take(self.reasonings), take(self.final_answers), take(self.unstripped_outputs), take(self.episodes)
        answers = take(self.answers_without_calls)
        return RewardInputs(samples, prompts, outputs, ids, conversations, columns, *split, answers, take(self.records))


def _transpose(rows: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    names = sorted({name for row in rows for name in row})
    return {name: [row.get(name) for row in rows] for name in names}


class TextScorer(Protocol):
    def __call__(self, asked: RewardInputs) -> Sequence[Any]:
        """Return one unvalidated value per sample."""
        ...


class TextReward:
    """A reward that passes texts to a function, rule or server, and validates the result."""

    def __init__(self, judge: TextScorer, name: str, renderer: Renderer) -> None:
        self._judge = judge
        self.name = name
        self._renderer = renderer

    def check(self, columns: Collection[str]) -> None:
        """Raise ConfigError if the prompts lack a required column. This is called before anything is sampled."""
        for column in getattr(self._judge, "columns", ()):
            is_verl_answer = (
                column == "answer" and isinstance(self._judge, RuleScorer) and {*GROUND_TRUTH_COLUMNS} & {*columns}
            )
            if column not in columns and column.partition(".")[0] not in columns and not is_verl_answer:
                raise ConfigError(
                    f"the reward {self.name} needs the column {column!r}, but the prompts' extra columns are: "
                    f"{', '.join(sorted(columns)) or 'none'}",
                    hint=f"use a different reward, or map the column to one of yours: columns={{{column}: solution}}",
                )

    def __call__(self, rollouts: Sequence[Rollout], ranks: Ranks | None = None) -> Scores:
        return fill_missing(self.score_applicable(rollouts, ranks), rollouts)

    @property
    def scorer(self) -> TextScorer:
        return self._judge

    def build_inputs(self, rollouts: Sequence[Rollout]) -> RewardInputs:
        return RewardInputs.of(rollouts, self._renderer)

    def score_applicable(self, rollouts: Sequence[Rollout], ranks: Ranks | None = None) -> Scores:
        """Samples to which the function does not apply get 0, and are listed in `Scores.missing`.

        With ``ranks``, the rollouts are this rank's share of a batch, and all ranks must call this together.
        """
        scorer = self._judge
        if ranks is None or ranks.size == 1:
            return self._score(rollouts)
        if isinstance(scorer, FunctionScorer) and all(ranks.gather(scorer.needs_all_ranks(rollouts))):
            return score_across_ranks(self._score, rollouts, ranks, scorer.batch_size)
        return self._score(rollouts)

    def _score(self, rollouts: Sequence[Rollout]) -> Scores:
        if not rollouts:
            return Scores(())
        batch = self.build_inputs(rollouts)
        try:
            values = self._judge(batch)
        except FairleadError:
            raise
        except Exception as error:
            first = f", starting with {quote_sample(batch.outputs[0])}"
            raise TrainingError(
                f"the reward {self.name} raised {type(error).__name__}: {error} (on {len(rollouts)} samples{first})",
                hint="fix the function and run the same command to resume",
            ) from error
        return parse_scores(values, rollouts, self.name, self._renderer)


# --- user-defined functions ------------------------------------------------------------------------------------------


class FunctionScorer:
    """Calls a function with the arguments that its signature names. ``source`` configures batching and workers."""

    def __init__(
        self,
        function: RewardFunction,
        name: str,
        tokenizer: Any,
        source: FunctionSource | None = None,
        get_state: Callable[[], Any] | None = None,
    ) -> None:
        self._get_state = get_state or build_trainer_state
        self._name = name
        self._tokenizer = tokenizer
        self._source = source = source or ObjectSource(function=function)
        parameters = get_parameters(function)
        self._convention = find_convention(function)
        self._reads_images = bool({"image", "images"} & {*(parameters or ())})
        takes_all_of_trl = self.is_trl and has_var_keyword(parameters or {})
        self._reads_environments = takes_all_of_trl or "environments" in (parameters or {})
        if parameters is not None and not has_var_keyword(parameters):
            for key in (key for key in (*source.arguments, *source.columns) if key not in parameters):
                raise ConfigError(f"the reward {name} takes no argument {key!r}", hint=suggest(key, parameters))
        by_convention = {"verl": VERL_ARGUMENTS, "single": SINGLE_ARGUMENTS}
        supplied = TRL_ARGUMENTS if self.is_trl else _SUPPLIED_ARGUMENTS + by_convention.get(self._convention or "", ())
        required = [key for key in _list_required(parameters) if key not in (*source.arguments, *source.columns)]
        self._required_columns = [key for key in required if key not in supplied]
        self.columns = [*self._required_columns, *source.columns.values()]
        """The columns of the prompts that the function requires."""
        self._needs_ground_truth = self._convention == "verl" and "ground_truth" in required
        self._function = adapt_signature(function, source.arguments)
        self._signature = get_parameters(self._function)
        self._fixed_arguments = ({} if self._convention else source.arguments) | (
            {"tokenizer": tokenizer} if "tokenizer" in (self._signature or {}) else {}
        )
        self._workers = None
        self._has_timed_out = False
        if source.workers:
            self._workers = Workers(source.function, source.workers, source.arguments, source.timeout)

    @property
    def batch_size(self) -> int | None:
        return self._source.batch_size

    @property
    def is_trl(self) -> bool:
        return self._convention == "trl"

    def needs_all_ranks(self, rollouts: Sequence[Rollout]) -> bool:
        """Return whether a call could compare these rollouts with those of other ranks, and can receive those."""
        is_divided_anyway = self._source.workers > 1 and self.batch_size is None
        if self._convention in ("verl", "single") or is_divided_anyway:
            return False
        # An environment is a live object, which cannot leave its process.
        has_environments = any(each.episode and each.episode.environment is not None for each in rollouts)
        return not (has_environments and self._reads_environments)

    def check_rows(self, prompts: Sequence[Prompt]) -> None:
        """Raise DataError if a verl function requires a `ground_truth` that a row does not have."""
        for prompt in prompts if self._needs_ground_truth else ():
            if find_ground_truth(prompt.columns) is None:
                raise DataError(
                    f"{prompt.place or 'a prompt'}: the reward {self._name} requires ground_truth, but the row has no "
                    f"value in any of the columns {', '.join(GROUND_TRUTH_COLUMNS)}",
                    hint="name your column with columns={ground_truth: solution}, or, if the function does not use "
                    "it, set arguments={ground_truth: null}",
                )

    def __call__(self, asked: RewardInputs) -> list[Any]:
        parts = list(asked.parts(self._get_batch_size(len(asked.outputs))))
        calls = [self._build_arguments(part) for part in parts]
        returned = self._workers(calls) if self._workers else call_all(self._function, calls, self._source.timeout)
        return [score for part, result in zip(parts, returned, strict=True) for score in self._unpack(part, result)]

    def _unpack(self, part: RewardInputs, returned: Any) -> list[Any]:
        size = len(part.outputs)
        source = self._source
        if not isinstance(returned, TimedOut):
            return require_one_per_sample(returned, size, self._name)
        message = f"the reward {self._name} exceeded its timeout of {source.timeout:g} seconds"
        if source.timeout_score is None:
            raise TrainingError(
                f"{message} (on {size} samples, starting with {quote_sample(part.outputs[0])})",
                hint="raise timeout, or set timeout_score and batch_size=1 to give such responses a fixed score",
            )
        if not self._has_timed_out:
            messages.warn(f"warning: {message}; the responses of such calls get the score {source.timeout_score:g}")
        self._has_timed_out = True
        return [source.timeout_score] * size

    def _get_batch_size(self, num_samples: int) -> int:
        """Return the number of samples per call."""
        if self._convention in ("verl", "single") and self._source.timeout is not None:
            return 1
        return self._source.batch_size or max(1, -(-num_samples // max(1, self._source.workers)))

    def _build_arguments(self, batch: RewardInputs) -> dict[str, Any]:
        kwargs = _transpose(list(map(get_trl_columns, batch.records))) if self.is_trl else batch.texts()
        signature = self._signature or {}
        if self._reads_images or (has_var_keyword(signature) and any(map(list_digests, batch.conversations))):
            open_once = cache(open_image)
            kwargs["images"] = [list(map(open_once, list_digests(prompt))) for prompt in batch.conversations]
            kwargs["image"] = [next(iter(images), None) for images in kwargs["images"]]
        kwargs |= {
            name: kwargs.get(column) or batch.read_column(column)
            for name, column in self._source.columns.items()
            if {column, column.partition(".")[0]} & kwargs.keys()
        }
        if self.is_trl:
            # A column is None where a row lacks it, even if every row of this call does.
            kwargs = {name: [None] * len(batch.outputs) for name in self._required_columns} | kwargs
            arguments = build_trl_arguments(batch.records, batch.unstripped_outputs, batch.response_ids, batch.episodes)
            return kwargs | arguments | {"trainer_state": self._get_state()}

        if self._signature is not None and not has_var_keyword(signature):
            kwargs = {name: values for name, values in kwargs.items() if name in signature}
        on_request: dict[str, Any] = {"response_ids": batch.response_ids, "conversations": batch.conversations}
        on_request["unstripped_outputs"] = batch.unstripped_outputs or batch.outputs
        on_request |= {
            name: getattr(batch, name) for name in ("reasonings", "final_answers") if name not in batch.columns
        }
        if episodes := [rollout.episode for rollout in batch.episodes if rollout.episode]:
            on_request["episodes"] = [deepcopy(list(episode.messages)) for episode in episodes]
            on_request["environments"] = [episode.environment for episode in episodes]
            if self._convention == "verl":  # It reads the whole episode, with the calls and their results.
                ids = [interleave(each.response_ids, each.inserts)[0] for each in batch.episodes]
                on_request["unstripped_outputs"] = [
                    self._tokenizer.decode(each, skip_special_tokens=True) for each in ids
                ]
        if "trainer_state" in signature:
            on_request["trainer_state"] = self._get_state()
        return kwargs | self._fixed_arguments | {name: on_request[name] for name in on_request if name in signature}


def build_trainer_state(step: int = 0, num_steps: int = 0, is_main_process: bool = True) -> Any:
    """Return the `transformers.TrainerState` that TRL passes to reward functions and callbacks."""
    from transformers import TrainerState

    is_local_main = is_main_process or os.environ.get("LOCAL_RANK") == "0"
    ranks: dict[str, Any] = {"is_world_process_zero": is_main_process, "is_local_process_zero": is_local_main}
    return TrainerState(global_step=step, max_steps=num_steps, **ranks)


def _list_required(parameters: Mapping[str, inspect.Parameter] | None) -> list[str]:
    kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [
        name
        for name, parameter in (parameters or {}).items()
        if parameter.default is parameter.empty and parameter.kind in kinds
    ]


# --- built-in rules --------------------------------------------------------------------------------------------------


class RuleScorer:
    """Applies a built-in rule. The constructor raises ConfigError if the rule's arguments are invalid."""

    def __init__(self, source: RuleSource, name: str, reasoning_tags: Sequence[str] = ()) -> None:
        self._part = source.part or choose_part(source.rule, source.arguments, reasoning_tags)
        self._name = name
        self._rule = RULES[source.rule]
        self._skips_unreadable = source.skip_unreadable
        self._arguments = bind_rule_arguments(source.rule, source.arguments)
        self.columns = [source.columns.get(column, column) for column in get_rule_columns(self._rule)]
        try:
            with suppress(UnreadableAnswer):
                self._rule("", *["0" for _ in self.columns], **self._arguments)
        except (ValueError, re.error) as error:
            raise ConfigError(f"invalid arguments {source.arguments} for the rule {source.rule}: {error}") from error

    def check_rows(self, prompts: Sequence[Prompt]) -> None:
        """Raise DataError, with their files and lines, if the rule cannot read the answers of some prompts."""
        problems: list[tuple[str, UnreadableAnswer]] = []
        for number, prompt in enumerate(prompts if self.columns else (), start=1):
            try:
                self._rule("", *(read_column(prompt.columns, name) for name in self.columns), **self._arguments)
            except UnreadableAnswer as error:
                problems.append((prompt.place or f"prompt {number}", error))
        if not problems:
            return
        listed = "; ".join(f"{place}: {error}" for place, error in problems[:MAX_LISTED_ANSWERS])
        message = f"the reward {self._name} cannot read {len(problems):,} of {len(prompts):,} answers: {listed}"
        if self._skips_unreadable and len(problems) < len(prompts):
            messages.warn(f"warning: {message}. It does not score the responses to these prompts")
            return
        hints = dict.fromkeys(error.hint for _, error in problems if error.hint)
        skip = f"correct the rows, or skip them with {{rule: {self._rule.__name__}, skip_unreadable: true}}"
        raise DataError(message, hint="; ".join([*hints, skip]))

    def __call__(self, asked: RewardInputs) -> list[Any]:
        for column in self.columns:
            if column not in asked.columns and all(value is None for value in asked.read_column(column)):
                raise TrainingError(
                    f"the reward {self._name} needs the column {column!r}, but the prompts' extra columns are: "
                    f"{', '.join(asked.columns) or 'none'}",
                    hint="map the rule's column to yours: columns={answer: solution}",
                )
        # The argument of a tool call is not an answer to grade, but other rules may check the call's format.
        answers = asked.answers_without_calls if self.columns else []
        parts = {"answer": answers or asked.final_answers, "reasoning": asked.reasonings}
        texts = parts.get(self._part) or asked.outputs
        rows = zip(texts, *map(asked.read_column, self.columns), strict=True)
        return [self._score(*row) for row in rows]

    def _score(self, text: str, *columns: Any) -> Any:
        try:
            return self._rule(text, *columns, **self._arguments)
        except ValueError as error:
            if self._skips_unreadable and isinstance(error, UnreadableAnswer):
                return NotImplemented
            raise TrainingError(
                f"the reward {self._name} failed on the sample {quote_sample(text)}: {error}"
            ) from error
