"""Run a sequence of stages, skipping those whose inputs have not changed."""

from fairlead.apps.pipeline.run import plan, run_pipeline

__all__ = ["plan", "run_pipeline"]
