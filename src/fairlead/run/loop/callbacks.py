"""Calls the user's functions and `transformers.TrainerCallback`s during a run, on every rank."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from fairlead.algorithms.shared.context import RunContext
from fairlead.errors import ConfigError
from fairlead.results.tracking import RunDirectory
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.loading.handover import UserModel
from fairlead.run.loop.evaluation import Evaluate
from fairlead.training.early_stopping import is_better
from fairlead.types import Progress
from fairlead.utils import devices, messages

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase, TrainerCallback


EVENTS = ("on_train_begin", "on_step_end", "on_log", "on_evaluate", "on_save", "on_train_end")
"""The methods of a `TrainerCallback` that are called."""


@dataclass(frozen=True, slots=True)
class StepEvent:
    """The argument of a callback, after each optimizer step and after the evaluation at step 0."""

    step: int
    """The number of optimizer steps done."""
    num_steps: int
    """The number of steps planned."""
    metrics: Mapping[str, float]
    """This step's metrics, named as in metrics.jsonl. Steps with an evaluation also have `eval/` metrics."""
    model: PreTrainedModel | PeftModel
    """An ordinary transformers or peft model with the present weights, so `generate` and `save_pretrained` work."""
    tokenizer: PreTrainedTokenizerBase
    """The model's tokenizer."""
    path: Path
    """The run directory."""
    is_main_process: bool
    """Whether this is rank 0."""
    stop: Callable[[], None]
    """Call this to end the run on all ranks after this step. The model is then evaluated and saved as usual."""


type Callback = Callable[[StepEvent], object] | TrainerCallback | type[TrainerCallback]


def create_callbacks(callbacks: Callback | Sequence[Callback] | None) -> list[Any]:
    """Check the user's callbacks and return them as a list. Classes are instantiated, as in transformers."""
    candidates: Any = callbacks or []
    if not isinstance(candidates, list | tuple):
        candidates = [candidates]
    instances = [callback() if isinstance(callback, type) else callback for callback in candidates]
    for callback in instances:
        if not callable(callback) and not any(hasattr(callback, event) for event in EVENTS):
            raise ConfigError(
                f"{callback!r} is not a callback", hint="pass a function or a transformers.TrainerCallback"
            )
        own_classes = [cls for cls in inspect.getmro(type(callback)) if cls.__name__ != "TrainerCallback"]
        methods = {name for cls in own_classes for name in vars(cls) if name.startswith("on_")}
        if unused := sorted(methods - set(EVENTS)):
            messages.warn(f"warning: {type(callback).__name__}: Fairlead never calls {', '.join(unused)}")
    return instances


@dataclass(frozen=True, slots=True)
class _TrainingArguments:
    """The fields of `transformers.TrainingArguments` that have the same meaning in Fairlead."""

    output_dir: str
    seed: int
    device: torch.device
    steps_per_epoch: float

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"Fairlead has no TrainingArguments.{name}; args has output_dir, seed and device")


class Callbacks:
    """The observer that calls the user's callbacks. Ranks may have different ones, and any rank can stop the run.

    Args:
        on_begin: is called when the run has loaded its checkpoint, and ``model`` has those weights.
        request_save: asks for a checkpoint of the present step.
        best_metric: the metric for `state.best_metric`, with a leading minus if lower is better.
    """

    def __init__(
        self,
        callbacks: Sequence[Any],
        stage: RunContext,
        model: UserModel | None = None,
        on_begin: Callable[[], None] = lambda: None,
        *,
        request_save: Callable[[], None] = lambda: None,
        best_metric: str | None = None,
    ) -> None:
        self._callbacks = callbacks
        self._user_model = model or UserModel(stage, PythonInputs())
        self._model: Any = None
        self._on_begin = on_begin
        self._request_save = request_save
        self._stage = stage
        self._is_active = any(stage.ranks.gather(bool(callbacks)))
        self.has_stopped = False
        self._best_metric = best_metric

    def after_step(self, progress: Progress) -> None:
        if not self._is_active:
            return
        stage = self._stage
        metrics = dict(progress.metrics)
        heldout = _rename_heldout(metrics)
        stage.get_trainer_state().num_input_tokens_seen = progress.tokens
        with self._lend_model():
            event = StepEvent(
                step=progress.step,
                num_steps=progress.num_steps,
                metrics=metrics,
                model=self._model,
                tokenizer=stage.models.tokenizer,
                path=stage.folder,
                is_main_process=stage.ranks.is_main_process,
                stop=self._stop,
            )
            for callback in filter(callable, self._callbacks):
                callback(event)
            if progress.step:
                self._dispatch("on_step_end")
            self._add_to_history(progress.step, metrics)
            self._dispatch("on_log", logs=metrics | heldout)
            if heldout:
                self._dispatch("on_evaluate", metrics=heldout)

    def announce(self, event: str) -> None:
        """Send `on_train_begin`, `on_save` or `on_train_end`."""
        if event == "on_train_begin":
            if self._user_model.is_given:
                self._user_model.update()
            self._on_begin()
        if self._is_active:
            if event == "on_train_begin":
                self._restore_history()
            with self._lend_model():
                self._dispatch(event)

    def add_metrics(self, evaluate: Evaluate, compute: Callable[[], Mapping[str, float]] | None) -> Evaluate:
        """Return an evaluation that also has the metrics which ``compute`` takes from the user's model."""
        if compute is None:
            return evaluate

        def evaluate_both() -> dict[str, float]:
            metrics = evaluate()
            with self._lend_model():
                return metrics | self._stage.ranks.gather(dict(compute()))[0]

        return evaluate_both

    def close(self) -> None: ...

    def _restore_history(self) -> None:
        """Give a resumed run's state the steps that metrics.jsonl has recorded."""
        stage = self._stage
        for row in stage.ranks.broadcast(lambda: RunDirectory(stage.folder).read_jsonl("metrics.jsonl")):
            stage.get_trainer_state().num_input_tokens_seen = row.pop("tokens")
            self._add_to_history(row.pop("step"), row)

    def _add_to_history(self, step: int, metrics: Mapping[str, float]) -> None:
        state = self._stage.get_trainer_state()
        name = self._best_metric or ""
        position = {"step": step, "epoch": step / self._stage.position.outline.steps_per_epoch}
        state.log_history.append({**metrics, **_rename_heldout(metrics), **position})
        value = metrics.get(name.removeprefix("-"))
        if value is not None and (state.best_metric is None or is_better(name, value, state.best_metric)):
            state.best_metric = value
            state.best_global_step = step

    def _stop(self) -> None:
        self.has_stopped = True

    def _dispatch(self, event: str, **kwargs: Any) -> None:
        from transformers import TrainerControl

        stage = self._stage
        control = TrainerControl()
        args = _TrainingArguments(
            str(stage.folder), stage.recipe.seed, stage.models.device, stage.position.outline.steps_per_epoch
        )
        kwargs |= {"model": self._model, "processing_class": stage.models.tokenizer}
        for method in filter(None, (getattr(callback, event, None) for callback in self._callbacks)):
            control = method(args, stage.get_trainer_state(), control, **kwargs) or control
        self.has_stopped |= control.should_training_stop
        if control.should_save:
            self._request_save()

    @contextmanager
    def _lend_model(self) -> Iterator[None]:
        """Prepare the model for a callback, so that sampling from it does not change the rest of the run."""
        models = self._stage.models
        with ExitStack() as stack, devices.fork_rng(models.device), torch.no_grad():
            if self._stage.ranks.is_sharded:  # The callback gets the run's own network.
                stack.enter_context(models.gathered_weights())
                stack.enter_context(models.plain_attention())
                stack.enter_context(self._user_model.allow_saving())
                stack.callback(models.train)
                models.eval()
            self._model = self._user_model.update()
            yield
        self._user_model.follow_freezing()
        self.has_stopped = any(self._stage.ranks.gather(self.has_stopped))


def _rename_heldout(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the `eval/` metrics under the names that transformers gives them."""
    return {name.replace("eval/", "eval_", 1): value for name, value in metrics.items() if name.startswith("eval/")}
