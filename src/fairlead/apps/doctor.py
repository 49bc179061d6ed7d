"""`fairlead doctor`: describes the installation, and trains and samples on the real device, for a bug report."""

from __future__ import annotations

import os
import platform
import re
import shutil
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory

from fairlead import __version__
from fairlead.errors import FairleadError, describe_error
from fairlead.utils.extras import EXTRAS, list_missing

LIBRARIES = (
    "torch",
    "transformers",
    "peft",
    "datasets",
    "tokenizers",
    "bitsandbytes",
    "triton",
    "liger-kernel",
)
TINY_MODEL = (
    "model.path=null",
    "model.adapter=null",
    "model.scratch={hidden_size: 128, num_layers: 2, num_heads: 2, vocab_size: 300}",
)
NOT_TRIED = {
    "compiled_attention": "it needs a CUDA device, packed rows and model.attention=auto",
    "compiled_layers": "it is for long runs on a GPU, or model.compile=true",
    "joined_projections": "it needs a CUDA device and an adapter",
    "pass_graphs": "it needs a CUDA device and flash attention",
    "compiled_decoding": "it is for long runs on a GPU, or model.compile=true",
    "float16": "it is only for GPUs without bfloat16",
    "streaming_merge": "`fairlead merge` decides this",
}
ROWS = [{"prompt": "Name a bird.", "response": "The wren."}, {"prompt": "What is 2 + 2?", "response": "It is 4."}]


def run_doctor(model: str | None = None, settings: Sequence[str] = (), write: Callable[[str], None] = print) -> bool:
    """Write the report line by line, and return whether training and sampling worked."""

    def report(line: str) -> None:
        write(redact(line))

    try:
        for line in _describe_installation():
            report(line)
        with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            _try_model(model, settings, Path(folder), report)
    except Exception as error:
        report(f"FAILED: {error if isinstance(error, FairleadError) else describe_error(error)}")
        if not isinstance(error, FairleadError):
            report(traceback.format_exc())
        return False
    report("Training and sampling work.")
    return True


def redact(text: str) -> str:
    """Remove tokens, keys, passwords and the name of the home folder."""
    for name, value in os.environ.items():
        if len(value) >= 8 and re.search("TOKEN|KEY|SECRET|PASSWORD|CREDENTIAL", name.upper()):
            text = text.replace(value, "***")
    text = re.sub(r"\b(hf_[A-Za-z0-9]{20,}|sk-[\w-]{16,})|(?<=://)[^/\s]+(?=@)", "***", text)
    text = re.sub(r"(://[^\s?]+\?)\S+", r"\1***", text)
    return text.replace(f"{Path.home()}{os.sep}", f"~{os.sep}")


def _describe_installation() -> Iterator[str]:
    yield f"fairlead {__version__}, Python {platform.python_version()}, {platform.platform()}"
    for name in LIBRARIES:
        yield f"  {name}: {next((package.version for package in metadata.distributions(name=name)), 'not installed')}"
    yield f"  C compiler: {next(filter(shutil.which, ('cc', 'gcc', 'clang', 'cl')), 'not found')}"
    missing = [f"{extra} ({', '.join(names)})" for extra in EXTRAS if (names := list_missing(extra))]
    yield f"missing extras: {'; '.join(missing) or 'none'}"


def _try_model(model: str | None, settings: Sequence[str], folder: Path, report: Callable[[str], None]) -> None:
    import torch

    from fairlead.algorithms import find
    from fairlead.models.fast.fast_paths import FALLBACKS
    from fairlead.ops.onednn import cpu_name
    from fairlead.rollout.engines import open_sampler
    from fairlead.run.loading.build import PythonInputs, assemble
    from fairlead.run.settings.inherit import fetch_config
    from fairlead.run.settings.resolve import resolve
    from fairlead.training.gradient import backward
    from fairlead.training.optim import Optimizer
    from fairlead.types import Prompt, Sampling
    from fairlead.utils import devices

    fetch_config(model)
    start = TINY_MODEL if model is None else [f"model.path={model}"]
    recipe = resolve("sft", [*start, "data.path=null", "data.eval_fraction=0", "train.batch_size=2", *settings]).recipe
    device = devices.pick_device(recipe.model.device)
    algorithm = find("sft")
    free, total = devices.read_memory(device)
    report(f"device: {device} ({devices.get_name(device) or cpu_name()}), {torch.get_num_threads()} CPU threads")
    report(
        f"memory: {free / 1e9:.1f} of {total / 1e9:.1f} GB free; disk: {shutil.disk_usage('.').free / 1e9:.0f} GB free"
    )
    report(f"model: {model or 'a tiny random Llama'}")
    stage, _ = assemble(recipe, algorithm, PythonInputs(data=ROWS), folder, lambda line: report(f"  {line}"))
    models = stage.models
    report(f"  weights in {models.causal.dtype}, matmuls in {models.multiplies_in or models.causal.dtype}")
    try:
        started = time.perf_counter()
        optimizer = Optimizer(stage.recipe.optim, models.trainable, 1)
        loss = backward(models, algorithm.passes(recipe.settings), next(iter(algorithm.source(stage))))["loss"]
        norm = float(optimizer.clip())
        if not 0 < norm < float("inf"):
            raise FairleadError(f"the gradient norm is {norm}", hint="try model.dtype=float32 or model.device=cpu")
        optimizer.step(1)
        report(f"training step: loss {loss:.3f}, gradient norm {norm:.3g}, {time.perf_counter() - started:.1f} s")
        started = time.perf_counter()
        sampler = open_sampler("native", models, stage.renderer)
        (rollout,) = sampler.generate([Prompt(ROWS[0]["prompt"])], sampling=Sampling(8, 0.7, top_p=0.9), key=(0,))
        report(f"sample: {rollout.text!a}, {time.perf_counter() - started:.1f} s")
    finally:
        report("fast paths:")
        decisions = models.fast_paths.as_dict()
        for name in FALLBACKS:
            reason = decisions[name]["reason"] if name in decisions else NOT_TRIED.get(name, "not needed")
            report(f"  {name}: {'used' if reason is None else f'not used ({reason})'}")
