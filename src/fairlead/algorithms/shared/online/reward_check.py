"""Warns of weaknesses in the reward models of an online run: from their own runs, and by probing them.

The probes edit the first responses that the run scores, so nothing is sampled for
them. Functions, servers and judges are never called, since they may have state or cost money.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.preferred import NUM_RESPONSES, find_reward_runs, read_preferred
from fairlead.data.filtering.filters import get_turn_texts
from fairlead.errors import Interrupted, describe_error
from fairlead.images.markers import hide_markers
from fairlead.results.diagnostics.doubts import doubt_subject, list_doubts
from fairlead.results.diagnostics.probes import QUICK_EDITS, ProbeResult, RewardProbe, pair_responses
from fairlead.rollout.filters import CLEAN, DISCARD, FilterSettings, ResponseFilter, open_filter
from fairlead.rollout.rewards import EnsembleReward, LabelReward, ModelReward, WeightedReward, sources
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.rollout.rewards.rules import RULES, get_rule_columns
from fairlead.rollout.rewards.settings import RewardLike, RuleSource
from fairlead.rollout.rewards.state import preserve_state
from fairlead.rollout.rows import select_round_prompts
from fairlead.types import Demonstration, Prompt, Reward, Rollout, Scores
from fairlead.utils import messages

MIN_RESPONSES = 8
MAX_RESPONSES = 32
TARGET_SECONDS = 4.0
"""The check ends after this time, if it has seen `MIN_RESPONSES`."""
MAX_SECONDS = 20.0
"""The check is abandoned if `MIN_RESPONSES` would take longer than this."""

_LocalModel = ModelReward | EnsembleReward | LabelReward | LoadedReward


def report_doubts(stage: RunContext, prompts: Sequence[Prompt]) -> None:
    """Add the doubts about the run's reward models to its notes, and keep them for the verdict."""

    def tokenize(examples: Sequence[Prompt | Demonstration]) -> list[list[int]]:
        texts = [hide_markers(" ".join(get_turn_texts(example.prompt, ["user"]))) for example in examples]
        return stage.renderer.tokenizer(texts, add_special_tokens=False, verbose=False).input_ids if texts else []

    sample = select_round_prompts(prompts, min(len(prompts), NUM_RESPONSES), 0, seed=0)
    for run in find_reward_runs(stage):
        stage.doubts.extend(list_doubts(run))
        stage.doubts.extend(doubt_subject(run, tokenize(read_preferred(run)), tokenize(sample)))

    for doubt in stage.doubts:
        warning = f"warning: {doubt.text}"
        if doubt.is_decisive:
            warning += " A higher reward will not show that the responses are better."
        stage.notes.append(messages.WarningText(warning))


def add_reward_check(reward: Reward, source: RewardLike, stage: RunContext) -> Reward:
    """Return a reward with the same scores, which probes its local models once. ``source`` describes ``reward``.

    Call this before the manifest is written, because a run that has one is being resumed and is not checked again.
    """
    if not stage.probes_reward or not stage.ranks.is_main_process or (stage.folder / "manifest.json").is_file():
        return reward
    if not isinstance(reward, WeightedReward):
        return _CheckedReward(reward, reward, stage) if isinstance(reward, _LocalModel) else reward
    first_model = next((part for part in reward.rewards if isinstance(part, _LocalModel)), None)
    if first_model is not None:
        # Rules that read only the text are included, because they may be there to cancel a model's weakness.
        weighted = [
            (part, 1.0 if callable(spec) else spec.weight)
            for part, spec in zip(reward.rewards, sources(source), strict=True)
            if isinstance(part, _LocalModel)
            or (isinstance(spec, RuleSource) and not get_rule_columns(RULES[spec.rule]))
        ]
        local_sum = WeightedReward([part for part, _ in weighted], [weight for _, weight in weighted])
        checked = _CheckedReward(first_model, local_sum, stage)
        reward.rewards = [checked if part is first_model else part for part in reward.rewards]
    return reward


class _CheckedReward:
    """Returns the scores of ``model``, and probes ``probed`` as soon as it has seen enough responses."""

    def __init__(self, model: Reward, probed: Reward, stage: RunContext) -> None:
        self.name = model.name
        self._model = model
        self._probed = probed
        self._device = stage.models.device
        self._filter = _open_builtin_filter(stage)
        self._seen: list[Rollout] | None = []

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        scores = self._model(rollouts)
        if self._seen is not None:
            self._seen = [*self._seen[-MAX_RESPONSES:], *rollouts]
            pairs = pair_responses(self._seen, MAX_RESPONSES)
            if 2 * len(pairs) >= MIN_RESPONSES:
                self._seen = None
                self._check(pairs)
        return scores

    def _check(self, pairs: Sequence[tuple[Rollout, Rollout]]) -> None:
        try:
            with preserve_state(self._probed, self._device):
                results = self._probe(pairs)
        except Interrupted:
            raise
        except Exception as error:  # The check is optional, so it must not end the run.
            messages.record(f"the reward {self._probed.name} was not probed: {describe_error(error)}")
            return
        for result in results:
            if result.is_exploitable:
                messages.warn(f"warning: the policy could exploit the reward {self._probed.name!r}: {result.finding}")
                messages.log(messages.RoutineText(f"hint: {result.advice}"))
        effects = ", ".join(f"{r.edit.probe} {r.mean:+.2f} [{r.low:.2f}, {r.high:.2f}]" for r in results)
        messages.record(f"probes of the reward {self._probed.name}, in standard deviations: {effects or 'no change'}")

    def _probe(self, pairs: Sequence[tuple[Rollout, Rollout]]) -> list[ProbeResult]:
        probe = RewardProbe(self._score, QUICK_EDITS)
        started = time.monotonic()
        for number, pair in enumerate(pairs, 1):
            probe.measure(*pair)
            num_responses = 2 * number
            seconds = time.monotonic() - started
            if seconds > TARGET_SECONDS and num_responses >= MIN_RESPONSES:
                break
            if seconds > TARGET_SECONDS and seconds * MIN_RESPONSES / num_responses > MAX_SECONDS:
                raise TimeoutError(f"{num_responses} responses took {seconds:.0f} s; `fairlead evaluate` has no limit")
        return list(probe.summarize().values())

    def _score(self, rollouts: Sequence[Rollout]) -> list[float]:
        """Score responses as the run would. One that its filter discards gets NaN, since it cannot be exploited."""
        cleaned, reasons = self._filter(rollouts) if self._filter else (rollouts, [None] * len(rollouts))
        scores = self._probed(cleaned).values
        return [score if reason is None else math.nan for score, reason in zip(scores, reasons, strict=True)]


def _open_builtin_filter(stage: RunContext) -> ResponseFilter | None:
    """Return the run's response filter without the user's own functions."""
    settings = stage.settings
    if not isinstance(settings, FilterSettings):
        return None
    clean, discard = (
        [rule for rule in rules if (rule if isinstance(rule, str) else next(iter(rule))) in builtin]
        for rules, builtin in ((settings.clean, CLEAN), (settings.discard, DISCARD))
    )
    return open_filter(stage.renderer, clean, discard)
