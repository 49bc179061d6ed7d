"""Settings of on-policy distillation."""

from __future__ import annotations

from typing import ClassVar

from pydantic import Field

from fairlead.algorithms.settings.tuning import Tuning
from fairlead.config import QuantizeSection
from fairlead.rollout.settings import EpisodeSettings, GenerationSettings
from fairlead.types import Prompt

BASE = "base"


class Settings(EpisodeSettings, GenerationSettings):
    tuning: ClassVar[Tuning] = Tuning(lambda _: Prompt)

    teacher: str | None = None
    """The model to imitate: a run, a folder or a Hub ID with the student's vocabulary. `base` is the model under the
    student's adapter, which needs no more memory.
    """
    teacher_quantize: QuantizeSection | None = None
    """Load the teacher in `4bit` or `8bit`. Like `model.quantize`, it has `bits`, `type`, `double_quant` and
    `compute_dtype`.
    """
    beta: float = Field(default=1.0, ge=0, le=1)
    """1 minimises the reverse KL, KL(student || teacher), and 0 the forward KL. A value in between gives the
    generalised Jensen-Shannon divergence.
    """
    num_eval_prompts: int = Field(default=64, ge=1)
    """Number of held-out prompts to sample responses for at each evaluation."""
