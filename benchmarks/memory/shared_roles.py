"""Compares the peak memory of PPO with four roles on one base model with SFT with LoRA, and with four model copies.

    make bench NAME=memory                                  300 million parameters
    make bench NAME=memory ARGS="--layers 2 --width 64"     a quick check with a small model
    make bench NAME=memory ARGS="run ppo KEY=VALUE..."      a single run, printed as JSON

Each case calls `fairlead.train` in its own process. Its result is the peak resident memory (VmHWM) minus the
resident memory after all imports and a first backward pass. The model is random, and the rows consist of random
one-token words, so all cases see rows of the same length. Two tiny PPO setups are also compared by their scores over
several seeds.
"""

from __future__ import annotations

import argparse
import importlib
import itertools
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from benchmarks.common import results_file

import fairlead
from fairlead.algorithms import find
from fairlead.config import ScratchSection
from fairlead.models.loading.scratch import build, train_tokenizer
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import plan_run
from fairlead.run.settings.resolve import resolve

BENCHMARKS = Path(__file__).resolve().parents[1]
WORDS = ["".join(letters) for letters in itertools.product("bdfgk", "aeiou", "lmnrst")]
LIKED, DISLIKED = WORDS[:75], WORDS[75:]
"""The words of the chosen and of the rejected responses."""
ENVIRONMENT = {"MALLOC_MMAP_THRESHOLD_": "1000000", "TOKENIZERS_PARALLELISM": "false", "HF_HUB_OFFLINE": "1"}
"""Makes the allocator return freed tensors to the system in every case."""
ADAPTER = {"rank": 16, "alpha": 32, "dropout": 0.0}
LAYOUTS: dict[str, dict[str, Any]] = {
    "shared": {"model.roles": "shared", "ppo.value": {"backbone": "policy"}},
    "value adapter": {"model.roles": "shared", "ppo.value": {"backbone": "adapter"}},
    "separate": {"model.roles": "separate", "ppo.value": {"backbone": "model"}},
}
STEPS = 2
"""The number of optimizer steps. The second step runs with the optimizer state that the first one allocated."""
ONLY_STEPS = {"train.safeguards": False, "optim.learning_rate": 1e-4}
"""Leaves out PPO's calibration and steering, which take several times as long as its two steps."""


# --- one run, in a process of its own ------------------------------------------------------------------------------


def run(algorithm: str, settings: list[str]) -> dict[str, Any]:
    """Train in this process and return the memory usage in bytes, with other statistics of the run."""
    warm_up()
    baseline = read_memory("VmRSS")
    result = fairlead.train(algorithm, settings)
    peak = read_memory("VmHWM")
    rows = [json.loads(line) for line in (result.path / "metrics.jsonl").read_text().splitlines()]
    return {
        "path": str(result.path),
        "imports": baseline,
        "peak": peak - baseline,
        "tokens": result.summary["tokens"],
        "seconds": result.summary["seconds"],
        "scores": [row["objective/scores"] for row in rows if "objective/scores" in row],
        "base": base_bytes(result.model),
        **forecast_memory(algorithm, settings),
    }


def warm_up() -> None:
    """Import everything that a run needs, and let torch allocate its threads and buffers."""
    for name in ("peft", "bitsandbytes", "transformers.models.llama.modeling_llama"):
        importlib.import_module(name)
    layer = torch.nn.Linear(64, 64)
    layer(torch.ones(64, 64)).sum().backward()


def read_memory(field: str) -> int:
    """Return VmRSS (the current resident memory) or VmHWM (its peak) in bytes."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024
    raise KeyError(field)


def base_bytes(network: Any) -> int:
    """Return the size of the base model: its non-adapter parameters and their quantisation scales."""
    tensors: list[Any] = []
    for name, parameter in network.named_parameters():
        if ".lora_" not in name:
            state = getattr(parameter, "quant_state", None)
            scales = [] if state is None else [state.absmax, state.code]
            if state is not None and state.nested:
                scales += [state.state2.absmax, state.state2.code, state.offset]
            tensors += [parameter.data, *scales]
    return sum({t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in tensors}.values())


def forecast_memory(algorithm: str, settings: list[str]) -> dict[str, int]:
    """Return the base model's size and the peak memory that `fairlead inspect` forecasts."""
    plan = plan_run(resolve(algorithm, settings).recipe, find(algorithm), build_models)
    base = sum(part.weights for part in plan.parts if part.role in ("base", "policy"))
    return {"base_planned": base, "peak_planned": plan.peak_bytes}


def run_in_subprocess(algorithm: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Call `run` in a new process."""
    pairs = [f"{key}={json.dumps(value)}" for key, value in settings.items()]
    command = [sys.executable, "-m", "benchmarks.memory.shared_roles", "run", algorithm, *pairs]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, env=os.environ | ENVIRONMENT)
    if process.returncode:
        raise SystemExit(f"{' '.join(command)} failed")
    return json.loads(process.stdout.splitlines()[-1])


# --- model and data ------------------------------------------------------------------------------------------------


def pairs(number: int, prompt: int, response: int) -> list[dict[str, str]]:
    """Build rows with exactly ``prompt`` and ``response`` tokens, including the EOS token."""
    rng = random.Random(0)

    def text(length: int, words: list[str]) -> str:
        return " ".join(rng.choices(words, k=length))

    return [
        {
            "prompt": text(prompt, WORDS),
            "chosen": text(response - 1, LIKED),
            "rejected": text(response - 1, DISLIKED),
        }
        for _ in range(number)
    ]


def write_rows(folder: Path, rows: list[dict[str, str]]) -> dict[str, str]:
    """Write the rows in the format of each algorithm, and return the paths by algorithm."""
    folder.mkdir()
    sides = [(row["prompt"], row[side]) for row in rows for side in ("chosen", "rejected")]
    by_algorithm = {
        "reward": rows,
        "sft": [{"prompt": prompt, "response": response} for prompt, response in sides],
        "ppo": [{"prompt": row["prompt"]} for row in rows],
    }
    for name, algorithm_rows in by_algorithm.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in algorithm_rows), "utf-8")
    return {name: str(folder / f"{name}.jsonl") for name in by_algorithm}


def write_base(folder: Path, rows: list[dict[str, str]], width: int, layers: int) -> int:
    """Save a random Llama with a tokenizer that covers every word, and return its number of parameters."""
    tokenizer = train_tokenizer((text for row in rows for text in row.values()), 2048, 512)
    for row in rows:
        for name, words in row.items():
            assert len(tokenizer(words).input_ids) == len(words.split()), f"{name} is not one token per word"
    heads = max(1, width // 64)
    scratch = ScratchSection(hidden_size=width, num_layers=layers, num_heads=heads, context_length=512)
    model = build(scratch, tokenizer, 0, torch.float32)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return sum(parameter.numel() for parameter in model.parameters())


# --- the cases -----------------------------------------------------------------------------------------------------


def memory_cases(folder: Path, args: argparse.Namespace) -> list[dict[str, Any]]:
    rows = pairs(256, args.length - args.new_tokens, args.new_tokens)
    files = write_rows(folder / "rows", rows)
    num_parameters = write_base(folder / "base", rows, args.width, args.layers)
    common = {
        "run.directory": str(folder / "runs"),
        "model.path": str(folder / "base"),
        "model.device": "cpu",
        "model.adapter": ADAPTER,
        "data.template": "plain",
        "data.max_length": args.length,
        "data.eval_fraction": 0,
        "train.steps": STEPS,
        "train.batch_size": 2 * args.tokens // args.length,
        "train.micro_batch_tokens": args.tokens,
        "train.num_samples": 0,
        "tracking.console": False,
    }

    def measure(algorithm: str, name: str, **overrides: Any) -> list[dict[str, Any]]:
        settings = {**common, "data.path": files[algorithm], **overrides}
        results: list[dict[str, Any]] = []
        for repeat in range(args.repeats):
            results.append(run_in_subprocess(algorithm, {**settings, "run.name": f"{name} {repeat}"}))
            print(f"{name}: {results[-1]['peak'] / 1e6:,.0f} MB, {results[-1]['seconds']:.0f} s", file=sys.stderr)
        return results

    sft = measure("sft", "sft")
    reward = measure("reward", "reward")
    ppo = {
        **ONLY_STEPS,
        "model.path": sft[0]["path"],
        "data.max_prompt_length": args.length - args.new_tokens,
        "ppo.reward": reward[0]["path"],
        "ppo.rollout_size": common["train.batch_size"],
        "ppo.num_samples": 1,
        "ppo.generation_batch_size": args.tokens // args.length,
        "ppo.epochs": STEPS,
        "ppo.max_new_tokens": args.new_tokens,
    }
    layouts = {name: measure("ppo", name, **ppo, **layout) for name, layout in LAYOUTS.items()}
    nf4 = {"model.quantize": {"bits": 4, "type": "nf4"}}
    layouts["nf4"] = measure("ppo", "nf4", **ppo, **LAYOUTS["shared"], **nf4)
    shared, copies = layouts["shared"], layouts["separate"]
    shared_fields = {"parameters": num_parameters, "repeats": args.repeats}
    case_name = "PPO, four roles on one base"
    # Both layouts start from the same policy, so the responses and scores of the first round must match.
    same = abs(shared[0]["scores"][0] - copies[0]["scores"][0]) < 1e-4
    cases = [
        {**shared_fields, "case": case_name, "peer_name": "SFT with LoRA", "limit": 1.25, **compare_peaks(shared, sft)},
        {
            **shared_fields,
            "case": case_name,
            "peer_name": "PPO, four copies",
            "limit": 0.45,
            **compare_peaks(shared, copies, same=same),
        },
        {
            **shared_fields,
            "case": f"{case_name}, value adapter",
            "peer_name": "SFT with LoRA",
            **compare_peaks(layouts["value adapter"], sft),
        },
        {
            **shared_fields,
            "case": f"{case_name} in nf4",
            "peer_name": f"{case_name} in fp32",
            **compare_peaks(layouts["nf4"], shared),
        },
    ]
    for case, results in ((case_name, shared[0]), (f"{case_name} in nf4", layouts["nf4"][0])):
        actual, plan = results["base"], results["base_planned"]
        cases.append(
            {
                **shared_fields,
                "case": case,
                "metric": "bytes of the base",
                "unit": "B",
                "ours": actual,
                "peer": plan,
                "peer_name": "fairlead inspect",
                "ratio": actual / plan,
                "agree": actual == plan,
            }
        )
    return cases


def compare_peaks(ours: list[dict[str, Any]], peers: list[dict[str, Any]], *, same: bool = True) -> dict[str, Any]:
    """Compare two sets of peaks. They agree if ``same`` is true and the token counts are within 5%, since responses
    may end early.
    """
    ratios = [one["peak"] / other["peak"] for one, other in itertools.product(ours, peers)]
    our_peak, peer_peak = (statistics.median(result["peak"] for result in side) for side in (ours, peers))
    return {
        "metric": "peak memory",
        "unit": "MB",
        "ours": round(our_peak / 1e6, 1),
        "peer": round(peer_peak / 1e6, 1),
        "ratio": round(our_peak / peer_peak, 3),
        "ratio_low": round(min(ratios), 3),
        "ratio_high": round(max(ratios), 3),
        "ours_planned": round(ours[0]["peak_planned"] / 1e6, 1),
        "peer_planned": round(peers[0]["peak_planned"] / 1e6, 1),
        "agree": same and abs(ours[0]["tokens"] / peers[0]["tokens"] - 1) < 0.05,
    }


def score_case(folder: Path, seeds: int, steps: int) -> dict[str, Any]:
    """Check that shared and separate roles reach the same score from the same tiny model and reward."""
    files = write_rows(folder / "tiny", pairs(512, 6, 12))
    common = {
        "run.directory": str(folder / "tiny"),
        "threads": 1,
        "model.device": "cpu",
        "data.template": "plain",
        "data.max_length": 24,
        "data.eval_fraction": 0,
        "train.batch_size": 32,
        "train.num_samples": 0,
        "tracking.console": False,
    }
    scratch = {"hidden_size": 32, "num_layers": 2, "num_heads": 4, "vocab_size": 800, "context_length": 64}
    scratch = {"model.path": None, "model.adapter": None, "model.scratch": scratch, "optim.learning_rate": 1e-2}
    base = run_in_subprocess(
        "sft", {**common, **scratch, "data.path": files["sft"], "run.name": "base", "train.steps": 100}
    )
    common |= {"model.path": base["path"], "model.adapter": {"rank": 8, "alpha": 16}, "optim.learning_rate": 3e-3}
    reward = run_in_subprocess(
        "reward", {**common, "data.path": files["reward"], "run.name": "reward", "train.steps": 30}
    )
    common |= {
        "data.path": files["ppo"],
        "data.limit": 64,
        "train.steps": steps,
        "ppo.reward": reward["path"],
        "ppo.rollout_size": 64,
        "ppo.num_samples": 1,
        "ppo.epochs": 2,
        "ppo.max_new_tokens": 12,
    }
    scores: dict[str, list[list[float]]] = {"shared": [], "separate": []}
    for seed, layout in itertools.product(range(seeds), scores):
        round_scores = run_in_subprocess(
            "ppo", {**common, **LAYOUTS[layout], "seed": seed, "run.name": f"{layout} {seed}"}
        )["scores"]
        scores[layout].append(round_scores)
        print(
            f"tiny, {layout}, seed {seed}: {round_scores[0]:.2f} to {last_quarter(round_scores):.2f}", file=sys.stderr
        )
    ours, peers = ([last_quarter(run) for run in scores[layout]] for layout in ("shared", "separate"))
    means = statistics.mean(ours), statistics.mean(peers)
    return {
        "case": f"PPO of a tiny model, {steps} steps",
        "metric": "score, mean of the last quarter of the rounds",
        "unit": "score",
        "ours": round(means[0], 3),
        "peer": round(means[1], 3),
        "peer_name": "PPO, four copies",
        "ratio": None,
        "repeats": seeds,
        "ours_seeds": [round(score, 3) for score in ours],
        "peer_seeds": [round(score, 3) for score in peers],
        "first_round": round(statistics.mean(run[0] for run in scores["shared"]), 3),
        "agree": min(peers) <= means[0] <= max(peers) and min(ours) <= means[1] <= max(ours),
    }


def last_quarter(scores: list[float]) -> float:
    return statistics.mean(scores[-max(1, len(scores) // 4) :])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=1024, help="hidden size; each attention head is 64 wide")
    parser.add_argument("--layers", type=int, default=24)
    parser.add_argument("--tokens", type=int, default=512, help="tokens per micro-batch")
    parser.add_argument("--length", type=int, default=128, help="tokens per row")
    parser.add_argument("--new-tokens", type=int, default=32, help="response tokens per row")
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds for the score comparison")
    parser.add_argument("--steps", type=int, default=64, help="steps per run in the score comparison")
    parser.add_argument("--out", type=Path, default=BENCHMARKS / "results" / "memory.json")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cases = [score_case(Path(folder), args.seeds, args.steps), *memory_cases(Path(folder), args)]
    for case in cases:
        print(f"{case['case']:45} {case['metric']:20} {case['ours']:>16,} {case['peer']:>16,} {case['ratio']}")
    shape = {name: getattr(args, name) for name in ("width", "layers", "tokens", "length", "new_tokens")}
    results_file.write(
        args.out,
        f"make bench NAME=memory ARGS={' '.join(sys.argv[1:])!r}",
        cases,
        ("torch", "transformers", "peft", "bitsandbytes"),
        environment=ENVIRONMENT,
        shape=shape | {"adapter": ADAPTER, "steps": STEPS},
        remark="Peaks are VmHWM minus the resident memory after all imports and a first backward pass.",
    )


if __name__ == "__main__":
    if sys.argv[1:2] == ["run"]:
        print(json.dumps(run(sys.argv[2], sys.argv[3:])))
    else:
        main()
