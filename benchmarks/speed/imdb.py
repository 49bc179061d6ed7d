"""The task of continuing IMDB reviews. Plain transformers scores a model, in the same way for Fairlead and for TRL."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import rewards
from benchmarks.common.inputs import read_jsonl
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from fairlead.data.prepare import prepare
from fairlead.results.diagnostics.diversity import measure_diversity

GPT2 = "distilbert/distilgpt2"
NEW_TOKENS = 12
MAX_PROMPTS = 600
NUM_TEST_PROMPTS = 256
BATCH_SIZE = 64
Row = dict[str, Any]


def draw_prompts(count: int, data: Path, work: Path) -> tuple[list[Row], list[Row]]:
    """Return training and test rows. ``data`` contains the published files, and ``work`` caches the prepared ones."""
    if not (work / "imdb").is_dir():
        prepare("imdb", data / "imdb" / "aclImdb_v1.tar.gz", work / "imdb")
    train, test = (
        sorted({row["prompt"] for row in read_jsonl(work / "imdb" / f"{name}.jsonl")})
        for name in ("prompts", "heldout_prompts")
    )
    train = random.Random(1).sample(train, MAX_PROMPTS)
    test = random.Random(1).sample([prompt for prompt in test if prompt not in train], NUM_TEST_PROMPTS)
    return [{"prompt": prompt} for prompt in train[:count]], [{"prompt": prompt} for prompt in test]


def load_model(folder: Path | None) -> Any:
    if folder is not None and (folder / "adapter_config.json").is_file():
        return PeftModel.from_pretrained(load_model(None), folder).merge_and_unload()
    return AutoModelForCausalLM.from_pretrained(folder or GPT2, dtype=torch.float32).eval()


@torch.no_grad()
def sample_responses(folder: Path | None, prompts: Sequence[str]) -> tuple[list[str], float]:
    """Return one response per prompt, and the mean KL to the starting model in nats per response."""
    tokenizer = AutoTokenizer.from_pretrained(GPT2, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    model = load_model(folder)
    reference = None if folder is None else load_model(None)

    options: dict[str, Any] = {"do_sample": True, "max_new_tokens": NEW_TOKENS, "use_cache": True}
    options |= {"temperature": 1.0, "top_k": 0, "top_p": 1.0}  # These override a saved generation_config.json.
    options |= {"pad_token_id": tokenizer.eos_token_id, "output_logits": True, "return_dict_in_generate": True}

    texts, kl = list[str](), 0.0
    for start in range(0, len(prompts), BATCH_SIZE):
        torch.manual_seed(start)
        inputs = tokenizer(list(prompts[start : start + BATCH_SIZE]), padding=True, return_tensors="pt")
        output = model.generate(**inputs, **options)
        responses = output.sequences[:, inputs.input_ids.shape[1] :]
        texts += tokenizer.batch_decode(responses, skip_special_tokens=True)
        if reference is not None:
            ends = (responses == tokenizer.eos_token_id).long()
            is_counted = ends.cumsum(1) - ends == 0
            mask = torch.cat([inputs.attention_mask, is_counted.long()], 1)[:, :-1]
            layout = {"attention_mask": mask, "position_ids": (mask.cumsum(1) - 1).clamp(min=0)}
            old = reference(output.sequences[:, :-1], **layout, logits_to_keep=responses.shape[1]).logits
            log_ratios = torch.stack(output.logits, 1).log_softmax(-1) - old.log_softmax(-1)
            kl += float(log_ratios.gather(2, responses[..., None])[is_counted].sum())
    return texts, kl / len(prompts)


def judge_policy(folder: Path | None, rows: Sequence[Row], reward: str) -> dict[str, Any]:
    """Score the model in ``folder``, or else the starting model."""
    prompts = [row["prompt"] for row in rows]
    texts, kl = sample_responses(folder, prompts)
    scores = getattr(rewards, reward)(prompts=prompts, outputs=texts)
    return {"scores": scores, "texts": texts, "kl": kl, "distinct_2": measure_diversity(texts)["distinct_2"]}
