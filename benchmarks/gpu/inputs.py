"""Writes the real rows and the random Llamas on which the toolkits are timed."""

from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common.inputs import read_jsonl, write_rows
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.formulas import SHAPES, Shape
from benchmarks.gpu.processes import Job, run_job, run_side_by_side

MAX_TOKENS = 960
"""With its template, such a row fits the default length limit, so no toolkit cuts or drops it."""
SHORT_PROMPT_TOKENS = 60
SIZES = {"epoch": 160, "short": 200}
"""The rows of the timed steps, and of the small whole commands."""
REHEARSAL_ROWS = 48
REHEARSAL_TOKENS = 200
TINY_SIZES = {"num_attention_heads": 4, "num_key_value_heads": 4, "head_dim": 16, "num_hidden_layers": 2}
TINY_SIZES |= dict.fromkeys(("hidden_size", "word_embed_proj_dim", "intermediate_size", "ffn_dim", "hidden_dim"), 64)


@dataclass(frozen=True, slots=True)
class Rows:
    """The same rows in the form that each kind of algorithm reads."""

    pairs: str
    demonstrations: str
    prompts: str
    lengths: list[tuple[int, int]]
    """The tokens of each demonstration's prompt and response, with the chat template."""

    def get_path(self, algorithm: str) -> str:
        return {"sft": self.demonstrations, "grpo": self.prompts}.get(algorithm, self.pairs)


def write_real_rows(bench: Bench, name: str) -> Rows:
    """Write the first rows of the file ("epoch"), those with short prompts ("short"), or "all"."""
    assert bench.pairs is not None
    measured = _measure_rows(bench.pairs, bench.chat_model, REHEARSAL_TOKENS if bench.is_rehearsal else MAX_TOKENS)
    if name == "short":
        measured = [each for each in measured if each[1] < SHORT_PROMPT_TOKENS]
    measured = measured[: REHEARSAL_ROWS if bench.is_rehearsal else SIZES.get(name)]

    pairs = [row for row, _, _ in measured]
    demonstrations = [{"prompt": row["prompt"], "response": row["chosen"]} for row in pairs]
    return Rows(
        pairs=write_rows(bench.work / f"{name}-pairs.jsonl", pairs),
        demonstrations=write_rows(bench.work / f"{name}-demonstrations.jsonl", demonstrations),
        prompts=write_rows(bench.work / f"{name}-prompts.jsonl", [{"prompt": row["prompt"]} for row in pairs]),
        lengths=[(prompt, response) for _, prompt, response in measured],
    )


@functools.cache
def _measure_rows(file: Path, model: str, max_tokens: int) -> list[tuple[dict[str, str], int, int]]:
    """Return each usable pair, with the tokens of its prompt and of its chosen response."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)

    def count(*texts: str) -> int:
        messages = [{"role": role, "content": text} for role, text in zip(("user", "assistant"), texts, strict=False)]
        return len(tokenizer.apply_chat_template(messages, add_generation_prompt=len(texts) == 1, return_dict=False))

    measured = []
    for row in {row["prompt"]: row for row in read_jsonl(file)}.values():
        prompt, chosen, rejected = row["prompt"], row["chosen"], row["rejected"]
        lengths = [count(prompt, response) for response in (chosen, rejected)]
        if chosen.strip() and rejected.strip() and chosen != rejected and max(lengths) <= max_tokens:
            pair = {"prompt": prompt, "chosen": chosen, "rejected": rejected}
            measured.append((pair, count(prompt), lengths[0] - count(prompt)))
    return measured


def get_shape(bench: Bench, size: str) -> Shape:
    return SHAPES["tiny" if bench.is_rehearsal else size]


def write_model(bench: Bench, size: str) -> str:
    """Return the chat model for 135M, and otherwise the folder of a random Llama with the chat model's tokenizer."""
    size = "tiny" if bench.is_rehearsal else size
    folder = bench.work / size
    if size == "135M":
        return bench.chat_model
    if not folder.is_dir():
        command = [sys.executable, "-m", __name__, size, str(folder), bench.chat_model, bench.device]
        run_job(bench, Job(f"writing the model of {size}", [command]))
    return str(folder)


def write_bundled_models(bench: Bench, names: Sequence[str]) -> None:
    """Write a random model for each of Fairlead's bundled configurations, into a folder of the same name."""
    jobs = []
    for name in names:
        command = [sys.executable, "-m", __name__, name, str(bench.work / name), bench.chat_model, bench.device]
        jobs.append(Job(f"writing {name}", [[*command, "tiny"] if bench.is_rehearsal else command]))
    run_side_by_side(bench, jobs)


def build_config(shape: Shape) -> Any:
    from transformers import LlamaConfig

    return LlamaConfig(
        vocab_size=shape.vocab_size,
        hidden_size=shape.hidden_size,
        intermediate_size=shape.intermediate_size,
        num_hidden_layers=shape.num_layers,
        num_attention_heads=shape.num_heads,
        num_key_value_heads=shape.num_key_value_heads,
        max_position_embeddings=8192,
        tie_word_embeddings=shape.tied,
        bos_token_id=1,
        eos_token_id=2,
        pad_token_id=2,
    )


def _read_bundled_config(name: str, tokenizer: Any, *, is_tiny: bool) -> Any:
    from transformers import AutoConfig

    from fairlead.run.memory.bundled import list_bundled_configs

    config = AutoConfig.from_pretrained(list_bundled_configs()[name])
    config.vocab_size = max(config.vocab_size, len(tokenizer))
    config.eos_token_id = config.pad_token_id = tokenizer.eos_token_id
    if is_tiny:
        config.update({key: size for key, size in TINY_SIZES.items() if hasattr(config, key)})
        if config.model_type == "gpt_neo":  # It lists the kind of attention of each layer.
            config.update({"attention_types": [[["global", "local"], 1]], "attention_layers": ["global", "local"]})
    return config


def _save_random_model(name: str, folder: str, tokenizer_path: str, device: str, tiny: str = "") -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(tokenizer_path)
    if name in SHAPES:
        config = build_config(SHAPES[name])
    else:
        config = _read_bundled_config(name, tokenizer, is_tiny=bool(tiny))
    loader = AutoModelForSequenceClassification if config.model_type == "distilbert" else AutoModelForCausalLM

    torch.manual_seed(0)
    with torch.device(device):
        model = loader.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder, max_shard_size="4GB")
    tokenizer.save_pretrained(folder)


if __name__ == "__main__":
    _save_random_model(*sys.argv[1:])
