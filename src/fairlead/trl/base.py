"""The part of TRL's interface that all trainers share. Each call of `train` is one run inside `output_dir`."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

import torch
import transformers
from accelerate import PartialState
from accelerate.utils import extract_model_from_parallel, gather
from transformers.trainer_utils import PredictionOutput, TrainOutput

from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError, RunError
from fairlead.models.architecture import get_router_loss_coef
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import RunDirectory
from fairlead.run.afterwards.fork import rewind
from fairlead.run.inputs.data import PythonInputs
from fairlead.run.inputs.in_memory import find_start
from fairlead.run.loading.manifest import fingerprint_inputs, hash_weights, require_same_inputs, view_base
from fairlead.run.settings.resolve import match_stored_recipe
from fairlead.run.train import RunResult, evaluate_stage, run_stage
from fairlead.training.checkpoint import list_checkpoints
from fairlead.trl import configs, saving, tokenized
from fairlead.trl.adapters import add_adapter
from fairlead.trl.checkpoints import CheckpointFolders, locate_checkpoint, locate_new_run
from fairlead.trl.collators import PaddingCollator
from fairlead.trl.events import Events, create_callback, send_event
from fairlead.trl.job import build_job
from fairlead.trl.launch import refuse_partitioned
from fairlead.trl.metrics import convert_heldout
from fairlead.trl.models import load_model, load_tokenizer
from fairlead.trl.older import MOVED_ARGUMENTS
from fairlead.trl.settings import build_config, convert_fields, count_step_rows, list_changed_fields
from fairlead.trl.splits import list_set_names
from fairlead.trl.unsupported import refuse_unsupported
from fairlead.utils import messages
from fairlead.utils.files import atomic_write


class Processes(PartialState):
    """The part of `accelerate.Accelerator` that scripts use around a trainer."""

    unwrap_model = staticmethod(extract_model_from_parallel)
    gather = staticmethod(gather)


class _Dataset:
    """An attribute that is assigned a data set, and that reads as the tokenised one, which is built on first use."""

    def __init__(self, split: str) -> None:
        self._split = split

    def __get__(self, trainer: Any, _owner: type | None = None) -> Any:
        if trainer is None:
            return self
        if self._split not in trainer.shown:
            trainer.shown[self._split] = tokenized.show_tokenized(trainer, trainer.sources[self._split], self._split)
        return trainer.shown[self._split]

    def __set__(self, trainer: Any, dataset: Any) -> None:
        trainer.sources[self._split] = dataset
        trainer.shown.pop(self._split, None)


class Trainer:
    """After `train`, ``result`` is the `RunResult`. ``model`` always has the weights that have been trained so far."""

    algorithm: ClassVar[str]
    config_class: ClassVar[type[configs.Config]]
    needs_reference: ClassVar[bool] = False
    train_dataset = _Dataset("train")
    eval_dataset = _Dataset("eval")
    formatting_func: Any = None
    rewards: Any = ()
    reward_func_names: Sequence[str] = ()
    episodes: Mapping[str, Any] = {}
    optimizer: Any = None
    lr_scheduler: Any = None
    # Scripts ask these before they configure accelerate's plugins, which Fairlead does not use.
    is_fsdp_enabled = False
    is_deepspeed_enabled = False

    def __init__(
        self,
        model: Any,
        args: Any = None,
        data_collator: Any = None,
        train_dataset: Any = None,
        eval_dataset: Any = None,
        processing_class: Any = None,
        *,
        callbacks: Any = None,
        quantization_config: Any = None,
        peft_config: Any = None,
        tokenizer: Any = None,
        compute_metrics: Any = None,
        preprocess_logits_for_metrics: Any = None,
        **others: Any,
    ) -> None:
        if args is None:
            name = Path(getattr(model, "name_or_path", model)).name
            args = self.config_class(f"{name}-{self.config_class.__name__.removesuffix('Config')}")
        moved = {
            name: others.pop(name) for name in MOVED_ARGUMENTS.get(self.algorithm, ()) if others.get(name) is not None
        }
        self.args: Any = build_config(self.algorithm, self.config_class, args, moved)
        self.data_collator = data_collator
        self.compute_metrics = compute_metrics
        self.preprocess_logits_for_metrics = preprocess_logits_for_metrics
        refuse_unsupported(self, others)
        convert_fields(self.algorithm, self.args, list_changed_fields(self.args, self.config_class))  # Fail early.

        self.callbacks = list(map(create_callback, callbacks or ()))
        self.sources: dict[str, Any] = {"train": train_dataset, "eval": eval_dataset}
        self.shown: dict[str, Any] = {}
        self.accelerator = Processes(cpu=self.args.use_cpu)
        self.state = transformers.TrainerState()
        self.control = transformers.TrainerControl()
        self.hub_model_id: str | None = self.args.hub_model_id
        self.card_options: dict[str, Any] = {}
        self.reward_logs: list[tuple[str, float]] = []
        self.run_path: Path | None = None
        self.result: RunResult | None = None
        self._last_evaluation: tuple[list[Any], int, dict[str, float]] = ([], 0, {})

        transformers.set_seed(self.args.seed)
        self._load(model, processing_class or tokenizer, quantization_config, peft_config)
        send_event(self, "on_init_end")

    def _load(self, model: Any, tokenizer: Any, quantization_config: Any, peft_config: Any) -> None:
        is_reward = self.algorithm == "reward"
        self.model: Any = load_model(model, self.args, is_reward=is_reward, quantization_config=quantization_config)
        if self.model is model and self.args.model_init_kwargs:
            messages.warn("warning: model_init_kwargs has no effect on a model that is loaded already")
        refuse_partitioned(self.model)
        self._check_model()

        num_embeddings = len(self.model.get_input_embeddings().weight)
        self.processing_class = load_tokenizer(tokenizer, model, self.args, self.model)
        self.data_collator = self.data_collator or PaddingCollator(self.processing_class.pad_token_id)
        self.model.add_model_tags(["fairlead", self.algorithm])
        if peft_config is not None:
            has_new_tokens = len(self.model.get_input_embeddings().weight) != num_embeddings
            self.model = add_adapter(self.model, peft_config, self.algorithm, has_new_tokens=has_new_tokens)

    def _check_model(self) -> None:
        """Called before `peft_config` changes the model."""

    @property
    def tokenizer(self) -> Any:
        return self.processing_class

    @tokenizer.setter
    def tokenizer(self, tokenizer: Any) -> None:
        self.processing_class = tokenizer

    @property
    def model_wrapped(self) -> Any:
        return self.model

    @property
    def aux_loss_enabled(self) -> bool:
        return bool(get_router_loss_coef(self.model.config))

    def get_num_trainable_parameters(self) -> int:
        return sum(each.numel() for each in self.model.parameters() if each.requires_grad)

    def add_callback(self, callback: Any) -> None:
        self.callbacks.append(create_callback(callback))

    def pop_callback(self, callback: Any) -> Any:
        """Remove and return a callback, or the first one of a class."""
        for index, each in enumerate(self.callbacks):
            if each is callback or (isinstance(callback, type) and isinstance(each, callback)):
                return self.callbacks.pop(index)
        return None

    remove_callback = pop_callback

    def is_world_process_zero(self) -> bool:
        return self.accelerator.is_main_process

    def is_local_process_zero(self) -> bool:
        return self.accelerator.is_local_main_process

    # --- training ---

    def train(self, resume_from_checkpoint: bool | str | Path | None = None) -> TrainOutput:
        """Train `model` in place. True resumes the latest run in `output_dir`, and a path one of its checkpoints."""
        refuse_unsupported(self, {})
        if self.sources["train"] is None and not self.episodes.get("environment_factory"):
            raise ConfigError("there is nothing to train on", hint="pass train_dataset")
        if self.sources["eval"] is None and self.args.eval_strategy != "no" and not self.args.fairlead_auto:
            raise ConfigError("eval_strategy is set, but there is no eval_dataset", hint="pass one, or remove it")
        if self.args.push_to_hub and self.is_world_process_zero():
            with saving.open_hub_repository(self) as (_, name):  # A missing token is reported before training.
                self.hub_model_id = name

        folder, resolved, inputs, earlier_step = self._prepare_run(resume_from_checkpoint)
        with nullcontext() if earlier_step is None else rewind(RunDirectory(folder), earlier_step):
            self.accelerator.wait_for_everyone()
            self.run_path = folder
            self.result = None
            folders = CheckpointFolders(self, folder)
            events = Events(self, folders)
            self.result = run_stage(resolved, replace(inputs, callbacks=[events]))
        self.processing_class = self.result.tokenizer
        folders.close()

        summary = self.result.summary
        heldout = events.evaluations.get(summary["verdict"].get("step", summary["steps"]), {})
        self._last_evaluation = (self._list_evaluated(self.sources["eval"]), self._count_writes(), heldout)
        metrics = self._summarize(summary, events)
        if self.is_world_process_zero():
            if self.algorithm == "reward" and inputs.splits:
                self._replace_saved_model(folder / "model")
            messages.log(f"{format_verdict(summary['verdict'])}\nthe run is in {folder}")
        send_event(self, "on_train_end")
        if self.args.push_to_hub:
            self.push_to_hub()
        return TrainOutput(summary["steps"], metrics["train_loss"], metrics)

    def _prepare_run(
        self, checkpoint: bool | str | Path | None
    ) -> tuple[Path, ResolvedRecipe, PythonInputs, int | None]:
        """Return a new or an earlier run, and the step to which this process must take it back, if any."""
        folder, step = locate_checkpoint(self.args, checkpoint) if checkpoint else (locate_new_run(self.args), None)
        resolved, inputs = build_job(self, self.sources, folder, find_start(self.model, folder) if checkpoint else None)
        if self.algorithm == "reward" and not inputs.model_sha256:
            # A new head is random, and a checkpoint replaces it.
            inputs = replace(inputs, model_sha256=hash_weights(view_base(inputs).base_model))
        if not checkpoint:
            return folder, resolved, inputs, None

        directory = RunDirectory(folder)
        goes_back = self.is_world_process_zero() and (step is not None or directory.model.is_dir())
        try:
            match_stored_recipe(folder, resolved)
            if goes_back:
                require_same_inputs(directory, fingerprint_inputs(resolved.recipe, inputs))
        except RunError as error:
            hint = "resume with the original configuration and model, or pass the checkpoint's folder as the model"
            raise RunError(error.message, hint) from error

        if not goes_back:
            return folder, resolved, inputs, None
        newest = int(list_checkpoints(directory.checkpoints)[-1].name.partition("-")[2])
        return folder, resolved, inputs, newest if step is None else step

    def _summarize(self, summary: Mapping[str, Any], events: Events) -> dict[str, float]:
        """Log the last entry, which also has the metrics of the steps since the previous one."""
        steps_per_second = summary["steps"] / max(summary["seconds"], 1e-3)
        metrics = {
            "train_runtime": summary["seconds"],
            "train_samples_per_second": steps_per_second * count_step_rows(self.args),
            "train_steps_per_second": steps_per_second,
            "total_flos": 6.0 * summary["tokens"] * self.model.num_parameters(exclude_embeddings=True),
            "train_loss": fmean(events.losses),
            "epoch": self.state.epoch or 0,
        }
        rest = {
            name: value
            for name, value in events.take_means().items()
            if name not in ("loss", "learning_rate", "grad_norm")
        }
        self.state.log_history.append(rest | metrics | {"step": summary["steps"]})
        return metrics

    def log(self, logs: dict[str, float], start_time: float | None = None) -> None:
        """Add an entry to `state.log_history`, and send it to the callbacks. ``start_time`` is not needed."""
        entry = logs | {"epoch": self.state.epoch or 0, "step": self.state.global_step}
        self.state.log_history.append(entry)
        send_event(self, "on_log", logs=dict(entry))

    # --- evaluation ---

    def evaluate(
        self, eval_dataset: Any = None, metric_key_prefix: str = "eval", *, ignore_keys: Any = None
    ) -> dict[str, float]:
        """Return the present model's metrics on a data set, which is the trainer's `eval_dataset` by default.

        Only the logits of a model are ever collected, so ``ignore_keys`` is not needed.
        """
        metrics = self._evaluate(self._find_heldout(eval_dataset), metric_key_prefix)
        self.log(metrics)
        send_event(self, "on_evaluate", metrics=metrics)
        return metrics

    def predict(self, test_dataset: Any, ignore_keys: Any = None, metric_key_prefix: str = "test") -> PredictionOutput:
        """Return the model's logits, the labels and the metrics for a data set."""
        if isinstance(self.args, configs.OnlineConfig):
            raise ConfigError("prompts have no labels to predict", hint="use evaluate, or fairlead.generate")
        tokenized.require_trl_rows(self, "predict")
        dataset = self._find_heldout(test_dataset)
        metrics = self._evaluate(dataset, metric_key_prefix)
        prediction = tokenized.predict_rows(self, dataset)
        return PredictionOutput(prediction.predictions, prediction.label_ids, metrics)

    def _find_heldout(self, dataset: Any) -> Any:
        if dataset is None or dataset is self.shown.get("eval"):
            return self.sources["eval"]
        return self.sources["eval"][dataset] if isinstance(dataset, str) else dataset

    def _evaluate(self, dataset: Any, prefix: str) -> dict[str, float]:
        started = time.monotonic()
        objects, num_writes, metrics = self._last_evaluation
        is_same = list(map(id, objects)) == list(map(id, self._list_evaluated(dataset)))
        if not (metrics and is_same and num_writes == self._count_writes() and self.result is not None):
            metrics = self._measure(dataset)
        renamed = {prefix + name.removeprefix("eval"): value for name, value in metrics.items()}
        return renamed | {f"{prefix}_runtime": time.monotonic() - started}

    def _list_evaluated(self, dataset: Any) -> list[Any]:
        """Return the objects on which the run's last evaluation depends."""
        parts = list(dataset.values()) if isinstance(dataset, Mapping) else dataset if isinstance(dataset, list) else []
        return [self.model, self.compute_metrics, dataset, *parts]

    def _count_writes(self) -> int:
        return sum(each._version for each in self.model.parameters())

    def _measure(self, dataset: Any) -> dict[str, float]:
        if dataset is None:
            raise ConfigError("there is nothing to evaluate on", hint="pass eval_dataset")
        start = None
        if self.needs_reference and self.run_path is not None and self.state.global_step:
            start = find_start(self.model, self.run_path)
            if start is None or not start.peft_model:
                raise ConfigError(
                    "after full fine-tuning, evaluate() cannot read a new eval_dataset: the reference model is gone",
                    hint=f"pass all sets as a dictionary before training, or run `fairlead evaluate {self.run_path}`",
                )
        datasets = {"train": self.sources["train"] if self.args.fairlead_auto else dataset, "eval": dataset}
        with TemporaryDirectory() as folder, torch.enable_grad():  # The checks of the fast paths compare gradients.
            resolved, inputs = build_job(self, datasets, Path(folder, "run"), start, trains=False)
            measured = evaluate_stage(resolved, inputs, Path(folder, "run"))
        entries = convert_heldout(measured, self.algorithm, list_set_names(dataset))
        return {name: value for entry in entries for name, value in entry.items()}

    def get_train_dataloader(self) -> Any:
        return tokenized.build_dataloader(self, self.sources["train"], "train")

    def get_eval_dataloader(self, eval_dataset: Any = None) -> Any:
        return tokenized.build_dataloader(self, self._find_heldout(eval_dataset), "eval")

    # --- saving ---

    def save_model(self, output_dir: str | Path | None = None) -> None:
        """Save the model, its tokenizer and its card. With `push_to_hub=True`, upload them too."""
        if self.is_world_process_zero():
            saving.write_model(self, Path(output_dir or self.args.output_dir))
        if self.args.push_to_hub:
            self.push_to_hub()

    def _replace_saved_model(self, folder: Path) -> None:
        """Fairlead's own reward tokenizer would read the score at another token than the one that was trained."""
        plain = folder.with_name(".writing-model")
        saving.write_model(self, plain)
        shutil.rmtree(folder)
        plain.rename(folder)

    def create_model_card(
        self, model_name: str | None = None, dataset_name: str | None = None, tags: Any = None, **options: Any
    ) -> None:
        """Write README.md in `output_dir`. The cards of later saves and uploads have the same metadata."""
        options |= {"model_name": model_name, "dataset_name": dataset_name, "tags": tags}
        if unused := [name for name in options if name not in saving.CARD_FIELDS]:
            messages.log(f"the model card has no place for {', '.join(unused)}")
        self.card_options |= {name: value for name, value in options.items() if value and name not in unused}
        if self.is_world_process_zero():
            saving.write_model_card(self, Path(self.args.output_dir))

    def push_to_hub(
        self,
        commit_message: str = "End of training",
        token: str | None = None,
        *,
        revision: str | None = None,
        **card: Any,
    ) -> str | None:
        """Upload the model, but not the run's checkpoints or responses, and return the repository's URL."""
        card.pop("blocking", None)
        self.create_model_card(**card)
        return saving.upload_model(self, commit_message, token, revision) if self.is_world_process_zero() else None

    def log_metrics(self, split: str, metrics: Mapping[str, float]) -> None:
        lines = (f"  {name} = {value}" for name, value in metrics.items())
        self.accelerator.print(f"{split} metrics:", *lines, sep="\n")

    def save_metrics(self, split: str, metrics: Mapping[str, float], combined: bool = True) -> None:
        """Write SPLIT_results.json. If ``combined``, also add the metrics to all_results.json."""
        if not self.is_world_process_zero():
            return
        with atomic_write(Path(self.args.output_dir, f"{split}_results.json")) as file:
            file.write(json.dumps(metrics, indent=4, sort_keys=True).encode())
        if combined:
            path = Path(self.args.output_dir, "all_results.json")
            earlier = json.loads(path.read_bytes()) if path.is_file() else {}
            self.save_metrics("all", earlier | dict(metrics), combined=False)

    def save_state(self) -> None:
        if self.is_world_process_zero():
            self.state.save_to_json(str(Path(self.args.output_dir, "trainer_state.json")))

    def end(self) -> None:
        self.accelerator.destroy_process_group()
