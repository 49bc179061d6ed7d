"""Saves and loads a tiny base model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fairlead.config import AdapterSection, ModelSection
from fairlead.models.loading.load import Base
from fairlead.models.start import load_base
from tests.tiny import (
    CPU,
    build_tiny_base,
    build_tiny_tokenizer,
)


def save_and_load_base(folder: Path, **sizes: Any) -> Base:
    """Save a tiny base model and load it back from disk."""
    start = build_tiny_base(**sizes)
    start.model.config._attn_implementation = "sdpa"
    start.model.save_pretrained(folder)
    start.tokenizer.save_pretrained(folder)
    return load(folder)


def load(folder: Path, adapter: AdapterSection | None = None) -> Base:
    return load_base(ModelSection(path=str(folder), adapter=adapter), build_tiny_tokenizer(), None, seed=0, device=CPU)
