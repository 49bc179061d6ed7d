"""Samples responses to held-out prompts and computes their metrics."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

import torch

from fairlead.config import Recipe
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.text_pair import create_renderer
from fairlead.errors import ConfigError
from fairlead.evaluation.prompting import Prompting
from fairlead.models.loading.saved_model import SavedModel
from fairlead.models.roles import Models
from fairlead.ops.kl import k1
from fairlead.results.diagnostics.diversity import distinct_n
from fairlead.results.diagnostics.statistics import (
    Estimate,
    are_shares,
    estimate_mean,
    estimate_proportion,
)
from fairlead.results.diagnostics.win_rates import compare_by_score, estimate_controlled_win_rate, estimate_win_rate
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_model_name
from fairlead.rollout.buffer import group_by_prompt
from fairlead.rollout.engines import Engine, open_sampler
from fairlead.rollout.episodes.batches import sample_and_score
from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.pairwise_judge import Judge, as_text
from fairlead.rollout.rewards import EnsembleReward, ModelReward, open_reward
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.rollout.rows import build_episode_fields, build_reasoning_fields
from fairlead.rollout.vllm.local import close_engine
from fairlead.run.inputs.data_length import extend_length_limit
from fairlead.run.loading.compilation import compile_for_sampling
from fairlead.types import (
    Advance,
    Demonstration,
    Preference,
    Prompt,
    Reward,
    Rollout,
    Sampling,
    Scores,
    ShowProgress,
    Text,
    no_progress,
)
from fairlead.utils import messages

NUM_PROMPTS = 64
TEMPERATURE = 1.0
TOP_P = 1.0
"""The defaults of both `evaluate` and `compare`, which therefore judge the same responses."""

ScoreSource = RewardLike
"""Any reward: a run or folder, `module:function`, another source, or a Python function."""


@dataclass(frozen=True, slots=True)
class EvaluatedRun:
    """A finished run, or another model that is treated as one, with its tokenizer and template."""

    directory: RunDirectory
    """The folder for its results."""
    recipe: Recipe
    role: Literal["policy", "reward"]
    template: str
    tokenizer: Any
    saved: SavedModel
    prompting: Prompting
    is_run: bool = True
    template_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Arguments for the template. Those that the model was trained with are its defaults already."""

    @property
    def path(self) -> str:
        """The run, folder, file or Hub ID to load."""
        return self.saved.path

    @property
    def name(self) -> str:
        return self.place.name if self.is_run else get_model_name(self.path)

    @property
    def place(self) -> Path:
        return self.directory.path.resolve()

    def find_length_limit(self, new_tokens: int) -> int:
        """Return the limit on a prompt and its response together. It grows, unless the user has set both limits."""
        if self.is_run and not self.recipe.auto and "max_new_tokens" in self.prompting.given:
            return self.recipe.data.max_length
        return extend_length_limit(self.recipe, new_tokens, self.path)

    def renderer(self, new_tokens: int = 0) -> Renderer:
        """Return a renderer with the run's template and limits that leaves room for ``new_tokens`` after the prompt."""
        data = self.recipe.data
        limit = self.find_length_limit(new_tokens)
        room = limit - max(new_tokens, 1)
        if room < 1:
            raise ConfigError(
                f"the limit of {limit} tokens of {self.name} leaves no room for a prompt and {new_tokens} new tokens",
                hint=f"lower max_new_tokens below {limit}",
            )
        max_prompt_length = room if data.max_prompt_length is None else min(room, data.max_prompt_length)
        renderer = create_renderer(
            self.tokenizer,
            template=self.template,
            max_length=limit,
            max_prompt_length=max_prompt_length,
            chat_template_kwargs={"tools": self.saved.tools, **self.template_options},
        )
        if self.role != "policy":
            return renderer
        renderer.truncates_prompts = self.prompting.data.truncate_prompts
        return renderer.stopping_at(self.saved.configured_ends)


@dataclass(frozen=True, slots=True)
class EvaluationPlan:
    """The data and settings of an evaluation, shared by all runs."""

    prompts: list[Prompt]
    pairs: list[tuple[Preference, str]]
    """Each pair with the name of its source."""
    demonstrations: list[Demonstration | Text]
    scores: Mapping[str, ScoreSource]
    win_score: str | None
    sampling: Sampling
    draws: int
    seed: int
    device: torch.device
    counts: dict[str, dict[str, Any]]
    """Row counts (read, kept, cut, dropped) for each of prompts, pairs and demonstrations."""
    progress: ShowProgress = no_progress
    judge: Judge | None = None
    """Compares the responses with the reference's."""
    tasks: Sequence[str] = ()
    """Tasks of lm-evaluation-harness."""
    task_limit: int | None = None
    opened: dict[str, Reward] = field(default_factory=dict[str, Reward])
    """Loaded reward models. They have their own tokenizer and template, so every run can reuse them."""
    gaps: dict[Path, dict[int, float]] = field(default_factory=dict[Path, dict[int, float]])
    """For each reference, log p(chosen) - log p(rejected) of the pairs that fit its context, by pair index."""
    scored: dict[tuple[str, int, str], float] = field(default_factory=dict[tuple[str, int, str], float])
    """The first score of each (reward model, prompt index, response). Rounding differs between batches, and would
    otherwise break ties.
    """
    generation_batch_size: int = 64
    engine: Engine = "native"
    label: str | None = None
    """The label or attribute to evaluate, for a reward model that has several."""
    num_probed: int = 64
    """The number of responses on which a reward model is probed."""
    toolbox: Toolbox | None = None
    max_turns: int | None = None
    lower_is_better: Sequence[str] = ()
    metric: str | None = None
    """The name of the reward that is the run's `train.metric`."""
    judge_cache: Path | None = None
    """The file in which a reward that is an LLM judge keeps its replies."""


@dataclass(frozen=True, slots=True)
class SampledRun:
    """A loaded policy with its responses, ordered by prompt, and their scores.

    Both are empty if there are no prompts.
    """

    run: EvaluatedRun
    models: Models
    draws: int
    """The number of responses per prompt."""
    rollouts: list[Rollout]
    scores: dict[str, list[float]]
    unscored: Mapping[str, Collection[int]] = field(default_factory=dict[str, Collection[int]])
    """For each reward, the responses to which it does not apply. Their scores are placeholders."""

    def by_prompt(self, values: Sequence[Any]) -> list[Sequence[Any]]:
        """Group per-response values into one list per prompt."""
        return [values[i : i + self.draws] for i in range(0, len(values), self.draws)]

    def group_scored_texts(self, reward: str) -> list[Sequence[tuple[str, float]]]:
        """Return the (response, score) pairs of each prompt."""
        return self.by_prompt([(r.text, score) for r, score in zip(self.rollouts, self.scores[reward], strict=True)])


def sample_responses(
    run: EvaluatedRun, plan: EvaluationPlan, models: Models, *, draws: int, purpose: str = "evaluate"
) -> SampledRun:
    """Sample and score ``draws`` responses per prompt. The plan's seed and ``purpose`` determine the random stream."""
    if not plan.prompts:
        return SampledRun(run, models, draws, [], {})
    renderer = run.renderer(plan.sampling.max_new_tokens)
    num_batches = draws * math.ceil(len(plan.prompts) / plan.generation_batch_size)
    compile_for_sampling(models, "auto", num_batches * plan.sampling.max_new_tokens)
    progress = partial(_start_phase, plan.progress, run.name)
    sampler = open_sampler(plan.engine, models, renderer, rows=plan.generation_batch_size, progress=progress)
    if plan.toolbox is not None:
        sampler = EpisodeSampler(sampler, plan.toolbox, plan.max_turns)
    # A reward may read the environments, so it is called while they are open. Other rewards are loaded one at a time.
    sources = plan.scores if plan.toolbox is not None and plan.toolbox.makes_problems else {}
    rewards = {name: _open_reward(plan, name, renderer) for name in sources}
    try:
        by_sample = [
            sample_and_score(sampler, plan.prompts, rewards, sampling=plan.sampling, key=(plan.seed, purpose, sample))
            for sample in range(draws)
        ]
    finally:
        close_engine(models)  # The next model needs the memory of vLLM.

    rollouts = [rollout for group in zip(*(each for each, _ in by_sample), strict=True) for rollout in group]
    scores: dict[str, list[float]] = {}
    unscored: dict[str, set[int]] = {}
    for name in plan.scores:
        if name in rewards:
            filled = [fill_missing(scored[name], sampled) for sampled, scored in by_sample]
            scores[name] = [value for group in zip(*(each.values for each in filled), strict=True) for value in group]
            unscored[name] = {index * draws + draw for draw, each in enumerate(filled) for index in each.missing}
        else:
            scored = score_responses(run, plan, name, rollouts)
            scores[name] = list(scored.values)
            unscored[name] = set(scored.missing)
    return SampledRun(run, models, draws, rollouts, scores, unscored)


def warn_of_cut_responses(run: EvaluatedRun, rollouts: Sequence[Rollout], sampling: Sampling) -> None:
    """A response without its end may score nothing. A user who has set the limit expects that."""
    num_cut = sum(not rollout.finished for rollout in rollouts)
    if num_cut and "max_new_tokens" not in run.prompting.given:
        messages.warn(
            f"warning: {num_cut} of the {len(rollouts)} responses of {run.name} did not end within "
            f"{sampling.max_new_tokens} new tokens; raise --max-new-tokens to measure whole responses"
        )


def _open_reward(plan: EvaluationPlan, name: str, renderer: Renderer) -> Reward:
    return open_reward(plan.scores[name], renderer, device=plan.device, judge_cache=plan.judge_cache)


def score_responses(run: EvaluatedRun, plan: EvaluationPlan, name: str, rollouts: Sequence[Rollout]) -> Scores:
    """Return the scores of the plan's reward ``name``. The responses are ordered by prompt, equally many for each."""
    reward = plan.opened.get(name) or _open_reward(plan, name, run.renderer(plan.sampling.max_new_tokens))
    with plan.progress(f"{run.name}: {name} of responses"):
        scores = reward(rollouts)
    if not isinstance(reward, ModelReward | EnsembleReward):
        return scores

    plan.opened[name] = reward
    draws = len(rollouts) // len(plan.prompts)
    keys = [(name, index // draws, rollout.text) for index, rollout in enumerate(rollouts)]
    return replace(scores, values=tuple(map(plan.scored.setdefault, keys, scores.values)))


def _start_phase(
    progress: ShowProgress, name: str, phase: str, *args: Any, **kwargs: Any
) -> AbstractContextManager[Advance]:
    """Start a progress phase whose title begins with the model's name."""
    return progress(f"{name}: {phase}", *args, **kwargs)


def sample_best_of(base: SampledRun, plan: EvaluationPlan, number: int, by: str) -> SampledRun:
    """Sample ``number`` new responses per prompt, and keep the one that the reward ``by`` scores best."""
    candidates = sample_responses(base.run, plan, base.models, draws=number, purpose="best of")
    pick = min if by in plan.lower_is_better else max
    chosen = [
        pick(group, key=candidates.scores[by].__getitem__)
        for group in candidates.by_prompt(range(len(candidates.rollouts)))
    ]
    scores = {name: [values[i] for i in chosen] for name, values in candidates.scores.items()}
    return SampledRun(base.run, base.models, 1, [candidates.rollouts[i] for i in chosen], scores)


def compute_best_of_kl(number: int, prompts: int) -> Estimate:
    """Return the KL of best-of-n sampling from its policy in nats, log n - (n - 1) / n.

    This is exact if no two scores are equal, and an upper bound otherwise (Beirami et al. 2024).
    """
    return Estimate(math.log(number) - (number - 1) / number, None, None, prompts)


def measure_responses(
    answers: SampledRun, plan: EvaluationPlan, base: SampledRun | None
) -> tuple[dict[str, Estimate], dict[str, list[float]]]:
    """Return the metrics of the responses and their per-response values. ``base`` is the reference."""
    if not answers.rollouts:
        return {}, {}
    columns = _compute_columns(answers, plan, base)
    metrics: dict[str, Estimate] = {}
    for name, column in columns.items():
        # A verdict leaves out the responses to which its metric does not apply.
        skipped = answers.unscored.get(name, ()) if name == plan.metric else ()
        groups = [[column[i] for i in group if i not in skipped] for group in answers.by_prompt(range(len(column)))]
        values = [value for group in groups for value in group]
        if not (means := [fmean(group) for group in groups if group]):
            continue
        if name in (*answers.scores, "finished") and set(values) <= {0, 1}:
            metrics[name] = estimate_proportion(means)
        elif name in answers.scores and are_shares(values):
            metrics[name] = estimate_mean(means).clip(0.0, 1.0)
        else:
            metrics[name] = estimate_mean(means)

    texts = answers.by_prompt([rollout.text for rollout in answers.rollouts])
    metrics |= {f"distinct_{n}": distinct_n(texts, n) for n in (1, 2)}
    if base is not None and plan.win_score is not None:
        outcomes = compare_by_score(*(side.group_scored_texts(plan.win_score) for side in (answers, base)))
        if plan.win_score in plan.lower_is_better:
            outcomes = [each._replace(win=1 - each.win) for each in outcomes]
        metrics["win_rate"] = estimate_win_rate(outcomes)
        metrics["lc_win_rate"] = estimate_controlled_win_rate(outcomes, seed=plan.seed)
    return metrics, columns


def _compute_columns(sampled: SampledRun, plan: EvaluationPlan, base: SampledRun | None) -> dict[str, list[float]]:
    """Return the per-response values of the metrics that are means."""
    columns = {
        **sampled.scores,
        "length": [float(len(rollout.response_ids)) for rollout in sampled.rollouts],
        "finished": [float(rollout.finished) for rollout in sampled.rollouts],
    }
    if episodes := [rollout.episode for rollout in sampled.rollouts if rollout.episode]:
        columns["tool_calls"] = [float(episode.counts.get("calls", 0)) for episode in episodes]
    if sampled is base:
        columns["kl"] = [0.0] * len(sampled.rollouts)
    elif base is not None and sampled.models is not base.models and have_same_vocabulary(sampled.run, base.run):
        columns["kl"] = _measure_kl(sampled, base.models, plan)
    return columns


def _measure_kl(sampled: SampledRun, reference: Models, plan: EvaluationPlan) -> list[float]:
    """Return each response's KL. The sampler's log-probabilities replace a pass of the policy if they are exact."""
    sampling = plan.sampling
    measure = partial(
        measure_tokens,
        trees=group_by_prompt(sampled.rollouts, sampled.draws if plan.toolbox is None else 1),
        temperature=sampling.temperature,
        budget=sampled.run.recipe.train.tokens_or_default,
        progress=plan.progress,
    )
    is_unrestricted = sampling == Sampling(sampling.max_new_tokens, sampling.temperature)
    if is_unrestricted and plan.toolbox is None and sampled.models.full_precision:
        ours = [torch.tensor(rollout.behaviour_logprobs) for rollout in sampled.rollouts]
    else:
        ours = measure(sampled.models)["behaviour_logprobs"]
    theirs = measure(reference)["behaviour_logprobs"]
    return [float(k1(new, old).sum()) for new, old in zip(ours, theirs, strict=True)]


def have_same_vocabulary(one: EvaluatedRun, other: EvaluatedRun) -> bool:
    """Return whether two models have the same vocabulary, which computing their KL requires."""
    return one.tokenizer.get_vocab() == other.tokenizer.get_vocab()


def write_responses(
    directory: RunDirectory, file: str, answers: SampledRun, columns: Mapping[str, Sequence[float]]
) -> None:
    rows = list[dict[str, Any]]()
    renderer = answers.run.renderer()
    for index, rollout in enumerate(answers.rollouts):
        kl = {"kl": columns["kl"][index]} if "kl" in columns else {}
        rows.append(
            {
                "prompt": as_text(rollout.prompt.prompt),
                "draw": index % answers.draws,
                "response": rollout.text,
                **build_episode_fields(rollout),
                **build_reasoning_fields(rollout, renderer),
                "length": len(rollout.response_ids),
                "finished": rollout.finished,
                **kl,
                "scores": {name: columns[name][index] for name in answers.scores},
            }
        )
    lines = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    directory.write_text(f"evaluation/{file}", lines)
