"""Measures training and decoding with SmolLM2-135M-Instruct, and records one of its responses on the device.

For a machine without network access, ``python -m benchmarks.gpu.real`` writes the model in parts next to this file.
The benchmark joins the parts on that machine.
"""

from __future__ import annotations

import shutil
import tarfile
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common import inputs
from benchmarks.gpu import device as machine
from benchmarks.gpu import rollouts, training
from benchmarks.gpu.formulas import FULL, LORA
from benchmarks.gpu.results import Case
from benchmarks.gpu.sizes import SIZES, tokenizer

NAME = "SmolLM2-135M"
CARRIED = Path(__file__).with_name("carried")
PART = 60_000_000
"""The maximum size of a part in bytes."""
QUESTION = "What is the capital of France?"


def split(file: Path, folder: Path, size: int = PART) -> list[Path]:
    """Split a file into parts of at most ``size`` bytes, whose names include the number of parts."""
    content = file.read_bytes()
    pieces = [content[start : start + size] for start in range(0, len(content), size)]
    folder.mkdir(parents=True, exist_ok=True)
    paths = [folder / f"{file.name}.{number}-of-{len(pieces)}" for number in range(1, len(pieces) + 1)]
    for path, piece in zip(paths, pieces, strict=True):
        path.write_bytes(piece)
    return paths


def joined(folder: Path, target: Path) -> Path:
    """Join the parts in ``folder`` into ``target``. Raise FileNotFoundError if one is missing."""
    parts = sorted(folder.glob("*-of-*"), key=lambda path: int(path.suffix[1:].partition("-")[0]))
    if not parts or len(parts) != int(parts[0].name.rpartition("-")[2]):
        raise FileNotFoundError(
            f"{folder} holds {len(parts)} parts of {NAME}: write them with python -m benchmarks.gpu.real where there "
            "is a network, and bring them all"
        )
    target.write_bytes(b"".join(part.read_bytes() for part in parts))
    return target


def real(job: Mapping[str, Any]) -> Iterator[Callable[[], Case]]:
    """Run the stages on the pretrained weights, with the same row lengths as for the random models."""
    work = Path(job["work"]) / "real"
    work.mkdir(exist_ok=True)
    folder = unpack_model(work / "model") if CARRIED.is_dir() else inputs.real_model()
    size = "SmolLM2, few rows" if job["size"] == "tiny" else "SmolLM2"
    real_job = {**job, "work": str(work), "size": size}
    write_base(work / "base", folder, size)
    yield partial(answer, folder, job["device"])
    for mode in (FULL, LORA):
        yield partial(add_model_name, lambda mode=mode: next(training.sft({**real_job, "mode": mode})))
    for measure in rollouts.decode(real_job):
        yield partial(add_model_name, measure)


def unpack_model(folder: Path) -> Path:
    if not folder.is_dir():
        shutil.unpack_archive(joined(CARRIED, folder.with_suffix(".tar")), folder, filter="data")
    return folder


def write_base(base: Path, folder: Path, size: str) -> None:
    """Save the weights in bf16 with a word-level tokenizer, so that the rows have exact lengths."""
    import torch
    from transformers import AutoModelForCausalLM

    if not base.is_dir():
        AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).save_pretrained(base)
        tokenizer(SIZES[size].shape.vocab_size).save_pretrained(base)


def add_model_name(measure: Callable[[], Case]) -> Case:
    case = measure()
    case.name = f"{NAME}, {case.name}"
    return case


def answer(folder: Path, device: str) -> Case:
    """Record the greedy response to a question, so that a reader of the results can check it."""
    from fairlead.config import ModelSection
    from fairlead.data.rendering.render import Renderer
    from fairlead.models.loading.load import load_base, load_tokenizer
    from fairlead.models.roles import Models
    from fairlead.rollout.engines.native import NativeSampler
    from fairlead.types import Prompt, Sampling
    from fairlead.utils.devices import pick_device

    chat_tokenizer = load_tokenizer(str(folder))
    base = load_base(ModelSection(path=str(folder)), chat_tokenizer, None, seed=0, device=pick_device(device))
    sampler = NativeSampler(Models(base, ("policy",)), Renderer(chat_tokenizer, template="chat", max_length=256))
    began = machine.now(device)
    (rollout,) = sampler.generate([Prompt(QUESTION)], sampling=Sampling(16, top_k=1), key=(0, "answer"))
    case = Case(
        f"{NAME}, an answer", notes={"question": QUESTION, "answer": chat_tokenizer.decode(rollout.response_ids)}
    )
    case.add("seconds", "s", machine.now(device) - began)
    return case


STAGES = {"real": real}

if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        archive_path = Path(directory, "model.tar")
        with tarfile.open(archive_path, "w", dereference=True) as archive:
            archive.add(inputs.real_model(), ".")
        print(*split(archive_path, CARRIED), sep="\n")
