"""One-to-one conversion rules for trlX's TRLConfig. Combinations are handled in `trlx`."""

from __future__ import annotations

from dataclasses import replace

from fairlead.apps.migration.draft import Conversion, choice, convert_layer_range

METHODS = ("ppo", "sft", "ilql", "rft")
UNSUPPORTED_METHODS = {
    "ilql": (
        "ILQL is not supported",
        "train a reward model on the rated samples (reward.loss=regression) and use ppo, or use dpo for preference "
        "pairs, or kto for samples labelled good or bad",
    ),
}
"""The error message and hint for each unsupported method."""

COMMON = {
    "train.seq_length": Conversion("data.max_length"),
    "train.batch_size": Conversion("train.batch_size", "it is the total over all processes; in trlX it is per process"),
    "train.checkpoint_interval": Conversion("train.save_every"),
    "train.eval_interval": Conversion("train.eval_every"),
    "train.project_name": Conversion("tracking.project"),
    "train.run_name": Conversion("run.name"),
    "train.checkpoint_dir": Conversion("run.directory", "each run is saved in a subfolder named after run.name"),
    "train.seed": Conversion("seed", "the same seed gives different samples than in trlX"),
    "train.tracker": Conversion(
        "tracking.report_to", convert=choice({"wandb": ["wandb"], "tensorboard": ["tensorboard"]})
    ),
    "train.pipeline": Conversion(note="prompts are read from data.path", silent=("PromptPipeline",)),
    "train.orchestrator": Conversion(note="it is not needed", silent=("PPOOrchestrator", "OfflineOrchestrator")),
    "train.entity_name": Conversion(note="W&B reads WANDB_ENTITY from the environment"),
    "train.group_name": Conversion(note="W&B reads WANDB_RUN_GROUP from the environment"),
    "train.tags": Conversion(note="W&B reads WANDB_TAGS from the environment"),
    "train.logging_dir": Conversion(note="trackers write into the run's folder"),
    "train.rollout_logging_dir": Conversion(note="all sampled responses are saved in the run's rounds/ folder"),
    "train.save_best": Conversion(
        note="the best checkpoint is always kept; train.save_best=true makes it the final model", silent=(False,)
    ),
    "train.save_optimizer": Conversion(note="checkpoints always include the optimizer state", silent=(True,)),
    "train.resume_from_checkpoint": Conversion(
        note="run the same command again to resume an unfinished run; to start from a trlX checkpoint, set model.path "
        "to its hf_model folder"
    ),
    "model.model_path": Conversion("model.path"),
    "model.model_arch_type": Conversion(silent=("causal",)),
    "tokenizer.padding_side": Conversion(note="rows are packed without padding", silent=("left",)),
    "optimizer.name": Conversion(
        "optim.name",
        convert=choice(
            {
                "adam": "adam",
                "adamw": "adamw",
                "sgd": "sgd",
                "adam_8bit_bnb": "adamw-8bit",
                "adamw_8bit_bnb": "adamw-8bit",
            }
        ),
    ),
    "optimizer.kwargs.lr": Conversion("optim.learning_rate"),
    "optimizer.kwargs.betas": Conversion("optim.betas", convert=list),
    "optimizer.kwargs.eps": Conversion("optim.eps"),
    "optimizer.kwargs.weight_decay": Conversion(
        "optim.weight_decay", "it applies to matrices, but not to norms and biases"
    ),
}

PPO = {
    "tokenizer.truncation_side": Conversion(
        note="prompts longer than seq_length - max_new_tokens are dropped and counted; trlX truncates them"
    ),
    "method.ppo_epochs": Conversion(
        "ppo.epochs",
        "an epoch is a pass over the whole round, as in trlX's main branch; up to 0.7.0, trlX repeated each minibatch",
    ),
    "method.gamma": Conversion("ppo.gamma"),
    "method.lam": Conversion("ppo.gae_lambda"),
    "method.cliprange": Conversion("ppo.clip_range"),
    "method.cliprange_value": Conversion("ppo.value_clip_range"),
    "method.vf_coef": Conversion("ppo.value_coef"),
    "method.cliprange_reward": Conversion("ppo.reward_clip", convert=lambda value: value or None),
    "method.num_topk_samples": Conversion(note="all samples are used for training", silent=(1,)),
}

RFT = {
    "tokenizer.truncation_side": PPO["tokenizer.truncation_side"],
    "method.n_generations_per_prompt": Conversion("rft.num_samples"),
    "method.n_improve_steps": Conversion("rft.epochs"),
    "method.start_percentile": Conversion("rft.start_percentile"),
    "method.end_percentile": Conversion("rft.end_percentile"),
}

SFT = {"tokenizer.truncation_side": Conversion(note="rows are always truncated at the end", silent=("right",))}

_TRUNCATION_NOTE = "log-probabilities and KL use the truncated distribution; trlX uses the full one"
SAMPLING = {
    "max_new_tokens": Conversion("ppo.max_new_tokens"),
    "top_k": Conversion("ppo.top_k", _TRUNCATION_NOTE, silent=(0,)),
    "top_p": Conversion("ppo.top_p", _TRUNCATION_NOTE, silent=(1,)),
    "temperature": Conversion(
        "ppo.temperature", "log-probabilities use this temperature; trlX computes them at temperature 1", silent=(1,)
    ),
    "min_new_tokens": Conversion("ppo.min_new_tokens", silent=(0,)),
    "min_length": Conversion(note="it includes the prompt; use ppo.min_new_tokens for the response", silent=(0,)),
    "max_length": Conversion(note="it includes the prompt; use ppo.max_new_tokens for the response"),
    "do_sample": Conversion(note="responses are always sampled, because training needs exploration", silent=(True,)),
    "use_cache": Conversion(note="the KV cache is always used", silent=(True,)),
    "num_return_sequences": Conversion(note="use ppo.num_samples for several responses per prompt", silent=(1,)),
    "eos_token_id": Conversion(note="a response ends at the tokenizer's EOS token or at a string in ppo.stop"),
    "pad_token_id": Conversion(note="it is not needed, because rows are packed without padding"),
}
"""The rules for `method.gen_kwargs` and `method.gen_experience_kwargs`."""


def _adapt_to_rft(rule: Conversion) -> Conversion:
    if rule.key:
        return replace(rule, key=rule.key.replace("ppo.", "rft."), note="")
    return replace(rule, note=rule.note.replace("ppo.", "rft."))


RFT_SAMPLING = {name: _adapt_to_rft(rule) for name, rule in SAMPLING.items()}
"""The same rules for RFT, without the notes about log-probabilities, which RFT does not use."""

PEFT = {
    "lora_dropout": Conversion("model.adapter.dropout"),
    "modules_to_save": Conversion("model.adapter.modules_to_save"),
    "layers_to_transform": Conversion("model.adapter.layers", convert=convert_layer_range),
    "use_rslora": Conversion("model.adapter.method", convert=lambda _: "rslora", silent=(False,)),
    "use_dora": Conversion("model.adapter.method", convert=lambda _: "dora", silent=(False,)),
    "bias": Conversion(note="biases are not trained", silent=("none",)),
    "init_lora_weights": Conversion(note="a new adapter is always initialised to have no effect", silent=(True,)),
    **dict.fromkeys(
        ("task_type", "inference_mode", "base_model_name_or_path", "revision", "auto_mapping", "fan_in_fan_out"),
        Conversion(),
    ),
}
"""The rules for `model.peft_config`."""

SKIP_REASONS = {
    "method.gen_": "training needs samples from the policy's own distribution, which only top_k and top_p may truncate",
    "optimizer.kwargs.": "this optimizer setting is not supported",
    "scheduler.kwargs.": "the supported schedules are constant, linear and cosine, with optim.warmup_steps",
    "model.delta_kwargs.": "only LoRA's rank, alpha, dropout and target modules are supported",
    "model.peft_config.": "only LoRA, rsLoRA and DoRA with the settings of model.adapter are supported",
    "model.model_extra_configs.": "models use their saved configuration; see model.dtype and model.quantize",
    "tokenizer.tokenizer_extra_configs.": "tokenizers are loaded with their saved configuration; see model.add_tokens",
    "train.trainer_kwargs.": "extra trainer arguments are not supported",
}
"""For sections that accept arbitrary keys, the reason why their remaining keys are not imported."""
