"""Tasks, models and clients that the tests of episodes and of agents share."""

import json
import random
from functools import cache

import openai
import torch
from safetensors.torch import load_file

from fairlead.apps.conformance.tasks import Dialogue
from fairlead.models.roles import Models
from tests.tiny import build_tiny_base, randomize_weights

DIALOGUE = Dialogue("ab", 4, ("a a", "b b"), seed=3)
QUIET = {"tracking.console": False, "data.cache": "none", "threads": 1}
TEMPLATE = (
    "{{ 'tools ' if tools }}{% for m in messages %}{{ m.role }}: {{ m.content }}{% for call in m.tool_calls or [] %}"
    "<call>{{ call.function | tojson }}{% endfor %}{{ eos_token }}{% endfor %}"
    "{{ 'assistant: ' if add_generation_prompt }}"
)


def read_rows(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def read_weights(run):
    return load_file(next((run / "model").glob("*.safetensors")))


class Chatter:
    """Replies with a text whose length depends on the problem and on the turn."""

    def reset(self, **_):
        self.size = random.randint(1, 3)
        return " the" * self.size

    def __call__(self, text):
        return "why " * (self.size + len(text) % 4)


def build_models(base=None):
    models = Models(base or build_tiny_base(dtype=torch.float64), ("policy",))
    randomize_weights(models, 0.2)
    return models


@cache
def open_client():
    return openai.OpenAI(api_key="none", max_retries=0)


def complete(url, key, messages, **options):
    """A new client would load the system's certificates again, which takes longer than these episodes."""
    client = open_client().with_options(base_url=url, api_key=key)
    return client.chat.completions.create(model="any name", messages=messages, **options)


def ask(url, key, messages, **options):
    return complete(url, key, messages, **options).choices[0].message


def user(text):
    return {"role": "user", "content": text}
