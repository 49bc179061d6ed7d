"""Measures the CPU time and activation memory of one training step, with and without Fairlead's CPU kernels.

    make bench NAME=cpu-kernels ARGS="--repeats 15"

A step is a forward and backward pass of a random Llama in fp32, with the chunked head, on one thread. Steps with and
without the kernels alternate and are compared in pairs, so load on a shared machine affects both. Each kind of
kernel is measured alone, and then all together.
"""

from __future__ import annotations

import argparse
import copy
import statistics
import time
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file

from fairlead.models import patches
from fairlead.models.fast import kernels
from fairlead.models.lm_head import head_logprobs

BENCHMARKS = Path(__file__).parents[1]
SHAPES = {
    "S, 4 x 512 tokens": {"hidden_size": 256, "intermediate_size": 688, "num_attention_heads": 4},
    "M, 4 x 512 tokens": {"hidden_size": 512, "intermediate_size": 1376, "num_attention_heads": 8},
}
KINDS = {"norm": "RMSNorm", "gated MLP": "MLP", "rotary": "Attention"}


def build_model(sizes: dict[str, int]) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    config = AutoConfig.for_model("llama", vocab_size=8192, num_hidden_layers=4, **sizes)
    config.num_key_value_heads = config.num_attention_heads
    return AutoModelForCausalLM.from_config(config, attn_implementation="sdpa")


def copy_with_kernels(plain: Any, kinds: list[str]) -> Any:
    fast = copy.deepcopy(plain)
    kernels.patch(fast, kernels.CPU_KERNELS)
    for module in fast.modules():
        if not any(type(module).__name__.endswith(KINDS[kind]) for kind in kinds):
            patches.discard(module, patches.Patch.KERNEL)
    return fast


def step(network: Any, ids: torch.Tensor) -> tuple[float, int, float]:
    """Run one step and return its CPU seconds, the bytes that the backbone saves for the backward pass, and the
    loss.
    """
    parameter_storages = {p.untyped_storage().data_ptr() for p in network.parameters()}
    saved_bytes: dict[int, int] = {}

    def record(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in parameter_storages:
            saved_bytes[storage.data_ptr()] = storage.nbytes()
        return tensor

    start = time.process_time()
    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        hidden = network.get_decoder()(input_ids=ids, use_cache=False).last_hidden_state[:, :-1].flatten(0, 1)
    loss = -head_logprobs(network, hidden, ids[:, 1:].flatten())[0].mean()
    loss.backward()
    seconds = time.process_time() - start
    network.zero_grad()
    return seconds, sum(saved_bytes.values()), float(loss.detach())


def compare(case: str, plain: Any, fast: Any, ids: torch.Tensor, repeats: int) -> list[dict[str, Any]]:
    pairs = [(step(fast, ids), step(plain, ids)) for _ in range(repeats + 2)][2:]
    ratios = sorted(theirs[0] / ours[0] for ours, theirs in pairs)
    agree = all(abs(ours[2] - theirs[2]) <= 1e-6 * theirs[2] for ours, theirs in pairs)
    common = {"case": case, "peer_name": "transformers' modules", "repeats": repeats, "agree": agree}
    ours, theirs = (statistics.median(pair[side][0] for pair in pairs) for side in (0, 1))
    speed = {"ours": ours, "peer": theirs, "ratio": statistics.median(ratios)}
    quartiles = {"ratio_low": ratios[len(ratios) // 4], "ratio_high": ratios[-1 - len(ratios) // 4]}
    kept = {"ours": pairs[0][0][1] / 1e6, "peer": pairs[0][1][1] / 1e6, "ratio": pairs[0][0][1] / pairs[0][1][1]}
    return [
        {**common, "metric": "CPU seconds of a step, quartiles", "unit": "s", **speed, **quartiles},
        {**common, "metric": "kept for the backward pass", "unit": "MB", **kept},
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--out", type=Path, default=BENCHMARKS / "results" / "kernels.json")
    settings = parser.parse_args()
    torch.set_num_threads(1)
    cases: list[dict[str, Any]] = []
    for shape, sizes in SHAPES.items():
        plain = build_model(sizes)
        ids = torch.randint(8192, (4, 512), generator=torch.Generator().manual_seed(0))
        for kinds in ([kind] for kind in KINDS):
            cases += compare(
                f"{shape}, {kinds[0]} alone", plain, copy_with_kernels(plain, kinds), ids, settings.repeats
            )
        cases += compare(f"{shape}, all", plain, copy_with_kernels(plain, list(KINDS)), ids, settings.repeats)
        for row in cases[-8:]:
            print(f"{row['case']:36} {row['metric']:34} {row['ours']:9.3f} {row['peer']:9.3f} {row['ratio']:.3f}")
    command = f"make bench NAME=cpu-kernels ARGS='--repeats {settings.repeats}'"
    results_file.write(settings.out, command, cases, ("torch", "transformers"), threads=1)


if __name__ == "__main__":
    main()
