"""Samples with one engine. The first round is a warm-up."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from benchmarks.speed.protocol import end_round, read_job

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.models.loading import load
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.engines import open_sampler
from fairlead.types import Prompt, Sampling

Sample = Callable[[list[str], Sampling, int], int]
"""Takes the prompts, the sampling settings and a seed, and returns the number of new tokens."""


def open_engine(job: dict[str, Any]) -> Sample:
    section = ModelSection(path=job["model"], adapter=AdapterSection(rank=job["rank"]), **job["options"])
    tokenizer, template = load.load_recipe_tokenizer(section, ())
    base = load_base(section, tokenizer, template, seed=0, device=torch.device("cpu"))
    models = Models(base, ("policy",), adapter=section.adapter)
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
    from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

    tokenizer = AutoTokenizer.from_pretrained(job["model"], padding_side="left")
    quantisation = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4") if job["options"] else None
    model = AutoModelForCausalLM.from_pretrained(job["model"], dtype=torch.float32, quantization_config=quantisation)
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
    job = read_job()
    sample = open_generate(job) if job["engine"] == "plain" else open_engine(job)
    for seed, texts in enumerate(job["texts"]):
        end_round(tokens=sample(texts, Sampling(job["max_new_tokens"]), seed))
    end_round(is_last=True)


if __name__ == "__main__":
    main()
