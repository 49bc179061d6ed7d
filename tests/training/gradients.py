"""Compares the gradients of several ranks with those of one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from tests.ranks import run_on_ranks
from tests.tiny import relative_error
from tests.training.parity import compute_step_gradients

from fairlead.types import Ranks


def measure_gradient_errors(size: int, cases: list[tuple[str, dict[str, Any]]], folder: Path) -> dict[str, float]:
    """Return each case's largest relative gradient error between ``size`` ranks and a single process."""

    def work(ranks: Ranks) -> list[Any]:
        return [
            compute_step_gradients(algorithm, ranks, folder / f"{ranks.size}-{number}", overrides)
            for number, (algorithm, overrides) in enumerate(cases)
        ]

    alone, several = (
        run_on_ranks(1, folder / "one", lambda _: work(Ranks())),
        run_on_ranks(size, folder / "several", work),
    )
    assert not any(isinstance(each, str) for each in (*alone, *several)), (alone, several)
    errors: dict[str, float] = {}
    for (algorithm, overrides), expected, *actual in zip(cases, alone[0], *several, strict=True):
        name = f"{algorithm} {overrides}"
        assert (
            len({tuple(each["micro_batches"]) for each in actual}) == 1 and len(actual[0]["micro_batches"]) == size
        ), name
        for each in actual:
            assert each["metrics"] == pytest.approx(expected["metrics"], rel=1e-9, abs=1e-12, nan_ok=True), name
            assert each["texts"] == expected["texts"], name
            errors[name] = max(errors.get(name, 0.0), relative_error(each["gradients"], expected["gradients"]))
        for tensors in zip(*(each["gradients"].values() for each in actual), strict=True):
            assert all(torch.equal(tensors[0], other) for other in tensors), name
    return errors
