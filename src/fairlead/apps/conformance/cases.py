"""The registry of all convergence cases."""

from __future__ import annotations

from fairlead.apps.conformance.case import Case
from fairlead.apps.conformance.pairs import pair_cases
from fairlead.apps.conformance.policies import policy_cases

CASES: dict[str, Case] = {case.name: case for case in (*pair_cases(), *policy_cases())}
