"""Evaluation for the online algorithms: sample responses to held-out prompts, then score and measure them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import chain

import torch

from fairlead.algorithms.settings.online import SamplingSettings
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.sampling import RunSampler, has_exact_sampler
from fairlead.algorithms.shared.online.components import (
    open_eval_rewards,
    open_main_reward,
    open_policy_sampler,
    open_response_filter,
)
from fairlead.data.rendering.render import Tree
from fairlead.models.snapshot import WeightSnapshot
from fairlead.ops.convert import to_list
from fairlead.ops.kl import k1
from fairlead.results.diagnostics.diversity import measure_diversity
from fairlead.results.diagnostics.heldout import PART_PREFIX
from fairlead.results.diagnostics.plateau import mean_with_margin
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.rollout.buffer import group_by_prompt, select_support, support_of
from fairlead.rollout.episodes.metrics import measure_episodes
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.rewards.rules import RULES, get_rule_columns
from fairlead.rollout.rewards.settings import RuleSource, has_learned_reward, sources
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.rollout.rows import build_episode_fields, compute_discard_rates
from fairlead.rollout.sampling.requests import Job
from fairlead.types import Demonstration, Prompt, Ranks, Rollout

MAX_LOSS = 80.0
"""Nats per token at which a perplexity is capped, so that it remains finite."""


@dataclass(frozen=True, slots=True)
class _Results:
    """The results of one evaluation. Each list except ``target_logprobs`` has one entry per response."""

    scores: dict[str, list[float]]
    """Scores by reward name. The reward that is optimised is named ``score``."""
    parts: dict[str, list[float]]
    """The unweighted scores of each part of that reward, if it has several."""
    kl: list[float]
    reference_logprobs: list[float]
    """The reference model's log-probability of each response. Like ``kl``, it is empty without a reference."""
    lengths: list[int]
    finished: list[bool]
    texts: list[str]
    discard_reasons: list[str | None]
    target_logprobs: list[float]
    """The policy's log-probability of each token of the data set's own responses."""

    def gather(self, ranks: Ranks) -> _Results:
        """Concatenate the results of all ranks."""
        parts = [_Results(**part) for part in ranks.gather(asdict(self))]
        names = dict.fromkeys(name for part in parts for name in part.parts)  # A rank may have no prompts.
        return _Results(
            parts={name: [score for part in parts for score in part.parts.get(name, ())] for name in names},
            scores={name: [score for part in parts for score in part.scores[name]] for name in self.scores},
            kl=[kl for part in parts for kl in part.kl],
            reference_logprobs=[logprob for part in parts for logprob in part.reference_logprobs],
            lengths=[length for part in parts for length in part.lengths],
            finished=[finished for part in parts for finished in part.finished],
            texts=[text for part in parts for text in part.texts],
            discard_reasons=[reason for part in parts for reason in part.discard_reasons],
            target_logprobs=[logprob for part in parts for logprob in part.target_logprobs],
        )


def evaluation(stage: RunContext[SamplingSettings]) -> Callable[[], dict[str, float]]:
    """Return a function that evaluates the policy on held-out prompts.

    It reports each reward's score, the KL to the reference, the length and diversity of the responses, the fraction
    that the filter would discard, and the perplexity of the data set's own responses to these prompts.
    """
    settings = stage.settings
    custom_prompts = [Prompt(text) for text in settings.eval_prompts]
    prompts = stage.prompts(custom_prompts or stage.eval_records, "eval")
    prompts = prompts if custom_prompts else prompts[: settings.num_eval_prompts]
    sampler = RunSampler(stage, engine=open_policy_sampler(stage))
    rewards = {"score": open_main_reward(stage)} | open_eval_rewards(stage)
    targets = _render_targets(stage, prompts)
    response_filter = open_response_filter(stage)

    sampling = settings.sampling
    num_samples = settings.eval_samples
    if settings.eval_temperature is not None:
        sampling = replace(sampling, temperature=settings.eval_temperature)
    key = (stage.recipe.seed, "evaluation")
    prompt_ids = [number for number in stage.number_prompts(prompts) for _ in range(num_samples)]

    # This runs before a checkpoint is loaded, so the adapter still has its starting weights.
    has_reference = "reference" in stage.models.roles
    can_restore = stage.recipe.model.adapter is not None
    start = WeightSnapshot(stage.models.trainable) if can_restore and not has_reference else None
    setup = stage.hash_evaluation(
        settings.eval_prompts, sampling.max_new_tokens, sampling.temperature, sampling.top_k, sampling.top_p
    )

    def measure() -> dict[str, float]:
        job = Job(prompts, stage.apply_response_limit(sampling), key, num_samples=num_samples)
        with stage.models.gathered_weights(), stage.progress("evaluation"):
            rollouts, scores = sampler.sample_and_score(job, rewards)
            kl, reference_logprobs = _compare_with_start(stage, start, rollouts, num_samples, sampling.temperature)
            local = _Results(
                scores={name: list(fill_missing(each, rollouts, stage.ranks).values) for name, each in scores.items()},
                parts={name: list(values) for name, values in scores["score"].parts.items()},
                kl=kl,
                reference_logprobs=reference_logprobs,
                lengths=[len(rollout.response_ids) for rollout in rollouts],
                finished=[rollout.finished for rollout in rollouts],
                texts=[rollout.text for rollout in rollouts],
                discard_reasons=response_filter(rollouts)[1] if response_filter is not None and rollouts else [],
                target_logprobs=_compute_target_logprobs(stage, targets),
            )
        results = local.gather(stage.ranks)

        if custom_prompts and stage.heldout.is_logging and stage.ranks.is_main_process:
            _log_prompt_scores(stage, prompts, results, num_samples)
        columns = {"values": results.scores["score"], "length": results.lengths, "finished": results.finished}
        columns |= {"kl": results.kl} if results.kl else {}
        columns |= _list_parts(results)
        row = {"kind": "score", "setup": setup, "is_verifier": is_verifier(stage), "prompts": prompt_ids, **columns}
        if stage.position.raised_limit is not None:
            row["raised_limit"] = stage.position.raised_limit
        stage.record_heldout(row)

        episodes = chain.from_iterable(stage.ranks.gather(list(map(build_episode_fields, rollouts))))
        metrics = _summarize(results, num_samples) | measure_episodes(list(episodes))
        return {f"eval/{name}": value for name, value in metrics.items()}

    return measure


def is_verifier(stage: RunContext) -> bool | None:
    """Return whether the reward checks answers or actions. For a function, only its scores can tell."""
    if has_learned_reward(stage.recipe, stage.objects):
        return False
    specs = sources(stage.objects.get("reward", stage.recipe.common.reward))
    checks_answers = any(isinstance(spec, RuleSource) and get_rule_columns(RULES[spec.rule]) for spec in specs)
    has_tools = stage.toolbox is not None and stage.toolbox.agent is None  # An agent returns any kind of score.
    return True if checks_answers or has_tools else None


def _list_parts(results: _Results) -> dict[str, list[float]]:
    """A name with a slash is a detail within one of the rewards."""
    count = len(results.scores["score"])
    parts = {name: values for name, values in results.parts.items() if "/" not in name and len(values) == count}
    return {PART_PREFIX + name: values for name, values in parts.items()} if len(parts) > 1 else {}


def _summarize(results: _Results, num_samples: int) -> dict[str, float]:
    intervals = {
        name: mean_with_margin(scores[start : start + num_samples] for start in range(0, len(scores), num_samples))
        for name, scores in results.scores.items()
    }
    return {
        **{name: mean for name, (mean, _) in intervals.items()},
        **{f"{name}_margin": margin for name, (_, margin) in intervals.items()},
        **(_summarize_reference(results) if results.kl else {}),
        "length": _mean(results.lengths),
        "finished": _mean(results.finished),
        **measure_diversity(results.texts),
        **(compute_discard_rates(results.discard_reasons) if results.discard_reasons else {}),
        **({"perplexity": math.exp(-_mean(results.target_logprobs))} if results.target_logprobs else {}),
    }


def _summarize_reference(results: _Results) -> dict[str, float]:
    loss = -sum(results.reference_logprobs) / max(1, sum(results.lengths))
    return {"kl": _mean(results.kl), "reference_perplexity": math.exp(min(loss, MAX_LOSS))}


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values)


def _compare_with_start(
    stage: RunContext[SamplingSettings],
    start: WeightSnapshot | None,
    rollouts: Sequence[Rollout],
    num_samples: int,
    temperature: float,
) -> tuple[list[float], list[float]]:
    """Return each response's KL to the reference and its log-probability under the reference.

    A run that trains without a reference uses the adapter's starting weights, ``start``. With neither, both lists are
    empty.
    """
    if not rollouts or (start is None and "reference" not in stage.models.roles):
        return [], []
    measure = partial(
        measure_tokens,
        stage.models,
        group_by_prompt(rollouts, num_samples),
        temperature=temperature,
        budget=stage.budget.tokens,
        support_of=partial(select_support, support_of(rollouts), [len(each.response_ids) for each in rollouts]),
        others=(),
        progress=stage.progress,
    )
    is_sampler_exact = stage.settings.engine == "native" and has_exact_sampler(stage)
    if is_sampler_exact:
        policy = [torch.tensor(rollout.behaviour_logprobs) for rollout in rollouts]
    else:
        policy = measure().behaviour_logprobs
    if start is not None and start.is_current():
        reference = policy
    elif start is not None:
        with start.applied():
            reference = measure().behaviour_logprobs
    else:
        reference = measure(policy=False, others=("reference",)).reference_logprobs
    assert policy is not None and reference is not None
    kl = [float(k1(new, old).sum()) for new, old in zip(policy, reference, strict=True)]
    return kl, [float(logprobs.sum()) for logprobs in reference]


def _render_targets(stage: RunContext[SamplingSettings], prompts: Sequence[Prompt]) -> list[Tree]:
    """Render the data set's own responses, for the prompts that have one."""
    targets = [Demonstration(row.prompt, row.answer, row.tools) for row in prompts if row.answer is not None]
    return [Tree(tree.prompt, tree.responses) for tree in stage.renderer.limited(targets)[0]]


def _compute_target_logprobs(stage: RunContext[SamplingSettings], targets: Sequence[Tree]) -> list[float]:
    """Return the log-probability of each response token in this rank's share of ``targets``."""
    share = [targets[index] for index in stage.ranks.split_range(len(targets))]
    if not share:
        return []
    tokens = measure_tokens(
        stage.models, share, temperature=1.0, budget=stage.budget.tokens, others=(), progress=stage.progress
    )
    assert tokens.behaviour_logprobs is not None
    return to_list(torch.cat(tokens.behaviour_logprobs))


def _log_prompt_scores(
    stage: RunContext[SamplingSettings], prompts: Sequence[Prompt], results: _Results, num_samples: int
) -> None:
    """Append each prompt's scores and its first response to eval_prompts.jsonl."""
    scores = results.scores["score"]
    rows = [
        {
            "step": stage.step(),
            "prompt": stage.renderer.prompt_text(prompt),
            "conversation": prompt.prompt,
            "score": sum(prompt_scores := scores[i * num_samples : (i + 1) * num_samples]) / num_samples,
            "scores": prompt_scores,
            "response": results.texts[i * num_samples],
        }
        for i, prompt in enumerate(prompts)
    ]
    RunDirectory(stage.folder).append("eval_prompts.jsonl", rows)
