"""Fixtures for the Stack Exchange dump tests."""

import pytest

from fairlead.data.prepare.stack_exchange import run


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit each part to a few posts, so that a small dump is processed like a large one."""
    monkeypatch.setattr(run, "PART_BYTES", (700, 700))
