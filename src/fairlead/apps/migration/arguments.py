"""Convert transformers' TrainingArguments, on which TRL, Axolotl and LLaMA-Factory are built."""

from __future__ import annotations

import json
from dataclasses import dataclass

from fairlead.apps.migration.arguments_keys import (
    ARGUMENTS,
    IGNORED,
    NEAREST,
    OPTIMIZERS,
    SCHEDULE_DEFAULTS,
    SCHEDULES,
    UNSUPPORTED,
)
from fairlead.apps.migration.draft import Conversion, RecipeDraft, split_list

TRACKERS = ("wandb", "tensorboard", "trackio", "mlflow", "swanlab")
IN_STEPS = "set train.save_every and train.eval_every in steps; train.save_every also accepts a time such as 10min"


@dataclass(frozen=True, slots=True)
class Dialect:
    """A toolkit's names and default values for the training arguments that it may rename."""

    library: str
    batch: tuple[str, int] = ("per_device_train_batch_size", 8)
    epochs: tuple[str, float] = ("num_train_epochs", 3)
    optimizer: str = "optim"
    schedule: tuple[str, str] = ("lr_scheduler_type", "linear")
    warmup_ratio: float = 0


def take_arguments(draft: RecipeDraft, dialect: Dialect, algorithm: str) -> None:
    """Convert all training arguments except the batch size, whose unit depends on the algorithm."""
    steps = draft.number("max_steps", -1)
    (epochs, default) = dialect.epochs
    if steps > 0:
        draft.put("train.steps", int(steps), "max_steps")
        draft.take(epochs)
    else:
        draft.settle(epochs, "train.epochs", default, dialect.library)
    if algorithm == "sft":
        draft.apply({"neftune_noise_alpha": Conversion("sft.neftune_alpha", silent=(0,))})
    draft.apply({"neftune_noise_alpha": Conversion(note="NEFTune is supported only with algorithm=sft", silent=(0,))})
    _convert_optimizer(draft, dialect)
    _convert_schedule(draft, dialect)
    _convert_precision(draft)
    _convert_intervals(draft)
    _convert_sharding(draft)
    take_trackers(draft, "report_to")
    if draft.given.get("push_to_hub"):
        draft.take("hub_model_id")
    draft.apply(ARGUMENTS)
    draft.apply(IGNORED)
    draft.mention(UNSUPPORTED, "no equivalent setting")


def take_batch_size(draft: RecipeDraft, dialect: Dialect) -> tuple[int, str]:
    """Return the number of rows per optimizer step and its origin. Assumes one device if their number is unknown."""
    rows = draft.number(dialect.batch[0], dialect.batch[1])
    accumulated = draft.number("gradient_accumulation_steps", 1)
    devices = draft.number("num_processes")
    if not devices:
        draft.differs(
            dialect.batch[0],
            f"with {accumulated} accumulation steps this is {rows * accumulated} per device; multiply "
            "train.batch_size by the number of devices",
        )
    factors = [dialect.batch[0], "gradient_accumulation_steps", *(["num_processes"] if devices else [])]
    return int(rows * accumulated * (devices or 1)), " x ".join(factors)


def note_packing(draft: RecipeDraft, key: str) -> None:
    """Add a note that, with packing, the source toolkit counts batches in packed rows instead of samples."""
    draft.differs(
        key,
        "the original batch size counts packed rows, but train.batch_size counts samples; multiply it by the number "
        "of samples per row (`fairlead inspect` shows their lengths)",
    )


def take_trackers(draft: RecipeDraft, key: str) -> None:
    """Convert a list of experiment trackers."""
    names = [name.lower() for name in split_list(draft.take(key, []))]
    supported = [name for name in names if name in TRACKERS]
    if supported:
        draft.put("tracking.report_to", supported, key)
    if [name for name in names if name not in (*supported, "none", "all", "false")]:
        draft.leave(key, f"the supported trackers are {', '.join(TRACKERS)}")


def _convert_optimizer(draft: RecipeDraft, dialect: Dialect) -> None:
    name = draft.word(dialect.optimizer, "adamw_torch")
    if name in OPTIMIZERS and OPTIMIZERS[name] != "adamw":
        draft.put("optim.name", OPTIMIZERS[name], dialect.optimizer)
    elif name not in OPTIMIZERS:
        draft.leave(
            dialect.optimizer, "this optimizer is not supported; the recipe uses adamw with the same learning rate"
        )
    betas = [draft.number("adam_beta1", 0.9), draft.number("adam_beta2", 0.999)]
    if OPTIMIZERS.get(name) not in ("sgd", "adafactor-unscaled"):
        explicit_keys = [key for key in ("adam_beta1", "adam_beta2") if key in draft.given]
        draft.put("optim.betas", betas, ", ".join(explicit_keys) or f"{dialect.library}'s default")
    norm = draft.number("max_grad_norm", 1)
    if norm != 1:
        draft.put("optim.max_grad_norm", norm or None, "max_grad_norm")


def _convert_schedule(draft: RecipeDraft, dialect: Dialect) -> None:
    key, default = dialect.schedule
    name = draft.word(key, default)
    schedule = SCHEDULES.get(name, NEAREST.get(name, "cosine"))
    draft.put("optim.schedule", schedule, key if key in draft.given else f"{dialect.library}'s default")
    draft.put("optim.timing", "transformers", f"{dialect.library}'s default")
    rate = draft.seen_number("learning_rate")
    options = draft.under("lr_scheduler_kwargs.")
    draft.take("lr_scheduler_kwargs")
    for option in options:
        draft.take(f"lr_scheduler_kwargs.{option}")

    defaults = SCHEDULE_DEFAULTS.get(name, {})
    options = defaults | options
    min_ratio = options.pop("min_lr_rate", None)
    for option in ("min_lr", "lr_end"):
        if (end := options.pop(option, None)) is not None and rate:
            min_ratio = end / rate
    if min_ratio:
        draft.put("optim.min_learning_rate_ratio", float(f"{min_ratio:.6g}"), "lr_scheduler_kwargs")
    if name not in SCHEDULES:
        draft.leave(key, f"only plain constant, linear and cosine schedules are supported; the recipe uses {schedule}")
    elif changed := [f"{option}={value}" for option, value in options.items() if value != defaults.get(option)]:
        draft.leave(key, f"lr_scheduler_kwargs has {', '.join(changed)}, but only one plain decay is supported")
    elif name == "cosine_warmup_with_min_lr":
        draft.differs(key, "each rate comes one step later, as with cosine_with_min_lr")
    _convert_warmup(draft, dialect, has_none=name == "constant")


def _convert_warmup(draft: RecipeDraft, dialect: Dialect, *, has_none: bool) -> None:
    """Convert the warm-up. Like transformers, treat a `warmup_steps` value below 1 as a ratio."""
    steps = draft.number("warmup_steps", 0)
    ratio = draft.number("warmup_ratio")
    if has_none:
        if steps or ratio:
            draft.leave("warmup_steps" if steps else "warmup_ratio", "transformers' constant schedule has no warm-up")
    elif steps >= 1:
        draft.put("optim.warmup_steps", int(steps), "warmup_steps")
    elif steps or ratio:
        draft.put("optim.warmup_ratio", steps or ratio, "warmup_steps" if steps else "warmup_ratio")
    elif ratio is None and "warmup_steps" not in draft.given:
        draft.fill({"optim.warmup_ratio": dialect.warmup_ratio} if dialect.warmup_ratio else {}, dialect.library)


def _convert_precision(draft: RecipeDraft) -> None:
    """Convert the precision flags. `bf16: true` needs no setting, as it is Fairlead's default on suitable devices."""
    fp16 = draft.take("fp16")
    bf16 = draft.take("bf16")
    if fp16 is True:
        draft.put("model.dtype", "float16", "fp16")
    elif bf16 is False and not draft.has("model.dtype"):
        draft.put("model.dtype", "float32", "bf16")


def _convert_intervals(draft: RecipeDraft) -> None:
    logging_steps = draft.number("logging_steps", 1)
    if logging_steps > 1:
        draft.put("train.log_every", int(logging_steps), "logging_steps")
    eval_key = next((key for key in ("eval_strategy", "evaluation_strategy") if key in draft.given), "eval_strategy")
    for strategy, steps, target_key in (
        ("save_strategy", "save_steps", "train.save_every"),
        (eval_key, "eval_steps", "train.eval_every"),
    ):
        when = draft.take(strategy)
        number = draft.number(steps)
        if when is False:
            if target_key == "train.save_every":
                draft.put(target_key, "never", strategy)
        elif when in ("epoch", "best"):
            draft.leave(strategy, IN_STEPS)
        elif number is not None and 0 < number < 1:
            draft.leave(steps, IN_STEPS)
        elif number and (when or target_key == "train.save_every"):
            draft.put(target_key, int(number), steps)


def _convert_sharding(draft: RecipeDraft) -> None:
    """Map DeepSpeed ZeRO and FSDP settings, including accelerate's presets, to `train.shard`."""
    sections = ("deepspeed", "fsdp", "fsdp_config", "accelerate_config", "fsdp_version")
    options = {key: value for key, value in draft.left.items() if key.partition(".")[0] in sections}
    for key in options:
        draft.take(key)
    enabled = {key: value for key, value in options.items() if value not in (None, False, "", [], {})}
    text = json.dumps(enabled, default=str).lower()
    shards = any(
        name in text for name in ("zero2", "zero3", "z2", "z3", "stage", "fsdp", "zero_2", "zero_3", "full_shard")
    )
    if not enabled:
        return
    section = next(iter(enabled)).partition(".")[0]
    if draft.has("model.adapter"):
        draft.leave(
            section, "sharding is not used with adapters; each process that torchrun starts loads the base model"
        )
    elif shards:
        draft.put("train.shard", "full", section)
        draft.differs(section, "FSDP2 shards the weights, gradients and optimizer states; launch with torchrun")
    else:
        draft.leave(
            section, "launch several processes with torchrun or accelerate; train.shard=full shards the weights"
        )
