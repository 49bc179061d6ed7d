"""Scores held-out responses with a reward model of the same file, against which no stage of the pipeline trains."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from pathlib import Path

import numpy as np
from scipy.special import expit

from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import FairleadError, Interrupted, describe_error
from fairlead.results.diagnostics.defects import ParsedResponse
from fairlead.run.monitoring.content_judge import build_rollout, build_rollouts, open_judging_reward
from fairlead.types import Prompt, Rollout
from fairlead.utils import messages
from fairlead.utils.devices import release_memory


def judge_responses(
    stage: RunContext, prompts: Sequence[Prompt], groups: Sequence[Sequence[ParsedResponse]]
) -> list[float] | None:
    """Return for each response the probability that it is preferred to the file's own responses to its prompt.

    Each of the ``groups`` has one response to each prompt, and the result lists them group by group. It is None if the
    run has no such reward model, or if that fails. All ranks must call this together.
    """
    assert stage.feedback is not None
    if stage.feedback.judged_by is None:
        return None

    renderer = stage.renderer
    references = [
        [
            build_rollout(renderer, prompt, response.prompt_tokens, text, finished=True)
            for text in (*prompt.columns["good"], *prompt.columns["bad"])
        ]
        for prompt, response in zip(prompts, groups[0], strict=True)
    ]
    responses = [build_rollouts(renderer, prompts, group) for group in groups]
    scores = _score(stage, stage.feedback.judged_by, list(chain(*references, *responses)))
    if scores is None:
        return None

    # A reward model's scores are logits, but only their differences within one prompt have been trained.
    remaining = iter(scores)
    reference_scores = [np.array(list(islice(remaining, len(each)))) for each in references]
    return [float(expit(next(remaining) - own).mean()) for _ in groups for own in reference_scores]


def _score(stage: RunContext, name: str, rollouts: Sequence[Rollout]) -> list[float] | None:
    ranks = stage.ranks
    share = ranks.split_range(len(rollouts))
    scores: Sequence[float] = ()
    failure = ""
    try:
        with ranks.announce_busy(), stage.progress("judging the responses"):
            scores = open_judging_reward(stage, str(_locate(stage, name)))(rollouts[share.start : share.stop]).values
    except Interrupted:
        raise
    except Exception as error:
        failure = error.message if isinstance(error, FairleadError) else describe_error(error)
    release_memory()

    if failure := next(filter(None, ranks.gather(failure)), ""):
        if ranks.is_main_process:
            messages.warn(f"warning: the stage {name} cannot judge the responses, so their wording decides: {failure}")
        return None
    return list(chain.from_iterable(ranks.gather(scores)))


def _locate(stage: RunContext, name: str) -> Path:
    """A stage, and any later check of its model, works in a folder inside that of the pipeline."""
    folders = (stage.folder, *stage.folder.parents)
    home = next((folder for folder in folders if (folder / "pipeline.yaml").is_file()), stage.folder.parent)
    return home / name
