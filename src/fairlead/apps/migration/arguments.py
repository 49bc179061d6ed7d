"""Convert transformers' TrainingArguments, on which TRL, Axolotl and LLaMA-Factory are built."""

from __future__ import annotations

import json
import re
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
_SHARDING_SECTIONS = ("deepspeed", "fsdp", "fsdp_config", "accelerate_config", "fsdp_version")
_SHARDING_WORDS = ("zero2", "zero3", "z2", "z3", "stage", "fsdp", "zero_2", "zero_3", "full_shard")
"""Words that indicate sharding in a key or a value, such as the file name `ds_z3_config.json`."""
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
    steps = draft.take_number("max_steps", -1)
    epochs_key, default_epochs = dialect.epochs
    if steps > 0:
        draft.put("train.steps", int(steps), "max_steps")
        draft.take(epochs_key)
    else:
        draft.copy_or_default(epochs_key, "train.epochs", default_epochs, dialect.library)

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
    draft.note_non_defaults(UNSUPPORTED, "no equivalent setting")


def take_batch_size(draft: RecipeDraft, dialect: Dialect) -> tuple[int, str]:
    """Return the number of rows per optimizer step and its origin. Assumes one device if their number is unknown."""
    batch_key, default_rows = dialect.batch
    rows = draft.take_number(batch_key, default_rows)
    accumulation_steps = draft.take_number("gradient_accumulation_steps", 1)
    num_devices = draft.take_number("num_processes")

    rows_per_device = rows * accumulation_steps
    origin = f"{batch_key} x gradient_accumulation_steps"
    if num_devices:
        return int(rows_per_device * num_devices), f"{origin} x num_processes"

    draft.note_difference(
        batch_key,
        f"with {accumulation_steps} accumulation steps this is {rows_per_device} per device; multiply "
        "train.batch_size by the number of devices",
    )
    return int(rows_per_device), origin


def note_packing(draft: RecipeDraft, key: str) -> None:
    """Add a note that, with packing, the source toolkit counts batches in packed rows instead of samples."""
    draft.note_difference(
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
    if any(name not in (*TRACKERS, "none", "all", "false") for name in names):
        draft.note_unsupported(key, f"the supported trackers are {', '.join(TRACKERS)}")


def _convert_optimizer(draft: RecipeDraft, dialect: Dialect) -> None:
    name = draft.take_name(dialect.optimizer, "adamw_torch")
    if name in OPTIMIZERS and OPTIMIZERS[name] != "adamw":
        draft.put("optim.name", OPTIMIZERS[name], dialect.optimizer)
    elif name not in OPTIMIZERS:
        draft.note_unsupported(
            dialect.optimizer, "this optimizer is not supported; the recipe uses adamw with the same learning rate"
        )

    betas = [draft.take_number("adam_beta1", 0.9), draft.take_number("adam_beta2", 0.999)]
    if OPTIMIZERS.get(name) not in ("sgd", "adafactor-unscaled"):
        explicit_keys = [key for key in ("adam_beta1", "adam_beta2") if key in draft.given]
        draft.put("optim.betas", betas, ", ".join(explicit_keys) or f"{dialect.library}'s default")

    norm = draft.take_number("max_grad_norm", 1)
    if norm != 1:
        draft.put("optim.max_grad_norm", norm or None, "max_grad_norm")


def _convert_schedule(draft: RecipeDraft, dialect: Dialect) -> None:
    key, default = dialect.schedule
    name = draft.take_name(key, default)
    schedule = SCHEDULES.get(name, NEAREST.get(name, "cosine"))
    draft.put("optim.schedule", schedule, key if key in draft.given else f"{dialect.library}'s default")
    draft.put("optim.timing", "transformers", f"{dialect.library}'s default")

    rate = draft.peek_number("learning_rate")
    options = draft.take_section("lr_scheduler_kwargs.")
    draft.take("lr_scheduler_kwargs")

    defaults = SCHEDULE_DEFAULTS.get(name, {})
    options = defaults | options
    min_ratio = options.pop("min_lr_rate", None)
    for option in ("min_lr", "lr_end"):
        final_rate = options.pop(option, None)
        if final_rate is not None and rate:
            min_ratio = final_rate / rate
    if min_ratio:
        draft.put("optim.min_learning_rate_ratio", float(f"{min_ratio:.6g}"), "lr_scheduler_kwargs")

    changed = [f"{option}={value}" for option, value in options.items() if value != defaults.get(option)]
    if name not in SCHEDULES:
        draft.note_unsupported(
            key, f"only plain constant, linear and cosine schedules are supported; the recipe uses {schedule}"
        )
    elif changed:
        draft.note_unsupported(
            key, f"lr_scheduler_kwargs has {', '.join(changed)}, but only one plain decay is supported"
        )
    elif name == "cosine_warmup_with_min_lr":
        draft.note_difference(key, "each rate comes one step later, as with cosine_with_min_lr")

    _convert_warmup(draft, dialect, is_constant=name == "constant")


def _convert_warmup(draft: RecipeDraft, dialect: Dialect, *, is_constant: bool) -> None:
    """Convert the warm-up. Like transformers, treat a `warmup_steps` value below 1 as a ratio."""
    steps = draft.take_number("warmup_steps", 0)
    ratio = draft.take_number("warmup_ratio")
    key = "warmup_steps" if steps else "warmup_ratio"

    if is_constant:
        if steps or ratio:
            draft.note_unsupported(key, "transformers' constant schedule has no warm-up")
    elif steps >= 1:
        draft.put("optim.warmup_steps", int(steps), key)
    elif steps or ratio:
        draft.put("optim.warmup_ratio", steps or ratio, key)
    elif ratio is None and "warmup_steps" not in draft.given and dialect.warmup_ratio:
        draft.fill_defaults({"optim.warmup_ratio": dialect.warmup_ratio}, dialect.library)


def _convert_precision(draft: RecipeDraft) -> None:
    """Convert the precision flags. `bf16: true` needs no setting, as it is Fairlead's default on suitable devices."""
    fp16 = draft.take("fp16")
    bf16 = draft.take("bf16")
    if fp16 is True:
        draft.put("model.dtype", "float16", "fp16")
    elif bf16 is False and not draft.has("model.dtype"):
        draft.put("model.dtype", "float32", "bf16")


def _convert_intervals(draft: RecipeDraft) -> None:
    logging_steps = draft.take_number("logging_steps", 1)
    if logging_steps > 1:
        draft.put("train.log_every", int(logging_steps), "logging_steps")

    eval_key = draft.find_present_key("eval_strategy", "evaluation_strategy") or "eval_strategy"
    _convert_interval(draft, "save_strategy", "save_steps", "train.save_every")
    _convert_interval(draft, eval_key, "eval_steps", "train.eval_every")


def _convert_interval(draft: RecipeDraft, strategy_key: str, steps_key: str, target_key: str) -> None:
    strategy = draft.take(strategy_key)
    steps = draft.take_number(steps_key)
    is_saving = target_key == "train.save_every"

    if strategy is False:  # `read_configuration` converts the strategy "no" to False.
        if is_saving:
            draft.put(target_key, "never", strategy_key)
    elif strategy in ("epoch", "best"):
        draft.note_unsupported(strategy_key, IN_STEPS)
    elif steps is not None and 0 < steps < 1:
        draft.note_unsupported(steps_key, IN_STEPS)
    elif steps and (strategy or is_saving):
        draft.put(target_key, int(steps), steps_key)


def _convert_sharding(draft: RecipeDraft) -> None:
    """Map DeepSpeed ZeRO and FSDP settings, including accelerate's presets, to `train.shard`."""
    options = {key: value for key, value in draft.left.items() if key.partition(".")[0] in _SHARDING_SECTIONS}
    for key in options:
        draft.take(key)
    enabled = {key: value for key, value in options.items() if value not in (None, False, "", [], {})}
    if not enabled:
        return

    text = json.dumps(enabled, default=str).lower()
    is_sharded = any(word in text for word in _SHARDING_WORDS)
    section = next(iter(enabled)).partition(".")[0]
    shards_weights = re.search(r'fsdp|z(ero_?)?3|stage": 3', text) is not None
    if draft.has("model.adapter") and not shards_weights:  # The lower stages of ZeRO would save next to nothing.
        draft.note_unsupported(
            section, "each process that torchrun starts loads the base model, unless you set train.shard=full"
        )
    elif is_sharded:
        draft.put("train.shard", "node" if "hybrid_shard" in text else "full", section)
        draft.note_difference(section, "FSDP2 shards the weights, gradients and optimizer states; launch with torchrun")
    else:
        draft.note_unsupported(
            section, "launch several processes with torchrun or accelerate; train.shard=full shards the weights"
        )
