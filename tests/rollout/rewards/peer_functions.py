"""Reward functions in the forms that TRL accepts. Run as a script in TRL's environment, this prints TRL's scores."""

import asyncio
import functools
import json
import sys

import torch

ROWS = [{"prompt": "Sum?", "answer": "7", "task": "sum"}, {"prompt": "Why?", "answer": "So", "task": "chat"}]
COMPLETIONS = [" <a>7</a>\n", "So"]
WEIGHTS = [1.0, 0.5, 2.0, 1.0, -2.0, 0.25, 1.0, 3.0]


def get_text(completion):
    return completion if isinstance(completion, str) else completion[0]["content"]


def ends_line(completions, **kwargs):
    return [get_text(each).endswith("\n") for each in completions]


def only_sums(prompts, completions, answer, task, **kwargs):
    return [float(a in get_text(c)) if t == "sum" else None for c, a, t in zip(completions, answer, task, strict=True)]


async def count_characters(completions, trainer_state, log_metric, unit=1, **kwargs):
    await asyncio.sleep(0)
    log_metric("step", trainer_state.global_step)
    return [len(get_text(each)) / unit for each in completions]


class PromptKind:
    async def __call__(self, prompts, completions, **kwargs):
        return [2.0 * isinstance(p, list) + isinstance(c, list) for p, c in zip(prompts, completions, strict=True)]

    async def count_ids(self, completions, completion_ids, **kwargs):
        return [float(isinstance(ids, list)) for ids in completion_ids]


def as_tensor(completions, **kwargs):
    return torch.tensor([[float(len(get_text(each)))] for each in completions])


FUNCTIONS = [
    ends_line,
    only_sums,
    count_characters,
    functools.partial(count_characters, unit=4),
    PromptKind(),
    PromptKind().count_ids,
    functools.partial(PromptKind()),
    as_tensor,
]


def build_rows(is_conversation):
    return [row | {"prompt": [{"role": "user", "content": row["prompt"]}]} if is_conversation else row for row in ROWS]


def score_with_trl(model, out):
    """Return the weighted scores from TRL's own decoding and calling of the functions, for texts and conversations."""
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    options = {"num_generations": 2, "per_device_train_batch_size": 2, "use_cpu": True, "bf16": False}
    config = GRPOConfig(out, reward_weights=WEIGHTS, report_to="none", **options)
    trainer = GRPOTrainer(model, FUNCTIONS, config, Dataset.from_list(ROWS))
    tokenizer, results = trainer.processing_class, []
    ids = [[*tokenizer.encode(text, add_special_tokens=False), tokenizer.eos_token_id] for text in COMPLETIONS]
    for is_conversation in (False, True):
        rows, texts = build_rows(is_conversation), tokenizer.batch_decode(ids, skip_special_tokens=True)
        completions = [[{"role": "assistant", "content": text}] for text in texts] if is_conversation else texts
        scores = trainer._calculate_rewards(rows, [row["prompt"] for row in rows], completions, ids)
        results.append((scores * trainer.reward_weights).nansum(1).tolist())
    return results


if __name__ == "__main__":
    print(json.dumps(score_with_trl(*sys.argv[1:])))
