"""Measures the CPU time that default SFT spends per 12-megapixel photo before step 1, and what resuming decodes.

The model is a tiny Qwen2.5-VL with the published processor, so the time is that of the data. Each photo takes 3 MB of
temporary disk space.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import multiprocessing
import os
import shutil
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
from benchmarks.common import results_file
from PIL import Image, JpegImagePlugin
from tests.devices.rehearsals.models import save_model
from tests.devices.rehearsals.rows import DENSITY, PHOTO_SIZE
from tests.released.resume import stop_after_step

import fairlead
from fairlead.errors import Terminated
from fairlead.images.processor import GPU_SIZE
from fairlead.training import loop


def encode_photo() -> bytes:
    """Return a JPEG with smooth shapes and a sensor's noise, which is as large as a phone's."""
    random = np.random.default_rng(0)
    shapes = Image.fromarray(random.integers(20, 220, (100, 130, 3), dtype=np.uint8)).resize(PHOTO_SIZE)
    pixels = np.asarray(shapes) + random.integers(0, 10, (*PHOTO_SIZE[::-1], 1), dtype=np.uint8)
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, "JPEG", quality=92)
    return buffer.getvalue()


def write_inputs(photo: bytes, count: int) -> None:
    save_model("Qwen2.5-VL-7B", "model")
    shutil.copy("model/shrunken/config.json", "model")
    content = bytearray(photo)
    with open("rows.jsonl", "w", encoding="utf-8") as file:
        for number in range(count):
            content[DENSITY] = number.to_bytes(4)
            Path(f"{number}.jpg").write_bytes(content)
            file.write(json.dumps({"prompt": "What is this?", "image": f"{number}.jpg", "response": "Sky."}) + "\n")


def train_until(step: int) -> tuple[float, list[Any]]:
    """Return the CPU seconds of all threads and workers before the first gradient, and the decoded photos."""
    decoded: list[Any] = []
    times = [sum(os.times()[:4])]
    backward = loop.backward

    def record_decoding(image: Any) -> None:
        if "comment" not in image.info:  # Reduced copies have one.
            decoded.append(image.info["jfif_density"])

    def record_time(*args: Any, **kwargs: Any) -> Any:
        times.append(sum(os.times()[:4]))
        return backward(*args, **kwargs)

    with (
        patch.object(JpegImagePlugin.JpegImageFile, "load_end", record_decoding),
        patch.object(loop, "backward", record_time),
        stop_after_step(step),
        contextlib.suppress(Terminated),
    ):
        fairlead.train("sft", {"data.image_size": GPU_SIZE}, model="model", data="rows.jsonl")
    return times[1] - times[0], decoded


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--photos", type=int, default=6400, help="from this number on, 2 %% are held out")
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "photos.json")
    arguments = parser.parse_args()
    photo = encode_photo()
    started = time.process_time()
    Image.open(io.BytesIO(photo)).load()
    decoding_seconds = time.process_time() - started
    cases: list[dict[str, Any]] = []
    seen: set[Any] = set()
    with TemporaryDirectory() as folder, contextlib.chdir(folder):
        os.environ["XDG_CACHE_HOME"] = str(Path(folder, "cache"))
        write_inputs(photo, arguments.photos)
        for step, name in enumerate(("new", "resumed"), start=1):
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                seconds, decoded = process.submit(train_until, step).result()
            cases.append(
                {
                    "case": name,
                    "cpu_ms_per_photo": round(1000 * seconds / arguments.photos, 1),
                    "decoded": len(decoded),
                    "decoded_again": len(decoded) - len(set(decoded) - seen),
                }
            )
            seen.update(decoded)
        copy_bytes = max(path.stat().st_size for path in Path("cache/fairlead/images").iterdir())
    facts = {
        "photos": arguments.photos,
        "photo_bytes": len(photo),
        "copy_bytes": copy_bytes,
        "pillow_decoding_ms": round(1000 * decoding_seconds),
    }
    command = " ".join(["python -m benchmarks.speed.photos", *sys.argv[1:]])
    results_file.write(arguments.out, command, cases, ["torch", "transformers", "pillow"], **facts)
    print(facts, *cases, sep="\n")


if __name__ == "__main__":
    main()
