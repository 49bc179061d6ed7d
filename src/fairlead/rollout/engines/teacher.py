"""Samples from a teacher model instead of the policy.

The responses are passed on as text, so the teacher may have its own tokenizer and template.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from fairlead.data.rendering.render import Renderer
from fairlead.models.roles import Models
from fairlead.rollout.engines import Engine, open_sampler
from fairlead.rollout.filters import replace_response
from fairlead.rollout.policy import load_policy, require_policy
from fairlead.types import Prompt, Rollout, Sampler, Sampling


class TeacherSampler:
    """Samples from a teacher, and tokenises the results with the student's ``renderer``, up to its maximum length."""

    def __init__(self, sampler: Sampler, renderer: Renderer) -> None:
        self._sampler = sampler
        self._renderer = renderer

    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        sampling: Sampling,
        key: tuple[int | str, ...],
        first_item: int = 0,
        num_samples: int = 1,
    ) -> list[Rollout]:
        rollouts = self._sampler.generate(
            prompts, sampling=sampling, key=key, first_item=first_item, num_samples=num_samples
        )
        prompt_ids = [ids for ids in self._renderer.prompt_ids(prompts) for _ in range(num_samples)]
        response_ids = self._renderer.response_ids([(rollout.prompt, rollout.text) for rollout in rollouts])
        return [self._retokenise(*row) for row in zip(rollouts, prompt_ids, response_ids, strict=True)]

    def _retokenise(self, rollout: Rollout, prompt: tuple[int, ...], response: tuple[int, ...]) -> Rollout:
        room = self._renderer.max_length - len(prompt)
        ids = response if rollout.finished or len(response) == 1 else response[:-1]
        finished = rollout.finished and len(ids) <= room
        return replace(replace_response(rollout, rollout.text, ids[:room], finished=finished), prompt_ids=prompt)


def open_teacher(path: str, renderer: Renderer, *, engine: Engine, rows: int, device: torch.device) -> TeacherSampler:
    """Load a teacher from a finished run, a model folder or the Hub. Raises ModelError for a reward model."""
    models, teacher_renderer = open_policy(
        path, "teacher", renderer.template, max_length=renderer.max_length, device=device
    )
    return TeacherSampler(open_sampler(engine, models, teacher_renderer, rows=rows), renderer)


def open_policy(
    path: str, name: str, template: str = "plain", *, max_length: int, device: torch.device
) -> tuple[Models, Renderer]:
    """Load a policy and its renderer, which uses ``template`` only if the model has none.

    ``name`` is the setting that ``path`` came from, for error messages. Raises ModelError for a reward model.
    """
    require_policy(path, name)
    fallback = "plain" if template == "chat" else template
    policy = load_policy(path, device=device, fallback_template=fallback, max_length=max_length)
    return policy.models, policy.renderer
