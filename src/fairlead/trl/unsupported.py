"""Refuses the classes, arguments and overridden methods of TRL that have no counterpart here."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, ClassVar, NoReturn

from fairlead.errors import ConfigError
from fairlead.trl.collators import PaddingCollator

PPO_CALL = """replace the loop and the value head by one call:

    import fairlead

    def reward(prompts, completions, **kwargs):  # or pass a reward model, loaded or by its path
        return [score(prompt + completion) for prompt, completion in zip(prompts, completions)]

    settings = {
        "optim.learning_rate": 1.4e-5,  # learning_rate
        "ppo.rollout_size": 128,  # batch_size
        "train.batch_size": 32,  # mini_batch_size * gradient_accumulation_steps
        "ppo.epochs": 4,  # ppo_epochs
        "ppo.kl_coef": 0.2,  # init_kl_coef
        "ppo.max_new_tokens": 128,  # generation_kwargs
    }
    result = fairlead.train("ppo", settings, model=model_name, data=dataset, reward=reward)

The rows need a column `prompt`. Settings that you leave out are chosen automatically"""
ASYNC_GRPO_CALL = (
    'call fairlead.train("grpo", {"grpo.engine": "vllm", "grpo.vllm_servers": [URL], "grpo.sample_ahead": 1}, '
    "model=model, data=dataset, reward=reward); with sample_ahead, the servers sample while the policy trains"
)
OTHER_RECIPES = {"CPO": "cpo", "BCO": "bco", "OnlineDPO": "online-dpo", "GKD": "distill", "Distillation": "distill"}
_CALLABLE_ATTRIBUTES = (
    "model",
    "ref_model",
    "processing_class",
    "data_collator",
    "compute_metrics",
    "preprocess_logits_for_metrics",
)
_UNCALLED_METHODS = ("get_train_dataloader", "get_eval_dataloader")
"""Training does not call these, so overriding them would change nothing."""


class _Unsupported:
    """Such a class can be imported, and using it shows what to call instead."""

    replacement: ClassVar[str] = PPO_CALL

    def __new__(cls, *_: Any, **__: Any) -> NoReturn:
        raise ConfigError(
            f"fairlead.trl has no {cls.__name__}, because Fairlead runs this loop itself", cls.replacement
        )

    @classmethod
    def from_pretrained(cls, *_: Any, **__: Any) -> Any:
        return cls()


class PPOConfig(_Unsupported): ...


class PPOTrainer(_Unsupported): ...


class AutoModelForCausalLMWithValueHead(_Unsupported): ...


def find_unsupported(name: str) -> type:
    """Return a placeholder for the trainer or the configuration of another algorithm that Fairlead has."""
    algorithm = name.removesuffix("Trainer").removesuffix("Config")
    if algorithm == "AsyncGRPO":
        return type(name, (_Unsupported,), {"replacement": ASYNC_GRPO_CALL})
    if algorithm not in OTHER_RECIPES:
        raise AttributeError(f"fairlead.trl has no {name}")
    call = f'call fairlead.train("{OTHER_RECIPES[algorithm]}", settings, model=model, data=dataset)'
    return type(name, (_Unsupported,), {"replacement": call})


def refuse_unsupported(trainer: Any, arguments: Mapping[str, Any]) -> None:
    """Raise ConfigError for arguments and methods that would change what TRL does, but that nothing here reads."""
    arguments = {**arguments, "optimizer": trainer.optimizer, "lr_scheduler": trainer.lr_scheduler}
    if (trainer.algorithm != "sft" or trainer.args.fairlead_auto) and not isinstance(
        trainer.data_collator, PaddingCollator
    ):
        arguments["data_collator"] = trainer.data_collator
    needs_batches = (
        trainer.args.batch_eval_metrics
        or not trainer.args.eval_do_concat_batches
        or "loss" in trainer.args.include_for_metrics
    )
    if trainer.algorithm in ("orpo", "grpo", "rloo") or trainer.args.fairlead_auto:
        arguments["compute_metrics"] = trainer.compute_metrics
    elif needs_batches:
        arguments["compute_metrics with batch_eval_metrics, eval_do_concat_batches or losses"] = trainer.compute_metrics
    names = [name for name, value in arguments.items() if value is not None and value != (None, None)]

    config_fields = {each.name for each in fields(trainer.config_class)} - {"hub_model_id"}
    if misplaced := sorted(config_fields.intersection([*names, *vars(trainer)])):
        raise ConfigError(
            f"{type(trainer).__name__} reads {', '.join(misplaced)} only from its configuration",
            hint=f"pass args={trainer.config_class.__name__}({misplaced[0]}=...), or assign to trainer.args",
        )

    subclasses = [each for each in type(trainer).__mro__[:-1] if not each.__module__.startswith("fairlead.")]
    members = {name: member for owner in (*subclasses, trainer) for name, member in vars(owner).items()}
    ours = next(each for each in type(trainer).__mro__ if each not in subclasses)
    honoured = {*dir(ours), *_CALLABLE_ATTRIBUTES} - {*_UNCALLED_METHODS}
    names += [name for name, member in members.items() if callable(member) and name not in honoured]
    if names:
        raise ConfigError(
            f"{type(trainer).__name__} cannot honour {', '.join(names)}: Fairlead has its own training loop",
            hint="use the configuration, a callback, or a custom algorithm (fairlead docs custom-algorithm)",
        )
