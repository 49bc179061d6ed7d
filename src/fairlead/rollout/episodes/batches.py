"""Samples for measurement without holding an environment open for each response, since one may be a container."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fairlead.rollout.episodes.sampler import EpisodeSampler
from fairlead.rollout.rewards.load import call_reward
from fairlead.types import Prompt, Ranks, Reward, Rollout, Sampler, Sampling, Scores


def sample_and_score(
    sampler: Sampler,
    prompts: Sequence[Prompt],
    rewards: Mapping[str, Reward],
    *,
    sampling: Sampling,
    key: tuple[int | str, ...],
    first_item: int = 0,
    num_samples: int = 1,
    ranks: Ranks | None = None,
) -> tuple[list[Rollout], dict[str, Scores]]:
    """Return the rollouts, and each reward's values for `fill_missing`.

    Episodes in environments are sampled and scored one generation batch at a time, and then lose their environments.
    With ``ranks``, the prompts are this rank's share, and all ranks must call this together.
    """
    ranks = ranks or Ranks()
    size = len(prompts)
    if isinstance(sampler, EpisodeSampler) and sampler.toolbox.environment_types:
        size = sampler.engine.rows // num_samples
        ranks = Ranks()  # The ranks may have different numbers of batches.
    if not prompts:
        return [], {name: call_reward(reward, [], ranks) for name, reward in rewards.items()}

    size = max(1, size)
    rollouts: list[Rollout] = []
    scores = dict.fromkeys(rewards, Scores(()))
    for first in range(0, len(prompts), size):
        batch = sampler.generate(
            prompts[first : first + size],
            sampling=sampling,
            key=key,
            first_item=first_item + first,
            num_samples=num_samples,
        )
        for name, reward in rewards.items():
            added = call_reward(reward, batch, ranks)
            scores[name] = _join_scores(scores[name], added)
        batch = list(map(_release_environment, batch))
        rollouts += batch
    return rollouts, scores


def _join_scores(earlier: Scores, added: Scores) -> Scores:
    """A part of the reward is kept only if both have it."""
    offset = len(earlier.values)
    names = [name for name in added.parts if name in earlier.parts or not offset]
    return Scores(
        (*earlier.values, *added.values),
        parts={name: (*earlier.parts.get(name, ()), *added.parts[name]) for name in names},
        missing=(*earlier.missing, *(offset + index for index in added.missing)),
    )


def _release_environment(rollout: Rollout) -> Rollout:
    if rollout.episode is None:
        return rollout
    return replace(rollout, episode=replace(rollout.episode, environment=None, get_reward=None))
