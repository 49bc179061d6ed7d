"""Trains with TRL. Unless the job says otherwise, it uses float32, padding and micro-batches of its default size.

PPO needs the old TRL, and gives the value model an adapter too. RAFT is `generate` followed by an SFTTrainer.
"""

from __future__ import annotations

import math
import re
from typing import Any

import torch
import trl
from benchmarks.common import rewards
from benchmarks.speed.protocol import end_round, read_job
from datasets import Dataset
from peft import LoraConfig, get_peft_model, inject_adapter_in_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer, TrainerCallback

MICRO_BATCH = 8


class Run(TrainerCallback):
    def __init__(self) -> None:
        self.job, self.figures = (job := read_job()), dict[str, float]()
        side = "left" if "reward" in job else "right"
        self.tokenizer = tokenizer = AutoTokenizer.from_pretrained(job["model"], padding_side=side)
        if tokenizer.eos_token is None:  # TRL ends every text with this token, which an encoder lacks.
            tokenizer.eos_token = tokenizer.sep_token
        else:  # TRL's PPO would mask the end of every turn if that were the padding.
            tokenizer.pad_token = "<|endoftext|>"
        if job["algorithm"] == "reward":
            self.model = self.load_classifier()
        else:
            self.model = self.load_policy()
        self.prompts = [self.render(row["prompt"]) for row in job["rows"]]
        self.responses = job["prompts"] * job["samples"]
        self.num_steps = job["rounds"]

    def render(self, text: str) -> str:
        if not self.tokenizer.chat_template:
            return text
        turns = [{"role": "user", "content": text}]
        return self.tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)

    def load_policy(self) -> Any:
        return AutoModelForCausalLM.from_pretrained(self.job["model"], dtype=self.dtype)

    @property
    def dtype(self) -> torch.dtype:
        """Weights that are trained stay in float32, and use bfloat16 through autocast."""
        return torch.bfloat16 if self.job.get("bfloat16") and self.job["adapter"] else torch.float32

    def load_classifier(self, path: str | None = None) -> Any:
        options = {"num_labels": 1, "dtype": torch.float32, "pad_token_id": self.tokenizer.pad_token_id}
        return AutoModelForSequenceClassification.from_pretrained(path or self.job["model"], **options)

    def build_lora(self, **options: Any) -> LoraConfig | None:
        if (adapter := self.job["adapter"]) is None:
            return None
        sizes = {"r": adapter["rank"], "lora_alpha": adapter["alpha"], "lora_dropout": adapter["dropout"]}
        return LoraConfig(**sizes, target_modules="all-linear", **options)

    def build_arguments(self, rows: int) -> dict[str, Any]:
        limit = self.job.get("micro_batch", MICRO_BATCH)
        micro_batch = max(size for size in range(1, limit + 1) if rows % size == 0)
        return {
            "output_dir": "output",
            "per_device_train_batch_size": micro_batch,
            "gradient_accumulation_steps": rows // micro_batch,
            "learning_rate": self.job["learning_rate"],
            "lr_scheduler_type": self.job.get("schedule", "constant"),
            "seed": self.job["seed"],
            "use_cpu": True,
            "bf16": self.job.get("bfloat16", False),
            "gradient_checkpointing": self.job.get("checkpointing", False),
            "save_strategy": "no",
            "report_to": [],
            "disable_tqdm": True,
        }

    def score(self, prompts: list[str], responses: list[list[int]]) -> list[float]:
        end = self.tokenizer.eos_token_id
        responses[:] = [ids[: ids.index(end) + 1] if end in ids else ids for ids in responses]
        outputs = self.tokenizer.batch_decode(responses, skip_special_tokens=True)
        if self.job["reward"] == "answer":
            answers = {prompt: row["answer"] for prompt, row in zip(self.prompts, self.job["rows"], strict=True)}
            pairs = zip(prompts, outputs, strict=True)
            scores = [float(re.findall(r"\d+", output)[-1:] == [answers[prompt]]) for prompt, output in pairs]
        else:
            scores = getattr(rewards, self.job["reward"])(prompts=prompts, outputs=outputs)
        self.figures = {"tokens": sum(map(len, responses)), "score": sum(scores) / len(scores)}
        return scores

    def on_train_begin(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
        self.num_steps = state.max_steps  # Packing can change it.

    def on_step_end(self, *_: Any, **__: Any) -> None:
        while end_round(**self.figures, num_steps=self.num_steps) == "save":
            self.model.save_pretrained("model")


def pack_steps(run: Run, rows: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the options that pack about as many tokens into one row as a step has, so that the steps stay the same."""
    texts = [row["prompt"] + row["completion"] for row in rows]
    if run.tokenizer.chat_template:
        texts = run.tokenizer.apply_chat_template(texts, tokenize=False)
    lengths = [len(ids) + 1 for ids in run.tokenizer(texts).input_ids]
    length = max(*lengths, math.ceil(sum(lengths) / run.job["rounds"]))
    return {"packing": True, "max_length": length, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 1}


def train_offline(run: Run) -> None:
    name = {"sft": "SFT", "reward": "Reward", "dpo": "DPO"}[run.job["algorithm"]]
    rows = [{key.replace("response", "completion"): text for key, text in row.items()} for row in run.job["rows"]]
    if run.tokenizer.chat_template:
        rows = [
            {key: [{"role": "user" if key == "prompt" else "assistant", "content": text}] for key, text in row.items()}
            for row in rows
        ]
    arguments = run.build_arguments(run.job["prompts"])
    if "likelihood_weight" in run.job:
        arguments |= {"loss_type": ["sigmoid", "sft"], "loss_weights": [1.0, run.job["likelihood_weight"]]}
    if run.job.get("layout") == "padding_free":
        arguments |= {"padding_free": True, "max_length": None}
    if run.job.get("layout") == "packing":
        arguments |= pack_steps(run, rows)
    if num_pairs := run.job.get("precomputed_pairs"):
        rows = rows[:num_pairs]  # The others repeat them.
        arguments |= {"precompute_ref_log_probs": True, "max_steps": run.job["rounds"]}

    trainer = getattr(trl, f"{name}Trainer")(
        model=run.model,
        args=getattr(trl, f"{name}Config")(num_train_epochs=1, train_sampling_strategy="sequential", **arguments),
        train_dataset=Dataset.from_list(rows),
        processing_class=run.tokenizer,
        peft_config=run.build_lora(task_type="SEQ_CLS" if name == "Reward" else "CAUSAL_LM"),
        callbacks=[run],
    )
    trainer.train()
    trainer.save_model()


def train_grpo(run: Run) -> None:
    job = run.job
    config = trl.GRPOConfig(
        max_steps=job["rounds"],
        num_generations=job["samples"],
        max_completion_length=job["max_new_tokens"],
        shuffle_dataset=False,
        **run.build_arguments(run.responses),
    )
    trainer = trl.GRPOTrainer(
        model=run.model,
        reward_funcs=lambda prompts, completion_ids, **_: run.score(prompts, list(completion_ids)),
        args=config,
        train_dataset=Dataset.from_dict({"prompt": run.prompts}),
        processing_class=run.tokenizer,
        peft_config=run.build_lora(),
        callbacks=[run],
    )
    trainer.train()
    trainer.save_model()


def train_ppo(run: Run) -> None:
    from trl.experimental.ppo import PPOConfig, PPOTrainer, ppo_trainer

    job, placeholder, get_value = run.job, torch.nn.Identity(), ppo_trainer.get_reward

    def get_reward(model: Any, ids: torch.Tensor, pad_id: int, prompt_length: int) -> Any:
        if model is not placeholder:
            return get_value(model, ids, pad_id, prompt_length)
        prompts = run.tokenizer.batch_decode(ids[:, :prompt_length], skip_special_tokens=True)
        return None, torch.tensor(run.score(prompts, ids[:, prompt_length:].tolist())), None

    ppo_trainer.get_reward = get_reward
    reward_model = run.load_classifier(job["reward_model"]) if job["reward"] == "model" else placeholder
    value = run.load_classifier()
    inject_adapter_in_model(run.build_lora(), value.base_model)
    config = PPOConfig(
        total_episodes=job["rounds"] * run.responses,
        response_length=job["max_new_tokens"],
        num_ppo_epochs=1,
        num_sample_generations=0,
        temperature=1.0,
        stop_token="eos",
        **run.build_arguments(run.responses),
    )
    prompts = [prompt for prompt in run.prompts for _ in range(job["samples"])]
    data = Dataset.from_dict({"input_ids": run.tokenizer(prompts).input_ids})
    trainer = PPOTrainer(
        args=config,
        processing_class=run.tokenizer,
        model=run.model,
        ref_model=None,
        reward_model=reward_model,
        value_model=value,
        train_dataset=data,
        eval_dataset=data.select(range(1)),
        peft_config=run.build_lora(),
        callbacks=[run],
    )
    trainer.dataloader = DataLoader(data, run.responses, collate_fn=trainer.data_collator)  # Its own one shuffles.
    trainer.train()
    trainer.save_model()


def train_raft(run: Run) -> None:
    job, model = run.job, get_peft_model(run.model, run.build_lora())
    for number in range(job["rounds"]):
        texts = run.prompts[number * job["prompts"] : (number + 1) * job["prompts"]]
        prompts = [text for text in texts for _ in range(job["samples"])]
        batch = run.tokenizer(prompts, padding=True, return_tensors="pt")
        torch.manual_seed(job["seed"] + number)
        options = {"do_sample": True, "top_k": 0, "use_cache": True, "max_new_tokens": job["max_new_tokens"]}
        responses = model.eval().generate(**batch, **options)[:, batch.input_ids.shape[1] :].tolist()
        best = torch.tensor(run.score(prompts, responses)).view(len(texts), -1).argmax(1).tolist()
        rows = []
        for index, prompt in enumerate(run.tokenizer(texts).input_ids):
            response = responses[index * job["samples"] + best[index]]
            rows.append({"input_ids": prompt + response, "completion_mask": [0] * len(prompt) + [1] * len(response)})
        config = trl.SFTConfig(max_steps=1, completion_only_loss=True, **run.build_arguments(len(rows)))
        trl.SFTTrainer(model, config, train_dataset=Dataset.from_list(rows), processing_class=run.tokenizer).train()
        run.on_step_end()
    model.save_pretrained("output")


if __name__ == "__main__":
    started = Run()
    {"grpo": train_grpo, "ppo": train_ppo, "raft": train_raft}.get(started.job["algorithm"], train_offline)(started)
    end_round(is_last=True)
