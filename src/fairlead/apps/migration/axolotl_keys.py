"""One-to-one conversion rules for Axolotl's settings. Combinations are handled in `axolotl`."""

from __future__ import annotations

from typing import Any

from fairlead.apps.migration import arguments_keys
from fairlead.apps.migration.draft import Conversion, choice, convert_layer_range, ignore_keys

METHODS = {
    "dpo": "dpo",
    "ipo": "dpo",
    "kto": "kto",
    "orpo": "orpo",
    "simpo": "simpo",
    "grpo": "grpo",
    "gdpo": "grpo",
    **dict.fromkeys((None, False, ""), "sft"),
}
"""Maps the values of `rl` to Fairlead's algorithms."""
TEMPLATES = {"chatml": "chatml", "llama3": "llama-3", "alpaca": "alpaca"}
TYPES = """
    alpaca alpaca_chat sharegpt chat_template chatml llama3 messages completion pretrain gpteacher input_output zephyr
    bradley_terry
"""
"""The values of a data set's `type` that need no note."""
FIELDS = {
    "field_instruction": "instruction",
    "field_input": "input",
    "field_output": "output",
    "field_system": "system",
    "field_prompt": "prompt",
    "field_chosen": "chosen",
    "field_rejected": "rejected",
    "field": "text",
    "field_completion": "completion",
    "field_label": "label",
    "field_messages": "messages",
    "field_tools": "tools",
    "text_column": "text",
}
"""Maps the data set options that name a column to Fairlead's fields."""
READ = ("path", "name", "type", "data_files", "ds_type", "split", "trust_remote_code", *FIELDS)
"""The data set options that the `axolotl` module accepts."""

RULES = {
    "base_model": Conversion("model.path"),
    "tokenizer_config": Conversion("model.tokenizer"),
    "revision_of_model": Conversion(note="download that revision and set model.path to its folder", silent=("main",)),
    "max_prompt_len": Conversion("data.max_prompt_length", "longer prompts are dropped and counted"),
    "dataset_processes": Conversion("data.workers"),
    "dataset_num_proc": Conversion("data.workers"),
    "dataset_exact_deduplication": Conversion("data.filter.dedupe", convert=choice({True: "exact"}), silent=(False,)),
    "tokens": Conversion("model.add_tokens"),
    "special_tokens.additional_special_tokens": Conversion("model.add_tokens"),
    **dict.fromkeys(
        ("special_tokens.eos_token", "special_tokens.bos_token"),
        Conversion(note="the tokenizer's special tokens and the template's end-of-turn token are used"),
    ),
    "peft_layers_to_transform": Conversion("model.adapter.layers", convert=convert_layer_range),
    "lora_target_parameters": Conversion("model.adapter.target_parameters"),
    "early_stopping_patience": Conversion("train.early_stopping_patience"),
    "center_rewards_coefficient": Conversion("reward.center_rewards_coefficient"),
    "wandb_project": Conversion("tracking.project"),
    "trackio_project_name": Conversion("tracking.project"),
    "wandb_name": Conversion("run.name", convert=str),
    "wandb_entity": Conversion(note="W&B reads WANDB_ENTITY from the environment"),
    "wandb_mode": Conversion(note="W&B reads WANDB_MODE from the environment"),
    "cosine_constant_lr_ratio": Conversion(note="the minimum learning rate is reached at the last step"),
    "unfrozen_parameters": Conversion(note="use model.num_layers_unfrozen to train only the last layers"),
    "default_system_message": Conversion(note="put the system message in the data or in the chat template"),
    "chat_template_jinja": Conversion(note="save the template with a tokenizer and set model.tokenizer to its folder"),
    "shuffle_merged_datasets": Conversion(note="records are always shuffled", silent=(True,)),
    "curriculum_sampling": Conversion(note="records are always shuffled", silent=(False,)),
    "auto_resume_from_checkpoints": Conversion(),
}
IGNORED = ignore_keys(
    """
    model_type tokenizer_type type_of_model base_model_config tokenizer_use_fast tokenizer_legacy processor_type
    is_llama_derived_model is_mistral_derived_model is_falcon_derived_model is_qwen_derived_model strict
    dataset_prepared_path dataset_keep_in_memory push_dataset_to_hub hf_use_auth_token pad_to_sequence_len
    pad_to_multiple_of eval_sample_packing sample_packing_group_size sample_packing_bin_size sample_packing_eff_est
    sample_packing_sequentially eval_batch_size flash_attention sdp_attention xformers_attention flex_attention
    eager_attention flash_attn_cross_entropy flash_attn_rms_norm flash_attn_fuse_qkv flash_attn_fuse_mlp local_rank
    group_by_length_mode lora_mlp_kernel lora_qkv_kernel lora_o_kernel lora_fan_in_fan_out lora_on_cpu plugins
    liger_rope liger_rms_norm liger_glu_activation liger_layer_norm liger_fused_linear_cross_entropy liger_swiglu
    liger_cross_entropy cut_cross_entropy wandb_watch wandb_run_id wandb_log_model use_wandb use_tensorboard
    use_trackio save_first_step gc_steps low_cpu_mem_usage device_map max_memory gpu_memory_limit eval_table_size
    eval_max_new_tokens precompute_ref_log_probs dpo_padding_free dpo_use_liger_kernel dpo_use_logits_to_keep
    special_tokens.pad_token special_tokens.unk_token chunked_cross_entropy chunked_cross_entropy_num_chunks
    skip_prepare_dataset use_kernels torchdistx_path tokenizer_use_mistral_common experimental_skip_move_to_device
    liger_rms_norm_gated experts_implementation flex_attn_compile_kwargs use_scattermoe use_sonicmoe flash_optimum
    num_labels fused_attn_kernel trackio_run_name use_dsv4_kernels gemma4_hybrid_attn_impl max_packed_sequence_len
    include_tkps batch_flattening bfloat16 float16 float32 eot_tokens
    """
)
UNSUPPORTED: dict[str, Any] = {
    "loraplus_lr_ratio": None,
    "relora": None,
    "lisa_n_layers": None,
    "embedding_lr": None,
    "use_pose": None,
    "sequence_parallel_degree": 1,
    "context_parallel_size": 1,
    "tensor_parallel_size": 1,
    "torch_compile": "auto",
    "use_mlflow": None,
    "use_comet": None,
    "qat": None,
    "fp8": None,
    "use_eaft": None,
    "lr_groups": None,
    "s2_attention": None,
    "bnb_config_kwargs": None,
    "min_sample_len": None,
    "eval_sequence_len": None,
}
HANDLED = ignore_keys(
    """
    rl reward_model process_reward_model datasets pretraining_dataset test_datasets val_set_size adapter lora_r
    lora_alpha lora_dropout lora_target_modules lora_target_linear lora_modules_to_save lora_model_dir peft_use_dora
    peft_use_rslora load_in_4bit load_in_8bit sequence_len excess_length_strategy saves_per_epoch evals_per_epoch
    sample_packing train_on_inputs chat_template micro_batch_size batch_size num_epochs optimizer lr_scheduler
    cosine_min_lr_ratio rl_beta dpo_beta orpo_alpha simpo_gamma cpo_alpha rpo_alpha kto_desirable_weight
    kto_undesirable_weight dpo_loss_type dpo_loss_weights dpo_label_smoothing dpo_use_weighting roles_to_train
    activation_offloading
    """
)
KNOWN = frozenset([*RULES, *IGNORED, *UNSUPPORTED, *HANDLED, *arguments_keys.KNOWN])
SKIP_REASONS = {
    "trl.": "responses are sampled by Fairlead's engine or by vLLM, as configured in the recipe's grpo section",
    "vllm.": "vLLM runs in the training processes",
    "special_tokens.": "the tokenizer's special tokens are used; add more with model.add_tokens",
    **dict.fromkeys(
        ignore_keys(
            """
            relora_ dp_shard_size dp_replicate_size llama4_ model_quantization_config model_config swanlab_
            use_swanlab cls_model_config expert_parallel diffusion llmcompressor qgalore_ dion_ comet_ mlflow_
            hf_mlflow_ gradio_ otel_ use_otel lisa_ pose_ jagged_ generat num_generation_samples eaft_ ebft profiler_
            use_ray ray_ scaling_softmax tiled_mlp lora_rank_pattern lora_alpha_pattern peft
            loss_watchdog_ rope_scaling overrides_of_model bench_ do_bench_eval do_causal_lm_eval lr_
            eval_causal_lm_metrics quantiz trainer_cls added_tokens_overrides fix_untrained_tokens gptq streaming
            pretrain resize_token_embeddings reinit_weights fp8_ layer_offloading adam_beta3
            """
        ),
        "no equivalent setting",
    ),
}
"""Maps key prefixes to the reason why those keys are not imported."""
