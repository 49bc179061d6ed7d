"""A slow reward function, so that a test can kill a run in the middle of a round."""

from __future__ import annotations

import time
from typing import Any

from tests.end_to_end.rows import brevity


def score(outputs: list[str], **columns: Any) -> list[float]:
    time.sleep(0.3)
    return brevity(outputs, **columns)
