"""Keeps a trainer's `state` as transformers does, and sends its events to the user's `TrainerCallback`s."""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from transformers import TrainerCallback, TrainerControl

from fairlead import messages
from fairlead.errors import ConfigError
from fairlead.run.callbacks import StepEvent
from fairlead.trl.settings import count_interval

UNSENT_EVENTS = ("on_save", "on_substep_end", "on_pre_optimizer_step", "on_optimizer_step", "on_prediction_step")
TRL_NAMES = {
    "objective/scores": "reward",
    "objective/scores_std": "reward_std",
    "rollout/length": "completions/mean_length",
    "policy/entropy": "entropy",
    "eval/score": "eval_reward",
}


def create_callback(callback: Any) -> Any:
    """Instantiate a callback class. Raises ConfigError if the callback waits for an event that is never sent."""
    instance = callback() if isinstance(callback, type) else callback
    for event in UNSENT_EVENTS:
        if getattr(type(instance), event, None) not in (None, getattr(TrainerCallback, event)):
            raise ConfigError(
                f"{type(instance).__name__} defines {event}, which Fairlead never calls",
                hint="move its code to on_step_end, on_evaluate or on_train_end",
            )
    return instance


def rename_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    renamed: dict[str, float] = {}
    for name, value in metrics.items():
        if name.startswith("objective/scores/"):
            name = f"rewards/{name.removeprefix('objective/scores/')}/mean"
        renamed[TRL_NAMES.get(name, name.replace("eval/", "eval_", 1))] = value
    return renamed


class Events:
    """A callback of `fairlead.train` that stands for all callbacks of a trainer."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._unlogged: defaultdict[str, list[float]] = defaultdict(list)
        self._control = TrainerControl()
        self._model = trainer.model
        self._epoch_steps = 1.0
        self.losses: list[float] = []
        self.evaluations: dict[int, dict[str, float]] = {}

    def send(self, event: str, **kwargs: Any) -> None:
        trainer = self._trainer
        kwargs |= {"model": self._model, "processing_class": trainer.processing_class}
        for callback in trainer.callbacks:
            self._control = (
                getattr(callback, event)(trainer.args, trainer.state, self._control, **kwargs) or self._control
            )
            for name in ("should_save", "should_evaluate", "should_epoch_stop"):
                if getattr(self._control, name):
                    messages.warn(f"warning: {type(callback).__name__} set control.{name}, which has no effect")
                    setattr(self._control, name, False)

    def on_train_begin(self, args: Any, state: Any, _control: Any, model: Any, **_: Any) -> None:
        """``state`` is Fairlead's own, whose history has every step that a resumed run has taken."""
        self._model = model
        self._epoch_steps = args.steps_per_epoch
        self._trainer.state = copy.copy(state)
        self._trainer.state.log_history = []
        self._trainer.state.best_metric = None
        for row in state.log_history:
            metrics = {name: value for name, value in row.items() if value is not None and not name.startswith("eval_")}
            self._record(row["step"], metrics, is_replayed=True)
        self.send("on_train_begin")
        self.send("on_epoch_begin")
        self.send("on_step_begin")

    def __call__(self, event: StepEvent) -> None:
        self._trainer.state.max_steps = event.num_steps
        self._record(event.step, event.metrics, is_replayed=False)
        if not event.step:
            return
        is_last = event.step == event.num_steps or self._control.should_training_stop
        ends_epoch = event.step % math.ceil(self._epoch_steps) == 0
        if ends_epoch or is_last:
            self.send("on_epoch_end")
        if self._control.should_training_stop:
            event.stop()
        elif not is_last:
            if ends_epoch:
                self.send("on_epoch_begin")
            self.send("on_step_begin")

    def _record(self, step: int, metrics: Mapping[str, float], *, is_replayed: bool) -> None:
        args = self._trainer.args
        state = self._trainer.state
        send = (lambda *_, **__: None) if is_replayed else self.send
        state.global_step = step
        state.epoch = step / self._epoch_steps
        position = {"epoch": state.epoch, "step": step}
        renamed = rename_metrics(metrics)
        heldout = {name: value for name, value in renamed.items() if name.startswith("eval_")}
        if "loss" in metrics:
            self.losses.append(metrics["loss"])
            for name in renamed.keys() - heldout.keys():
                self._unlogged[name].append(renamed[name])
            send("on_step_end")
            interval = count_interval(args, "logging", self._epoch_steps, state.max_steps)
            is_due = interval is not None and step % interval == 0
            if is_due or self._control.should_log or (step == 1 and args.logging_first_step):
                logs = {name: fmean(values) for name, values in sorted(self._unlogged.items())}
                logs |= {name: metrics[name] for name in ("learning_rate", "grad_norm") if name in metrics}
                self._unlogged.clear()
                self._control.should_log = False
                state.log_history.append(logs | position)
                send("on_log", logs=logs | position)
        if heldout:
            self.evaluations[step] = heldout
        # Fairlead always evaluates the start and the end for its verdict. The callbacks see only what they asked for.
        if heldout and (args.eval_strategy != "no" if step else args.eval_on_start):
            state.log_history.append(heldout | position)
            send("on_log", logs=heldout | position)
            send("on_evaluate", metrics=heldout)
            self._update_best(heldout)

    def _update_best(self, heldout: Mapping[str, float]) -> None:
        args = self._trainer.args
        state = self._trainer.state
        value = heldout.get(f"eval_{(args.metric_for_best_model or '').removeprefix('eval_')}")
        sign = 1 if args.greater_is_better else -1
        if value is not None and (state.best_metric is None or sign * value > sign * state.best_metric):
            state.best_metric = value
            state.best_global_step = state.global_step
