"""Applies the test that decided a run's verdict, `train.metric`, to the responses of `evaluate` and `compare`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence

import torch

from fairlead.errors import ConfigError, DataError
from fairlead.evaluation.prompting import METRIC, Prompting
from fairlead.evaluation.responses import EvaluatedRun, SampledRun, ScoreSource
from fairlead.rollout.pairwise_judge import as_text
from fairlead.rollout.rewards import open_reward, sources
from fairlead.rollout.rewards.load import check_prompts
from fairlead.rollout.rewards.settings import FunctionSource, describe_reward, is_learned
from fairlead.rollout.rewards.signatures import read_column
from fairlead.types import Prompt
from fairlead.utils import messages

FAILURES_FILE = "evaluation/failures.jsonl"


def add_metric(
    scores: Mapping[str, ScoreSource], prompting: Prompting, say: Callable[[str], None], reserved: Sequence[str] = ()
) -> tuple[dict[str, ScoreSource], str | None]:
    """Return the rewards to apply, and the name of the one that is the metric, if any.

    The run's own metric is added if the user has passed no reward. It does not get one of the ``reserved`` names.
    """
    if prompting.metric is None:
        return dict(scores), None

    name = name_metric(prompting.metric)
    if passed := [key for key, source in scores.items() if name_metric(source) == name]:
        return dict(scores), passed[0]
    if METRIC not in prompting.given and scores:
        return dict(scores), None
    if METRIC not in prompting.given and not prompting.imports_code:
        say(f"{prompting.run} was judged by {name}; to apply it here, add the setting {METRIC}={prompting.metric}")
        return {}, None

    name = f"metric/{name}" if name in (*reserved, *scores) else name
    return {name: prompting.metric, **scores}, name


def keep_applicable(
    scores: Mapping[str, ScoreSource], optional: str | None, model: EvaluatedRun, prompts: Sequence[Prompt]
) -> dict[str, ScoreSource]:
    """Find a missing function or column before anything is sampled, and raise ConfigError or DataError for it.

    The reward ``optional``, which the user has not asked for, is instead left out with a warning.
    """
    kept = dict(scores)
    for name, reward in scores.items():
        try:
            if parts := [source for source in sources(reward) if not is_learned(source)]:  # Models load when needed.
                check_prompts(open_reward(parts, model.renderer(), device=torch.device("cpu")), prompts)
        except (ConfigError, DataError) as error:
            if name != optional:
                raise
            messages.warn(f"warning: the run's metric {name} is left out: {error.message}")
            del kept[name]
    return kept


def name_metric(metric: ScoreSource) -> str:
    """Return the name that a verdict gives a metric, however its function is referred to."""
    names: list[str] = []
    for source in sources(metric):
        if callable(source):
            names.append(re.sub(r"\W", "", describe_reward(source)))
        elif isinstance(source, FunctionSource) and source.name is None:
            names.append(re.split("[:.]", source.called)[-1])
        else:
            names.append(source.called)
    return " + ".join(names)


def write_failures(sampled: SampledRun, metric: str | None) -> None:
    """Write the responses that fail the metric, the worst first. A graded metric fails all but its best responses."""
    directory = sampled.run.directory
    if metric is None:
        (directory.path / FAILURES_FILE).unlink(missing_ok=True)
        return

    unscored = sampled.unscored.get(metric, ())
    scores = {index: score for index, score in enumerate(sampled.scores[metric]) if index not in unscored}
    best = 1 if set(scores.values()) <= {0, 1} else max(scores.values())
    lines: list[str] = []
    for index in sorted((index for index in scores if scores[index] < best), key=scores.__getitem__):
        rollout = sampled.rollouts[index]
        row = {"prompt": as_text(rollout.prompt.prompt), "response": rollout.text}
        row |= {"answer": read_column(rollout.prompt.columns, "answer"), "finished": rollout.finished}
        lines.append(json.dumps(row | {"score": scores[index]}, ensure_ascii=False, default=str) + "\n")
    directory.write_text(FAILURES_FILE, "".join(lines))
