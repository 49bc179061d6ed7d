"""Imports the training code quickly, for a process that does nothing but train."""

from __future__ import annotations

import atexit
import gc
import sys

from fairlead.utils.system import gc_disabled


def import_trainer() -> None:
    """Import torch, transformers and the trainer, and exclude their millions of objects from garbage collection."""
    if "fairlead.run.train" in sys.modules:
        return
    with gc_disabled():
        import transformers.modeling_utils  # noqa: F401

        import fairlead.run.train  # noqa: F401

        gc.freeze()

    # Triton reports each of its objects that is not collected at exit as a leak, in dozens of lines.
    if "triton" in sys.modules:
        atexit.register(gc.unfreeze)
