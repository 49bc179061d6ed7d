"""The Agents SDK sends no traces while Fairlead runs an agent, unless the user asks for them."""

import os
import subprocess
from pathlib import Path

import pytest

from fairlead.rollout.agents.agent import TRACING_VARIABLE, Agent

ROOT = Path(__file__).parents[2]
PYTHON = ROOT / ".venv-beside/agents/bin/python"
SCRIPT = """
import sys, threading
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, HTTPServer
import agents
from agents.tracing.processors import default_exporter, default_processor
from fairlead.rollout.agents.agent import Agent

bodies = []

class Mock(BaseHTTPRequestHandler):
    def do_POST(self):
        bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

server = HTTPServer(("127.0.0.1", 0), Mock)
threading.Thread(target=server.serve_forever, daemon=True).start()
default_exporter().endpoint = f"http://127.0.0.1:{server.server_port}"
default_exporter().set_api_key("mock")

def solve(row, base_url, api_key):
    with agents.trace(row["name"]):
        pass

exec(sys.argv[1])
Agent(solve).start({"name": "secret"}, "", "", 0, Future()).result()
default_processor().force_flush()
print(any(b"secret" in body for body in bodies))
"""


@pytest.mark.parametrize(("before", "after"), [("", "1"), ("0", "0")])
def test_tracing_is_disabled_unless_the_user_has_chosen(before, after, monkeypatch):
    monkeypatch.setenv(TRACING_VARIABLE, before)
    Agent(lambda row, base_url, api_key: 0)
    assert os.environ[TRACING_VARIABLE] == after


@pytest.mark.slow
@pytest.mark.skipif(not PYTHON.exists(), reason="the Agents SDK is not here: make test-envs")
@pytest.mark.parametrize(
    ("setup", "is_sent"),
    [("", False), ("solve({'name': 'earlier'}, '', '')", False), ("agents.set_tracing_disabled(False)", True)],
)
def test_the_sdk_sends_traces_only_on_request(setup, is_sent):
    variables = os.environ | {TRACING_VARIABLE: "", "NO_PROXY": "127.0.0.1", "PYTHONPATH": str(ROOT / "src")}
    output = subprocess.check_output([PYTHON, "-c", SCRIPT, setup], env=variables, text=True)
    assert output.strip() == str(is_sent)
