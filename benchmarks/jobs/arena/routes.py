"""The routes from a file to a model. Each is a list of whole commands, which run in the folder of one trial."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.common.side_by_side import PEER_PYTHON

FILE = "feedback.jsonl"
RESULT = "runs/result"
"""Every route leaves its model here."""
BEFORE = "before"
"""The name under which the starting model is measured, like a route."""
TRL_ROUTES = ("trl", "trl-likelihood", "trl-sft-first")
Command = list[str]


@dataclass(frozen=True)
class Inputs:
    model: str
    is_thumbs: bool
    seed: int

    @property
    def preference_loss(self) -> str:
        return "kto" if self.is_thumbs else "dpo"


def build_command(inputs: Inputs, *arguments: str, name: str = "result", model: str | None = None) -> Command:
    paths = [f"model.path={model or inputs.model}", f"data.path={FILE}", f"run.name={name}"]
    return [sys.executable, "-m", "fairlead", *arguments, *paths, f"seed={inputs.seed}"]


def align(inputs: Inputs, *settings: str) -> list[Command]:
    return [build_command(inputs, "align", *settings)]


def train_offline(inputs: Inputs, *settings: str) -> list[Command]:
    return [build_command(inputs, "train", inputs.preference_loss, *settings)]


def train_offline_then_ppo(inputs: Inputs) -> list[Command]:
    return [
        build_command(inputs, "train", inputs.preference_loss, name="offline"),
        build_command(inputs, "align", "method=ppo", "ppo.train.steps=12", model="runs/offline"),
    ]


def train_with_trl(inputs: Inputs, setup: str) -> list[Command]:
    script = Path(__file__).with_name("trl_side.py")
    return [[str(PEER_PYTHON), str(script), setup, inputs.model, FILE, RESULT, str(inputs.seed)]]


ROUTES: dict[str, Callable[[Inputs], list[Command]]] = {
    "default": align,
    "sft": lambda inputs: align(inputs, "method=sft"),
    "steered": lambda inputs: train_offline(inputs, "optim.kl_budget=auto"),
    "offline": train_offline,
    "ppo": lambda inputs: align(inputs, "method=ppo"),
    "offline-then-ppo": train_offline_then_ppo,
    **{setup: partial(train_with_trl, setup=setup) for setup in TRL_ROUTES},
}
