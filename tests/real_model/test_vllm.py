"""Tests of training a real chat model with vLLM sampling, run by `make test-vllm`. They check that the sampled
log-probabilities match the trainer's, that stopped runs resume, and that no temporary files remain.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
import weakref
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from benchmarks.speed.servers import serve
from safetensors.torch import load_file

import fairlead
from fairlead.rollout.policy import load_policy
from fairlead.rollout.vllm import local as vllm
from fairlead.types import Prompt, Sampling

pytestmark = [
    pytest.mark.skipif(find_spec("vllm") is None, reason="vLLM is not installed: make test-vllm"),
    pytest.mark.timeout(900),
]
PROMPTS = '{"prompt": "Name a colour."}\n{"prompt": "Say hello."}\n{"prompt": "Name a fruit."}\n{"prompt": "Hi!"}\n'
REWARD = "def brevity(outputs, **_):\n    return [-float(len(output)) for output in outputs]\n"
SETTINGS = (
    "engine=vllm", "max_new_tokens=8", "num_samples=2", "rollout_size=2", "epochs=1", "reward=rewards:brevity"
)  # fmt: skip
TOLERANCE = 1e-3
"""This is the allowed difference in log-probability between two fp32 implementations."""


def build_command(algorithm: str, model: Path, *overrides: str) -> list[str]:
    algorithm_settings = [
        f"{algorithm}.{setting}" for setting in SETTINGS if (algorithm, setting) != ("ppo", "num_samples=2")
    ]
    common = [f"model.path={model}", "data.path=prompts.jsonl", "data.eval_fraction=0", "train.batch_size=2"]
    return [
        sys.executable,
        "-m",
        "fairlead",
        "train",
        algorithm,
        *common,
        "run.name=run",
        *algorithm_settings,
        *overrides,
    ]


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a working directory with prompts, a reward function and its own folder for temporary files."""
    (tmp_path / "prompts.jsonl").write_text(PROMPTS)
    (tmp_path / "rewards.py").write_text(REWARD)
    (tmp_path / "temporary").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.setenv("VLLM_CPU_CI_ENV", "1")  # Skip the warm-up.
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")  # Skip compilation, which takes a minute each time.
    return tmp_path


def read_rounds(workdir: Path) -> list[dict[str, Any]]:
    return [load_file(file) for file in sorted((workdir / "runs/run/rounds").glob("*/round.safetensors"))]


def measure_difference(tensors: dict[str, Any]) -> float:
    """If the trainer has only spot-checked a round, the behaviour log-probabilities are a copy of the sampler's."""
    trained = tensors.get("token/trainer_logprobs", tensors["token/behaviour_logprobs"])
    differences = (tensors["token/sampled_logprobs"] - trained).abs()
    return float(differences[~differences.isnan()].max())


def list_temporary_files(workdir: Path) -> list[str]:
    """List Fairlead's temporary files, ignoring the compiled code that torch and vLLM keep there."""
    return [path.name for path in (workdir / "temporary").iterdir() if path.name.startswith("fairlead")]


@pytest.mark.parametrize("algorithm", ["grpo", "ppo", "raft"])
@pytest.mark.parametrize("adapter", ["null", "lora"])
def test_vllm_and_trainer_logprobs_agree_after_every_update(
    algorithm: str, adapter: str, chat_model: Path, workdir: Path
) -> None:
    overrides = [f"model.adapter={adapter}", "train.steps=3", "optim.learning_rate=1e-4"]
    overrides += ["raft.kl_coef=0.01"] if algorithm == "raft" else []  # Otherwise RAFT skips the trainer's logprobs.
    subprocess.run(build_command(algorithm, chat_model, *overrides), check=True)
    saved_rounds = read_rounds(workdir)
    assert len(saved_rounds) == 3
    for tensors in saved_rounds:
        assert measure_difference(tensors) < TOLERANCE
    assert list_temporary_files(workdir) == []


def test_vllm_and_trainer_logprobs_agree_with_top_k_and_top_p(chat_model: Path, workdir: Path) -> None:
    overrides = ["grpo.top_k=20", "grpo.top_p=0.9", "grpo.temperature=0.8", "train.steps=2"]
    subprocess.run(build_command("grpo", chat_model, *overrides), check=True)
    for tensors in read_rounds(workdir):
        assert measure_difference(tensors) < TOLERANCE


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGKILL])
def test_a_stopped_run_resumes(stop_signal: signal.Signals, chat_model: Path, workdir: Path) -> None:
    """Ctrl-C reaches every process in the terminal's group, but the step is still finished and saved."""
    command = build_command("grpo", chat_model, "train.steps=4", "train.save_every=1", "model.adapter=null")
    process = subprocess.Popen(command, start_new_session=True)
    while not list((workdir / "runs").glob("run/checkpoints/*1*")):
        assert process.poll() is None
        time.sleep(0.1)
    os.killpg(process.pid, stop_signal)
    assert process.wait() == (130 if stop_signal == signal.SIGINT else -signal.SIGKILL)
    before = read_rounds(workdir)
    subprocess.run(command, check=True)
    after = read_rounds(workdir)
    assert len(after) == 4 and list_temporary_files(workdir) == []
    for one, other in zip(before, after, strict=False):
        # NaN marks the responses that the trainer has not spot-checked.
        torch.testing.assert_close(one, other, rtol=0, atol=0, equal_nan=True)


def test_a_script_needs_no_main_guard_around_training(chat_model: Path, workdir: Path) -> None:
    script = f"""
import fairlead
from rewards import brevity
rows = [{{"prompt": "Name a colour."}}, {{"prompt": "Say hello."}}]
own = {{"engine": "vllm", "max_new_tokens": 8, "rollout_size": 2, "epochs": 1, "num_samples": 2}}
form = {{"grpo": own, "train": {{"steps": 1, "batch_size": 2}}, "run": {{"name": "run"}}}}
fairlead.train("grpo", form, model={str(chat_model)!r}, data=rows, reward=brevity)
"""
    (workdir / "script.py").write_text(script)
    subprocess.run([sys.executable, "script.py"], check=True)
    assert (workdir / "runs/run/model").is_dir()


@pytest.fixture(scope="module")
def server(chat_model):
    with serve(str(chat_model), "--enable-lora") as url:
        yield url


class Asker:
    def reset(self, **_):
        return None

    def __call__(self, text):
        return "Why?"


@pytest.mark.whole_runs
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")
def test_a_real_server_samples_episodes_evaluations_and_the_check(server, chat_model, workdir, monkeypatch):
    monkeypatch.setattr("fairlead.rollout.engines.native.decoding", lambda *_: pytest.fail("the trainer decodes"))
    own = {"engine": "vllm", "vllm_servers": [server], "max_new_tokens": 20, "stop": [" "], "max_turns": 2}
    own |= {"rollout_size": 2, "num_samples": 2, "epochs": 1, "eval_samples": 1}
    settings = {f"grpo.{name}": value for name, value in own.items()} | {"run.name": "run", "model.adapter": "lora"}
    settings |= {"train.steps": 2, "train.batch_size": 2, "optim.learning_rate": 1e-4, "train.retention": False}
    settings |= {"data.system_prompt": "Reply.", "data.max_length": 44, "data.eval_fraction": 0.25}
    run = fairlead.train(
        "grpo",
        settings,
        model=chat_model,
        data=[{"prompt": f"Say {number}."} for number in range(36)],
        reward=lambda outputs, **_: [float(len(output)) for output in outputs],
        environment_factory=Asker,
    )

    assert run.summary["verdict"]["responses"]["findings"]
    assert "Why?" in (run.path / "rounds/001/scored.jsonl").read_text()
    for tensors in read_rounds(workdir):
        assert measure_difference(tensors) < TOLERANCE


AGENT = """
from openai import OpenAI

def solve(row, base_url, api_key):
    def ask(*texts, **options):
        messages = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)]
        return create(model="policy", messages=messages, max_tokens=4, **options).choices[0].message.content

    create = OpenAI(base_url=base_url, api_key=api_key).chat.completions.create
    first = ask(row["prompt"])
    assert "e" not in ask(row["prompt"], first, "Why?", stop="e")
    return len(ask(f"Repeat {first}"))
"""


@pytest.mark.parametrize("uses_server", [False, True], ids=["in the process", "server with a lag"])
def test_vllm_samples_the_branches_of_an_agent(uses_server, chat_model, workdir, request):
    (workdir / "agent.py").write_text(AGENT)
    settings = ["grpo.agent=agent:solve", "grpo.max_new_tokens=40", "data.max_length=96", "model.adapter=lora"]
    settings += ["train.steps=3", "optim.learning_rate=1e-4", "train.num_samples=0"]
    if uses_server:
        settings += [f"grpo.vllm_servers=[{request.getfixturevalue('server')}]", "grpo.sample_ahead=2"]
    subprocess.run(build_command("grpo", chat_model, *settings), check=True)

    saved_rounds = read_rounds(workdir)
    assert len(saved_rounds) == 3 and all(int((each["insert_drops"] > 0).sum()) == 4 for each in saved_rounds)
    assert max(map(measure_difference, saved_rounds[:1] if uses_server else saved_rounds)) < TOLERANCE


@pytest.mark.parametrize(
    "overrides",
    [
        ("model.adapter=lora", "grpo.top_k=20", "grpo.top_p=0.9", "grpo.temperature=0.8", "grpo.min_new_tokens=2"),
        ("model.adapter=null",),  # This comes last, because it replaces the server's base model.
    ],
    ids=["adapter", "all weights"],
)
def test_a_real_server_and_the_trainer_agree_after_every_update(overrides, server, chat_model, workdir):
    settings = [f"grpo.vllm_servers=[{server}]", "train.steps=3", "optim.learning_rate=1e-4", *overrides]
    subprocess.run(build_command("grpo", chat_model, *settings), check=True)
    saved_rounds = read_rounds(workdir)
    assert len(saved_rounds) == 3
    for tensors in saved_rounds:
        assert measure_difference(tensors) < TOLERANCE


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")  # vLLM runs in this process.
def test_a_restarted_engine_frees_the_previous_one(chat_model, workdir):
    policy = load_policy(str(chat_model), device=torch.device("cpu"), max_length=64)
    sampler = vllm.VllmSampler(policy.models, policy.renderer, rows=2)
    sampler.generate([Prompt("Hi!")], sampling=Sampling(2), key=(0,))
    (layers,) = vllm._ENGINES[policy.models]._llm.apply_model(lambda model: weakref.WeakSet(model.modules()))
    assert len(layers) > 100
    sampler.generate([Prompt("Hi!")], sampling=Sampling(4), key=(0,))  # A higher limit needs a new engine.
    assert [type(layer) for layer in layers if list(layer.parameters()) or hasattr(layer, "kv_cache")] == []
    vllm.close_engine(policy.models)
