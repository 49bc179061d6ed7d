"""The Optuna study of a sweep, stored in a journal file that all of its processes share.

The study assigns trials to processes, samples their parameters and records their results. No other module imports
Optuna.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import optuna
from optuna.distributions import BaseDistribution
from optuna.pruners import MedianPruner, NopPruner
from optuna.samplers import BaseSampler, RandomSampler, TPESampler
from optuna.storages import JournalStorage
from optuna.storages.journal import JournalFileBackend, JournalFileOpenLock
from optuna.study import Study as OptunaStudy
from optuna.trial import FrozenTrial, TrialState
from optuna.trial import Trial as OptunaTrial

from fairlead.apps.sweep.plan import SweepPlan, acquire_lock, lock_sweep
from fairlead.apps.sweep.space import Parameter, Space
from fairlead.data.splitting.splits import keyed_hash
from fairlead.results.tracking.upgrade import rename_key

STATES = {
    TrialState.RUNNING: "unfinished",
    TrialState.COMPLETE: "finished",
    TrialState.PRUNED: "pruned",
    TrialState.FAIL: "failed",
}
STATES_BY_NAME = {name: state for state, name in STATES.items()}


@dataclass(slots=True)
class ClaimedTrial:
    """A trial that this process has claimed."""

    number: int
    parameters: dict[str, Any]
    trial: OptunaTrial
    claim: IO[str]
    """The trial's lock file. If this process dies, the lock is released and another process resumes the trial."""
    reported: set[int]
    """The steps that have already been reported to the pruner."""
    is_hopeless: bool
    """Whether the pruner had already decided to stop the trial before its previous process died."""


class Study:
    def __init__(self, plan: SweepPlan) -> None:
        optuna.logging.set_verbosity(optuna.logging.WARNING)
        self._plan = plan
        path = plan.folder / "journal.log"
        self._study = optuna.create_study(
            study_name="sweep",
            storage=JournalStorage(JournalFileBackend(str(path), _JournalLock(path))),
            sampler=_PerTrialSampler(plan.space),
            pruner=MedianPruner() if plan.space.pruner == "median" else NopPruner(),
            direction=plan.space.direction,
            load_if_exists=True,
        )

    def take(self) -> ClaimedTrial | None:
        """Claim the first trial whose process has died, or else a new one. Return None if no trial is left."""
        with lock_sweep(self._plan.folder):
            trials = self._study.get_trials(deepcopy=False)
            for trial in trials:
                if trial.state == TrialState.RUNNING and (claim := self._claim(trial.number)):
                    return self._prepare_trial(OptunaTrial(self._study, trial._trial_id), claim)
            if len(trials) >= self._plan.num_trials:
                return None
            claim = self._claim(len(trials))
            assert claim is not None, "trial numbers are consecutive"
            return self._prepare_trial(self._study.ask(), claim)

    def tell(self, taken: ClaimedTrial, state: str, value: float | None, seconds: float, message: str) -> None:
        taken.trial.set_user_attr("seconds", seconds)
        taken.trial.set_user_attr("message", message)
        self._study.tell(taken.number, value if state == "finished" else None, STATES_BY_NAME[state])

    def is_hopeless(self, taken: ClaimedTrial, readings: Iterable[tuple[int, float]]) -> bool:
        """Report a trial's new values to the pruner, and return whether the trial should be stopped."""
        for step, value in readings:
            if step not in taken.reported:
                taken.trial.report(value, step)
                taken.reported.add(step)
                if taken.trial.should_prune():
                    return True
        return False

    @property
    def is_over(self) -> bool:
        """Whether all trials have ended, including those of other processes."""
        trials = self._study.get_trials(deepcopy=False)
        return len(trials) >= self._plan.num_trials and all(trial.state.is_finished() for trial in trials)

    def rows(self) -> list[dict[str, Any]]:
        """Return the entry of each trial in sweep.json."""
        return [
            {
                "number": trial.number,
                "state": STATES[trial.state],
                "value": trial.value,
                "parameters": _decode_parameters(self._plan.space, trial),
                "seconds": trial.user_attrs.get("seconds"),
                "run": str(self._plan.run(trial.number).path.relative_to(self._plan.folder)),
                "message": trial.user_attrs.get("message", ""),
            }
            for trial in self._study.get_trials(deepcopy=False)
        ]

    def _claim(self, number: int) -> IO[str] | None:
        return acquire_lock(self._plan.folder / "trials" / f".{number:03d}.lock")

    def _prepare_trial(self, trial: OptunaTrial, claim: IO[str]) -> ClaimedTrial:
        values = {key: _suggest_value(trial, key, parameter) for key, parameter in self._plan.space.space.items()}
        reported = self._study.get_trials(deepcopy=False)[trial.number].intermediate_values
        return ClaimedTrial(trial.number, values, trial, claim, set(reported), trial.should_prune())


def _suggest_value(trial: OptunaTrial, key: str, parameter: Parameter) -> Any:
    """Sample a parameter, or return its earlier value. Choices are encoded as JSON because Optuna rejects lists."""
    if parameter.choice is not None:
        return json.loads(trial.suggest_categorical(key, [json.dumps(value) for value in parameter.choice]))
    low, high = parameter.bounds
    if parameter.int:
        return trial.suggest_int(key, int(low), int(high), step=int(parameter.step or 1), log=parameter.log)
    return trial.suggest_float(key, low, high, step=parameter.step, log=parameter.loguniform is not None)


def _decode_parameters(space: Space, trial: FrozenTrial) -> dict[str, Any]:
    values = {rename_key(key): value for key, value in trial.params.items()}
    return {
        key: json.loads(values[key]) if parameter.choice is not None else values[key]
        for key, parameter in space.space.items()
        if key in values
    }


class _PerTrialSampler(BaseSampler):
    """A sampler with a separate seed per trial, so that its samples do not depend on which process runs the trial."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def infer_relative_search_space(self, study: OptunaStudy, trial: FrozenTrial) -> dict[str, BaseDistribution]:
        return self._create_sampler(trial).infer_relative_search_space(study, trial)

    def sample_relative(
        self, study: OptunaStudy, trial: FrozenTrial, search_space: dict[str, BaseDistribution]
    ) -> dict[str, Any]:
        return self._create_sampler(trial).sample_relative(study, trial, search_space)

    def sample_independent(
        self, study: OptunaStudy, trial: FrozenTrial, param_name: str, param_distribution: BaseDistribution
    ) -> Any:
        if self._space.sampler == "grid":
            value = self._space.combination(trial.number)[param_name]
            return json.dumps(value) if self._space.space[param_name].choice is not None else value
        return self._create_sampler(trial, param_name).sample_independent(study, trial, param_name, param_distribution)

    def _create_sampler(self, trial: FrozenTrial, *key: str) -> BaseSampler:
        seed = keyed_hash(self._space.seed, "sweep", trial.number, *key) % 2**32
        return TPESampler(seed=seed) if self._space.sampler == "tpe" else RandomSampler(seed=seed)


class _JournalLock(JournalFileOpenLock):
    """A journal lock that, unlike Optuna's, is released when its process is killed.

    Acquiring it also removes an incomplete last line, which a full disk can leave behind.
    """

    def __init__(self, journal: Path) -> None:
        super().__init__(str(journal))
        self._journal = journal
        self._lock_file: IO[str] | None = None

    def acquire(self) -> bool:
        self._lock_file = acquire_lock(self._journal.with_name(".journal.lock"), wait=True)
        with self._journal.open("r+b") as file:
            file.truncate(file.read().rfind(b"\n") + 1)
        return True

    def release(self) -> None:
        if self._lock_file is not None:
            self._lock_file.close()
