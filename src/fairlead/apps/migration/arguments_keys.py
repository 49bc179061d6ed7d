"""One-to-one conversion rules for transformers' TrainingArguments. Combinations are handled in `arguments`."""

from __future__ import annotations

from typing import Any

from fairlead.apps.migration.draft import Conversion, ignore_keys

OPTIMIZERS = {
    **dict.fromkeys(("adamw_torch", "adamw_torch_fused", "adamw_hf", "adamw", "adamw_apex_fused"), "adamw"),
    **dict.fromkeys(("adamw_bnb_8bit", "adamw_8bit", "adamw_torch_8bit", "ao_adamw_8bit"), "adamw-8bit"),
    **dict.fromkeys(("paged_adamw_32bit", "paged_adamw"), "adamw"),
    "paged_adamw_8bit": "paged-adamw-8bit",
    "adafactor": "adafactor-unscaled",
    "sgd": "sgd",
    **dict.fromkeys(("lion_32bit", "lion", "paged_lion_32bit", "lion_pytorch"), "lion"),
    "lion_8bit": "lion-8bit",
    "paged_lion_8bit": "paged-lion-8bit",
    "muon": "muon",
}
SCHEDULES = {
    **dict.fromkeys(("linear", "polynomial"), "linear"),
    **dict.fromkeys(("cosine", "cosine_with_restarts", "cosine_with_min_lr", "cosine_warmup_with_min_lr"), "cosine"),
    **dict.fromkeys(("constant", "constant_with_warmup"), "constant"),
}
SCHEDULE_DEFAULTS: dict[str, dict[str, float]] = {
    **{name: {"num_cycles": 0.5} for name in ("cosine", "cosine_with_min_lr", "cosine_warmup_with_min_lr")},
    "cosine_with_restarts": {"num_cycles": 1},
    "polynomial": {"power": 1, "lr_end": 1e-7},
}
"""The default `lr_scheduler_kwargs` of transformers. Only the final rate can be changed."""
NEAREST = {"warmup_stable_decay": "constant", "reduce_lr_on_plateau": "constant", "greedy": "constant"}
"""The closest supported schedule for each unsupported one. Schedules that are not listed become cosine."""

_PUSH = "`fairlead push RUN OWNER/NAME` uploads a finished run"
ARGUMENTS = {
    "learning_rate": Conversion("optim.learning_rate"),
    "weight_decay": Conversion("optim.weight_decay", silent=(0,)),
    "adam_epsilon": Conversion("optim.eps", silent=(1e-8,)),
    "seed": Conversion("seed"),
    "tf32": Conversion(
        "model.matmul_precision", convert=lambda value: "high" if value else "highest", silent=(False, "auto")
    ),
    "run_name": Conversion("run.name", convert=str),
    "output_dir": Conversion("run.directory", "each run is saved in a subfolder named after run.name", convert=str),
    "save_total_limit": Conversion("train.keep_checkpoints", convert=lambda value: max(1, value)),
    "load_best_model_at_end": Conversion("train.save_best", silent=(False,)),
    "metric_for_best_model": Conversion(
        note="the algorithm's main metric is used; set train.best_metric to any metric in docs/reference/metrics.md",
        silent=("loss", "eval_loss"),
    ),
    "resume_from_checkpoint": Conversion(
        note="run the same command again to resume an unfinished run", silent=(False,)
    ),
    "push_to_hub": Conversion(note=_PUSH, silent=(False,)),
    "hub_model_id": Conversion(note=_PUSH),
    "trust_remote_code": Conversion(note="Fairlead never runs code from a model's repository", silent=(False,)),
    "label_smoothing_factor": Conversion(note="the language-modelling loss has no label smoothing", silent=(0,)),
    "group_by_length": Conversion(note="it is not needed, because samples are packed without padding", silent=(False,)),
}
"""Arguments that have the same name in TRL, Axolotl and LLaMA-Factory."""

IGNORED = ignore_keys(
    """
    accelerator_config gradient_checkpointing_kwargs activation_checkpointing_kwargs remove_unused_columns
    per_device_eval_batch_size eval_accumulation_steps do_train do_eval disable_tqdm log_level log_level_replica
    local_rank _n_gpu hub_strategy hub_token hub_private_repo hub_always_push hub_revision push_to_hub_token
    push_to_hub_model_id push_to_hub_organization greater_is_better label_names logging_strategy logging_first_step
    logging_dir logging_nan_inf_filter log_on_each_node attn_implementation use_liger_kernel liger_kernel_config
    save_safetensors debug project average_tokens_across_devices include_num_input_tokens_seen
    include_tokens_per_second eval_on_start use_cache skip_memory_metrics length_column_name fp16_backend
    fp16_opt_level mp_parameters half_precision_backend optim_target_modules ray_scope eval_use_gather_object
    eval_do_concat_batches include_for_metrics include_inputs_for_metrics batch_eval_metrics eval_delay
    save_on_each_node trackio_space_id trackio_bucket_id trackio_static_space_id torch_compile_backend
    torch_compile_mode tpu_num_cores tpu_metrics_debug prediction_loss_only bf16_full_eval fp16_full_eval past_index
    ddp_backend use_legacy_prediction_loop dispatch_batches num_machines machine_rank main_process_port
    main_process_ip mixed_precision torch_compile torch_empty_cache_steps auto_find_batch_size
    dataloader_num_workers dataloader_pin_memory dataloader_persistent_workers dataloader_prefetch_factor
    dataloader_multiprocessing_context dataloader_in_order dataloader_drop_last ddp_find_unused_parameters
    ddp_bucket_cap_mb ddp_broadcast_buffers ddp_static_graph ddp_timeout split_batches torchdynamo use_cpu no_cuda
    use_mps_device use_ipex jit_mode_eval full_determinism enable_jit_checkpoint parallelism_config
    overwrite_output_dir hub_model_revision train_sampling_strategy
    """
)
"""Speed, memory and logging settings. They do not affect the result and are ignored silently."""
UNSUPPORTED: dict[str, Any] = {
    "data_seed": None,
    "optim_args": None,
    "do_predict": False,
    "ignore_data_skip": False,
    "save_only_model": False,
    "restore_callback_states_from_checkpoint": False,
}
"""Unsupported settings, each with the default value for which no note is needed."""

HANDLED = ignore_keys("""
    max_steps gradient_accumulation_steps num_processes neftune_noise_alpha adam_beta1 adam_beta2 max_grad_norm
    warmup_steps warmup_ratio lr_scheduler_kwargs fp16 bf16 logging_steps save_strategy save_steps eval_strategy
    evaluation_strategy eval_steps deepspeed fsdp fsdp_config report_to gradient_checkpointing activation_checkpointing
""")
"""The settings that the `arguments` module converts."""
KNOWN = frozenset([*ARGUMENTS, *IGNORED, *UNSUPPORTED, *HANDLED])
RENAMED = ("per_device_train_batch_size", "num_train_epochs", "optim", "lr_scheduler_type")
"""Arguments that have different names in Axolotl."""
