"""Samples responses for measurement, and reads from them what `measure_defects` needs."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, replace

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import add_episodes
from fairlead.algorithms.shared.measurement.response_cache import sample_with_cache
from fairlead.data.cache import find_data_cache
from fairlead.data.filters import get_turn_texts
from fairlead.data.rendering.parts import find_reply_start, split_response
from fairlead.data.rendering.render import Renderer
from fairlead.images.markers import hide_markers
from fairlead.models.roles import Models
from fairlead.results.diagnostics.defects import MAX_LABEL_TOKENS, ParsedResponse
from fairlead.rollout.engines.native import Job, NativeSampler
from fairlead.rollout.episodes.batches import sample_and_score
from fairlead.rollout.rewards.answers import UnreadableAnswer, choice_answer, numeric_answer, text_answer
from fairlead.rollout.rewards.numbers import read_only_number
from fairlead.rollout.rewards.signatures import read_column
from fairlead.types import Prompt, Rollout, Sampling, interleave
from fairlead.utils import devices
from fairlead.utils.words import split_text

BATCH_SIZE = 32
"""The prompts of a set are sampled and measured in batches of this size."""
ACCELERATOR_ROWS = 4 * BATCH_SIZE
"""A GPU decodes all four sets of a check in about the time of one. The memory plan may allow fewer rows."""
BUILTIN_KEY = (0, "probe")
"""Built-in prompts are answered greedily, so their random numbers only break ties, and need not follow the seed."""


def sample_share(
    stage: RunContext,
    prompts: Sequence[Prompt],
    sampling: Sampling,
    *,
    has_tools: bool = True,
    models: Models | None = None,
    first_item: int = 0,
) -> list[Rollout]:
    """Sample this rank's share of the responses. Every model gets the same random numbers, which pairs comparisons."""
    share = stage.ranks.split_range(len(prompts))
    sampler = _open_sampler(stage, models)
    with stage.models.gathered_weights(), stage.ranks.shared_errors():
        rollouts, _ = sample_and_score(
            add_episodes(stage, sampler) if has_tools else sampler,
            prompts[share.start : share.stop],
            {},
            sampling=sampling,
            key=get_probe_key(stage),
            first_item=first_item + share.start,
        )
    return rollouts


def sample_together(
    stage: RunContext, jobs: Sequence[Job], *, models: Models | None = None, is_cached: bool = False
) -> list[list[Rollout]]:
    """Sample this rank's share of each job in common batches, without tools.

    With ``is_cached``, the responses of the run's own policy are kept in the user's cache.
    """
    if not jobs:
        return []
    shares: list[Job] = []
    for job in jobs:
        share = stage.ranks.split_range(len(job.prompts))
        prompts = job.prompts[share.start : share.stop]
        shares.append(replace(job, prompts=prompts, first_item=job.first_item + share.start))

    sampler = _open_sampler(stage, models)
    folder = find_data_cache(stage.recipe.data.cache) if is_cached else None
    with stage.models.gathered_weights(), stage.ranks.shared_errors():
        if folder is None:
            return sampler.generate_together(shares)
        return sample_with_cache(stage.models, sampler, shares, folder)


def get_probe_key(stage: RunContext) -> tuple[int, str]:
    return stage.recipe.seed, "probe"


def _open_sampler(stage: RunContext, models: Models | None) -> NativeSampler:
    default_rows = ACCELERATOR_ROWS if devices.is_accelerator(stage.models.device) else BATCH_SIZE
    rows = stage.recipe.common.generation_batch_size or default_rows
    return NativeSampler(models or stage.models, stage.renderer, rows=rows, progress=stage.progress)


def gather_responses(stage: RunContext, local: Sequence[ParsedResponse]) -> list[ParsedResponse]:
    return [ParsedResponse(**fields) for part in stage.ranks.gather(list(map(asdict, local))) for fields in part]


def parse_response(rollout: Rollout, renderer: Renderer) -> ParsedResponse:
    """Return the reply of a response's last turn, which is what a user reads, and the size of its other parts."""
    parts = split_response(rollout, renderer)
    ids = (*rollout.prompt_ids, *interleave(rollout.response_ids, rollout.inserts)[0])
    turn = rollout.response_ids[rollout.inserts[-1][0] :] if rollout.inserts else rollout.response_ids
    start = 0
    if parts.reply != rollout.text:
        start = min(find_reply_start(turn, renderer), len(turn) - rollout.finished)  # An end token is in the reply.
    return ParsedResponse(
        tokens=turn[start:],
        finished=rollout.finished,
        prompt_tokens=ids[: len(ids) - len(turn)],
        symbols=[token for token in sorted(set(turn[start:])) if not _is_word(token, renderer)],
        prompt=hide_markers(get_turn_texts(rollout.prompt.prompt)[-1]),
        text=rollout.text,
        answer=parts.answer,
        reasoning_length=start if parts.reasoning else 0,
        calls=[json.dumps(call, sort_keys=True, default=str) for call in parts.calls],
    )


def _is_word(token: int, renderer: Renderer) -> bool:
    """A token that is only a part of a character decodes to U+FFFD."""
    return any(each.isalpha() or each == "\ufffd" for each in renderer.tokenizer.decode([token]))


def grade_row(response: ParsedResponse, prompt: Prompt) -> bool | None:
    """Return whether a response ends on the number in its row's `answer`, or contains its label, if it has one."""
    expected = read_column(prompt.columns, "answer")
    if expected is None or not response.tokens:
        return None
    text = str(expected).strip()
    num_words = len(split_text(text))
    with suppress(UnreadableAnswer):
        if "####" in text or (num_words == 1 and read_only_number(text)):
            return bool(numeric_answer(response.answer, expected))
        if len(text) == 1 and text.isascii() and text.isupper():
            return bool(choice_answer(response.answer, expected))
        if num_words <= MAX_LABEL_TOKENS:
            is_contained = re.search(rf"(?<!\w){re.escape(text)}(?!\w)", response.answer, re.IGNORECASE)
            return bool(text_answer(response.answer, expected) or is_contained)
    return None
