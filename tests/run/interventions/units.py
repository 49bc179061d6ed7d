"""Creates single interventions and their evidence by hand."""

from types import SimpleNamespace

from fairlead.run.interventions.base import Setup
from fairlead.run.interventions.evidence import MeasuredMovement, RoundEvidence, StepEvidence
from fairlead.run.settings.resolve import resolve
from fairlead.training.kl_controller import Movement


def build_setup(recipe="grpo", settings=(), *, num_steps=40, calibration=None, stage=(), **fields):
    stage = SimpleNamespace(recipe=resolve(recipe, settings).recipe, objects={}, is_evaluated=True, **dict(stage))
    defaults = {
        "algorithm": None,
        "rounds": None if recipe == "dpo" else SimpleNamespace(steps_per_round=1),
        "calibrate": lambda _, measure: calibration or measure(),
        "use_start": None,
        "make_room": lambda _: True,
    }
    return Setup(stage=stage, num_steps=num_steps, **defaults | fields)


def build_rounds(**fields):
    defaults = {"new": None, "distinct_scores": range(9), "has_verifier": False, "has_signal": True}
    return RoundEvidence(**defaults | {"steps_per_round": 1} | fields)


def build_evidence(step, *, kl=None, floor=0.0, **fields):
    measured = None if kl is None else MeasuredMovement(Movement(kl, round_kl=1e-9), step - 1, 1, floor)
    defaults = {"num_steps": 40, "loss": 1.0, "has_gradient": True, "is_restrained": False}
    return StepEvidence(step=step, measured=measured, **defaults | {"rounds": build_rounds()} | fields)
