"""The trainers' configurations, with the field names and defaults of TRL 1.20. `HfArgumentParser` can read them.

`fairlead.trl.older` adds the fields of earlier versions. `fairlead.trl.settings` converts each field or refuses it.
"""

import json
from dataclasses import dataclass, field
from typing import Any, ClassVar

import transformers

from fairlead.trl.launch import keep_loading_plain
from fairlead.trl.older import add_older_fields

keep_loading_plain()  # A script may load its model before it creates its configuration.


@dataclass
@add_older_fields
class TrainingArguments(transformers.TrainingArguments):
    """The arguments of transformers, with the fields that version 5 removed."""

    def __post_init__(self) -> None:
        self.warmup_steps = self.warmup_steps or vars(self).get("warmup_ratio") or 0  # Below 1, it is a ratio.
        if self.optim == "adamw_hf":
            self.optim = "adamw_torch"

        # Fairlead shards with FSDP2, so transformers must not start DeepSpeed.
        deepspeed = self.deepspeed
        self.deepspeed = None
        super().__post_init__()
        is_json = isinstance(deepspeed, str) and deepspeed.startswith("{")
        self.deepspeed = json.loads(str(deepspeed)) if is_json else deepspeed
        keep_loading_plain()


@dataclass
class Config(TrainingArguments):
    # These fields are written as JSON on a command line.
    _VALID_DICT_FIELDS = [*TrainingArguments._VALID_DICT_FIELDS, "fairlead_settings", "model_init_kwargs"]  # noqa: RUF012

    moved_arguments: ClassVar[frozenset[str]] = frozenset()
    """The fields that were arguments of the trainer, which shows that a script was written for TRL 0.12 or earlier."""

    fairlead_auto: bool = False
    """Use Fairlead's automatic settings, held-out split, rendering and interventions. Fields that differ from TRL's
    defaults still apply.
    """
    fairlead_settings: dict[str, Any] | str | None = None
    """Fairlead's own settings by dotted key, which override all others."""
    learning_rate: float = 1e-6
    logging_steps: float = 10
    bf16: bool = None  # pyright: ignore[reportAssignmentType]
    """None means where it is fast. With that in its type, the flag `--bf16` would need a value."""
    model_init_kwargs: dict[str, Any] | str | None = None
    trust_remote_code: bool = False
    router_aux_loss_coef: float | None = None
    dataset_num_proc: int | None = None
    pad_to_multiple_of: int | str | None = None


@dataclass
class OfflineConfig(Config):
    max_length: int | None = 1024
    truncation_mode: str = "keep_start"
    padding_free: bool = False
    activation_offloading: bool = False
    chat_template_path: str | None = None
    eos_token: str | None = None
    pad_token: str | None = None


@dataclass
@add_older_fields
class SFTConfig(OfflineConfig):
    _VALID_DICT_FIELDS = [*Config._VALID_DICT_FIELDS, "dataset_kwargs"]  # noqa: RUF012

    learning_rate: float = 2e-5
    loss_type: str = "nll"
    dataset_text_field: str = "text"
    dataset_kwargs: dict[str, Any] | str | None = None
    shuffle_dataset: bool = False
    packing: bool = False
    packing_strategy: str = "bfd"
    eval_packing: bool | None = None
    completion_only_loss: bool | None = None
    assistant_only_loss: bool = False


@dataclass
class RewardConfig(OfflineConfig):
    learning_rate: float = 1e-4
    disable_dropout: bool = True
    center_rewards_coefficient: float | None = None


@dataclass
@add_older_fields
class PreferenceConfig(OfflineConfig):
    beta: float = 0.1
    disable_dropout: bool = True


@dataclass
class ORPOConfig(PreferenceConfig):
    """`beta` is the weight of the odds-ratio term."""


@dataclass
class KTOConfig(PreferenceConfig):
    train_sampling_strategy: str = "sequential"
    loss_type: str = "kto"
    desirable_weight: float = 1.0
    undesirable_weight: float = 1.0
    precompute_ref_log_probs: bool = False
    precompute_ref_batch_size: int | None = None
    sync_ref_model: bool = False
    ref_model_mixup_alpha: float = 0.6
    ref_model_sync_steps: int = 512


@dataclass
@add_older_fields
class DPOConfig(PreferenceConfig):
    loss_type: list[str] = field(default_factory=lambda: ["sigmoid"])
    loss_weights: list[float] | None = None
    label_smoothing: float = 0.0
    ld_alpha: float | None = None
    f_divergence_type: str = "reverse_kl"
    f_alpha_divergence_coef: float = 0.5
    use_weighting: bool = False
    discopop_tau: float = 0.05
    precompute_ref_log_probs: bool = False
    precompute_ref_batch_size: int | None = None
    sync_ref_model: bool = False
    ref_model_mixup_alpha: float = 0.6
    ref_model_sync_steps: int = 512


@dataclass
@add_older_fields
class OnlineConfig(Config):
    _VALID_DICT_FIELDS = [*Config._VALID_DICT_FIELDS, "chat_template_kwargs", "generation_kwargs"]  # noqa: RUF012

    remove_unused_columns: bool = False
    disable_dropout: bool = False
    shuffle_dataset: bool = True
    num_generations: int = 8
    num_generations_eval: int | None = None
    max_completion_length: int = 512
    generation_batch_size: int | None = None
    steps_per_generation: int | None = None
    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    min_p: float | None = None
    repetition_penalty: float = 1.0
    generation_kwargs: dict[str, Any] | str | None = None
    chat_template_kwargs: dict[str, Any] | str | None = None
    beta: float = 0.0
    num_iterations: int = 1
    epsilon: float = 0.2
    epsilon_high: float | None = None
    reward_weights: list[float] | None = None
    mask_truncated_completions: bool = False
    sync_ref_model: bool = False
    ref_model_mixup_alpha: float = 0.6
    ref_model_sync_steps: int = 512
    use_vllm: bool = False
    vllm_mode: str = "colocate"
    vllm_gpu_memory_utilization: float = 0.3
    vllm_enable_sleep_mode: bool = False
    vllm_max_model_length: int | None = None
    vllm_model_impl: str = "vllm"
    vllm_tensor_parallel_size: int = 1
    vllm_structured_outputs_regex: str | None = None
    vllm_server_base_url: str | None = None
    vllm_server_host: str = "0.0.0.0"
    vllm_server_port: int = 8000
    vllm_server_timeout: float = 240.0
    vllm_group_port: int = 51216
    use_transformers_continuous_batching: bool = False
    transformers_continuous_batching_config: dict[str, Any] | str | None = None
    use_transformers_paged: bool = False
    cache_implementation: str | None = None
    ds3_gather_for_generation: bool = True
    log_multimodal: bool = True
    log_completions: bool = False
    log_unique_prompts: bool = False
    num_completions_to_print: int | None = None


@dataclass
@add_older_fields
class GRPOConfig(OnlineConfig):
    loss_type: str = "dapo"
    scale_rewards: str = "group"
    delta: float | None = None
    importance_sampling_level: str = "token"
    multi_objective_aggregation: str = "sum_then_normalize"
    entropy_coef: float = 0.0
    top_entropy_quantile: float = 1.0
    use_bias_correction_kl: bool = True
    max_tool_calling_iterations: int | None = None
    vllm_importance_sampling_clip_max: float = 3.0
    vllm_importance_sampling_clip_min: float | None = None
    vllm_importance_sampling_correction: bool = True
    vllm_importance_sampling_mode: str = "sequence_mask"
    off_policy_mask_threshold: float | None = None
    cast_lm_head_to_fp32: bool = False
    log_completions_hub_repo: str | None = None
    use_adaptive_entropy: bool = False
    entropy_coef_min: float = 0.0
    entropy_coef_max: float = 1.0
    entropy_coef_delta: float = 0.005
    entropy_target: float = 0.2
    sapo_temperature_neg: float = 1.05
    sapo_temperature_pos: float = 1.0
    vespo_k_pos: float = 2.0
    vespo_lambda_pos: float = 3.0
    vespo_k_neg: float = 3.0
    vespo_lambda_neg: float = 2.0


@dataclass
@add_older_fields
class RLOOConfig(OnlineConfig):
    num_generations: int = 2
    beta: float = 0.05
    normalize_advantages: bool = False
    reward_clip_range: list[float] | None = None
