"""Keeps a trainer's `state` as transformers does, and sends its events to the user's `TrainerCallback`s."""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean
from typing import Any

from transformers import TrainerCallback, TrainerControl

from fairlead.errors import ConfigError
from fairlead.run.loop.callbacks import StepEvent
from fairlead.trl.checkpoints import CheckpointFolders
from fairlead.trl.metrics import convert_heldout, convert_training, get_best_key
from fairlead.trl.settings import count_interval, find_first_evaluation
from fairlead.trl.splits import list_set_names
from fairlead.utils import messages

UNSENT_EVENTS = ("on_substep_end", "on_pre_optimizer_step", "on_optimizer_step", "on_prediction_step")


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


def send_event(trainer: Any, event: str, **kwargs: Any) -> None:
    tokenizer = trainer.processing_class
    kwargs |= {"model": trainer.model, "processing_class": tokenizer, "tokenizer": tokenizer}
    for callback in trainer.callbacks:
        control = getattr(callback, event)(trainer.args, trainer.state, trainer.control, **kwargs) or trainer.control
        for name in ("should_evaluate", "should_epoch_stop"):
            if getattr(control, name):
                messages.warn(f"warning: {type(callback).__name__} set control.{name}, which has no effect")
                setattr(control, name, False)
        trainer.control = control


class Events:
    """A callback of `fairlead.train` that stands for all callbacks of a trainer."""

    def __init__(self, trainer: Any, folders: CheckpointFolders) -> None:
        self._trainer = trainer
        self._folders = folders
        self._unlogged: defaultdict[str, list[float]] = defaultdict(list)
        self._epoch_steps = 1.0
        self._run_state: Any = None
        self._is_save_due = False
        self._saved_step = 0
        self._is_replaying = False
        self.losses: list[float] = []
        self.evaluations: dict[int, dict[str, float]] = {}

    def send(self, event: str, **kwargs: Any) -> None:
        if not self._is_replaying:
            send_event(self._trainer, event, **kwargs)

    def on_train_begin(self, args: Any, state: Any, _control: Any, model: Any, **_: Any) -> None:
        """``state`` is Fairlead's own, whose history has every step that a resumed run has taken."""
        trainer = self._trainer
        self._run_state = state
        self._epoch_steps = args.steps_per_epoch
        trainer.model = model
        trainer.control = TrainerControl()
        trainer.state = copy.copy(state)
        trainer.state.log_history = []
        trainer.state.best_metric = None
        trainer.state.best_global_step = None
        for name in ("logging", "eval", "save"):
            setattr(
                trainer.state, f"{name}_steps", count_interval(trainer.args, name, self._epoch_steps, state.max_steps)
            )

        self._is_replaying = True
        for row in state.log_history:
            metrics = {name: value for name, value in row.items() if value is not None and not name.startswith("eval_")}
            self._record(row["step"], metrics)
        self._is_replaying = False
        for event in ("on_train_begin", "on_epoch_begin", "on_step_begin"):
            self.send(event)

    def __call__(self, event: StepEvent) -> None:
        trainer = self._trainer
        trainer.state.max_steps = event.num_steps
        trainer.state.num_input_tokens_seen = self._run_state.num_input_tokens_seen
        self._record(event.step, event.metrics)
        if not event.step:
            return

        ends_epoch = event.step % math.ceil(self._epoch_steps) == 0
        if ends_epoch or event.step == event.num_steps or trainer.control.should_training_stop:
            self.send("on_epoch_end")
        is_last = event.step == event.num_steps or trainer.control.should_training_stop
        self._is_save_due = trainer.control.should_save or self._is_scheduled_save(is_last=is_last)
        trainer.control.should_save = False

        if trainer.control.should_training_stop:
            event.stop()
        elif not is_last:
            if ends_epoch:
                self.send("on_epoch_begin")
            self.send("on_step_begin")

    def _is_scheduled_save(self, *, is_last: bool) -> bool:
        state = self._trainer.state
        strategy = self._trainer.args.save_strategy
        if strategy == "best" and state.best_global_step == state.global_step:
            return True
        return strategy != "no" and (is_last or _is_multiple(state.global_step, state.save_steps))

    def on_step_end(self, _args: Any, _state: Any, control: Any, **_: Any) -> None:
        control.should_save = self._is_save_due

    def on_save(self, *_: Any, **__: Any) -> None:
        """The run also saves after some minutes and when it is interrupted. The callbacks see only TRL's saves."""
        trainer = self._trainer
        if self._saved_step == trainer.state.global_step:
            return
        self._saved_step = trainer.state.global_step
        if self._is_save_due or trainer.args.save_strategy != "no":
            self._folders.write(is_scheduled=self._is_save_due)
        if self._is_save_due:
            self.send("on_save")

    def _record(self, step: int, metrics: Mapping[str, float]) -> None:
        state = self._trainer.state
        state.global_step = step
        state.epoch = step / self._epoch_steps
        if "loss" in metrics:
            self._record_training(metrics)
        self._record_evaluation(metrics)

    def _record_training(self, metrics: Mapping[str, float]) -> None:
        trainer = self._trainer
        step = trainer.state.global_step
        self.losses.append(metrics["loss"])
        values = [
            *convert_training(metrics, trainer.algorithm, trainer.reward_func_names).items(),
            *trainer.reward_logs,
        ]
        trainer.reward_logs.clear()
        if coefficient := getattr(trainer.args, "entropy_coef", 0):
            values.append(("entropy_coef", coefficient))
        for name, value in values:
            if not math.isnan(value):  # A step of KTO may have no response of one kind.
                self._unlogged[name].append(value)
        self.send("on_step_end")

        is_first = step == 1 and trainer.args.logging_first_step
        if is_first or trainer.control.should_log or _is_multiple(step, trainer.state.logging_steps):
            trainer.control.should_log = False
            self._log(
                self.take_means() | {name: metrics[name] for name in ("learning_rate", "grad_norm") if name in metrics}
            )

    def take_means(self) -> dict[str, float]:
        """Return the mean of each metric since the last entry of the log."""
        means = {name: fmean(values) for name, values in sorted(self._unlogged.items())}
        self._unlogged.clear()
        if means and not self._is_replaying:
            means["num_tokens"] = self._trainer.state.num_input_tokens_seen
        return means

    def _record_evaluation(self, metrics: Mapping[str, float]) -> None:
        trainer = self._trainer
        args = trainer.args
        step = trainer.state.global_step
        entries = convert_heldout(metrics, trainer.algorithm, list_set_names(trainer.sources["eval"]))
        if not entries:
            return
        heldout = self.evaluations[step] = {name: value for entry in entries for name, value in entry.items()}

        # Fairlead always evaluates the start and the end for its verdict. The callbacks see only what they asked for.
        is_scheduled = args.eval_strategy != "no" and step >= find_first_evaluation(args, self._epoch_steps)
        if is_scheduled or (step == 0 and args.eval_on_start):
            for entry in entries:
                self._log(entry)
            self.send("on_evaluate", metrics=heldout)
        if is_scheduled:
            self._update_best(heldout)

    def _log(self, logs: dict[str, float]) -> None:
        state = self._trainer.state
        if self._is_replaying:
            state.log_history.append(logs | {"epoch": state.epoch, "step": state.global_step})
        else:
            self._trainer.log(logs)

    def _update_best(self, heldout: Mapping[str, float]) -> None:
        state = self._trainer.state
        key, is_greater_better = get_best_key(self._trainer.args)
        value = heldout.get(f"eval_{key}")
        sign = 1 if is_greater_better else -1
        if value is not None and (state.best_metric is None or sign * value > sign * state.best_metric):
            state.best_metric = value
            state.best_global_step = state.global_step
            if self._trainer.args.save_strategy != "no":
                state.best_model_checkpoint = str(self._folders.locate(state.global_step))


def _is_multiple(step: int, interval: int | None) -> bool:
    return interval is not None and step % interval == 0
