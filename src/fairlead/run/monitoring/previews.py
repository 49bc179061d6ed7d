"""Generates responses to a few prompts during a run, as a preview for people to read."""

from __future__ import annotations

from itertools import islice
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import as_prompt
from fairlead.algorithms.shared.measurement.sampling import RunSampler
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import RanksError, describe_error
from fairlead.results.diagnostics.responses import format_episode
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.console import print_samples
from fairlead.rollout.sampling.requests import Job
from fairlead.run.memory.decoding import SAMPLE_TOKENS
from fairlead.types import Conversation, Progress, Prompt, Sampling, Text
from fairlead.utils import messages
from fairlead.utils.devices import keep_random_state

MAX_SEARCHED_RECORDS = 1000


class SampledResponses:
    """An observer that writes the greedy responses to a few prompts to samples.jsonl. All ranks take part.

    They are also printed if `train.sample_every` is set. Otherwise the run's closing summary shows one of them.
    """

    def __init__(self, directory: RunDirectory, stage: RunContext) -> None:
        self._directory = directory
        self._stage = stage
        self._has_warned = False
        number = stage.recipe.train.num_samples if "policy" in stage.models.roles else 0
        self._prompts = choose_preview_prompts(stage, number) if number else []
        self._last_step: int | None = None

    def after_step(self, progress: Progress) -> None:
        every = self._stage.recipe.train.sample_every or progress.num_steps or 1
        if progress.step % every == 0 and progress.step != self._last_step:
            self.draw(progress.step)

    def draw(self, step: int) -> None:
        """Generate and store the responses for this step."""
        stage = self._stage
        self._last_step = step
        if not self._prompts:
            return

        greedy = Sampling(stage.response_limit or SAMPLE_TOKENS, top_k=1)
        try:
            with stage.phases.measure("evaluation"), keep_random_state(stage.models.device):
                rollouts = RunSampler(stage).sample(Job(self._prompts, greedy, (stage.recipe.seed, "samples")))
        except RanksError:
            raise
        except Exception as error:  # Previews are optional, so they must not end the run.
            if stage.ranks.is_main_process and not self._has_warned:
                messages.warn("sample previews are skipped: %s", describe_error(error))
            self._has_warned = True
            return

        own_rows: list[dict[str, Any]] = [
            {
                "step": step,
                "prompt": stage.renderer.prompt_text(rollout.prompt),
                "conversation": rollout.prompt.prompt,
                "response": format_episode(rollout.episode.messages) if rollout.episode else rollout.text,
                "finished": rollout.finished,
            }
            for rollout in rollouts
        ]
        rows = [row for part in stage.ranks.gather(own_rows) for row in part]
        if not stage.ranks.is_main_process:
            return

        self._directory.append("samples.jsonl", rows)
        if stage.recipe.tracking.console and stage.recipe.train.sample_every:
            print_samples([row | {"prompt": _get_last_message(row["conversation"])} for row in rows])

    def close(self) -> None: ...


def _get_last_message(prompt: Conversation) -> str:
    """Return the text that the model responds to, without template markup."""
    if isinstance(prompt, str):
        return prompt
    return prompt[-1]["content"] if prompt else ""


def choose_preview_prompts(stage: RunContext, number: int) -> list[Prompt]:
    """Return different prompts for sample previews: the first held-out ones that fit, or else training prompts."""
    records = islice(stage.eval_records or stage.records, MAX_SEARCHED_RECORDS + 16 * number)
    distinct: dict[str | int, Prompt] = {}
    for position, record in enumerate(records):
        prompt = Prompt(record.text[:60]) if isinstance(record, Text) else as_prompt(record)
        # A file may have many pairs for each prompt, but an environment makes a new problem from the same row.
        distinct.setdefault(prompt_key(prompt) if stage.toolbox is None else position, prompt)
        if len(distinct) == 16 * number:
            break

    prompts = list(distinct.values())
    if not prompts:
        return []
    fitting, _ = stage.renderer.prompts(stage.renderer.shorten_prompts(prompts, stage.renderer.max_prompt_length))
    return [prompt for prompt, _ in fitting[:number]]
