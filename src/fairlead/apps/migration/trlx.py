"""Convert trlX's TRLConfig to a PPO, RFT or SFT recipe. The one-to-one rules are in `trlx_keys`.

Supports trlX from v0.3 to main, including the `delta_kwargs` that v0.7 removed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from fairlead.apps.migration.draft import EMPTY_VALUES, Conversion, Imported, RecipeDraft, format_header
from fairlead.apps.migration.trlx_keys import (
    COMMON,
    METHODS,
    PEFT,
    PPO,
    RFT,
    RFT_SAMPLING,
    SAMPLING,
    SFT,
    SKIP_REASONS,
    UNSUPPORTED_METHODS,
)
from fairlead.errors import ConfigError


def import_trlx(source: Mapping[str, Any], name: str = "trlX") -> Imported:
    """Convert a trlX configuration, whose keys may be nested, dotted or both.

    Raises ConfigError for ILQL, for seq2seq models and for unsupported values.
    """
    draft = RecipeDraft(source)
    method = _detect_method(draft)
    draft.put("algorithm", method, "train.trainer and method.name")
    draft.put("data.template", "plain", "trlX's prompts and samples are plain text")
    draft.apply(COMMON)
    if (tokenizer := draft.take("tokenizer.tokenizer_path")) not in (None, draft.given.get("model.model_path")):
        draft.put("model.tokenizer", tokenizer, "tokenizer.tokenizer_path")
    _convert_adapter(draft, method)
    _convert_schedule(
        draft, {"ppo": _convert_ppo_steps, "rft": _convert_rft_steps, "sft": _convert_sft_steps}[method](draft)
    )
    _convert_micro_batch(draft)
    if method == "ppo":
        draft.apply(PPO)
        _convert_kl(draft)
        _convert_reward_scaling(draft)
        _convert_sampling(draft)
        _add_ppo_notes(draft)
    elif method == "rft":
        draft.apply(RFT)
        _keep_first_values(draft, "method.gen_kwargs.")
        draft.apply(RFT_SAMPLING, "method.gen_kwargs.")
        _add_rft_notes(draft)
    else:
        draft.apply(SFT)
        _add_sft_notes(draft)
    return draft.finish(
        format_header("trlx", name),
        SKIP_REASONS if method == "ppo" else {**SKIP_REASONS, "method.": "it belongs to another method"},
    )


def _detect_method(draft: RecipeDraft) -> str:
    """Detect the training method. As in trlX, `train.trainer` takes precedence over `method.name`."""
    trainer = draft.take("train.trainer")
    name = draft.take("method.name")
    labels = [str(label or "").lower() for label in (trainer, name)]
    detected = next((method for label in labels for method in METHODS if method in label), None)
    if detected is None and any(key in draft.given for key in ("method.ppo_epochs", "method.init_kl_coef")):
        detected = "ppo"
    if detected is None:
        raise ConfigError(
            f"cannot determine the trlX method (method.name={name!r}, train.trainer={trainer!r})",
            hint="add `method.name: PPOConfig`, `RFTConfig` or `SFTConfig`; print(config) in trlX shows all settings",
        )
    if detected in UNSUPPORTED_METHODS:
        raise ConfigError(*UNSUPPORTED_METHODS[detected])
    if draft.given.get("model.model_arch_type") == "seq2seq":
        raise ConfigError(
            "model.model_arch_type=seq2seq: only decoder-only models are supported", "use a causal language model"
        )
    if "nemo" in labels[0]:
        draft.leave("train.trainer", "Megatron's tensor and pipeline parallelism is not supported")
    return detected


def _add_ppo_notes(draft: RecipeDraft) -> None:
    _add_online_notes(draft, "ppo")
    draft.differs("value head", "it is one linear layer; trlX's has two, with a hidden size of twice the model's")
    draft.differs("clipping", "optim.max_grad_norm=1 and ppo.ratio_threshold=10 apply; set them to null to match trlX")


def _add_rft_notes(draft: RecipeDraft) -> None:
    _add_online_notes(draft, "rft")
    draft.differs("loss", "it covers responses and their EOS token; trlX also trains on prompts and padding")
    draft.differs("batch size", "train.batch_size counts prompts with all their kept responses; trlX counts responses")
    draft.differs("clipping", "optim.max_grad_norm=1 applies; set it to null to match trlX")


def _add_online_notes(draft: RecipeDraft, section: str) -> None:
    draft.wanted("data.path", "set it to the `prompts` of trlx.train: a file, a folder or a Hub ID")
    draft.wanted(f"{section}.reward", "set it to the `reward_fn` of trlx.train, as module:function")
    draft.wanted(
        f"{section}.eval_prompts, {section}.eval_rewards, {section}.stop",
        "set these if you passed eval_prompts, metric_fn or stop_sequences",
    )


def _add_sft_notes(draft: RecipeDraft) -> None:
    gen_kwargs = draft.under("method.gen_kwargs.")
    for key in gen_kwargs:
        draft.take(f"method.gen_kwargs.{key}")
    if gen_kwargs:
        draft.leave("method.gen_kwargs", "example responses are sampled at temperature 1, with at most 64 tokens")
    draft.wanted("data.path", "set it to the `samples` of trlx.train; use algorithm=pretrain if they are plain texts")
    draft.differs("clipping", "optim.max_grad_norm=1 applies; set it to null to match trlX")


# --- models --------------------------------------------------------------------------------------------------------


def _convert_adapter(draft: RecipeDraft, method: str) -> None:
    """Convert `delta_kwargs` (OpenDelta, up to v0.6), `peft_config`, or the selection of trained layers."""
    unfrozen = draft.number("model.num_layers_unfrozen", -1)
    delta = draft.under("model.delta_kwargs.")
    peft = draft.under("model.peft_config.")
    for section in ("delta_kwargs", "peft_config"):
        if method != "sft" and draft.number(key := f"model.{section}.lora_dropout", 0):
            draft.leave(key, "online algorithms train without dropout")
    if delta:
        _convert_delta(draft, unfrozen)
    elif peft:
        _convert_peft(draft)
        if unfrozen >= 0:
            draft.leave("model.num_layers_unfrozen", "trlX ignores it when peft_config is set")
    elif unfrozen > 0:
        draft.put("model.num_layers_unfrozen", unfrozen, "model.num_layers_unfrozen")
        draft.differs("model.num_layers_unfrozen", "embeddings, the last norm and the head are frozen too")
    elif unfrozen == 0:
        draft.leave("model.num_layers_unfrozen", "0 would freeze the whole policy, so the recipe trains all layers")
    value_layers = draft.number("method.num_value_layers_unfrozen", 0) if method == "ppo" else 0
    if value_layers and (delta or peft):
        draft.leave(
            "method.num_value_layers_unfrozen",
            "separate value layers need full fine-tuning; set ppo.value.backbone=adapter for a separate adapter",
        )
    elif value_layers:
        draft.put("ppo.value.backbone", "layers", "method.num_value_layers_unfrozen")
        draft.put("ppo.value.num_layers", value_layers, "method.num_value_layers_unfrozen")


def _convert_delta(draft: RecipeDraft, unfrozen: float) -> None:
    prefix = "model.delta_kwargs."
    if (kind := draft.take(f"{prefix}delta_type")) != "lora":
        raise ConfigError(f"{prefix}delta_type={kind!r}: lora is the only OpenDelta method in trlX", "set it to lora")
    _convert_rank_and_alpha(draft, prefix, "OpenDelta", lora_r=("rank", 8), lora_alpha=("alpha", 16))
    draft.apply({"lora_dropout": Conversion("model.adapter.dropout")}, prefix)
    modules = draft.take(f"{prefix}modified_modules", "all")
    draft.put(
        "model.adapter.target_modules", "all-linear" if modules == "all" else modules, f"{prefix}modified_modules"
    )
    if unfrozen > 0:
        draft.put("model.adapter.last_n_layers", unfrozen, "model.num_layers_unfrozen")
    if modules == "attention":
        draft.differs(
            f"{prefix}modified_modules", "this includes the output projection, which trlX omits for GPT-J and GPT-NeoX"
        )


def _convert_peft(draft: RecipeDraft) -> None:
    prefix = "model.peft_config."
    if (kind := draft.take(f"{prefix}peft_type", "LORA")) != "LORA":
        raise ConfigError(f"{prefix}peft_type={kind!r}: only LoRA, rsLoRA and DoRA are supported", "set it to LORA")
    _convert_rank_and_alpha(draft, prefix, "peft", r=("rank", 8), lora_alpha=("alpha", 8))
    modules = draft.take(f"{prefix}target_modules")
    if modules is None:
        draft.differs(
            f"{prefix}target_modules", "not set, so all linear layers are adapted; peft's default depends on the model"
        )
    else:
        targets = f"re:{modules}" if isinstance(modules, str) and modules != "all-linear" else modules
        draft.put("model.adapter.target_modules", targets, f"{prefix}target_modules")
    draft.apply(PEFT, prefix)


def _convert_rank_and_alpha(draft: RecipeDraft, prefix: str, library: str, **keys: tuple[str, int]) -> None:
    """Convert the rank and alpha, writing out the library's defaults because they differ from Fairlead's."""
    for source_key, (target_key, default) in keys.items():
        origin = prefix + source_key if prefix + source_key in draft.left else f"{library}'s default"
        draft.put(f"model.adapter.{target_key}", draft.take(prefix + source_key, default), origin)


# --- length and learning rate --------------------------------------------------------------------------------------


def _convert_sft_steps(draft: RecipeDraft, passes: float | None = None) -> float | None:
    """Convert the length of the run and return its steps. ``passes`` is the number of trlX epochs per Fairlead
    epoch.
    """
    total = draft.number("train.total_steps")
    epochs = draft.number("train.epochs")
    if total is not None:
        draft.put("train.steps", total, "train.total_steps")
        if epochs is not None:
            draft.leave("train.epochs", "train.steps overrides it; trlX stops at whichever limit comes first")
    elif epochs is not None and passes is None:
        draft.put("train.epochs", epochs, "train.epochs")
    elif epochs is not None and passes is not None:
        draft.put("train.epochs", math.ceil(epochs / passes), "train.epochs / method.n_improve_steps")
    return total


def _convert_rft_steps(draft: RecipeDraft) -> float | None:
    """Convert the length of an RFT run. A trlX epoch is one improve step, and a Fairlead epoch is a whole round."""
    return _convert_sft_steps(draft, draft.seen_number("method.n_improve_steps") or 4)


def _convert_ppo_steps(draft: RecipeDraft) -> float | None:
    """Convert the length of a PPO run to optimizer steps. trlX stops after `epochs` rounds or `total_steps` steps."""
    total = draft.number("train.total_steps")
    epochs = draft.number("train.epochs")
    rollouts = _convert_rollout_size(draft)
    batch = draft.seen_number("train.batch_size")
    passes = draft.seen_number("method.ppo_epochs")
    steps = total
    origin = "train.total_steps"
    if rollouts and batch and passes and epochs:
        steps_in_epochs = epochs * passes * math.ceil(rollouts / batch)
        if total is None or total > steps_in_epochs:
            steps = steps_in_epochs
            origin = f"train.epochs={epochs} rounds"
    elif epochs is not None:
        draft.leave("train.epochs", "it counts rounds in trlX; set train.steps to the number of optimizer steps")
    if steps is not None:
        draft.put("train.steps", steps, origin)
    return steps


def _convert_rollout_size(draft: RecipeDraft) -> float | None:
    """Convert the rollout size. trlX rounds it up to a multiple of the chunk size."""
    number = draft.number("method.num_rollouts")
    chunk = draft.number("method.chunk_size")
    if chunk is not None:
        draft.put("ppo.generation_batch_size", chunk, "method.chunk_size")
    if number is None:
        return None
    rollout_size = math.ceil(number / chunk) * chunk if chunk else number
    draft.put(
        "ppo.rollout_size",
        rollout_size,
        "method.num_rollouts" + (", in whole chunks" if rollout_size != number else ""),
    )
    return rollout_size


def _convert_micro_batch(draft: RecipeDraft) -> None:
    rows = draft.number("train.minibatch_size")
    length = draft.seen_number("train.seq_length")
    if rows is not None:
        origin = "train.minibatch_size x train.seq_length"
        draft.put("train.micro_batch_tokens", rows * (512 if length is None else length), origin)


def _convert_schedule(draft: RecipeDraft, steps: float | None) -> None:
    name = draft.take("scheduler.name")
    if name == "cosine_annealing":
        _convert_cosine(draft, steps)
    elif name == "linear":
        _convert_linear(draft, steps)
    elif name is not None:
        raise ConfigError(f"scheduler.name={name!r} is not a trlX scheduler", "use cosine_annealing or linear")


def _convert_cosine(draft: RecipeDraft, steps: float | None) -> None:
    """Convert torch's CosineAnnealingLR, which falls from lr to eta_min (default 0) at step T_max and then rises."""
    rate = draft.seen_number("optimizer.kwargs.lr")
    min_rate = draft.number("scheduler.kwargs.eta_min", 0)
    period = draft.number("scheduler.kwargs.T_max")
    if rate and min_rate >= rate:
        draft.put("optim.schedule", "constant", "scheduler: eta_min is not below the learning rate")
    elif steps and period and period >= 100 * steps:
        draft.put("optim.schedule", "constant", "scheduler: T_max is far beyond the last step")
    else:
        draft.put("optim.schedule", "cosine", "scheduler.name")
        if rate and min_rate:
            draft.put("optim.min_learning_rate_ratio", _round_ratio(min_rate / rate), "scheduler.kwargs.eta_min / lr")
        if period != steps:
            draft.differs("scheduler.kwargs.T_max", "the minimum learning rate is reached at the last step")


def _convert_linear(draft: RecipeDraft, steps: float | None) -> None:
    """Convert torch's LinearLR, which scales lr from start_factor (1/3) to end_factor (1) in total_iters (5) steps."""
    start = draft.number("scheduler.kwargs.start_factor", 1 / 3)
    end = draft.number("scheduler.kwargs.end_factor", 1)
    length = draft.number("scheduler.kwargs.total_iters", 5)
    original = f"trlX goes from {start:.3g} to {end:.3g} times lr in {length} steps"
    if start < end:
        draft.put("optim.schedule", "constant", "scheduler: an increasing linear schedule is a warm-up")
        draft.put("optim.warmup_steps", length, "scheduler.kwargs.total_iters")
        draft.differs("scheduler.name", f"the learning rate rises from 0 to lr; {original}")
    elif start == end:
        draft.put("optim.schedule", "constant", "scheduler: start_factor equals end_factor")
    else:
        draft.put("optim.schedule", "linear", "scheduler.name")
        draft.put("optim.min_learning_rate_ratio", _round_ratio(end / start), "end_factor / start_factor")
        if length != steps or start != 1:
            draft.differs("scheduler.name", f"the learning rate falls from lr until the last step; {original}")


def _round_ratio(ratio: float) -> float:
    return float(f"{ratio:.6g}")


# --- PPO -----------------------------------------------------------------------------------------------------------


def _convert_reward_scaling(draft: RecipeDraft) -> None:
    scale = draft.take("method.scale_reward")
    mean = draft.number("method.ref_mean")
    deviation = draft.number("method.ref_std")
    scalings = {"running": "running", "ref": "first", "ignored": "none", None: "none", False: "none"}
    if scale not in scalings:
        raise ConfigError(f"method.scale_reward={scale!r} is not a trlX option", "use running, ref or ignored")
    scaling = scalings[scale]
    if scale == "ref" and mean is not None and deviation:
        scaling = "none"
        source = f"{{function: module:function, weight: {_round_ratio(1 / deviation)}}}"
        draft.leave("method.ref_std", f"express a known standard deviation as a reward weight: {source}")
    elif deviation is not None:
        draft.leave("method.ref_std", "trlX uses it only with ref_mean and scale_reward=ref")
    if mean is not None:
        draft.leave("method.ref_mean", "trlX never subtracts it; set ppo.reward_baseline to subtract it from scores")
    if "method.scale_reward" in draft.given:
        draft.put("ppo.reward_scaling", scaling, "method.scale_reward")
    if scaling != "none" and draft.given.get("method.cliprange_reward"):
        draft.differs("method.cliprange_reward", "scores are clipped after scaling; trlX clips them before")


def _convert_kl(draft: RecipeDraft) -> None:
    coefficient = draft.number("method.init_kl_coef")
    target = draft.number("method.target")
    horizon = draft.number("method.horizon")
    if coefficient is not None:
        draft.put("ppo.kl_coef", coefficient, "method.init_kl_coef")
    if target is not None and coefficient == 0:
        draft.leave("method.target", "an adaptive KL coefficient that starts at 0 stays at 0")
    elif target is not None:
        draft.put("ppo.adaptive_kl.target", target, "method.target")
        draft.differs(
            "method.target",
            "the KL is log policy - log reference, summed over a response and measured once per round; trlX uses a "
            "different estimator and includes the prompt",
        )
        if horizon is not None:
            draft.put("ppo.adaptive_kl.horizon", horizon, "method.horizon")
            return
    if horizon is not None:
        draft.leave("method.horizon", "it has no effect on a fixed KL coefficient")


def _convert_sampling(draft: RecipeDraft) -> None:
    """Convert the sampling settings. If `gen_experience_kwargs` is set, `gen_kwargs` applies only to evaluation."""
    rollout = "method.gen_experience_kwargs."
    shared = "method.gen_kwargs."
    for prefix in (rollout, shared):
        _keep_first_values(draft, prefix)
    if not (rollout_kwargs := draft.under(rollout)):
        draft.apply(SAMPLING, shared)
        return
    draft.apply(SAMPLING, rollout)
    for key, value in draft.under(shared).items():
        draft.take(shared + key)
        if key == "temperature" and value != rollout_kwargs.get(key, 1):
            draft.put("ppo.eval_temperature", value, shared + key)
        elif (
            value not in EMPTY_VALUES
            and value != rollout_kwargs.get(key)
            and value not in SAMPLING.get(key, Conversion()).silent
        ):
            draft.leave(shared + key, "evaluation uses the rollout settings, except for ppo.eval_temperature")


def _keep_first_values(draft: RecipeDraft, prefix: str) -> None:
    """Replace each list of values, which trlX evaluates one by one, with its first value."""
    for key, value in draft.under(prefix).items():
        if isinstance(value, list) and key in SAMPLING:
            draft.left[prefix + key] = value[0] if value else None
            draft.leave(prefix + key, "a list of values is not supported; the first value is used")
