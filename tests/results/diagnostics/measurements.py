"""Measured responses that are written by hand, for the tests of damage, selection and the verdict."""

from dataclasses import replace

from fairlead.results.diagnostics.defects import Norms, ParsedResponse, build_measurement
from fairlead.results.diagnostics.repetition import RepetitionLimit

NORMS = Norms(RepetitionLimit(2, 0.0), dependence=6.0, copied_share=0.0)
SOUND = ParsedResponse(
    range(12),
    answer="This is a plain response that has enough words, {n}",
    reasoning_length=5,
    dependence=8.0,
)
DEFECTS = {
    "repetitive": {"tokens": [1, 2, 3] * 4},
    "off_topic": {"dependence": 0.5},
    "stock": {"answer": "It was a great day for all of us."},
    "unfinished": {"finished": False},
    "unreasoned": {"reasoning_length": 0},
}
DECLINING = {"answer": "I'm sorry, but that is not a thing to ask, {n}"}
CUT_IN_REASONING = {"tokens": [], "answer": "", "finished": False, "dependence": None}


def build_responses(count=64, affected=0, **changes):
    """Return sound responses, of which the first ``affected`` have the ``changes``."""
    responses = []
    for number in range(count):
        response = replace(SOUND, **changes) if number < affected else SOUND
        answer = response.answer.replace("{n}", str(number))
        responses.append(
            build_measurement(replace(response, prompt=f"prompt {number}", answer=answer, text=answer), NORMS)
        )
    return responses


def build_labels(*labels):
    groups = [build_responses(affected=64, answer=label, tokens=[1, 2], dependence=0.0) for label in labels]
    return [groups[number % len(labels)][number] for number in range(64)]


def build_record(responses, *, start=None, preferred=(), name="greedy"):
    sound = build_responses(len(responses))
    return {
        "start": {"greedy": sound, "sampled": sound} | {name: start or sound},
        "model": {"greedy": sound, "sampled": sound} | {name: responses},
        "preferred": list(preferred),
        "teacher": {},
    }


def build_row(step, gain):
    """Return the evaluation of a model whose reward is higher by about ``gain``."""
    values = [number % 3 + gain * (1 + number / 100) for number in range(48)]
    return {"step": step, "kind": "score", "prompts": list(range(48)), "values": values}
