"""Samples episodes, in which tools, an environment or an agent act between the policy's turns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from functools import partial
from itertools import chain

import torch

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.ops.sampling import stream_key
from fairlead.rollout.agents.turns import AgentTurns
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.episodes.tool_turns import ToolTurns
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.episodes.turn_format import TurnFormat
from fairlead.rollout.episodes.turns import EpisodeTurns, Task
from fairlead.rollout.sampling.requests import Job
from fairlead.rollout.sampling.responses import sample_length_limits
from fairlead.rollout.vllm.ahead import Key, RoundsAhead
from fairlead.rollout.vllm.local import VllmSampler
from fairlead.rollout.vllm.servers import ServerSampler
from fairlead.types import Prompt, Ranks, Rollout, Sampler, Sampling, Tools


class EpisodeSampler:
    """A `Sampler` whose rollouts are episodes. ``max_turns`` limits the policy's turns.

    ``limits`` is the run's own renderer, whose length limit may rise after the engine has copied it.
    Raises ConfigError if the engine cannot continue a response, or if the template does not support the tools.
    """

    def __init__(
        self,
        engine: Sampler,
        toolbox: Toolbox,
        max_turns: int | None = None,
        *,
        ranks: Ranks | None = None,
        limits: Renderer | None = None,
    ) -> None:
        if not isinstance(engine, NativeSampler | ServerSampler | VllmSampler):
            raise ConfigError("tools, environments and agents need the native engine or vLLM", hint="set engine=native")
        self.engine = engine
        self.toolbox = toolbox
        self.max_turns = max_turns
        self.format = TurnFormat(engine.renderer, tuple(chain.from_iterable(toolbox.schemas.values())))
        self._agent_formats: dict[bool, TurnFormat] = {}
        self._ranks = ranks or Ranks()
        self._limits = limits or engine.renderer
        self._ahead = RoundsAhead[Rollout]()

    def generate(
        self, prompts: Sequence[Prompt], *, sampling: Sampling, key: Key, first_item: int = 0, num_samples: int = 1
    ) -> list[Rollout]:
        if not prompts:
            return []
        job = Job(prompts, sampling, key, first_item, num_samples)
        if take := self._ahead.find(key, _list_items(job)):
            with self._ranks.announce_busy():
                return take()

        # An agent has a time limit of its own. Servers announce their waits themselves, and sharded passes cannot.
        works_alone = not isinstance(self.engine, ServerSampler) and not self._ranks.is_sharded
        with self._ranks.announce_busy() if works_alone and self.toolbox.agent else nullcontext():
            return _play(self.engine.sample_turns, self._open_turns(job), job)

    def sample_ahead(
        self, prompts: Sequence[Prompt], *, sampling: Sampling, key: Key, first_item: int, num_samples: int
    ) -> None:
        """Let the servers begin these episodes in the background. `generate` returns them when it is asked for them."""
        assert isinstance(self.engine, ServerSampler)
        job = Job(prompts, sampling, key, first_item, num_samples)
        if prompts and key not in self._ahead:
            # The environments are reset on this thread, because that seeds the global random generators.
            turns = self._open_turns(job)
            self._ahead.start(key, _list_items(job), partial(_play, self.engine.follow_turns, turns, job))

    def _open_turns(self, job: Job) -> EpisodeTurns:
        self.engine.renderer.max_length = self._limits.max_length
        items = _list_items(job)
        limits = sample_length_limits(stream_key(*job.key), torch.tensor(items), job.sampling).tolist()
        tasks: list[Task] = []
        for item, limit in zip(items, limits, strict=True):
            number = item // job.num_samples
            tasks.append(Task(item, job.prompts[number - job.first_item], stream_key(*job.key, "reset", number), limit))

        if self.toolbox.agent is not None:
            renderer = self.engine.renderer
            return AgentTurns(self.toolbox.agent, tasks, renderer, self._open_format, job.sampling, self.max_turns)
        return ToolTurns(self.toolbox, tasks, self.engine.renderer, self.format, job.sampling, self.max_turns)

    def _open_format(self, tools: Tools) -> TurnFormat:
        """Raises ConfigError, which ends the run, if the template cannot write the calls of an agent's tools."""
        if bool(tools) not in self._agent_formats:
            self._agent_formats[bool(tools)] = TurnFormat(self.engine.renderer, tools)
        return self._agent_formats[bool(tools)]


def _list_items(job: Job) -> range:
    return range(job.first_item * job.num_samples, (job.first_item + len(job.prompts)) * job.num_samples)


def _play(sample_turns: Callable[..., None], turns: EpisodeTurns, job: Job) -> list[Rollout]:
    with closing(turns):
        sample_turns(turns, sampling=job.sampling, key=job.key)
    return turns.finish()


def find_servers(sampler: Sampler) -> ServerSampler | None:
    """Return the servers that a sampler uses, for single responses or for episodes."""
    engine = sampler.engine if isinstance(sampler, EpisodeSampler) else sampler
    return engine if isinstance(engine, ServerSampler) else None
