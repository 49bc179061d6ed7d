"""A task with three letters, and a reward for it."""

from fairlead.apps.conformance.tasks import Task

TASK = Task("abc", 2, ("a b", "b c", "c a", "a a"), seed=5)


def score_letter(outputs, **_):
    return [float("b" in text) for text in outputs]
