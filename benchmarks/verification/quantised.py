"""Measures the accuracy that quantisation costs, and whether other rows in a batch change a text's
log-probabilities.

    make bench NAME=quantised ARGS="MODEL TEXT --tokens 4096"

It prints one table row for each value of `model.quantize`, and for the native 8-bit matmul of bitsandbytes.
"""

from __future__ import annotations

import argparse
import logging
import math
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fairlead.config import ModelSection
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.start import load_base

LENGTH, ROWS = 256, 4
THRESHOLDS = {"LLM.int8, threshold 6": 6.0, "LLM.int8, threshold 0": 0.0}


def load_model(name: str, path: str) -> Any:
    if name in THRESHOLDS:
        from transformers import AutoModelForCausalLM, BitsAndBytesConfig

        logging.getLogger("bitsandbytes.autograd._functions").setLevel(logging.ERROR)
        settings = BitsAndBytesConfig(load_in_8bit=True, llm_int8_threshold=THRESHOLDS[name])
        return AutoModelForCausalLM.from_pretrained(
            path, dtype=torch.float32, quantization_config=settings, device_map={"": "cpu"}
        )
    quantize = {"adapter": "lora", "quantize": name} if name != "fp32" else {}
    section = ModelSection.model_validate({"path": path, "dtype": "float32", **quantize})
    network = load_base(section, load_tokenizer(path), None, seed=0, device=torch.device("cpu")).model
    network.set_attn_implementation("sdpa")
    return network


@torch.no_grad()
def logprobs(network: Any, rows: Tensor) -> Tensor:
    """Return the next-token log-probabilities, with shape [R, T - 1]."""
    return network(rows).logits[:, :-1].float().log_softmax(-1).gather(2, rows[:, 1:, None])[..., 0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("text", type=Path)
    parser.add_argument("--tokens", type=int, default=4096)
    args = parser.parse_args()
    text = args.text.read_text("utf-8")[: args.tokens * 8]
    ids = load_tokenizer(args.model)(text).input_ids[: args.tokens // LENGTH * LENGTH]
    rows = torch.tensor(ids).view(-1, LENGTH)
    print("| base | nats a token | perplexity | moved by other rows, mean |\n|---|---|---|---|")
    for name in ("fp32", "8bit", *THRESHOLDS, "4bit"):
        network = load_model(name, args.model).eval()
        batches = [logprobs(network, batch) for batch in rows.split(ROWS)]
        nats = -float(torch.cat(batches).double().mean())
        shift = float((batches[0][:1] - logprobs(network, rows[:1])).abs().mean())
        print(f"| {name} | {nats:.4f} | {math.exp(nats):.2f} | {shift:.3f} |", flush=True)


if __name__ == "__main__":
    main()
