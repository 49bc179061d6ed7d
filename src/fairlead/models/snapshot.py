"""Keeps a copy of some parameters, so that a model can temporarily compute with their earlier values."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from fairlead.models.roles.shards import get_local_shard


class WeightSnapshot:
    """The current values of ``parameters``, which are stored in host memory."""

    def __init__(self, parameters: Mapping[str, nn.Parameter]) -> None:
        self._parameters = list(parameters.values())
        self._values = self._read()

    def is_current(self) -> bool:
        """Return whether the parameters still have the stored values."""
        return all(map(torch.equal, self._read(), self._values))

    @contextmanager
    def applied(self) -> Generator[None]:
        """Give the parameters the stored values, and restore their present ones exactly on exit."""
        present = self._read()
        try:
            self._write(self._values)
            yield
        finally:
            self._write(present)

    @contextmanager
    def restored(self) -> Generator[None]:
        """Give the parameters the stored values on exit."""
        try:
            yield
        finally:
            self._write(self._values)

    def _read(self) -> list[Tensor]:
        return [get_local_shard(parameter).detach().to("cpu", copy=True) for parameter in self._parameters]

    @torch.no_grad()
    def _write(self, values: list[Tensor]) -> None:
        for parameter, value in zip(self._parameters, values, strict=True):
            get_local_shard(parameter).copy_(value)
