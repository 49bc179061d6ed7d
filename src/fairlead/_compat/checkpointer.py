"""The `Checkpointer` of the releases also followed a metric, which `ModelSelector` now does for a run."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar

from fairlead.training.early_stopping import BestStep
from fairlead.types import Progress

T = TypeVar("T")


def keep_best_tracking(cls: type[T]) -> type[T]:
    """Give `Checkpointer` its former arguments ``best`` and ``pinned_step``, and the state that went with them."""
    original_init: Callable[..., None] = cls.__init__
    original_after_step = vars(cls)["after_step"]

    @functools.wraps(original_init)
    def init(
        self: Any,
        *args: Any,
        best: str | None = None,
        pinned_step: Callable[[], int | None] = lambda: None,
        **kwargs: Any,
    ) -> None:
        self._best = BestStep(best)
        kwargs.setdefault("list_pinned", lambda: {self._best.step, pinned_step()} - {None})
        original_init(self, *args, **kwargs)

    @functools.wraps(original_after_step)
    def after_step(self: Any, progress: Progress) -> None:
        self._best.after_step(progress)
        original_after_step(self, progress)

    attributes = {
        "__init__": init,
        "after_step": after_step,
        "best_step": property(lambda self: self._best.step),
        "best_value": property(lambda self: self._best.value),
        "state_dict": lambda self: self._best.state_dict(),
        "load_state_dict": lambda self, state: self._best.load_state_dict(state),
    }
    for name, attribute in attributes.items():
        setattr(cls, name, attribute)
    return cls
