"""The first example of each method's guide, and the guide for a rented GPU, run as they are written."""

import json
import os
import re
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import httpx
import pytest

GUIDES = Path(__file__).parents[2] / "docs" / "guides"


@pytest.mark.slow
@pytest.mark.parametrize("guide", ["align", "sft", "reward-models", "dpo", "ppo", "grpo", "raft"])
def test_the_first_example_ends_with_a_model_and_a_verdict(guide, chat_model, tmp_path):
    script = re.search(r"```sh\n(.*?)```", (GUIDES / f"{guide}.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("HuggingFaceTB/SmolLM2-135M-Instruct", str(chat_model))
    script = re.sub(r"(?m)^fairlead (train|align) .*", r"\g<0> train.steps=2", script)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

    subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, input=b"Hello\n", check=True)

    run = tmp_path / "runs" / guide.removesuffix("-models")
    assert (run / "model").is_dir()
    assert json.loads((run / "summary.json").read_bytes())["verdict"]["result"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_guide_for_a_rented_gpu_leads_from_a_plan_to_a_served_model(chat_model, tmp_path):
    text = (GUIDES / "rented-gpu.md").read_text("utf-8").replace("Qwen/Qwen3-8B", str(chat_model))
    plan, install, *training, serve = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    project = tomllib.loads((GUIDES.parents[1] / "pyproject.toml").read_text("utf-8"))["project"]
    assert set(re.search(r"\[(.*)\]", install)[1].split(",")) <= project["optional-dependencies"].keys()

    (tmp_path / "pairs.csv").write_bytes((GUIDES / "first-model-pairs.csv").read_bytes())
    problems = [json.dumps({"prompt": f"What is {n} minus 7?", "answer": n - 7}) for n in range(11, 61)]
    (tmp_path / "problems.jsonl").write_text("\n".join(problems))
    script = re.sub(r"(?m)^fairlead (train|align) .*", r"\g<0> train.steps=2", "".join([plan, *training]))
    script = script.replace("pairs.jsonl", "pairs.csv")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    result = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "on one H100" in result.stdout

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with subprocess.Popen([*serve.split(), "--port", str(port)], cwd=tmp_path, env=environment) as server:
        try:
            while server.poll() is None and not is_listening(port):
                time.sleep(0.5)
            assert httpx.get(f"http://127.0.0.1:{port}/v1/models", trust_env=False, timeout=120).json()["data"]
        finally:
            server.terminate()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
