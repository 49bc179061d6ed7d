"""Imports the large libraries quickly, in a process of Fairlead's own.

They create millions of objects that live until the process ends. Scanning those for garbage takes a third of the time
of their import, and delays the exit.
"""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from fairlead.utils.system import gc_disabled


@contextmanager
def freeze_imports(module: str = "transformers.modeling_utils") -> Iterator[None]:
    """Exclude all that the block creates from garbage collection, unless ``module`` has been imported before."""
    if module in sys.modules:
        yield
        return
    with gc_disabled():
        yield
        if module in sys.modules:
            gc.freeze()

    # Triton reports each of its objects that is not collected at exit as a leak, in dozens of lines.
    if "triton" in sys.modules:
        atexit.register(gc.unfreeze)


def import_transformers() -> None:
    with freeze_imports():
        import transformers.modeling_utils  # noqa: F401


def import_trainer() -> None:
    with freeze_imports("fairlead.run.train"):
        import transformers.modeling_utils  # noqa: F401

        import fairlead.run.train  # noqa: F401
