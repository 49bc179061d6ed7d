"""Convert trlX's TRLConfig to a PPO, RFT or SFT recipe. The one-to-one rules are in `trlx_keys`.

Supports trlX from v0.3 to main, including the `delta_kwargs` that v0.7 removed.
"""

from __future__ import annotations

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
from fairlead.apps.migration.trlx_schedule import convert_micro_batch, convert_schedule, convert_steps, round_ratio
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

    tokenizer = draft.take("tokenizer.tokenizer_path")
    if tokenizer not in (None, draft.given.get("model.model_path")):
        draft.put("model.tokenizer", tokenizer, "tokenizer.tokenizer_path")
    _convert_adapter(draft, method)

    steps = convert_steps(draft, method)
    convert_schedule(draft, steps)
    convert_micro_batch(draft)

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

    skip_reasons = dict(SKIP_REASONS)
    if method != "ppo":
        skip_reasons["method."] = "it belongs to another method"
    return draft.finish(format_header("trlx", name), skip_reasons)


def _detect_method(draft: RecipeDraft) -> str:
    """Detect the training method. As in trlX, `train.trainer` takes precedence over `method.name`."""
    trainer = draft.take("train.trainer")
    name = draft.take("method.name")
    detected = _find_method_in(trainer) or _find_method_in(name)
    if detected is None and draft.find_present_key("method.ppo_epochs", "method.init_kl_coef"):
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
    if "nemo" in str(trainer).lower():
        draft.note_unsupported("train.trainer", "Megatron's tensor and pipeline parallelism is not supported")
    return detected


def _find_method_in(class_name: object) -> str | None:
    """Return the method in a name such as `AcceleratePPOTrainer` or `PPOConfig`."""
    return next((method for method in METHODS if method in str(class_name).lower()), None)


def _add_ppo_notes(draft: RecipeDraft) -> None:
    _add_online_notes(draft, "ppo")
    draft.note_difference(
        "value head", "it is one linear layer; trlX's has two, with a hidden size of twice the model's"
    )
    draft.note_difference(
        "clipping", "optim.max_grad_norm=1 and ppo.ratio_threshold=10 apply; set them to null to match trlX"
    )


def _add_rft_notes(draft: RecipeDraft) -> None:
    _add_online_notes(draft, "rft")
    draft.note_difference("loss", "it covers responses and their EOS token; trlX also trains on prompts and padding")
    draft.note_difference(
        "batch size", "train.batch_size counts prompts with all their kept responses; trlX counts responses"
    )
    draft.note_difference("clipping", "optim.max_grad_norm=1 applies; set it to null to match trlX")


def _add_online_notes(draft: RecipeDraft, section: str) -> None:
    draft.note_required("data.path", "set it to the `prompts` of trlx.train: a file, a folder or a Hub ID")
    draft.note_required(f"{section}.reward", "set it to the `reward_fn` of trlx.train, as module:function")
    draft.note_required(
        f"{section}.eval_prompts, {section}.eval_rewards, {section}.stop",
        "set these if you passed eval_prompts, metric_fn or stop_sequences",
    )


def _add_sft_notes(draft: RecipeDraft) -> None:
    if draft.take_section("method.gen_kwargs."):
        draft.note_unsupported(
            "method.gen_kwargs", "example responses are sampled at temperature 1, with at most 64 tokens"
        )
    draft.note_required(
        "data.path", "set it to the `samples` of trlx.train; use algorithm=pretrain if they are plain texts"
    )
    draft.note_difference("clipping", "optim.max_grad_norm=1 applies; set it to null to match trlX")


# --- models --------------------------------------------------------------------------------------------------------


def _convert_adapter(draft: RecipeDraft, method: str) -> None:
    """Convert `delta_kwargs` (OpenDelta, up to v0.6), `peft_config`, or the selection of trained layers."""
    unfrozen = draft.take_number("model.num_layers_unfrozen", -1)
    delta = draft.peek_section("model.delta_kwargs.")
    peft = draft.peek_section("model.peft_config.")
    for section in ("delta_kwargs", "peft_config"):
        key = f"model.{section}.lora_dropout"
        if method != "sft" and draft.take_number(key, 0):
            draft.note_unsupported(key, "online algorithms train without dropout")

    if delta:
        _convert_delta(draft, unfrozen)
    elif peft:
        _convert_peft(draft)
        if unfrozen >= 0:
            draft.note_unsupported("model.num_layers_unfrozen", "trlX ignores it when peft_config is set")
    elif unfrozen > 0:
        draft.put("model.num_layers_unfrozen", unfrozen, "model.num_layers_unfrozen")
        draft.note_difference("model.num_layers_unfrozen", "embeddings, the last norm and the head are frozen too")
    elif unfrozen == 0:
        draft.note_unsupported(
            "model.num_layers_unfrozen", "0 would freeze the whole policy, so the recipe trains all layers"
        )

    value_layers = draft.take_number("method.num_value_layers_unfrozen", 0) if method == "ppo" else 0
    if value_layers and (delta or peft):
        draft.note_unsupported(
            "method.num_value_layers_unfrozen",
            "separate value layers need full fine-tuning; set ppo.value.backbone=adapter for a separate adapter",
        )
    elif value_layers:
        draft.put("ppo.value.backbone", "layers", "method.num_value_layers_unfrozen")
        draft.put("ppo.value.num_layers", value_layers, "method.num_value_layers_unfrozen")


def _convert_delta(draft: RecipeDraft, unfrozen: float) -> None:
    prefix = "model.delta_kwargs."
    kind = draft.take(f"{prefix}delta_type")
    if kind != "lora":
        raise ConfigError(f"{prefix}delta_type={kind!r}: lora is the only OpenDelta method in trlX", "set it to lora")

    _convert_rank_and_alpha(draft, prefix, "OpenDelta", rank_key="lora_r", default_rank=8, default_alpha=16)
    draft.apply({"lora_dropout": Conversion("model.adapter.dropout")}, prefix)

    modules = draft.take(f"{prefix}modified_modules", "all")
    targets = "all-linear" if modules == "all" else modules
    draft.put("model.adapter.target_modules", targets, f"{prefix}modified_modules")
    if unfrozen > 0:
        draft.put("model.adapter.last_n_layers", unfrozen, "model.num_layers_unfrozen")
    if modules == "attention":
        draft.note_difference(
            f"{prefix}modified_modules", "this includes the output projection, which trlX omits for GPT-J and GPT-NeoX"
        )


def _convert_peft(draft: RecipeDraft) -> None:
    prefix = "model.peft_config."
    kind = draft.take(f"{prefix}peft_type", "LORA")
    if kind != "LORA":
        raise ConfigError(f"{prefix}peft_type={kind!r}: only LoRA, rsLoRA and DoRA are supported", "set it to LORA")

    _convert_rank_and_alpha(draft, prefix, "peft", rank_key="r", default_rank=8, default_alpha=8)
    modules = draft.take(f"{prefix}target_modules")
    if modules is None:
        draft.note_difference(
            f"{prefix}target_modules", "not set, so all linear layers are adapted; peft's default depends on the model"
        )
    else:
        targets = f"re:{modules}" if isinstance(modules, str) and modules != "all-linear" else modules
        draft.put("model.adapter.target_modules", targets, f"{prefix}target_modules")
    draft.apply(PEFT, prefix)


def _convert_rank_and_alpha(
    draft: RecipeDraft, prefix: str, library: str, *, rank_key: str, default_rank: int, default_alpha: int
) -> None:
    """Convert the rank and alpha, writing out the library's defaults because they differ from Fairlead's."""
    for source_key, target_key, default in (
        (f"{prefix}{rank_key}", "model.adapter.rank", default_rank),
        (f"{prefix}lora_alpha", "model.adapter.alpha", default_alpha),
    ):
        origin = source_key if source_key in draft.left else f"{library}'s default"
        draft.put(target_key, draft.take(source_key, default), origin)


# --- PPO -----------------------------------------------------------------------------------------------------------


def _convert_reward_scaling(draft: RecipeDraft) -> None:
    scale = draft.take("method.scale_reward")
    mean = draft.take_number("method.ref_mean")
    deviation = draft.take_number("method.ref_std")
    scalings = {"running": "running", "ref": "first", "ignored": "none", None: "none", False: "none"}
    if isinstance(scale, list | dict) or scale not in scalings:
        raise ConfigError(f"method.scale_reward={scale!r} is not a trlX option", "use running, ref or ignored")

    scaling = scalings[scale]
    if scale == "ref" and mean is not None and deviation:
        scaling = "none"
        source = f"{{function: module:function, weight: {round_ratio(1 / deviation)}}}"
        draft.note_unsupported("method.ref_std", f"express a known standard deviation as a reward weight: {source}")
    elif deviation is not None:
        draft.note_unsupported("method.ref_std", "trlX uses it only with ref_mean and scale_reward=ref")
    if mean is not None:
        draft.note_unsupported(
            "method.ref_mean", "trlX never subtracts it; set ppo.reward_baseline to subtract it from scores"
        )

    if "method.scale_reward" in draft.given:
        draft.put("ppo.reward_scaling", scaling, "method.scale_reward")
    if scaling != "none" and draft.given.get("method.cliprange_reward"):
        draft.note_difference("method.cliprange_reward", "scores are clipped after scaling; trlX clips them before")


def _convert_kl(draft: RecipeDraft) -> None:
    coefficient = draft.take_number("method.init_kl_coef")
    target = draft.take_number("method.target")
    horizon = draft.take_number("method.horizon")
    if coefficient is not None:
        draft.put("ppo.kl_coef", coefficient, "method.init_kl_coef")

    if target is not None and coefficient == 0:
        draft.note_unsupported("method.target", "an adaptive KL coefficient that starts at 0 stays at 0")
    elif target is not None:
        draft.put("ppo.adaptive_kl.target", target, "method.target")
        draft.note_difference(
            "method.target",
            "the KL is log policy - log reference, summed over a response and measured once per round; trlX uses a "
            "different estimator and includes the prompt",
        )
        if horizon is not None:
            draft.put("ppo.adaptive_kl.horizon", horizon, "method.horizon")
            return
    if horizon is not None:
        draft.note_unsupported("method.horizon", "it has no effect on a fixed KL coefficient")


def _convert_sampling(draft: RecipeDraft) -> None:
    """Convert the sampling settings. If `gen_experience_kwargs` is set, `gen_kwargs` applies only to evaluation."""
    rollout_prefix = "method.gen_experience_kwargs."
    shared_prefix = "method.gen_kwargs."
    _keep_first_values(draft, rollout_prefix)
    _keep_first_values(draft, shared_prefix)

    rollout_kwargs = draft.peek_section(rollout_prefix)
    if not rollout_kwargs:
        draft.apply(SAMPLING, shared_prefix)
        return

    draft.apply(SAMPLING, rollout_prefix)
    for name, value in draft.take_section(shared_prefix).items():
        key = shared_prefix + name
        is_silent = value in EMPTY_VALUES or value in SAMPLING.get(name, Conversion()).silent
        if name == "temperature" and value != rollout_kwargs.get(name, 1):
            draft.put("ppo.eval_temperature", value, key)
        elif not is_silent and value != rollout_kwargs.get(name):
            draft.note_unsupported(key, "evaluation uses the rollout settings, except for ppo.eval_temperature")


def _keep_first_values(draft: RecipeDraft, prefix: str) -> None:
    """Replace each list of values, which trlX evaluates one by one, with its first value."""
    for key, value in draft.peek_section(prefix).items():
        if isinstance(value, list) and key in SAMPLING:
            draft.left[prefix + key] = value[0] if value else None
            draft.note_unsupported(prefix + key, "a list of values is not supported; the first value is used")
