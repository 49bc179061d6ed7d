"""Scores a trained model on test rows with plain transformers, in the same way for Fairlead and for TRL."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from benchmarks.defaults import rewards
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

from fairlead.results.diagnostics.diversity import measure_diversity

BATCH_SIZE = 64


def load_model(base: str, folder: Path | None, auto_class: Any = AutoModelForCausalLM, **kwargs: Any) -> Any:
    if folder is not None and (folder / "adapter_config.json").is_file():
        return PeftModel.from_pretrained(load_model(base, None, auto_class, **kwargs), folder).merge_and_unload()
    return auto_class.from_pretrained(folder or base, dtype=torch.float32, **kwargs).eval()


@torch.no_grad()
def sample_responses(
    base: str, folder: Path | None, prompts: Sequence[str], max_new_tokens: int, *, measure_kl: bool = False
) -> tuple[list[str], float]:
    """Sample one response per prompt, and optionally measure the mean KL to ``base`` in nats per response."""
    tokenizer, model = AutoTokenizer.from_pretrained(base, padding_side="left"), load_model(base, folder)
    tokenizer.pad_token = tokenizer.eos_token
    reference = load_model(base, None) if measure_kl else None
    options: dict[str, Any] = {"do_sample": True, "max_new_tokens": max_new_tokens, "use_cache": True}
    options |= {"temperature": 1.0, "top_k": 0, "top_p": 1.0}  # These override a saved generation_config.json.
    options |= {"pad_token_id": tokenizer.eos_token_id, "output_logits": measure_kl, "return_dict_in_generate": True}
    if tokenizer.chat_template:
        chats = [[{"role": "user", "content": prompt}] for prompt in prompts]
        prompts = tokenizer.apply_chat_template(chats, tokenize=False, add_generation_prompt=True)
        options["temperature"] = 0.5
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


def judge_policy(
    base: str, folder: Path | None, rows: Sequence[dict[str, Any]], reward: str, max_new_tokens: int, measure_kl: bool
) -> dict[str, Any]:
    prompts = [row["prompt"] for row in rows]
    texts, kl = sample_responses(base, folder, prompts, max_new_tokens, measure_kl=measure_kl)
    scores = getattr(rewards, reward)(prompts=prompts, outputs=texts, answer=[row.get("answer") for row in rows])
    result = {"scores": scores, "texts": texts, "distinct_2": measure_diversity(texts)["distinct_2"]}
    return result | ({"kl": kl} if measure_kl else {})


@torch.no_grad()
def judge_reward_model(base: str, folder: Path | None, rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Score each pair with 1 if it is ranked correctly. Without a trained model, the score is that of chance."""
    if folder is None:
        return {"scores": [0.5] * len(rows)}
    model = load_model(base, folder, AutoModelForSequenceClassification, num_labels=1)
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.pad_token = tokenizer.eos_token
    # TRL pads GPT-2 with the end token, so its head was trained on the token before it. Fairlead's reads the end token.
    skips_end = not (folder / "fairlead.json").is_file()

    def score(side: str) -> torch.Tensor:
        texts = [row["prompt"] + row[side] + ("" if skips_end else tokenizer.eos_token) for row in rows]
        inputs = tokenizer(texts, padding=True, return_tensors="pt")
        hidden = model.base_model(**inputs).last_hidden_state
        return model.score(hidden[torch.arange(len(rows)), inputs.attention_mask.sum(1) - 1])[:, 0]

    return {"scores": (score("chosen") > score("rejected")).float().tolist()}
