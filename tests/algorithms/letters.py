"""A task with three letters, and a reward for it."""

import pytest
import torch
from tests.tiny import relative_error
from fairlead.algorithms.shared.online import sampling
from fairlead.algorithms.shared.online.redundancy import remove_redundant
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.training.gradient import total_countsimport pytest
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.apps.conformance.tasks import Task
from fairlead.run.monitoring.steering.probe import PROBE_TOKENS, sample_online_probe
TASK = Task("abc", 2, ("a b", "b c", "c a", "a a"), seed=5)

def score_letter(outputs, **_):
    return [float("b" in text) for text in outputs]
