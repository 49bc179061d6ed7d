"""States in the plan what each column is used for, and asks about one that may matter but would not be used."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from fairlead.apps.align.answers import AnswerColumn
from fairlead.apps.align.request import Request
from fairlead.config import Recipe
from fairlead.data.columns.example import NUM_TRIED_RECORDS, find_example
from fairlead.data.columns.usage import FOR_REWARD, UNUSED, ColumnUse
from fairlead.data.columns.wording import describe_columns, describe_doubts, suggest_mappings
from fairlead.data.formats import RecordType, to_snake_case
from fairlead.errors import DataError, FairleadError
from fairlead.rollout.rewards.rules import RULES, get_rule_columns
from fairlead.rollout.rewards.settings import FunctionSource, RuleSource, UrlSource, sources

SOLUTION_ROLE = "worked solution, to check the rule"
MIN_ACCEPTED_SHARE = 0.9
"""If the rule accepts fewer of the worked solutions, it will also give 0 to correct responses."""


def review_columns(
    recipe: Recipe, uses: Sequence[ColumnUse], record: RecordType, reward: Any, answers: AnswerColumn | None
) -> list[str]:
    """Return the plan's notes on the columns. Raises DataError if the user has to decide about one."""
    notes: list[str] = []
    uses = [_follow_reward(use, reward, recipe) for use in uses]
    if answers is not None and reward is not None:
        uses, notes = _check_rule(answers, uses)

    if doubtful := [use for use in uses if use.doubt and (use.role == UNUSED or use.doubt != "text")]:
        hint = suggest_mappings(doubtful, record, recipe.data.columns, recipe.data.ignore_columns)
        raise DataError(f"{recipe.data.path}: {describe_doubts(doubtful)}", hint)
    return [*notes, describe_columns(uses)]


def _follow_reward(use: ColumnUse, reward: Any, recipe: Recipe) -> ColumnUse:
    """A function or a server can read any column of the prompts, but a rule reads only its own."""
    specs = sources(reward)
    if use.role != FOR_REWARD or any(isinstance(spec, FunctionSource | UrlSource) for spec in specs):
        return use

    rules = [spec for spec in specs if isinstance(spec, RuleSource)]
    read = {rule.columns.get(name, name) for rule in rules for name in get_rule_columns(RULES[rule.rule])}
    read |= {"reward_model", "ground_truth"} if "answer" in read else set[str]()  # As in verl's files.
    read |= {column for field, column in recipe.data.columns.items() if field in read}
    is_read = to_snake_case(use.name.partition(".")[0]) in {to_snake_case(name.partition(".")[0]) for name in read}
    return replace(use, doubt=None) if is_read else replace(use, role=UNUSED)


def _check_rule(answers: AnswerColumn, uses: Sequence[ColumnUse]) -> tuple[list[ColumnUse], list[str]]:
    """A column has worked solutions if its name says so, or if the rule accepts most of its texts."""
    results = answers.check_solutions([use.name for use in uses if use.doubt == "text"])
    solutions = {
        name: (num_accepted, num_tried)
        for name, (num_accepted, num_tried) in results.items()
        if to_snake_case(name) in ("answer", "solution") or 2 * num_accepted > num_tried
    }

    notes: list[str] = []
    for name, (num_accepted, num_tried) in solutions.items():
        note = f"The rule {answers.rule} accepts {num_accepted} of the first {num_tried} worked solutions in `{name}`."
        if num_accepted < MIN_ACCEPTED_SHARE * num_tried:
            note += (
                " It may also give 0 to correct responses, so compare it with your answers (`fairlead docs rewards`)."
            )
        notes.append(note)
    return [ColumnUse(use.name, SOLUTION_ROLE) if use.doubt and use.name in solutions else use for use in uses], notes


def show_example(request: Request, recipe: Recipe, records: Sequence[Any]) -> list[str]:
    """Return the plan's note with one rendered row. Raises DataError if no row fits. This loads the tokenizer."""
    from fairlead.apps.inspection.tokenizer import load_renderer

    stage_settings = {name for settings in request.by_stage.values() for name in settings}
    is_limit_final = "data.max_length" in request.shared and "data.max_length" not in stage_settings

    try:
        # The first rows nearly always have an example, and deriving the length limit from all of them is slower.
        renderer, restored = load_renderer(recipe, records[:NUM_TRIED_RECORDS], derives_length=not is_limit_final)
        example, counts = find_example(renderer, restored)
        if example is None:
            renderer, restored = load_renderer(recipe, records, derives_length=not is_limit_final)
            example, counts = find_example(renderer, restored)
    except FairleadError:  # The first stage reports what is wrong with the template, with the place of the row.
        return []
    renderer.refuse_none([example] if example else [], counts)
    return [f"The model sees a row as {example}."]
