"""Does what a new user does, with whichever Fairlead is installed: the README's commands, `serve`, the studio and the
notebook. A tiny model replaces the published one. `make test-installed` runs this in an empty working directory.
"""

import csv
import json
import re
import runpy
import shlex
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import openai

ROOT = Path(__file__).parents[2]
FAIRLEAD = Path(sys.executable).with_name("fairlead")
PUBLISHED_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SCRATCH = {"hidden_size": 64, "num_layers": 2, "vocab_size": 600, "context_length": 1024}
START_SECONDS = 300


def run(*arguments, typed=""):
    print("$ fairlead", shlex.join(arguments), flush=True)
    result = subprocess.run([FAIRLEAD, *arguments], input=typed, capture_output=True, encoding="utf-8")
    assert result.returncode == 0, result.stdout + result.stderr
    assert not re.search(r"Traceback|\w+Warning: ", result.stderr), result.stderr
    return result.stdout


def write_rows(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows), "utf-8")


def create_data_and_model():
    """Write the files that the README names, and return the folder of a chat model."""
    pairs = list(csv.DictReader(run("docs", "first-model-pairs.csv").splitlines()))
    prompts = [{"prompt": row["question"]} for row in pairs]
    write_rows("pairs.jsonl", [{"prompt": row.pop("question"), **row} for row in map(dict, pairs)])
    write_rows("demonstrations.jsonl", [{"prompt": row["question"], "response": row["chosen"]} for row in pairs])
    write_rows("prompts.jsonl", prompts[8:])
    write_rows("heldout.jsonl", prompts[:8])

    write_rows("base.jsonl", [{"prompt": row["question"], "response": row["rejected"]} for row in pairs])
    settings = ["model.path=null", f"model.scratch={json.dumps(SCRATCH)}", "model.adapter=null", "run.name=base"]
    settings += ["optim.learning_rate=5e-3", "train.steps=150", "data.eval_fraction=0"]
    run("train", "sft", *settings, "data.path=base.jsonl")
    return Path("runs/base/model").resolve()


def run_readme(model):
    """Every command runs as it is written, except that PPO is shortened."""
    blocks = re.findall(r"^```sh\n(.*?)^```", (ROOT / "README.md").read_text("utf-8"), re.S | re.M)
    lines = "".join(blocks).replace("\\\n", " ").replace(PUBLISHED_MODEL, shlex.quote(str(model))).splitlines()
    commands = [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("fairlead ")]
    assert {"align", "train", "evaluate", "chat", "merge"} <= {command[0] for command in commands}
    for command in commands:
        run(*command, *["train.steps=2"] * (command[:2] == ["train", "ppo"]), typed="Why is the sky blue?\n")
    assert Path("runs/dpo/model/adapter_config.json").is_file() and Path("aligned/config.json").is_file()


@contextmanager
def start(*arguments):
    """Yield the port and the output of a command that listens, once it does."""
    print("$ fairlead", shlex.join(arguments), flush=True)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    log = Path(f"{arguments[0]}.log")
    with log.open("w") as file:
        process = subprocess.Popen([FAIRLEAD, *arguments, "--port", str(port)], stdout=file, stderr=file)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not (is_listening(port) and f":{port}" in log.read_text("utf-8")):
            assert process.poll() is None and time.monotonic() < deadline, log.read_text("utf-8")
            time.sleep(0.2)
        yield port, log.read_text("utf-8")
    finally:
        process.terminate()
        process.wait()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def use_server():
    with start("serve", "runs/dpo", "--key", "secret") as (port, _):
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="secret")
        request = {
            "model": "dpo",
            "messages": [{"role": "user", "content": "Why?"}],
            "temperature": 0,
            "max_tokens": 16,
        }
        whole = client.chat.completions.create(**request).choices[0].message.content
        chunks = client.chat.completions.create(**request, stream=True)
        assert whole and "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == whole

        schema = {"type": "json_schema", "name": "answer", "schema": {"enum": ["yes", "no"]}}
        response = client.responses.create(model="dpo", input="Why?", text={"format": schema})
        assert json.loads(response.output_text) in ("yes", "no")
        try:
            client.with_options(api_key="guess").chat.completions.create(**request)
        except openai.AuthenticationError:
            return
        raise AssertionError("the server has accepted a wrong key")


def use_studio():
    with start("studio", "runs", "--no-browser") as (port, output):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        page = opener.open(re.search(rf"http://\S+:{port}\S*", output)[0]).read().decode()
        origin = f"http://localhost:{port}"
        files = re.findall(r'(?:src|href)="(/[^"]+)"', page)
        assert files and all(opener.open(origin + file).read() for file in files)
        assert '"dpo"' in opener.open(f"{origin}/api/runs").read().decode()


def use_notebook(model):
    print("$ jupyter execute first_model.ipynb", flush=True)
    folder = Path("notebook").resolve()
    folder.mkdir()
    output = runpy.run_path(str(ROOT / "tests/examples/notebooks.py"))["run_notebook"](model, folder)
    assert output.count("verdict: ") == 2 and not re.search(r"\w+Warning: ", output), output
    assert (folder / "aligned/config.json").is_file()


if __name__ == "__main__":
    chat_model = create_data_and_model()
    run_readme(chat_model)
    use_server()
    use_studio()
    use_notebook(chat_model)
