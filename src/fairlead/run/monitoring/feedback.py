"""Measures how like the good responses of a run's pairs or thumbs the responses to its held-out prompts are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.filtering.disputes import divide_records, list_examples
from fairlead.data.sources.rows import Feedback
from fairlead.data.splitting.heldout import hash_prompt, prompt_key
from fairlead.results.diagnostics.classifier import Exchange
from fairlead.results.diagnostics.defects import MIN_SEVERITY, Norms, ParsedResponse, measure_defects
from fairlead.results.diagnostics.likeness import Answer, Likeness, score_likeness
from fairlead.results.diagnostics.scored_pairs import ScoredPair
from fairlead.run.monitoring.feedback_judge import judge_responses
from fairlead.types import Prompt

FLAWS = ("unfinished", "repetitive", "empty")
"""A response with one of these defects is bad, whatever its wording."""


def list_heldout_prompts(feedback: Feedback) -> list[Prompt]:
    """Return each held-out prompt once, with the columns `good` and `bad`, which list the responses of its rows."""
    records = feedback.heldout
    prompts: dict[str, Prompt] = {}
    for index, exchange, is_good in list_examples(records, range(len(records))):
        record = records[index]
        columns: dict[str, Any] = {"good": [], "bad": []}
        prompt = prompts.setdefault(prompt_key(record), Prompt(record.prompt, columns=columns, tools=record.tools))
        prompt.columns["good" if is_good else "bad"].append(exchange.response)
    return list(prompts.values())


def compare_with_feedback(
    stage: RunContext,
    prompts: Sequence[Prompt],
    before: Mapping[str, Sequence[ParsedResponse]],
    after: Mapping[str, Sequence[ParsedResponse]],
    norms: Norms,
) -> Likeness:
    """Score the responses of two models to ``prompts``, which are given for each way of decoding."""
    assert stage.feedback is not None
    records = stage.feedback.training
    _, examples, labels = zip(*list_examples(records, divide_records(len(records))[0]), strict=True)

    asked = [(decoding, prompt) for decoding in after for prompt in prompts]
    old, new = ([response for decoding in after for response in side[decoding]] for side in (before, after))
    models = [
        [_build_answer(prompt, response, norms) for (_, prompt), response in zip(asked, side, strict=True)]
        for side in (old, new)
    ]
    judged = judge_responses(stage, prompts, [side[decoding] for side in (before, after) for decoding in after])
    (old_scores, old_level), (new_scores, new_level) = score_likeness(examples, labels, models, judged)

    pairs = [
        ScoredPair(
            prompt_hash=hash_prompt(prompt_key(prompt)),
            prompt=new[index].prompt,
            decoding=decoding,
            before=old[index].text,
            after=new[index].text,
            score_before=old_scores[index],
            score_after=new_scores[index],
        )
        for index, (decoding, prompt) in enumerate(asked)
    ]
    return Likeness(pairs=pairs, level_before=old_level, level_after=new_level)


def _build_answer(prompt: Prompt, response: ParsedResponse, norms: Norms) -> Answer:
    severities = measure_defects(response, norms)
    is_sound = all(severities.get(defect, 0.0) < MIN_SEVERITY for defect in FLAWS)
    text = response.text if response.calls else response.answer
    return Answer(Exchange(response.prompt, text), prompt.columns["good"], prompt.columns["bad"], is_sound)
