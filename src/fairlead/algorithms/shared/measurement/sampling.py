"""Samples outside the training rounds: for previews, evaluation, the baseline, retention and the response check."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.episodes import add_episodes
from fairlead.algorithms.shared.servers import open_servers
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.episodes.batches import sample_and_score
from fairlead.rollout.episodes.sampler import find_servers
from fairlead.rollout.sampling.requests import Job
from fairlead.types import Reward, Rollout, Sampler, Scores
from fairlead.utils import devices

BATCH_SIZE = 32
"""The prompts of a set are sampled and measured in batches of this size."""
ACCELERATOR_ROWS = 4 * BATCH_SIZE
"""A GPU decodes all four sets of a check in about the time of one. The memory plan may allow fewer rows."""
BUILTIN_KEY = (0, "probe")
"""Built-in prompts are answered greedily, so their random numbers only break ties, and need not follow the seed."""


def get_probe_key(stage: RunContext) -> tuple[int, str]:
    """Return the key of the random numbers that every measured model gets, so that comparisons are paired."""
    return stage.recipe.seed, "probe"


def has_exact_sampler(stage: RunContext) -> bool:
    """Return whether `RunSampler` reports the log-probabilities that a forward pass of the trainer would give."""
    return stage.models.full_precision and stage.toolbox is None and not stage.recipe.vllm_servers


class RunSampler:
    """Divides the prompts of a job among the ranks, and returns this rank's share of the responses.

    All ranks must call its methods together. An error on one rank is raised on all of them.

    Args:
        models: models whose policy is sampled instead of the run's, such as a teacher.
        engine: a sampler to use instead of the run's servers or the native one, except in `sample_together`.
        has_tools: whether the default sampler gives the policy the run's tools and environment.
    """

    def __init__(
        self, stage: RunContext, *, models: Models | None = None, engine: Sampler | None = None, has_tools: bool = True
    ) -> None:
        default_rows = ACCELERATOR_ROWS if devices.is_accelerator(stage.models.device) else BATCH_SIZE
        rows = stage.recipe.common.generation_batch_size or default_rows
        self._stage = stage
        self._native = NativeSampler(models or stage.models, stage.renderer, rows=rows, progress=stage.progress)
        self._servers = open_servers(stage) if models is None else None
        if engine is None:
            engine = self._servers or self._native
            if has_tools:
                engine = add_episodes(stage, engine)
        self._engine = engine

    def sample(self, job: Job) -> list[Rollout]:
        rollouts, _ = self.sample_and_score(job, {})
        return rollouts

    def sample_and_score(self, job: Job, rewards: Mapping[str, Reward]) -> tuple[list[Rollout], dict[str, Scores]]:
        """Return the responses and each reward's scores. An episode is scored while its environment is still open."""
        share = self._take_share(job)
        with self._stage.models.gathered_weights(), self._stage.ranks.shared_errors():
            if (servers := find_servers(self._engine)) is not None:
                servers.publish(job.prompts, needs_logprobs=False)
            return sample_and_score(
                self._engine,
                share.prompts,
                rewards,
                sampling=share.sampling,
                key=share.key,
                first_item=share.first_item,
                num_samples=share.num_samples,
                ranks=self._stage.ranks,
            )

    def sample_together(self, jobs: Sequence[Job]) -> list[list[Rollout]]:
        """Sample several jobs in common batches, without tools."""
        if not jobs:
            return []
        stage = self._stage
        shares = [self._take_share(job) for job in jobs]

        with stage.models.gathered_weights(), stage.ranks.shared_errors():
            if self._servers is not None:
                self._servers.publish(jobs[0].prompts, needs_logprobs=False)
                return self._servers.generate_together(shares)
            return self._native.generate_together(shares)

    def _take_share(self, job: Job) -> Job:
        share = self._stage.ranks.split_range(len(job.prompts))
        return replace(job, prompts=job.prompts[share.start : share.stop], first_item=job.first_item + share.start)
