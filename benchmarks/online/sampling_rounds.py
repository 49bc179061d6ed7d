"""Samples with one engine. It uses only released names, so that it also runs with the source of a release."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import torch
from benchmarks.online.protocol import WARM_UP_TOKENS, Clock

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.render import Renderer
from fairlead.models.loading import load
from fairlead.models.roles import Models
from fairlead.rollout.engines import open_sampler
from fairlead.types import Prompt, Sampling

Sample = Callable[[list[str], Sampling, int], int]
"""Takes the prompts, the sampling settings and a seed, and returns the number of new tokens."""


def open_engine(job: dict[str, Any]) -> Sample:
    section = ModelSection(path=job["model"])
    tokenizer, template = load.tokenizer_for(section, ())
    base = load.load_base(section, tokenizer, template, seed=0, device=torch.device("cpu"))
    models = Models(base, ("policy",), adapter=AdapterSection(rank=job["rank"]))
    renderer = Renderer(tokenizer, max_length=512, max_prompt_length=128)
    sampler = open_sampler(job["engine"], models, renderer, rows=job["rows"])

    def sample(texts: list[str], sampling: Sampling, seed: int) -> int:
        rollouts = sampler.generate(
            list(map(Prompt, texts)), num_samples=job["samples"], sampling=sampling, key=(seed,)
        )
        return sum(len(rollout.response_ids) for rollout in rollouts)

    return sample


def open_generate(job: dict[str, Any]) -> Sample:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(job["model"], padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32)
    model = get_peft_model(model, LoraConfig(r=job["rank"], target_modules="all-linear")).eval()

    def sample(texts: list[str], sampling: Sampling, seed: int) -> int:
        turns = [[{"role": "user", "content": text}] for text in texts for _ in range(job["samples"])]
        batch = tokenizer.apply_chat_template(turns, add_generation_prompt=True, padding=True, return_tensors="pt")
        torch.manual_seed(seed)
        output = model.generate(**batch, do_sample=True, top_k=0, max_new_tokens=sampling.max_new_tokens)
        lengths = (output[:, batch["input_ids"].shape[1] :] != tokenizer.eos_token_id).sum(1) + 1
        return int(lengths.clamp(max=sampling.max_new_tokens).sum())

    return sample


def main() -> None:
    clock = Clock()
    job = clock.job
    sample = open_generate(job) if job["engine"] == "plain" else open_engine(job)
    clock.end_round(tokens=sample(job["texts"][0][: job["rows"] // job["samples"]], Sampling(WARM_UP_TOKENS), 0))
    sampling = Sampling(job["max_new_tokens"], min_new_tokens=job["max_new_tokens"] * job["is_even"])
    for seed, texts in enumerate(itertools.cycle(job["texts"])):
        clock.end_round(tokens=sample(texts, sampling, seed))


if __name__ == "__main__":
    main()
