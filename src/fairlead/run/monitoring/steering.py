"""Wraps a source of optimizer steps so that a `KLController` sets the learning rate.

The probe is a part of the baseline's responses, which are never trained on. Their log-probabilities are computed again
every few steps, which gives the KL from the starting policy without a reference model.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from itertools import accumulate, chain
from statistics import fmean, median_high
from typing import Any, cast

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import Baseline, open_baseline
from fairlead.algorithms.shared.measurement.logprobs import compute_logprobs, measure_noise, sum_kl
from fairlead.algorithms.shared.measurement.responses import sample_share
from fairlead.algorithms.shared.online.rollout_source import RolloutSource
from fairlead.data.rendering.render import Tree
from fairlead.results.diagnostics.heldout import MAX_VERIFIABLE_SCORES, find_obstacle, has_verifier
from fairlead.results.diagnostics.plateau import choose_window, has_levelled_off, may_be_rising
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.results.tracking import RunDirectory
from fairlead.rollout.rewards.settings import has_learned_reward
from fairlead.rollout.rows import select_round_prompts
from fairlead.training.kl_controller import KLController, Movement
from fairlead.training.optim import sum_schedule
from fairlead.types import Pace, Rollout, Rounds, Source, TokenBatch

MEASUREMENTS = 40
"""An online run is measured after each round, and about this many times if it has fewer rounds."""
SMALL_ROUND = 64
"""With `pace=adaptive` and a reward that is not learned, a round of up to this size skips every other measurement."""
SPENT_SHARE = 0.85
"""An adaptive run ends at this share of its budget. The rest would be covered at a rate too low to matter."""
VERIFIED_FACTOR = 0.5
"""A run with a verifier keeps up to this share of its initial rate when it has used its automatic budget."""
PATIENCE = 3
"""A verifier has stopped paying after this many evaluations without a new best score."""
PROBE_TOKENS = 1536
MIN_PROBE_SIZE = 8
"""The noise of a measurement depends on its number of tokens, so an online run keeps fewer long responses."""
OFFLINE_PROBE_SIZE = 16
OFFLINE_MEASUREMENTS = 20
OFFLINE_PROBE_LENGTH = 128
"""Offline steps are cheap compared with a measurement, so the probe is smaller and is used less often."""
MAX_OFFLINE_INTERVAL = 25
MAX_OFFLINE_FACTOR = 2.0
"""The rate stops growing here if the loss is on fixed responses, which a larger rate would only memorise."""
FITTED_LOSS = 0.3
"""Below this fraction of the first loss, the offline rate falls with the square of the loss. Adam would otherwise
keep taking full steps on pairs that are already separated, which lowers the likelihood of both responses.
"""
GROWTH_PHASE = 2 / 3
"""After this fraction of the run, the rate no longer grows: forcing a converged policy to move only adds noise."""


@dataclass(slots=True)
class Probe:
    texts: list[list[Any]]
    """The token ids of each prompt and of its response, followed by the inserts of an episode."""
    initial_logprobs: list[float]
    latest_logprobs: list[float]
    num_responses: float | None = None
    """If some responses were left out: the number of responses of average length to which the others amount."""
    noise: float = 0.0
    """The KL over all tokens that rounding alone causes. It is subtracted from each measurement."""


class SteeredSource:
    """A `Source` that yields the steps of another one and scales their learning rate.

    ``budget`` is in nats per response. Unless ``is_strict``, a long run on a verifiable reward may exceed it.
    """

    def __init__(self, source: Source, stage: RunContext, budget: float, *, is_strict: bool) -> None:
        self._source = source
        self._stage = stage
        self.budget = budget
        self._is_strict = is_strict
        rounds = source if isinstance(source, RolloutSource) else None
        self._rounds = rounds
        self._interval = min(math.ceil(source.num_steps / OFFLINE_MEASUREMENTS), MAX_OFFLINE_INTERVAL)
        if rounds is not None:
            self._interval = min(math.ceil(source.num_steps / MEASUREMENTS), rounds.steps_per_round)
        self._schedule = sum_schedule(stage.recipe.optim, source.num_steps)
        self._controller = KLController()
        self._is_capped = rounds is None
        """Whether the rate stops growing at `MAX_OFFLINE_FACTOR`."""
        self._probe: Probe | None = None
        self._scores: list[float] = []
        self._losses: list[float] = []
        """The loss of the first step, followed by those since the previous measurement."""
        is_adaptive = rounds is not None and stage.recipe.common.pace != "even"
        # At twice the pace, a learned reward rises as far, but the responses are worse.
        is_trusted = is_adaptive and not has_learned_reward(stage.recipe, stage.objects)
        self._skips_measurements = is_trusted and rounds is not None and rounds.responses_per_round <= SMALL_ROUND
        self._may_end_early = is_adaptive and "train.steps" in stage.recipe.auto
        self._may_double_pace = self._may_end_early and is_trusted
        self._follows_heldout = is_trusted and not is_strict and stage.recipe.common.pace == "heldout"
        self._verified_scores: list[float] = []
        """The held-out scores so far, if they decide when the run ends."""
        self._round_means: list[float] = []
        self._ending: tuple[int, str] | None = None
        """The step at which the run ended before its planned length, and the reason."""

    @property
    def num_steps(self) -> int:
        return self._ending[0] if self._ending else self._source.num_steps

    @property
    def ended(self) -> str:
        if self._ending:
            return self._ending[1]
        return self._source.ended if isinstance(self._source, Rounds) else ""

    @property
    def pace(self) -> Pace:
        pace = self._source.pace if isinstance(self._source, Rounds) else Pace()
        return replace(pace, rate=pace.rate * self._controller.factor)

    def measure_length(self) -> float:
        """Return the mean number of tokens in a probe response. All ranks must call this together."""
        probe = self._get_probe()
        return len(probe.initial_logprobs) / (probe.num_responses or len(probe.texts))

    def __iter__(self) -> Iterator[list[TokenBatch]]:
        self._get_probe()
        return self._yield_steps()

    def _get_probe(self) -> Probe:
        if self._probe is None:
            with self._stage.phases.measure("steering"):
                self._probe = self._sample_probe()
        return self._probe

    def _yield_steps(self) -> Iterator[list[TokenBatch]]:
        if self._ending:
            return
        for micro_batches in self._source:
            yield micro_batches
            if self._ending:
                return

    def remake(self) -> list[TokenBatch]:
        return self._source.remake()

    def after_step(self, metrics: Mapping[str, float]) -> dict[str, float]:
        source = self._source
        step = self._stage.step()
        source_metrics = source.after_step(metrics)
        self._losses.append(metrics["loss"])
        mean_score = source_metrics.get("objective/scores", math.nan)
        if self._may_end_early and math.isfinite(mean_score):
            self._round_means.append(mean_score)
        number, remainder = divmod(step, self._interval)
        intervals = 2 if self._skips_measurements and number > 2 else 1
        is_due = remainder == 0 and number % intervals == 0
        if not is_due and step < self.num_steps:
            return source_metrics
        started = time.monotonic()
        may_grow = self._may_grow(step, metrics.get("grad_norm", 0.0))
        if self._rounds is not None:
            self._scores = sorted({*self._scores, *self._rounds.distinct_scores})[: MAX_VERIFIABLE_SCORES + 1]
        with self._stage.phases.measure("steering"):
            movement = self._measure()
        if self._follows_heldout:
            self._verified_scores = self._stage.ranks.broadcast(self._read_verified_scores)
        previous_step = max(0, step - intervals * self._interval)
        horizon = len(self._schedule) - 1  # The step by which the budget should be spent.
        if self._may_double_pace and may_be_rising(self._round_means):
            horizon = len(self._schedule) // 2
        self._controller.update(
            movement,
            budget=self.budget,
            steps_taken=self._schedule[step] - self._schedule[previous_step],
            steps_left=max(0.0, self._schedule[horizon] - self._schedule[step]),
            may_grow=may_grow,
            floor=self._compute_floor(),
            limit=self._compute_limit(),
            intervals=intervals,
        )
        del self._losses[1:]
        if self._may_end_early and step < self.num_steps and (reason := self._explain_ending(movement)):
            self._ending = (step, reason)
        measured = {"steering/kl": movement.kl, "steering/round_kl": movement.round_kl}
        return source_metrics | measured | {"performance/seconds_steering": time.monotonic() - started}

    def _may_grow(self, step: int, grad_norm: float) -> bool:
        """Return whether the rate may grow. Without a learning signal, a higher rate would only add noise."""
        if grad_norm <= 0 or step >= GROWTH_PHASE * self.num_steps:
            return False
        if self._rounds is not None and (len(self._rounds.distinct_scores) <= 1 or self._rounds.is_warming_up):
            return False
        return not self._is_capped or self._controller.factor < MAX_OFFLINE_FACTOR

    def _read_verified_scores(self) -> list[float]:
        rows = RunDirectory(self._stage.folder).read_jsonl("heldout.jsonl")
        if not has_verifier(rows) or len(set(rows[-1]["prompts"])) < MIN_PROMPTS:
            return []
        return [fmean(row["values"]) for row in rows if find_obstacle(row, rows[-1]) is None]

    def _explain_ending(self, movement: Movement) -> str:
        """Return why more rounds would not help, or an empty string."""
        source = cast(RolloutSource, self._source)
        if self._may_double_pace and movement.kl >= SPENT_SHARE * self.budget and not self._compute_floor():
            return f"the model has moved by {movement.kl:.2g} of the {self.budget:g} nats of optim.kl_budget"
        scores = self._verified_scores
        if len(scores) > PATIENCE and max(scores[-PATIENCE:]) <= max(scores[:-PATIENCE]):
            return f"the held-out score has not exceeded {max(scores):.3g} in {PATIENCE} evaluations"
        retention = self._stage.opened.get("retention")
        if scores and retention is not None and retention.lasting_harm:
            return f"despite retention, {retention.lasting_harm}"
        window = choose_window(source.num_steps // source.steps_per_round)
        if has_levelled_off(self._round_means, window):
            return f"the mean score has levelled off at {fmean(self._round_means[-window:]):.3g}"
        return ""

    def _compute_limit(self) -> float:
        first, *recent = self._losses
        if self._rounds is not None or first <= 0 or not recent:
            return math.inf
        return (max(0.0, fmean(recent)) / (FITTED_LOSS * first)) ** 2

    def _compute_floor(self) -> float:
        """Return the minimum factor. A pass/fail reward has a maximum worth reaching, so a long run keeps learning."""
        if self._verified_scores:
            return VERIFIED_FACTOR
        if self._is_strict or not 1 < len(self._scores) <= MAX_VERIFIABLE_SCORES:
            return 0.0
        return max(0.0, VERIFIED_FACTOR * (1 - MEASUREMENTS * self._interval / self.num_steps))

    def _sample_probe(self) -> Probe:
        stage = self._stage
        # A fork that begins to steer has no starting weights at hand, so it measures from its present ones.
        baseline = Baseline(stage) if stage.step() else open_baseline(stage)
        rollouts = self._sample(baseline)
        local = [[list(each.prompt_ids), list(each.response_ids), *each.inserts] for each in rollouts]
        texts: list[list[Any]] = [text for part in stage.ranks.gather(local) for text in part]
        if self._rounds is None:
            length = self._measure_data_length()
            texts = [[prompt, response[:length]] for prompt, response in texts[:OFFLINE_PROBE_SIZE]]
        totals = list(accumulate(len(response) for _, response, *_ in texts))
        num_responses = None
        size = max(MIN_PROBE_SIZE, bisect_right(totals, PROBE_TOKENS))
        if size < len(texts) and self._rounds is not None:
            num_responses = len(texts) * totals[size - 1] / totals[-1]
            texts = texts[:size]
        if stage.models.full_precision and stage.toolbox is None:  # The sampler has computed them already.
            gathered = stage.ranks.gather([each.behaviour_logprobs for each in rollouts])
            rows = zip(chain.from_iterable(gathered), texts, strict=False)
            logprobs = [logprob for row, (_, response) in rows for logprob in row[: len(response)]]
        else:
            logprobs = self._compute_logprobs(texts)
        noise = measure_noise(stage, lambda: self._compute_logprobs(texts), logprobs)
        return Probe(texts, logprobs, logprobs, num_responses, noise)

    def _sample(self, baseline: Baseline) -> list[Rollout]:
        """Return the baseline's responses, unless the run restricts its sampling, which would bias the estimate."""
        if self._rounds is not None:
            sampling = replace(self._rounds.sampling, top_k=0, top_p=1.0, min_new_tokens=0)
            if sampling != replace(self._rounds.sampling, shortest_limit=None):
                return sample_share(self._stage, baseline.prompts, sampling)
        return baseline.rollouts

    def _measure_data_length(self) -> int:
        """Return the median length of the data's responses, at which those of an offline probe are cut off."""
        stage = self._stage
        records = select_round_prompts(stage.records, min(len(stage.records), 256), 0, stage.recipe.seed + 1)
        lengths = [max(map(len, tree.responses)) for tree in stage.renderer.limited(records)[0]]
        return min(median_high(lengths or [OFFLINE_PROBE_LENGTH]), OFFLINE_PROBE_LENGTH)

    def _compute_logprobs(self, texts: list[list[Any]]) -> list[float]:
        trees = [Tree(prompt, [response], inserts=[tuple(inserts)]) for prompt, response, *inserts in texts]
        return compute_logprobs(self._stage, trees, self._stage.recipe.common.temperature)

    def _measure(self) -> Movement:
        probe = self._probe
        assert probe is not None
        previous = probe.latest_logprobs
        probe.latest_logprobs = self._compute_logprobs(probe.texts)
        kl_from_start = max(sum_kl(probe.initial_logprobs, probe.latest_logprobs) - probe.noise, 0.0)
        kl_from_previous = max(sum_kl(previous, probe.latest_logprobs) - probe.noise, 0.0)
        num_responses = probe.num_responses or len(probe.texts)
        return Movement(kl=kl_from_start / num_responses, round_kl=kl_from_previous / len(previous))

    def state_dict(self) -> dict[str, Any]:
        # At step 0, only a run that was never restarted has a probe yet. A resumed run samples the same one again.
        probe = asdict(self._probe) if self._probe and self._stage.step() else None
        steering = {
            "controller": asdict(self._controller),
            "is_capped": self._is_capped,
            "probe": probe,
            "scores": self._scores,
            "losses": self._losses,
            "round_means": self._round_means,
            "ending": self._ending,
        }
        return {**self._source.state_dict(), "steering": steering}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._source.load_state_dict(state)
        if steering := state.get("steering"):  # It is missing in a fork of a run with a fixed learning rate.
            self._controller = KLController(**steering["controller"])
            # Runs that were stored without this entry are also capped if they imitate preferred responses.
            self._is_capped = steering.get("is_capped", self._is_capped or bool(self._stage.added_passes))
            self._scores = steering["scores"]
            self._losses = list(steering["losses"])
            self._round_means = list(steering.get("round_means", ()))
            self._ending = tuple(steering["ending"]) if self._may_end_early and steering.get("ending") else None
            self._probe = Probe(**steering["probe"]) if steering["probe"] else None
