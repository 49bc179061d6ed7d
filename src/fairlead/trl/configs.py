"""The trainers' configurations, with the field names and defaults of TRL 1.20. `HfArgumentParser` can read them.

A few fields of earlier versions are accepted too. `fairlead.trl.settings` converts each field or refuses it.
"""

from dataclasses import dataclass, field
from typing import Any

from transformers import TrainingArguments


@dataclass
class Config(TrainingArguments):
    # These fields are written as JSON on a command line.
    _VALID_DICT_FIELDS = [*TrainingArguments._VALID_DICT_FIELDS, "fairlead_settings", "model_init_kwargs"]  # noqa: RUF012

    fairlead_auto: bool = False
    """Use Fairlead's automatic settings, held-out split, rendering and safeguards. Fields that differ from TRL's
    defaults still apply.
    """
    fairlead_settings: dict[str, Any] | str | None = None
    """Fairlead's own settings by dotted key, which override all others."""
    learning_rate: float = 1e-6
    logging_steps: float = 10
    bf16: bool | None = None  # pyright: ignore[reportIncompatibleVariableOverride]  # None means where it is fast.
    warmup_ratio: float | None = None
    model_init_kwargs: dict[str, Any] | str | None = None
    trust_remote_code: bool = False
    router_aux_loss_coef: float | None = None
    dataset_num_proc: int | None = None
    pad_to_multiple_of: int | None = None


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
class SFTConfig(OfflineConfig):
    _VALID_DICT_FIELDS = [*Config._VALID_DICT_FIELDS, "dataset_kwargs"]  # noqa: RUF012

    learning_rate: float = 2e-5
    loss_type: str = "nll"
    max_seq_length: int | None = None
    dataset_text_field: str = "text"
    dataset_kwargs: dict[str, Any] | str | None = None
    shuffle_dataset: bool = False
    packing: bool = False
    packing_strategy: str = "bfd"
    eval_packing: bool | None = None
    completion_only_loss: bool | None = None
    assistant_only_loss: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        self.max_length = self.max_seq_length or self.max_length


@dataclass
class RewardConfig(OfflineConfig):
    learning_rate: float = 1e-4
    disable_dropout: bool = True
    center_rewards_coefficient: float | None = None


@dataclass
class PreferenceConfig(OfflineConfig):
    beta: float = 0.1
    disable_dropout: bool = True
    max_prompt_length: int | None = None


@dataclass
class ORPOConfig(PreferenceConfig):
    max_completion_length: int | None = None
    padding_value: int | None = None


@dataclass
class KTOConfig(PreferenceConfig):
    train_sampling_strategy: str = "sequential"
    loss_type: str = "kto"
    desirable_weight: float = 1.0
    undesirable_weight: float = 1.0
    precompute_ref_log_probs: bool = False
    precompute_ref_batch_size: int | None = None
    sync_ref_model: bool = False


@dataclass
class DPOConfig(PreferenceConfig):
    loss_type: list[str] = field(default_factory=lambda: ["sigmoid"])
    loss_weights: list[float] | None = None
    label_smoothing: float = 0.0
    ld_alpha: float | None = None
    rpo_alpha: float | None = None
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
class OnlineConfig(Config):
    _VALID_DICT_FIELDS = [*Config._VALID_DICT_FIELDS, "chat_template_kwargs", "generation_kwargs"]  # noqa: RUF012

    remove_unused_columns: bool = False
    disable_dropout: bool = False
    shuffle_dataset: bool = True
    num_generations: int = 8
    num_generations_eval: int | None = None
    max_prompt_length: int | None = None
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
    use_vllm: bool = False
    vllm_mode: str = "colocate"
    vllm_gpu_memory_utilization: float = 0.3
    vllm_enable_sleep_mode: bool = False
    vllm_max_model_length: int | None = None
    use_transformers_continuous_batching: bool = False
    log_completions: bool = False
    log_unique_prompts: bool = False
    num_completions_to_print: int | None = None


@dataclass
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


@dataclass
class RLOOConfig(OnlineConfig):
    num_generations: int = 2
    beta: float = 0.05
    normalize_advantages: bool = False
    reward_clip_range: list[float] | None = None
