"""One-to-one conversion rules for LLaMA-Factory's settings. Combinations are handled in `llama_factory`."""

from __future__ import annotations

import math
from typing import Any

from fairlead.apps.migration import arguments_keys
from fairlead.apps.migration.draft import Conversion, choice, ignore_keys, split_list

STAGES = {"pt": "pretrain", "sft": "sft", "rm": "reward", "ppo": "ppo", "dpo": "dpo", "kto": "kto"}
TEMPLATES = {"chatml": "chatml", "llama3": "llama-3", "alpaca": "alpaca"}

RULES = {
    "model_name_or_path": Conversion("model.path"),
    "model_revision": Conversion(note="download that revision and set model.path to its folder", silent=("main",)),
    "add_special_tokens": Conversion("model.add_tokens", convert=split_list),
    "add_tokens": Conversion("model.add_tokens", convert=split_list),
    "max_samples": Conversion("data.limit"),
    "preprocessing_num_workers": Conversion("data.workers"),
    "upcast_layernorm": Conversion(),
    "early_stopping_steps": Conversion("train.early_stopping_patience"),
    "default_system": Conversion(note="put the system message in the data or in the chat template"),
    "disable_shuffling": Conversion(note="records are always shuffled", silent=(False,)),
    "streaming": Conversion(note="Hub data sets are streamed, and local files are read in full", silent=(False,)),
    "mix_strategy": Conversion(
        note="sources are concatenated; use data.weights to repeat or subsample one", silent=("concat",)
    ),
    "interleave_probs": Conversion(note="use data.weights to repeat or subsample a source"),
    "rope_scaling": Conversion(note="models are loaded with their saved configuration"),
    "ref_model": Conversion(note="the reference is always the starting model"),
    "ref_model_adapters": Conversion(note="the reference is always the starting model"),
    "media_dir": Conversion("data.image_folder", convert=str),
    "image_max_pixels": Conversion("data.image_size", convert=lambda pixels: max(64, math.isqrt(int(pixels)))),
    "image_min_pixels": Conversion(note="only the model's processor enlarges small images", silent=(32 * 32,)),
    **dict.fromkeys(
        ("image_do_pan_and_scan", "crop_to_patches"),
        Conversion(note="images are split as the model's saved processor says", silent=(False,)),
    ),
    **dict.fromkeys(
        ("freeze_vision_tower", "freeze_multi_modal_projector"),
        Conversion(note="the vision tower and its projector are always frozen", silent=(True,)),
    ),
    "freeze_language_model": Conversion(note="the language model is the part that is trained", silent=(False,)),
    "use_muon": Conversion("optim.name", convert=choice({True: "muon"}), silent=(False,)),
    "use_swanlab": Conversion(note="add swanlab to tracking.report_to", silent=(False,)),
}
PPO = {
    "ppo_whiten_rewards": Conversion("ppo.whiten_rewards", silent=(False,)),
    "repetition_penalty": Conversion(note="training needs samples from the policy's own distribution", silent=(1,)),
    "do_sample": Conversion(note="responses are always sampled", silent=(True,)),
    "reward_model_type": Conversion(),
    "reward_model_adapters": Conversion(),
}
SFT = {"use_dft_loss": Conversion("sft.loss", convert=choice({True: "dft"}), silent=(False,))}
IGNORED = ignore_keys(
    """
    use_fast_tokenizer resize_vocab split_special_tokens low_cpu_mem_usage flash_attn use_unsloth use_unsloth_gc
    enable_liger_kernel use_reentrant_gc upcast_lmhead_output use_v1_kernels cache_dir hf_hub_token ms_hub_token
    om_hub_token print_param_status infer_backend infer_dtype use_kv_cache offload_folder overwrite_cache
    preprocessing_batch_size ignore_pad_token_for_loss eval_on_each_dataset tokenized_path data_shared_file_system
    buffer_size plot_loss compute_accuracy include_effective_tokens_per_second predict_with_generate
    ray_num_workers ray_run_name ray_storage_path quantization_method quantization_device_map device_map compute_dtype
    video_max_pixels video_min_pixels video_fps video_maxlen export_dir
    export_size export_device export_legacy_format swanlab_project swanlab_workspace swanlab_run_name swanlab_mode
    tool_format init_special_tokens
    """
)
UNSUPPORTED: dict[str, Any] = {
    **dict.fromkeys(
        ("use_galore", "use_apollo", "use_badam", "use_adam_mini", "use_llama_pro", "pissa_init", "fp8"),
        False,
    ),
    **dict.fromkeys(("use_asft_loss", "use_eaft_loss", "shift_attn", "train_from_scratch", "use_kt"), False),
    **dict.fromkeys(("loraplus_lr_ratio", "mixture_of_depths", "moe_aux_loss_coef", "eval_num_beams"), None),
}
GENERATION = ignore_keys("temperature top_p top_k num_beams max_new_tokens repetition_penalty length_penalty do_sample")
"""Generation settings. Only PPO trains with them; the other stages use them only for predictions."""
HANDLED = ignore_keys(
    """
    stage finetuning_type dataset eval_dataset dataset_dir template cutoff_len train_on_prompt mask_history packing
    neat_packing val_size lora_rank lora_alpha lora_dropout lora_target additional_target use_rslora use_dora
    adapter_name_or_path create_new_adapter freeze_trainable_layers freeze_trainable_modules freeze_extra_modules
    quantization_bit quantization_type double_quantization pref_beta pref_loss pref_ftx pref_bco_weight ld_alpha
    dpo_label_smoothing simpo_gamma kto_chosen_weight kto_rejected_weight ppo_buffer_size ppo_epochs ppo_score_norm
    ppo_target reward_model pure_bf16 disable_gradient_checkpointing enable_thinking
    """
)
SKIP_REASONS = dict.fromkeys(
    ignore_keys(
        """
            galore_ apollo_ badam_ swanlab_ oft_ pissa_ hyper_parallel_ use_hyper_parallel use_m vllm_ sglang_ kt_
            profile enable_torch_profiler fp8_ export_ ray_ master_ asft_ eaft_ loraplus_ module_dropout
            new_special_tokens_config preserve_thinking ref_model_quantization reward_model_quantization
            skip_special_tokens audio_ use_audio
            """
    ),
    "no equivalent setting",
)
"""Maps key prefixes to the reason why those keys are not imported."""
KNOWN = frozenset(
    [*RULES, *PPO, *SFT, *IGNORED, *UNSUPPORTED, *GENERATION, *HANDLED, *arguments_keys.KNOWN, *arguments_keys.RENAMED]
)
