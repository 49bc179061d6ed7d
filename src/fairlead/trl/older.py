"""The table of the fields and arguments that TRL 0.7 and transformers 4 had, and that later versions removed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Older:
    """A removed field, whose default is None. Unless it is renamed, read or refused, it cannot change a result."""

    kind: Any
    """The type of its value."""
    renamed: str = ""
    """The field that gets its value."""
    convert: Callable[[Any], Any] = lambda value: value
    is_read: bool = False
    """Whether the trainer honours it under its own name."""
    refusal: str = ""
    """Why a true value cannot be honoured."""


def _without_effect(kind: Any, names: str) -> dict[str, Older]:
    return dict.fromkeys(names.split(), Older(kind))


def _choose_order(groups_by_length: bool) -> str | None:
    return "group_by_length" if groups_by_length else None


OLDER_FIELDS: dict[str, dict[str, Older]] = {
    "TrainingArguments": {
        "evaluation_strategy": Older(str, renamed="eval_strategy"),
        "warmup_ratio": Older(float, is_read=True),
        "group_by_length": Older(bool, renamed="train_sampling_strategy", convert=_choose_order),
        "no_cuda": Older(bool, renamed="use_cpu", convert=lambda value: value or None),
        "adafactor": Older(bool, renamed="optim", convert=lambda value: "adafactor" if value else None),
        "per_gpu_train_batch_size": Older(int, renamed="per_device_train_batch_size"),
        "per_gpu_eval_batch_size": Older(int, renamed="per_device_eval_batch_size"),
        "push_to_hub_model_id": Older(str, renamed="hub_model_id"),
        "push_to_hub_token": Older(str, renamed="hub_token"),
        "push_to_hub_organization": Older(str, refusal="write it in hub_model_id, as OWNER/NAME"),
        "include_inputs_for_metrics": Older(
            bool, renamed="include_for_metrics", convert=lambda value: ["inputs"] if value else None
        ),
        "split_batches": Older(bool, refusal="per_device_train_batch_size always counts the rows of one device"),
        **_without_effect(
            bool,
            """overwrite_output_dir save_safetensors include_tokens_per_second use_mps_device use_ipex jit_mode_eval
            dispatch_batches use_legacy_prediction_loop tpu_metrics_debug""",
        ),
        **_without_effect(
            str,
            """logging_dir fp16_backend fp16_opt_level half_precision_backend torchdynamo ray_scope mp_parameters
            fsdp_transformer_layer_cls_to_wrap""",
        ),
        **_without_effect(int, "past_index tpu_num_cores fsdp_min_num_params"),
    },
    "SFTConfig": {
        "max_seq_length": Older(int, renamed="max_length"),
        "use_liger": Older(bool),
        "chars_per_token": Older(float),
        **_without_effect(int, "dataset_batch_size num_of_sequences"),
    },
    "PreferenceConfig": {
        "max_prompt_length": Older(int, is_read=True),
        "max_completion_length": Older(int, is_read=True),
        "ref_model_init_kwargs": Older(dict, is_read=True),
        "model_adapter_name": Older(str, is_read=True),
        "ref_adapter_name": Older(str, is_read=True),
        "is_encoder_decoder": Older(bool, refusal="encoder-decoder models are not supported"),
        "base_model_attribute_name": Older(str),
        **_without_effect(bool, "generate_during_eval use_liger_loss"),
        # max_target_length applied only to encoder-decoder models.
        **_without_effect(int, "label_pad_token_id padding_value max_target_length"),
    },
    "DPOConfig": {
        "rpo_alpha": Older(float, is_read=True),
        "tools": Older(list[dict], refusal="put the tools in a column `tools` of the data set"),
        "reference_free": Older(bool, refusal="use `fairlead train cpo` or `simpo`, which have no reference model"),
        **_without_effect(bool, "force_use_ref_model use_logits_to_keep use_num_logits_to_keep"),
    },
    "OnlineConfig": {
        "max_prompt_length": Older(int, is_read=True),
        "vllm_max_model_len": Older(int, renamed="vllm_max_model_length"),
        "vllm_guided_decoding_regex": Older(str, renamed="vllm_structured_outputs_regex"),
        **_without_effect(str, "vllm_device vllm_dtype"),
        **_without_effect(bool, "vllm_enable_prefix_caching wandb_log_unique_prompts use_liger_loss"),
    },
    "GRPOConfig": {"vllm_importance_sampling_cap": Older(float, renamed="vllm_importance_sampling_clip_max")},
    "RLOOConfig": {
        "rloo_k": Older(int, renamed="num_generations"),
        "cliprange": Older(float, renamed="epsilon"),
        "kl_coef": Older(float, renamed="beta"),
        "exp_name": Older(str, renamed="run_name"),
        "normalize_reward": Older(bool, renamed="normalize_advantages"),
        "num_ppo_epochs": Older(int, renamed="num_iterations"),
        "response_length": Older(int, renamed="max_completion_length"),
        "num_mini_batches": Older(int, refusal="set steps_per_generation"),
        "total_episodes": Older(int, refusal="set max_steps"),
        "missing_eos_penalty": Older(float, refusal="set rloo.missing_eos_penalty in fairlead_settings"),
        "token_level_kl": Older(bool, refusal="the KL penalty is part of the reward of a whole response"),
        "stop_token": Older(str, refusal="responses always stop at the tokenizer's end token"),
        "stop_token_id": Older(int, refusal="responses always stop at the tokenizer's end token"),
        **_without_effect(int, "local_rollout_forward_batch_size num_sample_generations"),
    },
    "ModelConfig": {"torch_dtype": Older(str, renamed="dtype")},
    "ScriptArguments": {"gradient_checkpointing_use_reentrant": Older(bool)},
}
"""By the name of the class that has them. Its subclasses inherit them."""

MOVED_ARGUMENTS = {
    "sft": """dataset_text_field packing max_seq_length infinite num_of_sequences chars_per_token dataset_num_proc
        dataset_batch_size neftune_noise_alpha model_init_kwargs dataset_kwargs eval_packing""".split(),  # noqa: SIM905
    "dpo": """beta label_smoothing loss_type label_pad_token_id padding_value truncation_mode max_length
        max_prompt_length max_target_length is_encoder_decoder disable_dropout generate_during_eval
        precompute_ref_log_probs dataset_num_proc model_init_kwargs ref_model_init_kwargs model_adapter_name
        ref_adapter_name reference_free force_use_ref_model""".split(),  # noqa: SIM905
    "kto": ["model_adapter_name", "ref_adapter_name"],
    "reward": ["max_length"],
}
"""The arguments of each trainer that TRL 0.13 moved to its configuration. `infinite` was replaced by `max_steps`."""


def list_older_fields(config_class: type) -> dict[str, Older]:
    tables = (OLDER_FIELDS.get(each.__name__, {}) for each in config_class.__mro__)
    return {name: older for table in tables for name, older in table.items()}


def add_older_fields[T](config_class: type[T]) -> type[T]:
    """Give a class its fields from the table. Apply this before `dataclass`, so that argument parsers find them.

    Assigning to a renamed field also assigns to its successor, because scripts change their configurations later.
    """
    for name, older in OLDER_FIELDS[config_class.__name__].items():
        # HfArgumentParser accepts a flag without a value only if its type is exactly bool.
        config_class.__annotations__[name] = bool if older.kind is bool else older.kind | None
        setattr(config_class, name, None)
    renamed = {name: older for name, older in list_older_fields(config_class).items() if older.renamed}

    def assign(config: Any, name: str, value: Any) -> None:
        object.__setattr__(config, name, value)
        if name in renamed and value is not None and (converted := renamed[name].convert(value)) is not None:
            object.__setattr__(config, renamed[name].renamed, converted)

    config_class.__setattr__ = assign  # pyright: ignore[reportAttributeAccessIssue]
    return config_class
