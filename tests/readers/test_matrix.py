"""Tests that every kind of saved model gives the same results in other libraries as in Fairlead.

The prompt tokens, the log-probabilities and the greedy response, including its end, must match. The common cases always
run, and the others are marked as slow. `make test` installs transformers 4, and `make test-vllm` installs vLLM.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.real_model.conftest import chat_model as chat_model
from transformers import AutoTokenizer

import fairlead
from fairlead.data.rendering.render import Tree
from fairlead.evaluation.opening import load_policy, open_model
from fairlead.inference.export.llama_cpp import is_installed, run_server
from fairlead.inference.export.run import export
from fairlead.models.loading.load import load_causal
from fairlead.models.merge import merge
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.sampling.responses import add_model_end_tokens
from fairlead.types import Prompt, Sampling

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
CONVERSATIONS = [
    [{"role": "user", "content": "What is the capital of France?"}],
    [{"role": "system", "content": "Answer in one word."}, {"role": "user", "content": "Name a colour."}],
    [
        {"role": "user", "content": "Name a colour."},
        {"role": "assistant", "content": "Blue."},
        {"role": "user", "content": "Why is the sky blue?"},
    ],
]
ANSWER = "The sun is a star, and the moon is not."
MAX_NEW_TOKENS = 12
"""The length limit of a greedy response. It must match the value in `read.py`."""
GGUF_TOLERANCE = 0.1
"""The error in nats that a 16-bit GGUF file may add. Greedy decoding may swap two tokens that are this close."""
ROWS = [
    {"prompt": "What is the capital of Spain?", "response": "The capital of Spain is Madrid."},
    {"prompt": "Name a fruit.", "response": "An apple is a fruit."},
]
RUNS: dict[str, dict[str, Any]] = {
    "all weights": {},
    "lora": {"model": {"adapter": {}}},
    "another template": {"data": {"template": "question-answer"}},
    "head trained in full": {"model": {"adapter": {"modules_to_save": ["lm_head"]}}},
}
KINDS = (*RUNS, "merged")
"""The "merged" kind is the "lora" run after merging."""
READERS = {
    "transformers": (sys.executable, "transformers"),
    "transformers 4": (ROOT / ".venv-beside/transformers-4/bin/python", "transformers"),
    "peft": (sys.executable, "peft"),
    "vllm": (ROOT / ".venv-vllm/bin/python", "vllm"),
}
FULL_MODELS = ("all weights", "another template", "merged")
CASES = [(run, reader) for run in KINDS for reader in READERS if (reader == "peft") != (run in FULL_MODELS)]
"""Adapters are loaded with peft, and full models with all other libraries."""


@pytest.fixture(scope="module")
def get_run(chat_model: Path, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A function that returns the run of a given kind, and trains it on first use."""
    folder, cache = tmp_path_factory.mktemp("saved"), dict[str, Path]()

    def train_once(kind: str) -> Path:
        if kind == "merged":
            if kind not in cache:
                merge(train_once("lora"), folder / "whole")
                cache[kind] = folder / "whole"
        elif kind not in cache:
            overrides = RUNS[kind]
            settings = {"model": {"path": str(chat_model), **overrides.get("model", {})}}
            settings["data"] = {"max_length": 96, "eval_fraction": 0, **overrides.get("data", {})}
            settings["train"] = {"steps": 2, "batch_size": 2}
            settings["run"] = {"directory": str(folder), "name": kind.replace(" ", "-")}
            cache[kind] = fairlead.train("sft", settings, data=ROWS).path
        return cache[kind]

    return train_once


@pytest.fixture(scope="module")
def get_expected(get_run: Any) -> Any:
    """A function that returns Fairlead's own outputs on each conversation for a given kind of run."""
    cache: dict[str, list[dict[str, Any]]] = {}

    def compute(kind: str) -> list[dict[str, Any]]:
        if kind not in cache:
            run = open_model(get_run(kind))
            models = load_policy(run, torch.device("cpu"))
            renderer = add_model_end_tokens(models, run.renderer())
            sampler = NativeSampler(models, renderer)
            prompts = [Prompt(turns) for turns in CONVERSATIONS]
            rollouts = sampler.generate(prompts, sampling=Sampling(MAX_NEW_TOKENS, top_k=1), key=(0,))
            response_ids = renderer.tokenizer(ANSWER, add_special_tokens=False)["input_ids"]
            trees = [Tree(rollout.prompt_ids, (response_ids,)) for rollout in rollouts]
            measured = measure_tokens(models, trees, temperature=1.0, budget=1024)["behaviour_logprobs"]
            cache[kind] = [
                {
                    "ids": list(rollout.prompt_ids),
                    "logprobs": logprobs.tolist(),
                    "answer": list(rollout.response_ids),
                    "text": rollout.text,
                }
                for rollout, logprobs in zip(rollouts, measured, strict=True)
            ]
        return cache[kind]

    return compute


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kind", "reader"), CASES)
def test_a_saved_model_gives_the_same_outputs_in_other_libraries(
    kind: str, reader: str, get_run: Any, get_expected: Any
) -> None:
    python, library = READERS[reader]
    if not Path(python).exists():
        pytest.skip(f"{reader} is not here: make {'test-vllm' if reader == 'vllm' else 'test'}")
    folder = get_run(kind) if kind == "merged" else get_run(kind) / "model"
    command = [str(python), str(Path(__file__).with_name("read.py")), library, str(folder), ANSWER]
    process = subprocess.run(command, input=json.dumps(CONVERSATIONS), capture_output=True, text=True)
    assert process.returncode == 0, process.stderr[-2000:]
    actual = json.loads(process.stdout.splitlines()[-1])
    for ours, theirs in zip(get_expected(kind), actual, strict=True):
        assert theirs["ids"] == ours["ids"]
        assert theirs["logprobs"] == pytest.approx(ours["logprobs"], abs=1e-4)
        assert theirs["answer"] == ours["answer"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kind", "reader"), [(run, "llama.cpp") for run in KINDS])
def test_an_exported_model_gives_the_same_responses_in_llama_cpp(
    kind: str, reader: str, get_run: Any, get_expected: Any, tmp_path: Path
) -> None:
    if not is_installed():
        pytest.skip("llama.cpp is not installed: pip install xllamacpp")
    folder = get_run(kind) if kind == "merged" else get_run(kind) / "model"
    model, tokenizer = load_causal(str(folder), torch.float32), AutoTokenizer.from_pretrained(folder)
    manifest = export(get_run(kind), "gguf", out=tmp_path / "gguf")
    with run_server(Path(manifest["file"]), 512) as server:
        for turns, ours in zip(CONVERSATIONS, get_expected(kind), strict=True):
            reply = server.post("/v1/chat/completions", messages=turns, temperature=0, max_tokens=MAX_NEW_TOKENS)
            text = reply["choices"][0]["message"]["content"].strip()
            space = " " if tokenizer.decode(ours["answer"]).startswith(" ") else ""  # The reply has it stripped.
            answer = tokenizer(space + text, add_special_tokens=False)["input_ids"]
            with torch.no_grad():
                logits = model(torch.tensor([ours["ids"] + answer])).logits[0, len(ours["ids"]) - 1 : -1]
            chosen = logits.gather(1, torch.tensor(answer)[:, None])[:, 0]
            assert float((logits.amax(1) - chosen).max()) < GGUF_TOLERANCE  # It is 0 if both choose the same tokens.
            assert text == ours["text"] or len(answer) == len(ours["answer"])
            assert reply["usage"]["prompt_tokens"] == len(ours["ids"])
