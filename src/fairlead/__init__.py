"""Fairlead is a toolkit for RLHF: it aligns a language model with demonstrations, preferences or rewards."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fairlead.api import generate as generate
    from fairlead.api import load as load
    from fairlead.api import score as score
    from fairlead.apps.align.api import AlignResult as AlignResult
    from fairlead.apps.align.api import align as align
    from fairlead.apps.pipeline import run_pipeline as run_pipeline
    from fairlead.data.prepare import prepare as prepare
    from fairlead.errors import FairleadError as FairleadError
    from fairlead.evaluation import evaluate as evaluate
    from fairlead.evaluation.compare import compare as compare
    from fairlead.inference.export import export as export
    from fairlead.inference.samples.label import label as label
    from fairlead.models.merge import merge as merge
    from fairlead.results.report import build_report as build_report
    from fairlead.run.afterwards.full_check import check as check
    from fairlead.run.afterwards.salvage import salvage as salvage
    from fairlead.run.loop.callbacks import StepEvent as StepEvent
    from fairlead.run.train import RunResult as RunResult
    from fairlead.run.train import train as train
    from fairlead.types import Algorithm as Algorithm

__version__ = "0.7.0.dev0"

_HOMES = {
    "Algorithm": "fairlead.types",
    "AlignResult": "fairlead.apps.align.api",
    "align": "fairlead.apps.align.api",
    "FairleadError": "fairlead.errors",
    "RunResult": "fairlead.run.train",
    "build_report": "fairlead.results.report",
    "evaluate": "fairlead.evaluation",
    "prepare": "fairlead.data.prepare",
    "run_pipeline": "fairlead.apps.pipeline",
    "train": "fairlead.run.train",
    "check": "fairlead.run.afterwards.full_check",
    "salvage": "fairlead.run.afterwards.salvage",
    "load": "fairlead.api",
    "generate": "fairlead.api",
    "score": "fairlead.api",
    "compare": "fairlead.evaluation.compare",
    "merge": "fairlead.models.merge",
    "label": "fairlead.inference.samples.label",
    "StepEvent": "fairlead.run.loop.callbacks",
    "export": "fairlead.inference.export",
}

__all__ = [
    "Algorithm",
    "AlignResult",
    "FairleadError",
    "RunResult",
    "StepEvent",
    "__version__",
    "align",
    "build_report",
    "check",
    "compare",
    "evaluate",
    "export",
    "generate",
    "label",
    "load",
    "merge",
    "prepare",
    "run_pipeline",
    "salvage",
    "score",
    "train",
]


def __dir__() -> list[str]:
    return __all__


if not TYPE_CHECKING:  # A type checker would accept any name in a module with __getattr__.

    def __getattr__(name: str) -> Any:
        """Import a public name when it is first used, so that `import fairlead` is fast."""
        if name not in _HOMES:
            raise AttributeError(f"module 'fairlead' has no attribute {name!r}")
        module = importlib.import_module(_HOMES[name])
        return module if name == "export" else getattr(module, name)  # That package is callable.
