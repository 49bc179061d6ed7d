"""Fixtures that the report tests share."""

from pathlib import Path

import pytest
from tests.results.report.run_directories import write_pipeline


@pytest.fixture(scope="session")
def pipeline(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of a finished pipeline. Tests must not modify it."""
    return write_pipeline(tmp_path_factory.mktemp("runs") / "demo")
