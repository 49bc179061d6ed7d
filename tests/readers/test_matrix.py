"""Every kind of saved model in every library that people read it with: the same prompt, the same log-probabilities,
the same greedy answer with the same end as in Fairlead. The usual cases run always, the others are slow. transformers 4
comes with `make test`, vLLM with `make test-vllm`."""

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
from fairlead.data.render import Tree
from fairlead.evaluation.opening import load_policy, open_model
from fairlead.export.llama_cpp import is_installed, run_server
from fairlead.export.run import export
from fairlead.models.loading.load import load_causal
from fairlead.models.merge import merge
from fairlead.rollout.collect import measure_tokens
from fairlead.rollout.engines.logits import add_model_end_tokens
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling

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
LONGEST = 12
"""Tokens of a greedy answer; `read.py` has the same."""
ROUNDED = 0.1
"""Nats that the 16 bits of a GGUF file may cost: two tokens so close may change places in a greedy answer."""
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
"""The last is that of the adapter."""
READERS = {
    "transformers": (sys.executable, "transformers"),
    "transformers 4": (ROOT / ".venv-beside/transformers-4/bin/python", "transformers"),
    "peft": (sys.executable, "peft"),
    "vllm": (ROOT / ".venv-vllm/bin/python", "vllm"),
}
WHOLE = ("all weights", "another template", "merged")
CASES = [(run, reader) for run in KINDS for reader in READERS if (reader == "peft") != (run in WHOLE)]
"""Whole models are read by all but peft, adapters by peft."""
USUAL = {("merged", "transformers 4"), ("lora", "peft")}


def _marked(run: str, reader: str) -> Any:
    rare = (run, reader) not in USUAL and reader != "vllm"
    return pytest.param(run, reader, marks=[pytest.mark.slow] if rare else [], id=f"{run}-{reader}")


@pytest.fixture(scope="module")
def saved(chat_model: Path, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The run of a kind, made once."""
    place, known = tmp_path_factory.mktemp("saved"), dict[str, Path]()

    def made(kind: str) -> Path:
        if kind == "merged":
            if kind not in known:
                merge(made("lora"), place / "whole")
                known[kind] = place / "whole"
        elif kind not in known:
            given = RUNS[kind]
            settings = {"model": {"path": str(chat_model), **given.get("model", {})}}
            settings["data"] = {"max_length": 96, "eval_fraction": 0, **given.get("data", {})}
            settings["train"] = {"steps": 2, "batch_size": 2}
            settings["run"] = {"directory": str(place), "name": kind.replace(" ", "-")}
            known[kind] = fairlead.train("sft", settings, data=ROWS).path
        return known[kind]

    return made


@pytest.fixture(scope="module")
def wanted(saved: Any) -> Any:
    """What Fairlead itself makes of each conversation with a run."""
    known: dict[str, list[dict[str, Any]]] = {}

    def computed(kind: str) -> list[dict[str, Any]]:
        if kind not in known:
            run = open_model(saved(kind))
            models = load_policy(run, torch.device("cpu"))
            renderer = add_model_end_tokens(models, run.renderer())
            sampler = NativeSampler(models, renderer)
            prompts = [Prompt(turns) for turns in CONVERSATIONS]
            drawn = sampler.generate(prompts, sampling=Sampling(LONGEST, top_k=1), key=(0,))
            given = renderer.tokenizer(ANSWER, add_special_tokens=False)["input_ids"]
            trees = [Tree(rollout.prompt_ids, (given,)) for rollout in drawn]
            measured = measure_tokens(models, trees, temperature=1.0, budget=1024)["behaviour_logprobs"]
            known[kind] = [
                {
                    "ids": list(rollout.prompt_ids),
                    "logprobs": logprobs.tolist(),
                    "answer": list(rollout.response_ids),
                    "text": rollout.text,
                }
                for rollout, logprobs in zip(drawn, measured, strict=True)
            ]
        return known[kind]

    return computed


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kind", "reader"), [_marked(*case) for case in CASES])
def test_a_saved_model_answers_alike(kind: str, reader: str, saved: Any, wanted: Any) -> None:
    python, library = READERS[reader]
    if not Path(python).exists():
        pytest.skip(f"{reader} is not here: make {'test-vllm' if reader == 'vllm' else 'test'}")
    folder = saved(kind) if kind == "merged" else saved(kind) / "model"
    words = [str(python), str(Path(__file__).with_name("read.py")), library, str(folder), ANSWER]
    done = subprocess.run(words, input=json.dumps(CONVERSATIONS), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    found = json.loads(done.stdout.splitlines()[-1])
    for ours, theirs in zip(wanted(kind), found, strict=True):
        assert theirs["ids"] == ours["ids"]
        assert theirs["logprobs"] == pytest.approx(ours["logprobs"], abs=1e-4)
        assert theirs["answer"] == ours["answer"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kind", "reader"), [_marked(run, "llama.cpp") for run in KINDS])
def test_llama_cpp_answers_alike(kind: str, reader: str, saved: Any, wanted: Any, tmp_path: Path) -> None:
    if not is_installed():
        pytest.skip("llama.cpp is not installed: pip install xllamacpp")
    folder = saved(kind) if kind == "merged" else saved(kind) / "model"
    model, tokenizer = load_causal(str(folder), torch.float32), AutoTokenizer.from_pretrained(folder)
    made = export(saved(kind), "gguf", out=tmp_path / "gguf")
    with run_server(Path(made["file"]), 512) as server:
        for turns, ours in zip(CONVERSATIONS, wanted(kind), strict=True):
            reply = server.post("/v1/chat/completions", messages=turns, temperature=0, max_tokens=LONGEST)
            text = reply["choices"][0]["message"]["content"].strip()
            space = " " if tokenizer.decode(ours["answer"]).startswith(" ") else ""  # which the reply has not
            answer = tokenizer(space + text, add_special_tokens=False)["input_ids"]
            with torch.no_grad():
                logits = model(torch.tensor([ours["ids"] + answer])).logits[0, len(ours["ids"]) - 1 : -1]
            chosen = logits.gather(1, torch.tensor(answer)[:, None])[:, 0]
            assert float((logits.amax(1) - chosen).max()) < ROUNDED  # 0 where both choose the same
            assert text == ours["text"] or len(answer) == len(ours["answer"])
            assert reply["usage"]["prompt_tokens"] == len(ours["ids"])
