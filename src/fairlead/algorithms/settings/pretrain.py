"""Settings of pretraining."""

from __future__ import annotations

from typing import ClassVar

from fairlead.algorithms.settings.tuning import Tuning
from fairlead.config import Section
from fairlead.types import Text


class Settings(Section):
    """Pretraining has no settings of its own."""

    tuning: ClassVar[Tuning] = Tuning(lambda _: Text)
