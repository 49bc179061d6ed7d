"""The trainers. Each call of `train` is one Fairlead run in a folder inside `output_dir`."""

from __future__ import annotations

import itertools
import json
import re
import shutil
from collections.abc import Mapping
from dataclasses import fields, replace
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

import transformers
from accelerate import PartialState
from torch.distributed.tensor import DTensor
from transformers.trainer_utils import TrainOutput

from fairlead import messages
from fairlead.config.resolve import ResolvedRecipe
from fairlead.diagnostics.wording import format_verdict
from fairlead.errors import ConfigError, RunError
from fairlead.files import atomic_write
from fairlead.models.architecture import get_text_prefix, is_multimodal
from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.models.saving.push import push
from fairlead.models.saving.save import copy_processor_files
from fairlead.run.fork import rewind
from fairlead.run.manifest import hash_weights
from fairlead.run.resolve import match_stored_recipe
from fairlead.run.train import RunResult, evaluate_stage, run_stage
from fairlead.tracking import RunDirectory
from fairlead.training.checkpoint import list_checkpoints
from fairlead.trl import configs
from fairlead.trl.events import Events, create_callback, rename_metrics
from fairlead.trl.job import build_job
from fairlead.trl.models import combine_rewards, load_model, load_tokenizer, require_same_weights
from fairlead.trl.settings import convert_fields, list_changed_fields


class Trainer:
    """The part of TRL's interface that all trainers share. After `train`, ``result`` is the `RunResult`."""

    algorithm: ClassVar[str]
    config_class: ClassVar[type[configs.Config]]
    formatting_func: Any = None
    rewards: Any = ()
    episodes: Mapping[str, Any] = {}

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
        **unsupported: Any,
    ) -> None:
        self._refuse_unsupported({"data_collator": data_collator, **unsupported})
        self.args: Any = self._convert_arguments(args, model)
        convert_fields(self.algorithm, self.args, list_changed_fields(self.args, self.config_class))  # Fail early.
        self.callbacks = list(map(create_callback, callbacks or ()))
        self.train_dataset = train_dataset
        self.eval_dataset = eval_dataset
        self.accelerator = PartialState(cpu=self.args.use_cpu)
        self.state = transformers.TrainerState()
        self.hub_model_id: str | None = self.args.hub_model_id
        self.result: RunResult | None = None
        transformers.set_seed(self.args.seed)
        is_reward = self.algorithm == "reward"
        self.model: Any = load_model(model, self.args, is_reward=is_reward, quantization_config=quantization_config)
        self.processing_class = load_tokenizer(processing_class or tokenizer, model, self.args)
        if is_reward:
            self.model.config.get_text_config().pad_token_id = self.processing_class.pad_token_id
        if peft_config is not None:
            self._add_adapter(peft_config)
        self._evaluation: dict[str, float] = {}
        Events(self).send("on_init_end")

    def _refuse_unsupported(self, arguments: Mapping[str, Any]) -> None:
        """Raise ConfigError for arguments and methods that would change what TRL does, but that nothing here reads."""
        names = [name for name, value in arguments.items() if value is not None and value != (None, None)]
        subclasses = [each for each in type(self).__mro__[:-1] if each.__module__ != __name__]
        members = {name: member for owner in (*subclasses, self) for name, member in vars(owner).items()}
        inherited = {*dir(Trainer), "model", "processing_class", "reward_funcs"}
        names += [name for name, member in members.items() if callable(member) and name not in inherited]
        if names:
            raise ConfigError(
                f"{type(self).__name__} cannot honour {', '.join(names)}: Fairlead has its own training loop",
                hint="remove them, use a callback, or write a custom algorithm (fairlead docs custom-algorithm)",
            )

    def _convert_arguments(self, args: Any, model: Any) -> Any:
        if isinstance(args, self.config_class):
            return args
        if args is None:
            name = Path(getattr(model, "name_or_path", model)).name
            return self.config_class(f"{name}-{self.config_class.__name__.removesuffix('Config')}")
        if type(args) is not transformers.TrainingArguments:
            raise ConfigError(
                f"args is a {type(args).__module__}.{type(args).__name__}",
                hint=f"import {self.config_class.__name__} from fairlead.trl",
            )
        return self.config_class(**{each.name: getattr(args, each.name) for each in fields(args) if each.init})

    def _add_adapter(self, config: Any) -> None:
        from peft import get_peft_model

        if hasattr(self.model, "peft_config"):
            raise ConfigError(
                "peft_config is given, but the model has an adapter", hint="merge it, or remove peft_config"
            )
        if self.algorithm == "reward":
            config = replace(config, task_type="SEQ_CLS")
        if is_multimodal(self.model.config) and config.exclude_modules is None:
            messages.log("the adapter is added only to the text model, because the vision tower stays frozen")
            config = replace(config, exclude_modules=f"(?!{re.escape(get_text_prefix(self.model))}|lm_head).*")
        with hide_spurious_warnings():
            self.model = get_peft_model(self.model, config)

    def add_callback(self, callback: Any) -> None:
        self.callbacks.append(create_callback(callback))

    def is_world_process_zero(self) -> bool:
        return self.accelerator.is_main_process

    def train(self, resume_from_checkpoint: bool | str | Path | None = None) -> TrainOutput:
        """Train `model` in place. True resumes the latest run in `output_dir`, and a path one of its checkpoints."""
        self._refuse_unsupported({})
        if self.train_dataset is None and not self.episodes.get("environment_factory"):
            raise ConfigError("there is nothing to train on", hint="pass train_dataset")
        if self.eval_dataset is None and self.args.eval_strategy != "no" and not self.args.fairlead_auto:
            raise ConfigError("eval_strategy is set, but there is no eval_dataset", hint="pass one, or remove it")
        folder = self._locate_run(resume_from_checkpoint)
        resolved, inputs = build_job(self, {"train": self.train_dataset, "eval": self.eval_dataset}, folder)
        if self.algorithm == "reward":  # A new head is random, and the checkpoint replaces it.
            inputs = replace(inputs, model_sha256=hash_weights(inputs.model.base_model))
        if resume_from_checkpoint:
            self._rewind(folder, resolved, resume_from_checkpoint)
        self.accelerator.wait_for_everyone()
        events = Events(self)
        self.result = run_stage(resolved, replace(inputs, callbacks=[events]))
        self.model = self.result.model
        self.processing_class = self.result.tokenizer
        summary = self.result.summary
        self._evaluation = events.evaluations.get(summary["verdict"].get("step", summary["steps"]), {})
        metrics = {
            "train_runtime": summary["seconds"],
            "train_loss": fmean(events.losses),
            "epoch": self.state.epoch or 0,
        }
        self.state.log_history.append(metrics | {"step": summary["steps"]})
        if self.is_world_process_zero():
            if self.algorithm == "reward" and inputs.splits:
                self._replace_saved_model(folder / "model")
            messages.log(f"{format_verdict(summary['verdict'])}\nthe run is in {folder}")
        Events(self).send("on_train_end")
        return TrainOutput(summary["steps"], metrics["train_loss"], metrics)

    def _locate_run(self, checkpoint: bool | str | Path | None) -> Path:
        """Return the run to resume, or the first free folder. A new run never overwrites an earlier one."""
        if isinstance(checkpoint, str | Path) and (Path(checkpoint).parent.parent / "recipe.yaml").is_file():
            return Path(checkpoint).parent.parent
        name = Path(self.args.run_name or "run").name
        names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
        folders = (RunDirectory(Path(self.args.output_dir, each)) for each in names)
        latest = None
        while (free := next(folders)).recipe.is_file():
            latest = free
        if not checkpoint:
            if latest is not None and not latest.model.is_dir():
                messages.warn(f"warning: {latest.path} is unfinished; resume_from_checkpoint=True would continue it")
            return free.path
        if latest is None or not list_checkpoints(latest.checkpoints):
            raise RunError(
                f"resume_from_checkpoint={checkpoint}, but Fairlead has no checkpoint in {self.args.output_dir}",
                hint="remove the argument. To start from a checkpoint of TRL, pass its folder as the model",
            )
        return latest.path

    def _rewind(self, folder: Path, resolved: ResolvedRecipe, checkpoint: bool | str | Path) -> None:
        """Go back to the step that ends the checkpoint's name, or reopen a run that a callback has ended."""
        match_stored_recipe(folder, resolved)  # Nothing is removed if the settings have changed.
        directory = RunDirectory(folder)
        step = re.fullmatch(r"(?:step|checkpoint)-(\d+)", Path(str(checkpoint)).name)
        if step is None and str(checkpoint).lower() != "true" and Path(str(checkpoint)) not in (folder, folder.parent):
            raise RunError(
                f"{checkpoint} is not a checkpoint", hint=f"pass True, or a folder in {directory.checkpoints}"
            )
        if self.is_world_process_zero() and (step or directory.model.is_dir()):
            name = step[0] if step else list_checkpoints(directory.checkpoints)[-1].name
            rewind(directory, int(name.partition("-")[2]))

    def _replace_saved_model(self, folder: Path) -> None:
        """Fairlead's own reward tokenizer would read the score at another token than the one that was trained."""
        plain = folder.with_name(".writing-model")
        self._save(plain)
        shutil.rmtree(folder)
        plain.rename(folder)

    def evaluate(self, eval_dataset: Any = None, metric_key_prefix: str = "eval") -> dict[str, float]:
        """Return the present model's metrics on a data set, which is the trainer's `eval_dataset` by default."""
        metrics = self._evaluation
        if not metrics or (eval_dataset is not None and eval_dataset is not self.eval_dataset):
            metrics = self._evaluate(self.eval_dataset if eval_dataset is None else eval_dataset)
        metrics = {metric_key_prefix + name.removeprefix("eval"): value for name, value in metrics.items()}
        self.state.log_history.append(metrics | {"epoch": self.state.epoch or 0, "step": self.state.global_step})
        Events(self).send("on_evaluate", metrics=metrics)
        return metrics

    def _evaluate(self, dataset: Any) -> dict[str, float]:
        if dataset is None:
            raise ConfigError("there is nothing to evaluate on", hint="pass eval_dataset")
        if self.result is not None and isinstance(self, ReferenceTrainer):
            raise ConfigError(
                "after training, evaluate() cannot read a new eval_dataset, because the reference model is gone",
                hint=f"pass it to the trainer before training, or run `fairlead evaluate {self.result.path}`",
            )
        training = self.train_dataset if self.args.fairlead_auto else dataset
        with TemporaryDirectory() as folder:
            resolved, inputs = build_job(self, {"train": training, "eval": dataset}, Path(folder, "run"))
            return rename_metrics(evaluate_stage(resolved, inputs, Path(folder, "run")))

    def save_model(self, output_dir: str | Path | None = None) -> None:
        """Save the model, its tokenizer and its card. With `push_to_hub=True`, upload them too."""
        if self.is_world_process_zero():
            self._save(Path(output_dir or self.args.output_dir))
        if self.args.push_to_hub:
            self.push_to_hub()

    def _save(self, folder: Path) -> None:
        saved = None if self.result is None else self.result.path / "model"
        if saved is not None and any(isinstance(each, DTensor) for each in self.model.parameters()):
            shutil.copytree(saved, folder, dirs_exist_ok=True)  # This process has only its shards.
        else:
            self.model.save_pretrained(folder)
        self.processing_class.save_pretrained(folder)
        if saved is not None:
            shutil.copy(saved / "README.md", folder)
            copy_processor_files(str(saved), folder)

    def push_to_hub(self, commit_message: str = "End of training", token: str | None = None, **card: Any) -> str | None:
        """Upload the model, but not the run's checkpoints or responses, and return the repository's URL."""
        if not self.is_world_process_zero():
            return None
        if card:
            messages.log(f"the model card describes the run itself, so these have no effect: {', '.join(card)}")
        args = self.args
        with TemporaryDirectory() as folder:
            self._save(Path(folder))
            name = self.hub_model_id or Path(args.output_dir).resolve().name
            options = {"token": token or args.hub_token, "revision": args.hub_revision, "message": commit_message}
            url = push(folder, name, private=bool(args.hub_private_repo), **options)
        self.hub_model_id = "/".join(url.split("/")[-2:])
        return url

    def log_metrics(self, split: str, metrics: Mapping[str, float]) -> None:
        self.accelerator.print(
            f"{split} metrics:", *(f"  {name} = {value}" for name, value in metrics.items()), sep="\n"
        )

    def save_metrics(self, split: str, metrics: Mapping[str, float]) -> None:
        if self.is_world_process_zero():
            with atomic_write(Path(self.args.output_dir, f"{split}_results.json")) as file:
                file.write(json.dumps(metrics, indent=4, sort_keys=True).encode())

    def save_state(self) -> None:
        if self.is_world_process_zero():
            self.state.save_to_json(str(Path(self.args.output_dir, "trainer_state.json")))

    def end(self) -> None:
        self.accelerator.destroy_process_group()


class SFTTrainer(Trainer):
    algorithm = "sft"
    config_class = configs.SFTConfig

    def __init__(self, *args: Any, formatting_func: Any = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.formatting_func = formatting_func


class RewardTrainer(Trainer):
    algorithm = "reward"
    config_class = configs.RewardConfig


class ORPOTrainer(Trainer):
    algorithm = "orpo"
    config_class = configs.ORPOConfig


class ReferenceTrainer(Trainer):
    def __init__(self, model: Any, ref_model: Any = None, *args: Any, **kwargs: Any) -> None:
        super().__init__(model, *args, **kwargs)
        if ref_model is not None:
            require_same_weights(self.model, load_model(ref_model, self.args, is_reward=False, on_device=False))


class DPOTrainer(ReferenceTrainer):
    algorithm = "dpo"
    config_class = configs.DPOConfig


class KTOTrainer(ReferenceTrainer):
    algorithm = "kto"
    config_class = configs.KTOConfig


class OnlineTrainer(Trainer):
    def __init__(
        self,
        model: Any,
        reward_funcs: Any = None,
        args: Any = None,
        train_dataset: Any = None,
        eval_dataset: Any = None,
        processing_class: Any = None,
        reward_processing_classes: Any = None,
        *,
        tools: Any = None,
        environment_factory: Any = None,
        **kwargs: Any,
    ) -> None:
        collator = kwargs.pop("data_collator", None)
        super().__init__(model, args, collator, train_dataset, eval_dataset, processing_class, **kwargs)
        self.rewards = combine_rewards(reward_funcs, reward_processing_classes, self.args)
        self.reward_funcs = [reward["function"] for reward in self.rewards]
        self.episodes = {"tools": tools, "environment_factory": environment_factory}
        if not self.rewards and environment_factory is None:
            raise ConfigError("there is no reward to optimise", hint="pass reward_funcs")


class GRPOTrainer(OnlineTrainer):
    algorithm = "grpo"
    config_class = configs.GRPOConfig


class RLOOTrainer(OnlineTrainer):
    algorithm = "rloo"
    config_class = configs.RLOOConfig
