"""Trains a LoRA adapter with TRL or Unsloth, in the fastest set-up that we know. It runs in the peer's environment.

These defaults are changed: the weights are in bfloat16, gradient checkpointing is off, AdamW is fused, and nothing is
saved or reported during training. DPO computes its reference beforehand. TRL uses Liger's kernels if they are
installed, and for SFT it pads nothing, with the flash kernel inside torch in place of the flash-attn package.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
from pathlib import Path
from typing import Any

TARGETS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
MAX_LENGTH = 2048
NUM_SAMPLES = 8


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("toolkit", choices=("trl", "unsloth"))
    parser.add_argument("algorithm", choices=("sft", "dpo", "grpo"))
    parser.add_argument("model")
    parser.add_argument("rows", type=Path)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--micro-batch-size", type=int, required=True)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--num-rows", type=int)
    parser.add_argument("--quantize", action="store_true")
    parser.add_argument("--new-tokens", type=int)
    parser.add_argument("--sampler", choices=("static", "continuous"), help="GRPO's default is plain `generate`")
    return parser.parse_args()


def attend_without_padding(
    _module: Any, query: Any, key: Any, value: Any, attention_mask: Any, scaling: float | None = None, **kwargs: Any
) -> tuple[Any, None]:
    import torch

    ends, longest = kwargs["cu_seq_lens_q"], kwargs["max_length_q"]
    states = [each[0].transpose(0, 1).to(torch.bfloat16) for each in (query, key, value)]
    output = torch.ops.aten._flash_attention_forward(
        *states, ends, ends, longest, longest, 0.0, True, False, scale=scaling
    )
    return output[0][None], None


def load_with_unsloth(args: argparse.Namespace) -> tuple[Any, Any]:
    from unsloth import FastLanguageModel  # pyright: ignore[reportMissingImports]

    model, tokenizer = FastLanguageModel.from_pretrained(
        args.model, max_seq_length=MAX_LENGTH, load_in_4bit=args.quantize, use_gradient_checkpointing=False
    )
    model = FastLanguageModel.get_peft_model(
        model, r=args.rank, lora_alpha=2 * args.rank, target_modules=TARGETS, use_gradient_checkpointing=False
    )
    return model, tokenizer


def load_with_transformers(args: argparse.Namespace, *, on_gpu: bool) -> tuple[Any, Any]:
    import torch
    import transformers

    transformers.AttentionInterface.register("varlen", attend_without_padding)
    options: dict[str, Any] = {}
    if on_gpu:
        attention = "varlen" if args.algorithm == "sft" else "sdpa"
        options = {"dtype": torch.bfloat16, "device_map": "cuda", "attn_implementation": attention}
    if args.quantize:
        options["quantization_config"] = transformers.BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_compute_dtype=torch.bfloat16,
            bnb_4bit_use_double_quant=True,
        )
    model = transformers.AutoModelForCausalLM.from_pretrained(args.model, **options)
    return model, transformers.AutoTokenizer.from_pretrained(args.model)


def read_rows(args: argparse.Namespace, tokenizer: Any) -> list[dict[str, Any]]:
    """Demonstrations are tokenised here, so that every toolkit trains on the same tokens."""
    rows: list[dict[str, Any]] = []
    for line in args.rows.read_bytes().splitlines()[: args.num_rows]:
        row = {
            name: [{"role": "user" if name == "prompt" else "assistant", "content": text}]
            for name, text in json.loads(line).items()
        }
        if args.algorithm == "sft":
            start = len(tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True, return_dict=False))
            ids = tokenizer.apply_chat_template(row["prompt"] + row["response"], return_dict=False)
            row = {"input_ids": ids, "completion_mask": [0] * start + [1] * (len(ids) - start)}
        rows.append(row)
    return rows


def choose_algorithm_settings(args: argparse.Namespace) -> dict[str, Any]:
    if args.algorithm == "sft":
        return {"max_length": MAX_LENGTH, "completion_only_loss": True}
    if args.algorithm == "dpo":
        return {"max_length": MAX_LENGTH, "precompute_ref_log_probs": True}

    # The batch counts responses here, and prompts in the arguments.
    settings = {"per_device_train_batch_size": NUM_SAMPLES * args.micro_batch_size, "num_generations": NUM_SAMPLES}
    samplers = {
        "static": {"cache_implementation": "static"},
        "continuous": {
            "use_transformers_continuous_batching": True,
            "transformers_continuous_batching_config": {"max_memory_percent": 0.1},  # Other jobs share the GPU.
        },
    }
    return settings | {"max_completion_length": args.new_tokens} | samplers.get(args.sampler, {})


def main() -> None:
    args = parse_arguments()
    if args.toolkit == "unsloth":  # It must patch the other libraries before they are imported.
        model, tokenizer = load_with_unsloth(args)
    import datasets
    import peft
    import torch
    import trl  # pyright: ignore[reportMissingImports]

    on_gpu = torch.cuda.is_available()
    settings: dict[str, Any] = {
        "output_dir": "run",
        "max_steps": args.steps,
        "per_device_train_batch_size": args.micro_batch_size,
        "gradient_accumulation_steps": args.batch_size // args.micro_batch_size,
        "learning_rate": 1e-4,
        "bf16": on_gpu,
        "use_cpu": not on_gpu,
        "gradient_checkpointing": False,
        "optim": "adamw_torch_fused",
        "report_to": [],
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    settings |= choose_algorithm_settings(args)

    arguments: dict[str, Any] = {}
    if args.toolkit == "trl":
        model, tokenizer = load_with_transformers(args, on_gpu=on_gpu)
        lora = peft.LoraConfig(r=args.rank, lora_alpha=2 * args.rank, target_modules=TARGETS, task_type="CAUSAL_LM")
        arguments = {"peft_config": lora}
        settings["use_liger_kernel"] = on_gpu and importlib.util.find_spec("liger_kernel") is not None
        if on_gpu and args.algorithm == "sft":
            settings |= {"padding_free": True, "max_length": None}

    if args.algorithm == "grpo":
        arguments["reward_funcs"] = lambda completions, **_: [len(set(each[0]["content"])) / 32 for each in completions]

    config, trainer = (getattr(trl, f"{args.algorithm.upper()}{kind}") for kind in ("Config", "Trainer"))
    rows = datasets.Dataset.from_list(read_rows(args, tokenizer))
    trainer = trainer(model, args=config(**settings), train_dataset=rows, processing_class=tokenizer, **arguments)
    trainer.train()
    trainer.save_model("run/model")


if __name__ == "__main__":
    main()
