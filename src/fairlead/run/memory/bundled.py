"""Finds the bundled configurations of the models that built-in recipes name. This module does not import torch."""

from __future__ import annotations

from importlib import resources
from pathlib import Path

BUNDLED_CONFIGS = {
    "EleutherAI/gpt-neo-2.7B": "gpt-neo-2.7b",
    "facebook/opt-1.3b": "opt-1.3b",
    "huggyllama/llama-7b": "llama-2-7b",
    "lvwerra/distilbert-imdb": "distilbert-imdb",
    "meta-llama/Llama-2-7b-hf": "llama-2-7b",
    "runs/raft/sft": "gpt-neo-2.7b",
    "runs/stack-llama/sft-merged": "llama-2-7b",
}
"""Maps the models in the built-in recipes to bundled configurations.

This allows the recipes to be planned offline, and before their earlier stages have run.
"""


def list_bundled_configs() -> dict[str, Path]:
    """Return the folders of the bundled model configurations, by name."""
    folder = Path(str(resources.files("fairlead.run.memory"))) / "shapes"
    return {path.name: path for path in sorted(folder.iterdir())}


def find_bundled_config(path: str | None) -> str | None:
    """Return the name of the bundled configuration for a model, or None if it is read from a folder or the Hub."""
    if path in list_bundled_configs():
        return path
    if not path or Path(path).exists():
        return None
    return BUNDLED_CONFIGS.get(path)
