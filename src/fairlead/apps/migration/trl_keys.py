"""One-to-one conversion rules for TRL's settings. Combinations are handled in `trl` and `trl_online`.

The rules cover ModelConfig, ScriptArguments and the configurations of the SFT, DPO, reward, KTO, GRPO and RLOO
trainers.
"""

from __future__ import annotations

from fairlead.apps.migration import arguments_keys
from fairlead.apps.migration.draft import Conversion, choice, ignore_keys
from fairlead.apps.migration.preference import DPO_LOSSES

GRPO_LOSSES = {
    **dict.fromkeys(("dapo", "bnpo", "cispo"), "token-mean"),
    "grpo": "seq-mean-token-mean",
    "dr_grpo": "seq-mean-token-sum-norm",
}
LOSSES = {
    "sft": {"nll": "nll", "chunked_nll": "nll", "dft": "dft"},
    "dpo": DPO_LOSSES,
    "kto": {"kto": "kto", "apo_zero_unpaired": "apo_zero"},
    "grpo": GRPO_LOSSES,
}
"""For each trainer, maps the values of `loss_type` to Fairlead's."""

COMMON = {
    "model_name_or_path": Conversion("model.path"),
    "model_revision": Conversion(note="download that revision and set model.path to its folder", silent=("main",)),
    "activation_offloading": Conversion("model.offload_activations", silent=(False,)),
    "dataset_num_proc": Conversion("data.workers"),
    "dataset_streaming": Conversion(note="data is streamed where possible", silent=(False, True)),
    "truncation_mode": Conversion(note="rows are always truncated at the end", silent=("keep_start",)),
    "router_aux_loss_coef": Conversion(
        note="set output_router_logits and router_aux_loss_coef in the model's config", silent=(0,)
    ),
    **dict.fromkeys(
        ("chat_template_path", "chat_template"),
        Conversion(note="save the template with a tokenizer and set model.tokenizer to its folder"),
    ),
    "eos_token": Conversion(
        note="the end token comes from the tokenizer and its chat template", silent=("<EOS_TOKEN>",)
    ),
    "quantization_config": Conversion(),
    **ignore_keys(
        """disable_dropout ignore_bias_buffers pad_to_multiple_of padding_free pad_token lora_task_type
        precompute_ref_log_probs precompute_ref_batch_size bnb_4bit_quant_storage shuffle_dataset padding_value
        label_pad_token_id is_encoder_decoder generate_during_eval force_use_ref_model use_logits_to_keep
        use_liger_loss dataset_kwargs eval_packing"""
    ),
}
HANDLED = ignore_keys("""
    dataset_name dataset_config dataset_train_split dataset_test_split datasets test_split_size use_peft lora_r
    lora_alpha lora_dropout lora_target_modules lora_target_parameters lora_modules_to_save use_rslora use_dora
    load_in_4bit load_in_8bit bnb_4bit_quant_type use_bnb_nested_quant dtype torch_dtype max_length loss_type beta
""")
"""Settings shared by several trainers that the `trl` module converts."""

SFT = {
    "completion_only_loss": Conversion("data.loss_on", convert=choice({True: "response", False: "all"})),
    "assistant_only_loss": Conversion("data.loss_on", convert=choice({True: "assistant"}), silent=(False,)),
    **dict.fromkeys(("packing", "packing_strategy", "dataset_text_field", "max_seq_length"), Conversion()),
}
REWARD = {"center_rewards_coefficient": Conversion("reward.center_rewards_coefficient")}
KTO = {
    "desirable_weight": Conversion("kto.desirable_weight", silent=(1,)),
    "undesirable_weight": Conversion("kto.undesirable_weight", silent=(1,)),
}
DPO = {
    "ld_alpha": Conversion("dpo.ld_alpha"),
    "f_divergence_type": Conversion(
        "dpo.divergence",
        convert=choice({"forward_kl": "forward_kl", "js_divergence": "js", "alpha_divergence": "alpha"}),
        silent=("reverse_kl",),
    ),
    "use_weighting": Conversion("dpo.weighting", convert=lambda _: "wpo", silent=(False,)),
    "discopop_tau": Conversion("dpo.discopop_tau", silent=(0.05,)),
    "max_prompt_length": Conversion(
        "data.max_prompt_length", "longer prompts are dropped and counted; TRL truncates them"
    ),
    **dict.fromkeys(("f_alpha_divergence_coef", "loss_weights", "label_smoothing", "rpo_alpha"), Conversion()),
}
"""The settings with an empty rule are converted in the `trl` module."""
REFERENCE_SYNC_KEYS = ("sync_ref_model", "ref_model_mixup_alpha", "ref_model_sync_steps")
FIXED_REFERENCE = {
    REFERENCE_SYNC_KEYS[0]: Conversion(note="only dpo can update its reference model", silent=(False,)),
    **dict.fromkeys(REFERENCE_SYNC_KEYS[1:], Conversion()),
}
SKIP_REASONS = {
    "model_init_kwargs.": "models are loaded with their saved configuration; see model.dtype and model.attention",
    "dataset_mixture.": "records are shuffled with the recipe's seed",
    "env.": "set environment variables in the shell",
}

_TRUNCATION_NOTE = "log-probabilities and KL use the truncated distribution; TRL uses the full one"
_ON_POLICY_NOTE = "training needs samples from the policy's own distribution, which only top_k and top_p may truncate"
ONLINE = {
    "num_generations_eval": Conversion("*.eval_samples"),
    "temperature": Conversion("*.temperature", silent=(1,)),
    "top_p": Conversion("*.top_p", _TRUNCATION_NOTE, silent=(1,)),
    "top_k": Conversion("*.top_k", _TRUNCATION_NOTE, silent=(0,)),
    "num_iterations": Conversion("*.epochs", silent=(1,)),
    "epsilon": Conversion("*.clip_range", silent=(0.2,)),
    "epsilon_high": Conversion("*.clip_range_high"),
    "mask_truncated_completions": Conversion("*.drop_responses", convert=lambda _: ["truncated"], silent=(False,)),
    "use_vllm": Conversion("*.engine", convert=lambda _: "vllm", silent=(False,)),
    "min_p": Conversion(note=_ON_POLICY_NOTE),
    "repetition_penalty": Conversion(note=_ON_POLICY_NOTE, silent=(1,)),
    "vllm_mode": Conversion(note="vLLM runs in the training processes", silent=("colocate",)),
    "log_completions_hub_repo": Conversion(note="all sampled responses are saved in the run's rounds/ folder"),
    **ignore_keys(
        """ds3_gather_for_generation cache_implementation vllm_model_impl vllm_enable_sleep_mode vllm_server_base_url
        vllm_server_host vllm_server_port vllm_server_timeout vllm_group_port vllm_gpu_memory_utilization
        vllm_max_model_length vllm_tensor_parallel_size log_completions log_multimodal num_completions_to_print
        log_unique_prompts use_transformers_continuous_batching use_transformers_paged
        transformers_continuous_batching_config num_generations max_completion_length max_prompt_length
        generation_batch_size steps_per_generation reward_funcs reward_weights reward_model_name_or_path
        chat_template_kwargs generation_kwargs vllm_structured_outputs_regex"""
    ),
}
"""The settings of both GRPO and RLOO. `*` is replaced by the name of the algorithm's section."""
GRPO = {
    "delta": Conversion("*.dual_clip"),
    "scale_rewards": Conversion(
        "*.scale",
        convert=choice({False: "none", "none": "none", "batch": "round"}),
        silent=(True, "group"),
    ),
    "importance_sampling_level": Conversion("*.importance_sampling_level", silent=("token",)),
    "entropy_coef": Conversion("*.entropy_coef", silent=(0,)),
    "use_bias_correction_kl": Conversion(note="the KL gradient is always bias-corrected", silent=(True,)),
    "multi_objective_aggregation": Conversion(
        "*.scale", convert=choice({"normalize_then_sum": "per_reward"}), silent=("sum_then_normalize",)
    ),
    "top_entropy_quantile": Conversion(note="the loss covers all response tokens", silent=(1,)),
    "use_adaptive_entropy": Conversion(note="grpo.entropy_coef is constant", silent=(False,)),
    "off_policy_mask_threshold": Conversion(note="use grpo.ratio_threshold, which masks individual tokens"),
    "cast_lm_head_to_fp32": Conversion(),
    "max_tool_calling_iterations": Conversion(
        note="max_turns limits the turns of an episode; set it to this number plus 1"
    ),
    **dict.fromkeys(
        ("vllm_importance_sampling_clip_max", "vllm_importance_sampling_cap"),
        Conversion(
            "*.importance_sampling_clip_max",
            "each token's weight is clipped to this value; TRL may mask whole responses instead",
            silent=(3,),
        ),
    ),
    **ignore_keys(
        """sapo_temperature_neg sapo_temperature_pos vespo_k_pos vespo_lambda_pos vespo_k_neg vespo_lambda_neg
        entropy_coef_min entropy_coef_max entropy_coef_delta entropy_target vllm_importance_sampling_correction
        vllm_importance_sampling_mode vllm_importance_sampling_clip_min"""
    ),
}
RLOO = {
    "normalize_advantages": Conversion("rloo.normalize_advantages", silent=(False,)),
    "reward_clip_range": Conversion("rloo.reward_clip", convert=list),
}

TRAINERS = {
    "sft": SFT,
    "dpo": DPO,
    "reward": REWARD,
    "kto": KTO,
    "orpo": {},
    "grpo": {**ONLINE, **GRPO},
    "rloo": {**ONLINE, **RLOO},
}
"""The trainer-specific rules of each trainer."""
SHARED = {
    "beta": {"dpo", "kto", "grpo", "rloo"},
    "loss_type": {"sft", "dpo", "kto", "grpo"},
    "max_length": {"sft", "dpo", "reward", "kto"},
    "max_prompt_length": {"dpo", "kto", "grpo", "rloo"},
}
"""Maps settings that several trainers accept, but that TRAINERS does not list for all of them, to those trainers."""
LEARNING_RATES = {"sft": 2e-5, "reward": 1e-4}
"""TRL's default learning rates. The other trainers use 1e-6."""
KNOWN = frozenset(
    [*arguments_keys.KNOWN, *arguments_keys.RENAMED, *COMMON, *HANDLED, *REFERENCE_SYNC_KEYS]
    + [key for rules in TRAINERS.values() for key in rules]
)
