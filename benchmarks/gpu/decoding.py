"""Times the sampler's steps for tokens 257 to 384 of a response, with a LoRA adapter."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.gpu import inputs
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.formulas import decode_bytes, key_value_bytes
from benchmarks.gpu.processes import Job, run_job
from benchmarks.gpu.steps import lead_wave, read_result
from benchmarks.gpu.timed import summarise_profile, take_turn

MODELS = ("135M", "1B", "8B", "8B 4bit")
ROWS = (8, 64)
LENGTHS = (256, 384)
REHEARSAL_LENGTHS = (4, 12)
PROMPT = "Write a long story about the number {}."
ITEM_SIZE = 2


def time_decoding(bench: Bench, limits: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the figures of each model. All load and compile side by side, and then have the GPU in turn."""
    wave = bench.work / "decoding"
    wave.mkdir()
    lengths = REHEARSAL_LENGTHS if bench.is_rehearsal else LENGTHS
    jobs: dict[str, Job] = {}
    for name in MODELS[:1] if bench.is_rehearsal else MODELS:
        size, _, quantize = name.partition(" ")
        options = [str(wave), f"decoding {name}", inputs.write_model(bench, size), bench.device, quantize]
        command = [sys.executable, "-m", __name__, *options, *map(str, lengths)]
        jobs[name] = Job(f"decoding {name}", [command], bench.seconds)

    with ThreadPoolExecutor(len(jobs)) as pool:
        futures = {name: pool.submit(run_job, bench, job) for name, job in jobs.items()}
        lead_wave(wave, [(jobs[name], future) for name, future in futures.items()])
        for name, future in futures.items():
            result = {"case": name, **read_result(wave, jobs[name], future.result())}
            for batch in result.get("batches", ()):
                num_bytes = _count_step_bytes(bench, name, batch["rows"], result["prompt_tokens"], lengths)
                per_second = 1e3 * num_bytes / batch["step_ms"]
                batch["share_of_bandwidth"] = round(per_second / limits["bytes"]["measured"], 3)
            yield result


def _count_step_bytes(bench: Bench, name: str, rows: int, prompt: int, lengths: tuple[int, int]) -> float:
    """Return what a step must read in 16 bits, on average."""
    shape = inputs.get_shape(bench, name.partition(" ")[0])
    sizes = {
        "weights": ITEM_SIZE * (shape.layer_weights + shape.head_weights),
        "key_value": key_value_bytes(shape, ITEM_SIZE),
    }
    short, long = (decode_bytes(**sizes, prompts=[prompt] * rows, responses=[length] * rows) for length in lengths)
    return (long - short) / (lengths[1] - lengths[0])


def _measure(wave: str, name: str, path: str, device: str, quantize: str, *limits: str) -> None:
    import torch
    from benchmarks.gpu.device import seconds

    from fairlead.config import ModelSection
    from fairlead.data.rendering.render import Renderer
    from fairlead.models.loading.tokenizer import load_tokenizer
    from fairlead.models.precision import choose_autocast_dtype
    from fairlead.models.roles import Models
    from fairlead.models.start import load_base
    from fairlead.rollout.engines.native import NativeSampler
    from fairlead.rollout.sampling.decoding import release_sampling_memory
    from fairlead.types import Prompt, Sampling

    short, long = map(int, limits)
    section = ModelSection.model_validate({"path": path, "adapter": "lora", "quantize": quantize or None})
    tokenizer = load_tokenizer(path)
    base = load_base(section, tokenizer, None, seed=0, device=torch.device(device))
    autocast = choose_autocast_dtype(section, torch.device(device))
    models = Models(base, ("policy",), adapter=section.adapter, autocast=autocast)
    for weight in models.trainable.values():  # A new adapter would change nothing.
        torch.nn.init.normal_(weight, std=0.005)
    renderer = Renderer(tokenizer, template="chat", max_length=1024)
    prompts = [Prompt(PROMPT.format(100 + number)) for number in range(max(ROWS))]

    def sample(rows: int, length: int, top_p: float = 1.0) -> None:
        sampling = Sampling(length, top_p=top_p, min_new_tokens=length)
        NativeSampler(models, renderer, rows=rows).generate(prompts[:rows], sampling=sampling, key=(0,))

    def time_steps(rows: int, top_p: float = 1.0) -> dict[str, Any]:
        def time_call(length: int, warmup: int) -> float:
            return min(seconds(device, lambda: sample(rows, length, top_p), repeats=2, warmup=warmup))

        whole = time_call(long, warmup=1)
        step_seconds = (whole - time_call(short, warmup=0)) / (long - short)
        return {
            "rows": rows,
            "is_compiled": models.backend.compiles,
            "top_p": top_p,
            "step_ms": round(1e3 * step_seconds, 3),
            "tokens_per_second": round(rows / step_seconds),
            "whole_call_seconds": round(whole, 3),
        }

    def set_compiled(compiles: bool) -> None:
        models.backend = replace(models.backend, compiles=compiles)
        release_sampling_memory(models)

    set_compiled(device != "cpu")
    (start_seconds,) = seconds(device, lambda: sample(2, 2), repeats=1, warmup=0)
    result: dict[str, Any] = {"start_seconds": round(start_seconds, 1)}
    result["prompt_tokens"] = len(renderer.prompt_ids(prompts[:1])[0])

    with take_turn(Path(wave), name):
        result["batches"] = [time_steps(rows) for rows in ROWS]
        activity = torch.profiler.ProfilerActivity
        with torch.profiler.profile(activities=[activity.CPU if device == "cpu" else activity.CUDA]) as profiler:
            sample(max(ROWS), short)
        result["profile"] = summarise_profile(profiler, short)

        if "8B" not in name:  # Its matmuls hide both differences, and it takes the longest.
            result["batches"].append(time_steps(max(ROWS), top_p=0.9))
            set_compiled(False)
            result["batches"].append(time_steps(max(ROWS)))

    result["fast_paths"] = models.fast_paths.as_dict()
    Path(wave, f"{name}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    _measure(*sys.argv[1:])
