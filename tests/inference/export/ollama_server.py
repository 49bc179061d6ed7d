"""Runs the `ollama` on the PATH as a private server, which listens on loopback and downloads nothing."""

import json
import os
import shutil
import subprocess
import time
from contextlib import contextmanager, suppress

import pytest
from tests.inference.serving.servers import free_port

from fairlead.utils.web import WebError, send_request

needs_ollama = pytest.mark.skipif(shutil.which("ollama") is None, reason="Ollama is not installed")


class Ollama:
    def __init__(self, folder):
        self.host = f"127.0.0.1:{free_port()}"
        private = {"HOME": str(folder), "OLLAMA_MODELS": str(folder / "models"), "OLLAMA_NO_CLOUD": "1"}
        self.environment = os.environ | private | {"OLLAMA_HOST": self.host}

    def create(self, modelfile):
        command = ["ollama", "create", "tested", "-f", str(modelfile)]
        process = subprocess.run(command, env=self.environment, capture_output=True, text=True)
        assert process.returncode == 0, process.stderr

    def chat(self, messages, options=None, **request):
        options = {"num_thread": 1, "num_predict": 20} | (options or {})
        body = {"model": "tested", "messages": messages, "stream": False, "options": options, **request}
        url = f"http://{self.host}/api/chat"
        return json.loads(send_request(url, json.dumps(body).encode(), timeout=120, on_this_machine=True))

    def render(self, messages, **request):
        return self.chat(messages, _debug_render_only=True, truncate=False, **request)["_debug_info"][
            "rendered_template"
        ]


@contextmanager
def run_ollama(folder):
    ollama = Ollama(folder)
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(["ollama", "serve"], env=ollama.environment, stdout=log, stderr=log)
    try:
        while True:
            assert process.poll() is None, (folder / "log").read_text()
            with suppress(WebError):
                send_request(f"http://{ollama.host}/api/version", timeout=10, on_this_machine=True)
                break
            time.sleep(0.1)
        yield ollama
    finally:
        process.terminate()
        process.wait()
