"""Times GRPO rounds of the `tools` benchmark with TRL. The argument is the job as JSON."""

import json
import sys
import time

import trl
from benchmarks.features.warehouse import Warehouse, is_correct
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl.chat_template_utils import qwen3_template


def main() -> None:
    job, ends = json.loads(sys.argv[1]), []

    class Timer(TrainerCallback):
        def on_step_end(self, *_, **__) -> None:
            ends.append(time.perf_counter())

        on_train_begin = on_step_end

    tokenizer = AutoTokenizer.from_pretrained(job["model"], padding_side="left")
    tokenizer.response_template = qwen3_template  # The template writes calls as Qwen's does.
    config = trl.GRPOConfig(
        job["out"],
        per_device_train_batch_size=job["group"],
        gradient_accumulation_steps=job["prompts"],
        num_generations=job["group"],
        max_completion_length=job["max_new_tokens"],
        max_steps=job["rounds"],
        learning_rate=job["learning_rate"],
        logging_steps=1,
        **{"use_cpu": True, "bf16": False, "gradient_checkpointing": False},
        **{"save_strategy": "no", "report_to": [], "disable_tqdm": True},
    )
    trainer = trl.GRPOTrainer(
        model=AutoModelForCausalLM.from_pretrained(job["model"], dtype="float32"),
        args=config,
        train_dataset=Dataset.from_list([{"prompt": [{"role": "user", "content": ""}]}] * 64),
        processing_class=tokenizer,
        reward_funcs=is_correct,
        environment_factory=Warehouse,
        callbacks=[Timer()],
    )
    trainer.train()
    rewards = [row["reward"] for row in trainer.state.log_history if "reward" in row]
    print(
        json.dumps({"seconds": ends[-1] - ends[0], "success": sum(rewards) / len(rewards), "version": trl.__version__})
    )


if __name__ == "__main__":
    main()
