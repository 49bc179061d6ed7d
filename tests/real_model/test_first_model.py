"""Test of the manual's notebook with the real model that it uses."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from tests.examples.test_notebook import run_notebook


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_the_notebook_teaches_a_chat_model_to_respond_briefly(chat_model: Path, tmp_path: Path) -> None:
    replies = re.findall(r"\?\n  (.+)", run_notebook(chat_model, tmp_path))
    assert len(replies) == 2 and all(len(reply) < 160 for reply in replies)
    assert "gills" in replies[1]
