"""Trains one row of `benchmarks/defaults` or `benchmarks/quality` with TRL. The argument is the job as JSON."""

from __future__ import annotations

import json
import math
import sys
from typing import Any

import torch
import trl
from benchmarks.defaults import rewards
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

NAMES = {"sft": "SFT", "reward": "Reward", "dpo": "DPO", "kto": "KTO", "grpo": "GRPO"}
CPU_OPTIONS = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False}
QUIET_OPTIONS = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}


def load_model(job: dict[str, Any], *, has_score: bool) -> Any:
    if has_score:
        return AutoModelForSequenceClassification.from_pretrained(job["model"], num_labels=1, dtype=torch.float32)
    return AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32)


def build_trainer(job: dict[str, Any], rows: list[dict[str, Any]], **kwargs: Any) -> Any:
    name, options = NAMES[job["algorithm"]], CPU_OPTIONS | QUIET_OPTIONS
    if name == "SFT":
        rows = [
            {
                "prompt": [{"role": "user", "content": row["prompt"]}],
                "completion": [{"role": "assistant", "content": row["response"]}],
            }
            for row in rows
        ]
    if name == "GRPO":
        reward = getattr(rewards, job["task"])
        kwargs["reward_funcs"] = lambda prompts, completions, **_: reward(prompts=prompts, outputs=completions)
        options["max_completion_length"] = job["max_new_tokens"]
    options |= {"learning_rate": job["learning_rate"]} if "learning_rate" in job else {}
    config = getattr(trl, f"{name}Config")(job["out"], **options)
    config.max_steps = math.ceil(job["examples"] / config.per_device_train_batch_size)
    return getattr(trl, f"{name}Trainer")(args=config, train_dataset=Dataset.from_list(rows), **kwargs)


def build_ppo_trainer(job: dict[str, Any], rows: list[dict[str, Any]], **kwargs: Any) -> Any:
    """PPOTrainer only accepts a reward model with the policy's tokenizer, so its scoring function is replaced."""
    from trl.experimental.ppo import PPOConfig, PPOTrainer, ppo_trainer

    tokenizer, placeholder, get_value = kwargs["processing_class"], torch.nn.Identity(), ppo_trainer.get_reward

    def get_reward(model: Any, ids: torch.Tensor, pad_id: int, prompt_length: int) -> Any:
        if model is not placeholder:
            return get_value(model, ids, pad_id, prompt_length)
        parts = (ids[:, :prompt_length], ids[:, prompt_length:])
        prompts, outputs = (tokenizer.batch_decode(part, skip_special_tokens=True) for part in parts)
        return None, torch.tensor(getattr(rewards, job["task"])(prompts=prompts, outputs=outputs)), None

    ppo_trainer.get_reward = get_reward
    sizes = {"total_episodes": job["examples"], "response_length": job["max_new_tokens"], "num_sample_generations": 0}
    data = Dataset.from_list([{"input_ids": tokenizer(row["prompt"]).input_ids} for row in rows])
    return PPOTrainer(
        args=PPOConfig(job["out"], **sizes, **CPU_OPTIONS, **QUIET_OPTIONS),
        ref_model=None,
        reward_model=placeholder,
        value_model=load_model(job, has_score=True),
        train_dataset=data,
        eval_dataset=data.select(range(1)),
        **kwargs,
    )


def main() -> None:
    job = json.loads(sys.argv[1])
    with open(job["rows"], encoding="utf-8") as lines:
        rows = [json.loads(line) for line in lines]
    side = "left" if job["algorithm"] in ("ppo", "grpo") else "right"
    tokenizer = AutoTokenizer.from_pretrained(job["model"], padding_side=side)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    is_reward, adapter = job["algorithm"] == "reward", job["adapter"]
    lora = adapter and LoraConfig(
        task_type="SEQ_CLS" if is_reward else "CAUSAL_LM",
        r=adapter["rank"],
        lora_alpha=adapter["alpha"],
        lora_dropout=adapter["dropout"],
        target_modules="all-linear",
    )
    build = build_ppo_trainer if job["algorithm"] == "ppo" else build_trainer
    trainer = build(job, rows, model=load_model(job, has_score=is_reward), processing_class=tokenizer, peft_config=lora)
    trainer.train()
    trainer.save_model(f"{job['out']}/model")


if __name__ == "__main__":
    main()
