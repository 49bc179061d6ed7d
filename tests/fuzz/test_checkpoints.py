"""Fuzz tests for checkpoints: any content either loads or raises an error with a message."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import strategies as st
from torch import nn

from fairlead.config import OptimSection
from fairlead.errors import CheckpointError
from fairlead.training.checkpoint import RunState, find_latest_checkpoint
from fairlead.training.loop import Clock
from fairlead.training.optim import Optimizer
from tests.fuzz.hostile import allow_fairlead_errors, check_property, forbid_writes_outside, mutate_bytes, values

FILES = ("manifest.json", "state.json", "model.safetensors", "optimizer.safetensors")


def _build_state() -> RunState:
    parameters = {"weight": nn.Parameter(torch.ones(3, 2)), "bias": nn.Parameter(torch.zeros(2))}
    for parameter in parameters.values():
        parameter.grad = torch.ones_like(parameter)
    optimizer = Optimizer(OptimSection(), parameters, 10)
    optimizer.step(1)
    return RunState(parameters, optimizer, {"clock": Clock(3, 4, 5.0)})


def test_corrupted_bytes_in_a_checkpoint_are_detected(example_multiplier: int, tmp_path: Path) -> None:
    intact = tmp_path / "whole" / "step-000003"
    _build_state().save(intact, 3)
    samples = {name: (intact / name).read_bytes() for name in FILES}
    folder = tmp_path / "checkpoints" / "step-000003"
    damaged = st.sampled_from(FILES).flatmap(lambda name: st.tuples(st.just(name), mutate_bytes(samples[name])))

    @check_property(60 * example_multiplier, damaged)
    def check(damaged_file: tuple[str, bytes]) -> None:
        name, content = damaged_file
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(intact, folder)
        (folder / name).write_bytes(content)
        warnings: list[str] = []
        with allow_fairlead_errors(), forbid_writes_outside(folder.parent):
            latest = find_latest_checkpoint(folder.parent, warnings.append)
            assert latest is not None or warnings or content == samples[name]
            if latest is not None:
                _build_state().load(latest)
        if name != "manifest.json":  # load directly, as if the checksum matched these bytes
            with allow_fairlead_errors(), forbid_writes_outside(folder.parent):
                _build_state().load(folder)


def test_any_state_is_loaded_or_rejected(example_multiplier: int, tmp_path: Path) -> None:
    folder = tmp_path / "checkpoints" / "step-000003"
    _build_state().save(folder, 3)
    parts = st.dictionaries(st.sampled_from(["clock", "step", "tokens", "seconds"]), values, max_size=3)

    @check_property(100 * example_multiplier, values | parts | parts.map(lambda part: {"clock": part}))
    def check(state: Any) -> None:
        (folder / "state.json").write_text(json.dumps(state))
        with allow_fairlead_errors(), forbid_writes_outside(folder.parent):
            _build_state().load(folder)


def test_a_checkpoint_with_missing_state_raises_a_checkpoint_error(tmp_path: Path) -> None:
    _build_state().save(tmp_path / "step-000003", 3)
    (tmp_path / "step-000003" / "state.json").write_text("{}")
    with pytest.raises(CheckpointError, match=r"clock(.|\n)*hint:"):
        _build_state().load(tmp_path / "step-000003")
