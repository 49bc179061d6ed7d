"""Fixtures for a real chat model, SmolLM2-135M-Instruct, which is downloaded once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from benchmarks.common.inputs import real_model
from transformers import AutoModelForCausalLM, AutoTokenizer


@pytest.fixture(scope="session")
def chat_model() -> Path:
    try:
        return real_model()
    except OSError as error:  # The download has already been retried.
        pytest.skip(f"the chat model cannot be downloaded: {error}")


@pytest.fixture(scope="session")
def tokenizer(chat_model: Path) -> Any:
    return AutoTokenizer.from_pretrained(chat_model)


@pytest.fixture(scope="session")
def plain_model(chat_model: Path) -> Any:
    """Return the model loaded with transformers only."""
    return AutoModelForCausalLM.from_pretrained(chat_model, dtype="float32").eval()
