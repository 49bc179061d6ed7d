"""Reports which optional dependencies are missing, without importing them."""

from __future__ import annotations

import sys
from importlib.util import find_spec

from fairlead.errors import ConfigError

EXTRAS = {
    "data": ("openpyxl", "py7zr"),
    "gguf": ("gguf", "xllamacpp"),
    "hybrid": ("fla",),
    "math": ("math_verify",),
    "quant": ("bitsandbytes",),
    "studio": ("starlette", "uvicorn"),
    "sweep": ("optuna",),
    "track": ("tensorboard", "trackio", "wandb"),
    "vision": ("PIL",),
    "vllm": ("vllm",),
}
"""The modules that each extra of pyproject.toml installs."""


def is_installed(module: str) -> bool:
    try:
        return sys.modules.get(module) is not None or find_spec(module) is not None
    except ImportError:
        return False


def list_missing(extra: str) -> list[str]:
    return [name for name in EXTRAS[extra] if not is_installed(name)]


def require_extra(extra: str, purpose: str, *modules: str) -> None:
    """Raise ConfigError if one of ``modules``, or by default any module of the extra, is not installed."""
    if missing := [name for name in modules or EXTRAS[extra] if not is_installed(name)]:
        raise ConfigError(f"{purpose} needs {' and '.join(missing)}", hint=f"pip install 'fairlead-align[{extra}]'")
