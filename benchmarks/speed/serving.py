"""Compares the tokens per second of `fairlead serve` and `transformers serve` with eight concurrent clients.

Both serve the same model in float32 on one device, one after the other. Each client sends its requests in turn, and
asks for greedy replies. A server's figure is the tokens that it reports, divided by the time until its last reply.
"""

from __future__ import annotations

import argparse
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import openai
from benchmarks.common import results_file
from benchmarks.common.inputs import real_model

from fairlead.utils.devices import pick_device

NUM_CLIENTS = 8
TOPICS = ("tides", "bread", "volcanoes", "chess", "vaccines", "bridges", "the moon", "printing")
QUESTIONS = ("Explain {} in detail.", "I am writing a long article about {} for a school. What should it cover?")
START_SECONDS = 300


def list_commands(model: str) -> dict[str, list[str]]:
    device = pick_device("auto")
    dtype = "float32" if device.type == "cpu" else "auto"
    peer = [
        sys.executable,
        "-m",
        "transformers.cli.transformers",
        "serve",
        model,
        f"--device={device}",
        "--dtype",
        dtype,
    ]
    return {
        "fairlead serve": [sys.executable, "-m", "fairlead", "serve", model, "--engine=transformers"],
        "transformers serve": peer,
        # On a CPU, its cache would otherwise take most of the main memory.
        "transformers serve --continuous-batching": [*peer, "--continuous-batching", "--cb-num-blocks=64"],
    }


@contextmanager
def start_server(command: Sequence[str], model: str) -> Iterator[openai.OpenAI]:
    """Yield a client once the server has answered a first request, which is not timed."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0, timeout=START_SECONDS)
    with TemporaryFile() as log:
        process = subprocess.Popen([*command, "--host=127.0.0.1", f"--port={port}"], stdout=log, stderr=log)
        try:
            deadline = time.monotonic() + START_SECONDS
            while not is_answering(client, model):
                if process.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    raise RuntimeError(f"the server has not started:\n{log.read().decode()[-2000:]}")
                time.sleep(0.5)
            yield client
        finally:
            process.terminate()
            process.wait()


def is_answering(client: openai.OpenAI, model: str) -> bool:
    try:
        ask(client, model, "Hello.", 4)
    except openai.APIConnectionError:
        return False
    return True


def ask(client: openai.OpenAI, model: str, question: str, max_tokens: int) -> tuple[str, int]:
    """Return the reply and its number of tokens."""
    messages: Any = [{"role": "user", "content": question}]
    reply = client.chat.completions.create(model=model, messages=messages, max_tokens=max_tokens, temperature=0)
    assert reply.usage is not None
    return (reply.choices[0].message.content or "").strip(), reply.usage.completion_tokens


def measure(client: openai.OpenAI, model: str, max_tokens: int) -> tuple[list[str], int, float]:
    """Return the replies, their tokens and the seconds. The limits differ, so requests join a running batch."""

    def converse(number: int) -> list[tuple[str, int]]:
        send = partial(ask, client, model, max_tokens=max_tokens - 2 * number)
        return [send(question.format(TOPICS[number])) for question in QUESTIONS]

    started = time.perf_counter()
    with ThreadPoolExecutor(NUM_CLIENTS) as pool:
        replies = [reply for own in pool.map(converse, range(NUM_CLIENTS)) for reply in own]
    return [text for text, _ in replies], sum(count for _, count in replies), time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", help="default: SmolLM2-135M-Instruct")
    parser.add_argument("--max-tokens", type=int, default=56)
    parser.add_argument("--out", type=Path, default=results_file.BENCHMARKS / "results" / "serving.json")
    arguments = parser.parse_args()
    if arguments.max_tokens < 2 * NUM_CLIENTS:
        parser.error(f"--max-tokens must be at least {2 * NUM_CLIENTS}")
    model = arguments.model or str(real_model())

    cases: list[dict[str, Any]] = []
    our_texts: list[str] = []
    for name, command in list_commands(model).items():
        with start_server(command, model) as client:
            texts, num_tokens, seconds = measure(client, model, arguments.max_tokens)
        our_texts = our_texts or texts
        speed = num_tokens / seconds
        cases.append(
            {
                "server": name,
                "tokens": num_tokens,
                "tokens_per_second": round(speed, 1),
                "fairlead_is_faster_by": round(cases[0]["tokens_per_second"] / speed, 2) if cases else 1.0,
                "equal_replies": f"{sum(map(str.__eq__, texts, our_texts))} of {len(texts)}",
            }
        )
        print(cases[-1], flush=True)
    options = {"model": Path(arguments.model or "SmolLM2-135M-Instruct").name, "max_tokens": arguments.max_tokens}
    results_file.write(arguments.out, "make bench NAME=serving", cases, ("torch", "transformers"), **options)


if __name__ == "__main__":
    main()
